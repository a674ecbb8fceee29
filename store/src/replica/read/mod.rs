//! The read path: around the log.
//!
//! A linearizable read is answered on the task that read it from its connection, from memory or disk, without a task, a
//! channel or a wake-up, when the leader's [`lease`] holds; all reads of a range that arrive together share one look
//! at the lease. Otherwise it joins the next [round](read_index) that asks a quorum. A stale read is answered by any replica.
//!
//! Before a read is answered, and after it waited for anything, the range's epoch and span and the fence of a split are
//! checked: a range that changed its bounds in between must not answer. Nor must a replica that lost its leadership meanwhile.
//!
//! A key that a transaction may change is hidden from its lock until it is finished: by then the transaction may have committed, and others
//! may have seen what it did elsewhere. A linearizable read has to come again; a stale one is answered, and says that it may be of any age.

pub(crate) mod lease;
pub(crate) mod page;
pub(crate) mod point;
pub(crate) mod read_index;
pub(crate) mod scan;

use holdfast_common::proto::kv::{Consistency, Error};

use super::Replica;

/// Whether what was just read may be told, though something was waited for since the replica was found fit to answer. As a follower it may
/// have applied more than its new leader, and a later read there must not see less. To be asked when the rows are read: they don't change
/// any more then.
fn still_leads(replica: &Replica, consistency: Consistency) -> Result<(), Error> {
    if consistency == Consistency::Linearizable && !replica.leads() {
        return Err(replica.not_leader());
    }
    Ok(())
}
