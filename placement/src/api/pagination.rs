//! Cursor pagination of lists: `{"items": […], "next_cursor": …}`.

use axum::Json;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::problem::Problem;
use super::query::{self, Query};

/// Page size if the request has no `limit`.
const DEFAULT_LIMIT: usize = 100;

/// Maximum page size.
const MAX_LIMIT: u64 = 1_000;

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
        let limit = match query.number("limit")? {
            None => DEFAULT_LIMIT,
            Some(limit @ 1..=MAX_LIMIT) => usize::try_from(limit).unwrap_or(DEFAULT_LIMIT),
            Some(_) => return Err(Problem::invalid(format!("limit must be 1 to {MAX_LIMIT}"))),
        };
        let from = query
            .bytes("cursor")
            .map(query::decode_cursor)
            .transpose()?;
        Ok(Self { limit, from })
    }

    /// Returns the start position as a number, for lists ordered by ID.
    pub(super) fn start_id(&self) -> Result<Option<u64>, Problem> {
        let decode = |bytes: &Vec<u8>| <[u8; 8]>::try_from(&bytes[..]).map(u64::from_be_bytes);
        let from = self.from.as_ref().map(decode).transpose();
        from.map_err(|_| Problem::invalid("invalid cursor for this list"))
    }

    /// Builds the response from `items`, which yields position and value pairs starting at this
    /// page.
    pub(super) fn respond(&self, items: impl Iterator<Item = (Vec<u8>, Value)>) -> Response {
        let mut items = items.peekable();
        let page: Vec<Value> = items
            .by_ref()
            .take(self.limit)
            .map(|(_, item)| item)
            .collect();
        let next = items
            .peek()
            .map(|(position, _)| query::encode_cursor(position));
        Json(json!({"items": page, "next_cursor": next})).into_response()
    }
}
