//! Read path: lease reads, ReadIndex and stale reads. Reads bypass the Raft log.
//!
//! While the leader holds its [`lease`], a linearizable read is served from memory or disk directly
//! on the connection's task, with no spawn, channel or wake-up. Reads of one range that arrive
//! together share one lease check. Without a lease, the read joins the next [ReadIndex
//! round](read_index). Any replica can serve a stale read.
//!
//! The range's epoch, span and split fence are checked before responding and after any wait,
//! because a range whose bounds changed in between must not respond. Neither must a replica that
//! lost leadership.
//!
//! A key that a transaction may write is blocked from the time it is locked until the lock is
//! resolved. The transaction may already have committed, and other clients may have seen its writes
//! in other ranges. A linearizable read must retry. A stale read succeeds and reports unknown
//! staleness.

pub(crate) mod lease;
pub(crate) mod page;
pub(crate) mod point;
pub(crate) mod read_index;
pub(crate) mod scan;
pub(crate) mod stale;

use holdfast_common::proto::kv::{Consistency, Error};

use super::Replica;

/// Checks that a linearizable read may still be returned after it waited following its leadership
/// check. As a follower, this replica may have applied more than the new leader, and a later read
/// there must not see older data. Call this after the rows are read, when they can no longer
/// change.
fn check_still_leader(replica: &Replica, consistency: Consistency) -> Result<(), Error> {
    if consistency == Consistency::Linearizable && !replica.is_leader() {
        return Err(replica.not_leader());
    }
    Ok(())
}
