//! Routing of request paths to resources, and the methods that each resource allows.

use http::header::{ALLOW, HeaderValue};
use http::{Method, Response, StatusCode};

use super::v1::{holds, kv, leases};
use super::{compat, health};
use crate::api::request::RequestContext;
use crate::api::transport::body::Body;
use crate::auth::rate_limit::RequestClass;
use crate::metrics::RequestOp;
use crate::problem::Problem;

/// The resource that a path addresses.
#[derive(Clone, Copy)]
pub(crate) enum Resource {
    /// A single key. Holds the offset of the still encoded key in the path.
    Key(usize),
    /// A read that also reports how it was routed and served. Holds the offset of the key in the
    /// path.
    Explain(usize),
    /// Retained versions of a key. Holds the offset of the key in the path.
    History(usize),
    /// The current and compact revisions.
    Revision,
    /// A *hold*, which keeps a revision from being compacted, for example during a backup.
    Hold,
    /// *Marks*: positions in the sequencer's log, by which a backup detects that all disks were
    /// rolled back.
    Marks,
    /// The key collection: scan, count and range delete.
    Keys,
    /// Keys and bytes by child prefix.
    Du,
    /// Export of a consistent snapshot.
    Export,
    Batch,
    /// Records and leases from a backup.
    Ingest,
    Txn,
    Leases(leases::LeaseRoute),
    /// Stream of changes.
    Watch,
    /// An operational endpoint, with its handler.
    Operational(fn(&RequestContext<'_>) -> Result<Response<Body>, Problem>),
    /// `/metrics`
    Metrics,
    /// A compatibility route.
    Compat(compat::CompatRoute),
    Unknown,
}

const KEY_PREFIX: &str = "/v1/kv/";
const EXPLAIN_PREFIX: &str = "/v1/explain/";
const HISTORY_PREFIX: &str = "/v1/history/";

impl Resource {
    /// Returns the resource for a raw path.
    pub(crate) fn from_path(path: &str) -> Self {
        match path {
            "/v1/kv" => Self::Keys,
            "/v1/du" => Self::Du,
            "/v1/export" => Self::Export,
            "/v1/revision" => Self::Revision,
            "/v1/batch" => Self::Batch,
            "/v1/marks" => Self::Marks,
            "/v1/ingest" => Self::Ingest,
            "/v1/txn" => Self::Txn,
            "/v1/watch" => Self::Watch,
            "/health" => Self::Operational(|ctx| Ok(health::health(ctx))),
            "/ready" => Self::Operational(health::ready),
            "/version" => Self::Operational(|_| Ok(health::version())),
            "/metrics" => Self::Metrics,
            "/openapi.json" => Self::Operational(|_| Ok(health::openapi())),
            path if path.starts_with(KEY_PREFIX) => Self::Key(KEY_PREFIX.len()),
            path if path.starts_with(EXPLAIN_PREFIX) => Self::Explain(EXPLAIN_PREFIX.len()),
            path if path.starts_with(HISTORY_PREFIX) => Self::History(HISTORY_PREFIX.len()),
            path if path.starts_with(holds::PREFIX) => Self::Hold,
            path if path.starts_with(leases::PATH) => {
                leases::LeaseRoute::from_path(path).map_or(Self::Unknown, Self::Leases)
            }
            path if health::checks(path).is_some() => {
                Self::Operational(|ctx| Ok(health::run_checks(ctx)))
            }
            path => compat::CompatRoute::from_path(path).map_or(Self::Unknown, Self::Compat),
        }
    }

    /// Returns the allowed methods, or `None` for an unknown path.
    fn allow(&self) -> Option<&'static str> {
        Some(match self {
            Self::Key(_) => "GET, HEAD, PUT, DELETE",
            Self::Explain(_) | Self::Du | Self::Export | Self::Watch => "GET",
            Self::History(_) | Self::Operational(_) | Self::Metrics => "GET, HEAD",
            Self::Revision => "GET, HEAD, POST",
            Self::Hold => "PUT, DELETE",
            Self::Keys => "GET, HEAD, DELETE",
            Self::Batch | Self::Ingest | Self::Marks | Self::Txn => "POST",
            Self::Leases(route) => route.allow(),
            Self::Compat(route) => route.allow(),
            Self::Unknown => return None,
        })
    }

    /// Rejects a method that the resource does not allow.
    pub(super) fn check_method(&self, method: &Method) -> Result<(), Problem> {
        let allow = self.allow().ok_or_else(Problem::unknown_path)?;
        if allow.split(',').any(|name| method == name.trim_start()) {
            Ok(())
        } else {
            Err(Problem::method_not_allowed(allow))
        }
    }

    /// Returns the operation under which a request is counted in metrics.
    pub(crate) fn op(&self, method: &Method) -> RequestOp {
        match self {
            Self::Key(_) => match *method {
                Method::GET | Method::HEAD => RequestOp::Get,
                Method::PUT => RequestOp::Put,
                Method::DELETE => RequestOp::Delete,
                _ => RequestOp::Other,
            },
            Self::Explain(_) => RequestOp::Get,
            Self::Keys if method == Method::DELETE => RequestOp::DeleteRange,
            Self::Keys | Self::Du | Self::Export | Self::History(_) => RequestOp::Scan,
            Self::Batch | Self::Ingest => RequestOp::Batch,
            Self::Txn => RequestOp::Txn,
            Self::Watch => RequestOp::Watch,
            Self::Leases(_) => RequestOp::Lease,
            Self::Compat(route) => route.op(method),
            Self::Revision | Self::Marks | Self::Hold | Self::Operational(_) | Self::Unknown => {
                RequestOp::Other
            }
            Self::Metrics => RequestOp::Other,
        }
    }

    /// Returns the class of a request for the rate limits.
    pub(super) fn class(&self) -> RequestClass {
        match self {
            Self::Leases(leases::LeaseRoute::KeepAlive(_)) => RequestClass::KeepAlive,
            _ => RequestClass::Normal,
        }
    }

    /// Returns true if the resource needs no credential: it reveals no keys, and monitoring tools
    /// have no token.
    pub(crate) fn is_public(&self) -> bool {
        matches!(self, Self::Operational(_) | Self::Metrics | Self::Unknown)
    }

    /// Handles `OPTIONS`.
    pub(crate) fn options(&self) -> Result<Response<Body>, Problem> {
        let allow = self.allow().ok_or_else(Problem::unknown_path)?;
        let mut response = kv::empty_response(StatusCode::NO_CONTENT);
        // Method names are always a valid header value.
        let allow = HeaderValue::from_str(&format!("{allow}, OPTIONS"));
        response
            .headers_mut()
            .extend(allow.ok().map(|allow| (ALLOW, allow)));
        Ok(response)
    }
}
