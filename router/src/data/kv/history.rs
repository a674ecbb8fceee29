//! Key history: reads the retained versions of one key, newest first, one page at a time.

use bytes::Bytes;
use holdfast_common::proto::history::{HistoryRequest, HistoryResponse};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::security::acl::key_tag;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;
use holdfast_common::types::revision::Revision;

use crate::cluster::dispatch::sender::Operation;
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;

/// A request for one page. See [`HistoryRequest`] for the fields.
pub(crate) struct HistoryOp {
    pub(in crate::data) key: Key,
    pub through: Revision,
    pub compact: Revision,
    pub limit: u32,
}

impl Operation for HistoryOp {
    type Response = HistoryResponse;
    const METHOD: u16 = method::KV_HISTORY;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.key.as_bytes())
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        proto::encode(&HistoryRequest {
            target: route.target(),
            key: self.key.clone(),
            through: self.through,
            compact: self.compact,
            limit: self.limit,
            max_bytes: MAX_SCAN_PAGE_BYTES as u32,
        })
    }

    fn is_valid_response(&self, response: &HistoryResponse) -> bool {
        let HistoryResponse { changes, resume } = response;
        changes.len() <= self.limit as usize
            && changes.is_sorted_by(|a, b| a.revision > b.revision)
            && changes
                .iter()
                .all(|change| change.key == self.key && change.revision <= self.through)
            && resume.is_none_or(|resume| resume < self.through)
    }
}

/// Resume position in a key's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HistoryCursor {
    /// The snapshot of the first page.
    pub revision: Revision,
    /// The newest revision that has not been read. Less than `revision`.
    pub through: Revision,
}

impl HistoryCursor {
    /// Returns the position after `page` of the snapshot `revision`, or `None` after the last page.
    pub(crate) fn after(page: &HistoryResponse, revision: Revision) -> Option<Self> {
        let resume = page.resume?;
        // Resume just below the last returned change. If that position is below the compact
        // revision, the handler then knows that no retained version is left.
        let through = page
            .changes
            .last()
            .map_or(resume, |last| last.revision.previous());
        Some(Self { revision, through })
    }

    /// Encodes the cursor for the client, with a hash of its `key`.
    pub(crate) fn encode(self, key: &[u8]) -> String {
        format!("h{}-{}-{}", self.revision, self.through, key_tag(key))
    }

    /// Decodes a cursor sent by a client. Returns `None` if it is malformed or not for `key`.
    pub(crate) fn decode(text: &[u8], key: &[u8]) -> Option<Self> {
        let fields = str::from_utf8(text).ok()?.strip_prefix('h')?;
        let (fields, tag) = fields.rsplit_once('-')?;
        let (revision, through) = fields.split_once('-')?;
        let revision = revision.parse().ok()?;
        let through = through.parse().ok()?;
        (through < revision && tag == key_tag(key)).then_some(Self { revision, through })
    }
}
