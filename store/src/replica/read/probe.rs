//! The range's part of a router's readiness probe (`docs/adr/0034-readiness-probe.md`).
//!
//! A router tests whether it can serve requests by sending a probe to the leader of one range. The
//! leader fails the probe if it could not serve a read or commit a write.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Error, RangeProbe};
use holdfast_common::types::key::Key;

use crate::metrics::WakeCause;
use crate::replica::Replica;

/// Time that a probe waits for the sequencer, or for its own write.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Time after which a write counts as stuck. A range that is only slow must pass, or every router
/// would become unready. This is long enough for a write that waits for two fsyncs of 2 s each.
const STUCK_AFTER: Duration = Duration::from_secs(5);

impl Replica {
    /// Takes the steps that reads and writes depend on. Reads no key, so that no client's lock or
    /// large value affects the result, and adds nothing to the range's load.
    pub(crate) async fn probe(self: &Arc<Self>, probe: &RangeProbe) -> Result<(), Error> {
        self.confirm_leadership().await?;
        self.admit_span(probe.target, &probe.span)?;

        // A *sealed* batch is closed to new writes, and is waiting for its revisions or its commit.
        let oldest = self.writes.lock().sealed.oldest();
        if oldest.is_some_and(|sealed| sealed.elapsed() > STUCK_AFTER) {
            return Err(Error::NotReady("writes do not commit".to_owned()));
        }

        // A write also needs this store's Raft log and its connection to the sequencer.
        let now = clock::now();
        if self.ctx.hibernation.log_progress.batch_duration(now) > STUCK_AFTER {
            return Err(Error::NotReady("the Raft log disk is stalled".to_owned()));
        }
        if let Err(error) = self.ctx.sequencer.current(now + MAX_WAIT).await {
            return Err(Error::NotReady(error.to_string()));
        }

        // None of this shows that the followers can append to their logs. Only a commit does, and
        // that is too costly for a healthy, idle range. So commit a no-op only if there is a sign
        // of trouble, and no client's write is already in flight.
        match probe.span.first_key() {
            Some(key) if oldest.is_none() && self.writes_may_fail() => self.commit_no_op(key).await,
            _ => Ok(()),
        }
    }

    /// Returns true if writes on this store have been attempted for more than [`MAX_WAIT`] without
    /// any commit, or if this range has no quorum without a voter whose disk is slow.
    fn writes_may_fail(&self) -> bool {
        let now = clock::now();
        let since = *self.ctx.uncommitted_since.lock();
        since.is_some_and(|since| since + MAX_WAIT < now)
            || self.descriptor().is_some_and(|range| {
                let slow = range
                    .voters()
                    .filter(|voter| self.ctx.statuses.of(voter.store).is_slow);
                2 * slow.count() >= range.voters().count()
            })
    }

    /// Commits a write that clients cannot observe: the deletion of `key` if it has expired.
    async fn commit_no_op(self: &Arc<Self>, key: Key) -> Result<(), Error> {
        self.wake(WakeCause::Step);
        let outcomes = clock::timeout(MAX_WAIT, self.expire(vec![key])).await;
        match outcomes.unwrap_or_default().pop() {
            // `Locked` passes, because a client's lock must not make routers unready. So does a
            // timeout: if the write stays stuck, a later probe finds it with `STUCK_AFTER`.
            None | Some(Ok(_) | Err(Error::Locked(_))) => Ok(()),
            Some(Err(error @ Error::Busy { .. })) => Err(error),
            _ => Err(Error::NotReady("writes do not commit".to_owned())),
        }
    }
}
