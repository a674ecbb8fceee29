//! `GET /v1/export`: the rows of one moment, a line each, as `holdfast kv export` has them in its files.
//!
//! Lines of such a file are rows and nothing else, so that none is left to tell that it is whole. An answer that can't go on breaks off, which
//! clients hear of from HTTP itself.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use futures::stream;
use holdfast_common::proto::export_snapshot::Refused;
use holdfast_common::proto::kv::Row;
use holdfast_common::security::acl::Action;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY};
use http::{Method, Response, Version};
use tokio::sync::OwnedSemaphorePermit;

use super::listing::NDJSON;
use super::page_size;
use super::scan::{self, PORTION};
use crate::dispatch::retry::Failure;
use crate::export_snapshot::{Cut, Error, Reading};
use crate::http::authorization::Leave;
use crate::http::codec::json;
use crate::http::codec::query::Query;
use crate::http::problem::{Code, Problem};
use crate::http::transport::body::{Body, BrokenOff};
use crate::http::transport::gzip;
use crate::http::transport::gzip::Gzip;
use crate::http::{Exchange, Front};
use crate::metrics::{Op, Rejection};

/// Exports at a time: while one goes on, stores keep the tables of its moment.
pub(crate) const MOST: usize = 2;

/// The methods of `/v1/export`.
pub(crate) const ALLOW: &str = "GET";

const PARAMETERS: [&str; 4] = ["prefix", "start", "end", "timeout_ms"];

/// Answers an export. The first rows are read before the answer begins, so that what fails at once fails with a status.
pub(crate) async fn answer(exchange: &Exchange<'_>) -> Result<Response<Body>, Problem> {
    let (head, front) = (&exchange.head, exchange.front);
    if head.method != Method::GET {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    if head.version < Version::HTTP_11 {
        let why = "HTTP/1.0 can't tell a whole export from one that broke off: ask by a later version";
        return Err(Problem::new(Code::NotImplemented, why));
    }
    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let (span, timeout) = (scan::span(&query)?, query.timeout()?);
    exchange.permit_span(Action::Read, span.as_ref())?;
    let Some(span) = span else {
        return Ok(response(Body::Empty, false));
    };
    let place = front.exports.clone().try_acquire_owned().map_err(|_| {
        front.metrics.rejected(Rejection::Scans);
        Problem::new(Code::Overloaded, "too many exports are running")
    })?;
    let cut = Cut::take(&front.sender, exchange.started + timeout).await?;
    let export = Export {
        leave: Leave::of(exchange),
        front: front.clone(),
        reading: Reading::new(cut, span, page_size::LARGE_BYTES, timeout),
        on_hand: Vec::new().into_iter(),
        gzip: gzip::is_wanted(&head.headers).then(Gzip::new),
        is_over: false,
        _place: place,
    };
    export.streamed().await
}

/// An export being answered.
struct Export {
    leave: Leave,
    front: Arc<Front>,
    reading: Reading,
    /// Rows that came and are not written yet.
    on_hand: vec::IntoIter<Row>,
    gzip: Option<Gzip>,
    /// Whether the last piece is written.
    is_over: bool,
    _place: OwnedSemaphorePermit,
}

impl Export {
    async fn streamed(mut self) -> Result<Response<Body>, Problem> {
        let is_packed = self.gzip.is_some();
        let first = self.next_piece().await?;
        let pieces = stream::unfold(Some((self, first)), |under_way| async move {
            let (mut export, ready) = under_way?;
            let piece = match ready {
                Some(piece) => Ok(Some(piece)),
                None => export.next_piece().await,
            };
            match piece {
                Ok(piece) => {
                    let piece = piece?;
                    export.front.metrics.response_bytes(Op::Scan, piece.len());
                    Some((Ok(piece), Some((export, None))))
                }
                Err(problem) => {
                    tracing::warn!(why = %problem.detail, "an export broke off");
                    export.front.metrics.broke_off(Op::Scan, problem.code.status());
                    Some((Err(BrokenOff), None))
                }
            }
        });
        Ok(response(Body::breakable(pieces), is_packed))
    }

    /// What is next in the stream; none at its end.
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Problem> {
        while !self.is_over {
            if self.on_hand.len() > 0 {
                // Others have their turn.
                tokio::task::yield_now().await;
            } else {
                self.leave.holds()?;
                let rows = self.reading.next_page().await?;
                self.is_over = rows.is_empty();
                self.on_hand = rows.into_iter();
            }
            let mut lines = Vec::new();
            for row in self.on_hand.by_ref().take(PORTION) {
                json::write_exported(&mut lines, &row);
                lines.push(b'\n');
            }
            let (gzip, piece) = gzip::pack(self.gzip.take(), lines.into(), self.is_over).await;
            self.gzip = gzip;
            if !piece.is_empty() {
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }
}

fn response(body: Body, is_packed: bool) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
    if is_packed {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Failed { failure, .. } => match failure {
                Failure::Unsupported => Code::NotImplemented,
                Failure::Nonsense | Failure::Invalid => Code::Internal,
                _ => Code::Unavailable,
            },
            Error::Refused {
                refused: Refused::Invalid(_),
                ..
            } => Code::Internal,
            Error::Refused { .. } | Error::Flaw(_) => Code::Unavailable,
        };
        Self::new(code, error.to_string())
    }
}
