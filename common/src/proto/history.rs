//! MVCC history: changes to keys, as watches and key history requests return them.

use serde::{Deserialize, Serialize};

use super::kv::{Record, TargetRange};
use crate::types::key::Key;
use crate::types::revision::Revision;

/// A committed change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Key,
    /// The revision of the change. Only the changes of one transaction share a revision.
    pub revision: Revision,
    /// The index of the action in its transaction's branch, which orders the changes of a revision.
    pub position: u32,
    /// The kind of change, with the new record for a put.
    pub kind: ChangeKind,
    /// The record before the change. `None` if the key was absent or it was not requested.
    pub previous: Option<Record>,
}

/// The kind of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The record was created or replaced.
    Put(Record),
    /// The record was deleted.
    Deleted,
    /// The record was deleted because its TTL had expired.
    Expired,
}

/// Reads one page of a key's versions from the range's leader, newest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRequest {
    /// The range expected to own the key.
    pub target: TargetRange,
    /// The key.
    pub key: Key,
    /// The newest revision to include, as in [`super::kv::Consistency::Snapshot`].
    pub through: Revision,
    /// The compact revision, below which history is no longer readable. Of the changes before it,
    /// the page includes only the put whose value the key still had at that revision.
    pub compact: Revision,
    /// Maximum number of changes. The store caps it as for a scan.
    pub limit: u32,
    /// As in [`super::kv::ScanRequest`].
    pub max_bytes: u32,
}

/// The response to a [`HistoryRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryResponse {
    /// The changes, newest first, without previous records.
    pub changes: Vec<Change>,
    /// Set if a limit truncated this page: [`HistoryRequest::through`] for the next page.
    pub resume: Option<Revision>,
}
