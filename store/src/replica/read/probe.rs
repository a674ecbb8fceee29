//! The range's part of a router's readiness probe (`docs/adr/0034-readiness-probe.md`).

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Error, RangeProbe};
use holdfast_common::types::revision::Revision;

use crate::replica::Replica;

/// Time that a probe allows the sequencer to respond, and the Raft log to sync a batch.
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
        match self.ctx.sequencer.current(now + MAX_WAIT).await {
            Ok(_) => Ok(()),
            Err(error) => Err(Error::NotReady(error.to_string())),
        }
    }
}
