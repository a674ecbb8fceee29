//! Change feed messages (`docs/internals/watches.md`). A range's leader streams changes to a
//! router. Followers retain changes too, so that a new leader can resume the feed.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::kv::{self, TargetRange};
use super::txn::LockInfo;
use crate::types::ids::RangeId;
use crate::types::key::{Key, Span};
use crate::types::revision::Revision;

/// Maximum number of ranges in a [`FeedRetainRequest`].
pub const MAX_RETAIN_RANGES: usize = 4_096;

/// Maximum number of transactions in [`FeedBatch::locks`].
pub const MAX_FEED_LOCKS: usize = 16;

/// Approximate maximum interval between two batches of a feed. A batch without changes is a
/// keepalive, and shows that the sender is still the leader.
pub const KEEPALIVE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// Opens a change feed on a range's leader. The stream of `Result<FeedBatch, FeedError>` starts
/// immediately, lasts while the replica is the leader and owns the whole span, and ends with an
/// error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRequest {
    /// The range expected to own the span.
    pub target: TargetRange,
    /// The keys to watch. Must lie within the range.
    pub span: Span,
    /// The subscriber already has every change up to and including this revision. `None` starts the
    /// feed at the current position.
    pub after: Option<Revision>,
    /// If true, values are omitted.
    pub keys_only: bool,
}

/// One item of a change feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedBatch {
    /// The changes in log order, so revisions never decrease. Changes with the same revision belong
    /// to one transaction and are always in the same batch.
    pub changes: Vec<Change>,
    /// Every change in the span up to and including this revision has been sent. Never decreases
    /// from one batch to the next.
    pub through: Revision,
    /// In a keepalive, the transactions that block keys of the span and already did so at
    /// `through`. Lists each transaction once, and only the oldest [`MAX_FEED_LOCKS`]. Their
    /// pending changes are sent when they finish.
    pub locks: Vec<LockInfo>,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Key,
    /// The revision of the change, greater than that of every earlier change to the key.
    pub revision: Revision,
    /// The kind of change, with the new value for a put.
    pub kind: ChangeKind,
}

/// The kind of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The record was created or replaced.
    Put {
        /// The value, or empty for a keys-only feed.
        value: Bytes,
        /// As in [`kv::Record`].
        expires_ms: u64,
    },
    /// The record was deleted.
    Deleted,
    /// The record was removed because its TTL had expired.
    Expired,
}

/// The reason why a feed failed to start or has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum FeedError {
    /// An error that any request to a range can return.
    #[error(transparent)]
    Range(#[from] kv::Error),
    /// Some changes after [`FeedRequest::after`] are not retained.
    #[error("changes after the requested revision are no longer retained")]
    Compacted,
}

/// Sent by a range's leader to fetch changes that a follower has retained and the leader has not.
/// The response is one [`FeedBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedCatchUpRequest {
    /// The span and start revision. [`FeedRequest::after`] must be set.
    pub request: FeedRequest,
    /// The leader's applied index. The follower waits briefly until it has applied this entry too.
    pub applied: u64,
}

/// Sent by the store that leads these ranges to make a follower's store retain their changes too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRetainRequest {
    /// At most [`MAX_RETAIN_RANGES`] ranges, each with how long to retain changes, in milliseconds
    /// from now.
    pub ranges: Vec<(RangeId, u32)>,
}
