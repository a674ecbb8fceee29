//! What changes in a range, told as it changes (`docs/internals/watches.md`): from the range's leader to a router; and what its stores agree on so
//! that another leader can go on.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::kv::{self, Target};
use super::txn::Holder;
use crate::types::ids::RangeId;
use crate::types::key::{Key, Span};
use crate::types::revision::Revision;

/// Most ranges in a [`Keep`].
pub const MAX_KEPT: usize = 4_096;

/// Most transactions in [`Told::held`].
pub const MAX_HELD: usize = 16;

/// Longest time between two items of a feed, about: one without changes is a sign of life, and of leadership.
pub const SIGN_OF_LIFE: std::time::Duration = std::time::Duration::from_secs(5);

/// Asks a range's leader for a feed: a stream of `Result<Told, Refused>` that begins at once, lasts as long as the replica leads and
/// holds the whole span, and ends with an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRequest {
    /// The range that should hold the span.
    pub target: Target,
    /// The keys; they must lie within the range.
    pub span: Span,
    /// Every change up to this revision is known to whoever asks. None: tell what comes from now on.
    pub after: Option<Revision>,
    /// Leave the values out.
    pub keys_only: bool,
}

/// An item of a feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    /// What has changed, in the order of the range's log: revisions never fall. Changes that share a revision are one transaction's, and
    /// always come in one item.
    pub changes: Vec<Change>,
    /// Of the span, every change up to this revision has been told. Never falls from item to item.
    pub through: Revision,
    /// In a sign of life: transactions that hide keys of the span, and did so by `through`, each once; those that began first, at most
    /// [`MAX_HELD`]. What they have yet to change is told when they are done.
    pub held: Vec<Holder>,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Key,
    /// When it changed: larger than at every earlier change of the key.
    pub revision: Revision,
    /// What it came to.
    pub news: News,
}

/// See [`Change`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// The record was created or replaced.
    Put {
        /// The value; empty when only keys were asked for.
        value: Bytes,
        /// As in [`kv::Record`].
        expires_ms: u64,
    },
    /// The record was removed.
    Deleted,
    /// The record had expired, and was removed for that.
    Expired,
}

/// Why a feed does not begin, or ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refused {
    /// Like any other request.
    #[error(transparent)]
    Range(#[from] kv::Error),
    /// What changed after [`FeedRequest::after`] is not remembered, or no longer all of it.
    #[error("what changed since then is not remembered any more")]
    Forgotten,
}

/// From the store that leads a range to one that follows: tell what you remember, and I do not. Answered with an item of a feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// Of which keys, and behind which revision: [`FeedRequest::after`] is there.
    pub request: FeedRequest,
    /// The last entry of the range's log that the leader has applied. Whoever answers waits a moment until it has applied it, too.
    pub applied: u64,
}

/// From the store that leads these ranges to one that follows: remember their changes, too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep {
    /// The ranges, at most [`MAX_KEPT`], each with for how long, milliseconds from now.
    pub ranges: Vec<(RangeId, u32)>,
}
