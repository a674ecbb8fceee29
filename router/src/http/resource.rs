//! What a path names, and what may be asked of it.

use http::header::{ALLOW, HeaderValue};
use http::{Method, Response, StatusCode};

use super::compat;
use super::problem::Problem;
use super::transport::body::Body;
use super::v1::{explain, export, kv, scan, watch};
use crate::metrics::Op;

/// What a path names.
pub(super) enum Resource {
    /// One key; the offset in the path at which it begins, still encoded.
    Key(usize),
    /// How a key is read; the offset in the path at which the key begins.
    Explain(usize),
    /// All keys.
    Keys,
    /// The same, at one moment.
    Export,
    Batch,
    Txn,
    /// What changes.
    Watch,
    Health,
    Ready,
    Metrics,
    OpenApi,
    /// A route of the systems before.
    Seed(compat::Route),
    Nothing,
}

const KEY_PREFIX: &str = "/v1/kv/";
const EXPLAIN_PREFIX: &str = "/v1/explain/";

impl Resource {
    /// What is at a path.
    pub(super) fn at(path: &str) -> Self {
        match path {
            "/v1/kv" => Self::Keys,
            "/v1/export" => Self::Export,
            "/v1/batch" => Self::Batch,
            "/v1/txn" => Self::Txn,
            "/v1/watch" => Self::Watch,
            "/health" => Self::Health,
            "/ready" => Self::Ready,
            "/metrics" => Self::Metrics,
            "/openapi.json" => Self::OpenApi,
            path if path.starts_with(KEY_PREFIX) => Self::Key(KEY_PREFIX.len()),
            path if path.starts_with(EXPLAIN_PREFIX) => Self::Explain(EXPLAIN_PREFIX.len()),
            path => compat::Route::at(path).map_or(Self::Nothing, Self::Seed),
        }
    }

    /// The methods that it takes.
    fn allow(&self) -> Option<&'static str> {
        Some(match self {
            Self::Key(_) => kv::ALLOW,
            Self::Explain(_) => explain::ALLOW,
            Self::Keys => scan::ALLOW,
            Self::Export => export::ALLOW,
            Self::Batch | Self::Txn => "POST",
            Self::Health | Self::Ready | Self::Metrics | Self::OpenApi => "GET, HEAD",
            Self::Watch => watch::ALLOW,
            Self::Seed(route) => route.allow(),
            Self::Nothing => return None,
        })
    }

    /// What a request for it does.
    pub(super) fn op(&self, method: &Method) -> Op {
        match self {
            Self::Key(_) => match *method {
                Method::GET | Method::HEAD => Op::Get,
                Method::PUT => Op::Put,
                Method::DELETE => Op::Delete,
                _ => Op::Other,
            },
            Self::Explain(_) => Op::Get,
            Self::Keys | Self::Export => Op::Scan,
            Self::Batch => Op::Batch,
            Self::Txn => Op::Txn,
            Self::Watch => Op::Watch,
            Self::Seed(route) => route.op(method),
            Self::Health | Self::Ready | Self::Metrics | Self::OpenApi | Self::Nothing => Op::Other,
        }
    }

    /// Whether it is for everyone: it tells of no key, and an operator's tools have no token.
    pub(super) fn is_public(&self) -> bool {
        matches!(
            self,
            Self::Health | Self::Ready | Self::Metrics | Self::OpenApi | Self::Nothing
        )
    }

    /// Answers `OPTIONS`.
    pub(super) fn options(&self) -> Result<Response<Body>, Problem> {
        let allow = self.allow().ok_or_else(Problem::unknown_path)?;
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::NO_CONTENT;
        // Names of methods make a valid header.
        let allow = HeaderValue::from_str(&format!("{allow}, OPTIONS"));
        response
            .headers_mut()
            .extend(allow.ok().map(|allow| (ALLOW, allow)));
        Ok(response)
    }
}
