//! The range's part of a router's readiness probe (`docs/adr/0034-readiness-probe.md`).

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Error, RangeProbe};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use crate::metrics::WakeCause;
use crate::replica::Replica;

/// Time that a probe allows the sequencer to respond, and a write to sync or commit.
const MAX_WAIT: Duration = Duration::from_secs(1);

impl Replica {
    /// Takes the steps that reads and writes depend on. Reads no key, so that no client's lock or
    /// large value affects the result, and adds nothing to the range's load.
    pub(crate) async fn probe(self: &Arc<Self>, probe: &RangeProbe) -> Result<(), Error> {
        let term = self.term();
        self.confirm_leadership().await?;
        self.admit_span(probe.target, &probe.span)?;

        // Wait for the writes in flight. A range that applies only some of them in time is slow,
        // but available.
        let applied = self.shared.read().applied;
        if let Err(error) = self.wait_for_sealed(term, None, Revision::MAX).await
            && self.shared.read().applied == applied
        {
            return Err(error);
        }

        // A write also needs this store's Raft log and its connection to the sequencer.
        let now = clock::now();
        if self.ctx.hibernation.log_progress.batch_duration(now) > MAX_WAIT {
            return Err(Error::NotReady("the Raft log disk is stalled".to_owned()));
        }
        if let Err(error) = self.ctx.sequencer.current(now + MAX_WAIT).await {
            return Err(Error::NotReady(error.to_string()));
        }

        // Only a commit tests the followers' logs. It is too costly for a healthy, idle range.
        let is_idle = self.shared.read().applied == applied;
        match probe.span.first_key() {
            Some(key) if is_idle && self.writes_may_fail() => self.commit_no_op(key).await,
            _ => Ok(()),
        }
    }

    /// Returns true if this store's writes fail or are stuck, or a quorum needs a slow peer.
    fn writes_may_fail(&self) -> bool {
        let now = clock::now();
        let since = *self.ctx.uncommitted_since.lock();
        since.is_some_and(|since| since + MAX_WAIT < now)
            || self.descriptor().is_some_and(|range| {
                let slow = range
                    .voters()
                    .filter(|voter| self.ctx.slow_disks.is_peer_slow(voter.store, now));
                2 * slow.count() >= range.voters().count()
            })
    }

    /// Commits a write that clients cannot observe: the deletion of `key` if it has expired.
    async fn commit_no_op(self: &Arc<Self>, key: Key) -> Result<(), Error> {
        self.wake(WakeCause::Step);
        let outcomes = clock::timeout(MAX_WAIT, self.expire(vec![key])).await;
        match outcomes.unwrap_or_default().pop() {
            // A client's lock must not make routers unready.
            Some(Ok(_) | Err(Error::Locked(_))) => Ok(()),
            Some(Err(error @ Error::Busy { .. })) => Err(error),
            _ => Err(Error::NotReady("writes do not commit".to_owned())),
        }
    }
}
