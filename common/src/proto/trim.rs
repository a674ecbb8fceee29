//! Between stores that trim their logs (`docs/raft-log.md`): a follower asks its leader which entries every replica has.
//!
//! The answer moves no range's state, and a replica purges nothing for it that it has not applied. So one that is lost, late or wrong costs room
//! on a disk or a snapshot, and nothing else.

use serde::{Deserialize, Serialize};

use crate::ids::RangeId;

/// Most ranges in one [`AskCopied`].
pub const MAX_RANGES: usize = 1024;

/// Asks the store that leads some ranges how far their logs have been copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskCopied {
    /// At most [`MAX_RANGES`]; further ones are not answered.
    pub ranges: Vec<RangeId>,
}

/// The answer to an [`AskCopied`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// For each range, in the order of the request, the index of the last entry that all its replicas have on disk, learners too; 0 where the
    /// store that answers does not lead.
    pub upto: Vec<u64>,
}
