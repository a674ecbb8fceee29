//! Cursor pagination of lists: `{"items": […], "next_cursor": …}`.

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use holdfast_api::Page;
use holdfast_common::http::query::Query;

use super::problem::Problem;
use crate::api::extract::{decode_cursor, encode_cursor};

/// Page size if the request has no `limit`.
const DEFAULT_LIMIT: usize = 100;

/// Maximum page size.
const MAX_LIMIT: usize = 1_000;

/// Pagination parameters of a request.
pub(crate) struct PageRequest {
    /// Maximum number of items.
    pub(super) limit: usize,
    /// Position of the first item, or `None` for the start of the list.
    pub(super) from: Option<Vec<u8>>,
}

impl PageRequest {
    /// Parses `limit` and `cursor`.
    pub(super) fn from_query(query: &Query) -> Result<Self, Problem> {
        let limit = query.number_in("limit", 1..=MAX_LIMIT)?;
        Ok(Self {
            limit: limit.unwrap_or(DEFAULT_LIMIT),
            from: query.bytes("cursor").map(decode_cursor).transpose()?,
        })
    }

    /// Returns the start position as a number, for lists ordered by ID.
    pub(super) fn start_id(&self) -> Result<Option<u64>, Problem> {
        let decode = |bytes: &Vec<u8>| <[u8; 8]>::try_from(&bytes[..]).map(u64::from_be_bytes);
        let from = self.from.as_ref().map(decode).transpose();
        from.map_err(|_| Problem::invalid("invalid cursor for this list"))
    }

    /// Builds the response from `items`, which yields position and value pairs starting at this
    /// page.
    pub(super) fn respond<T>(
        &self,
        mut items: impl Iterator<Item = (impl AsRef<[u8]>, T)>,
    ) -> Json<Page<T>> {
        let page = items.by_ref().take(self.limit);
        Json(Page {
            items: page.map(|(_, item)| item).collect(),
            next_cursor: items.next().map(|(next, _)| encode_cursor(next.as_ref())),
        })
    }
}

/// Extracts `limit` and `cursor`, and rejects all other parameters.
impl<S: Sync> FromRequestParts<S> for PageRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Self::from_query(&Query::parse(parts.uri.query(), &["limit", "cursor"])?)
    }
}
