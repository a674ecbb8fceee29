//! Bringing a range back from one survivor: see [`unsafe_recovery`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::recovery::{LogEnd, MAX_SURVEYED, Recover, Survivor};
use holdfast_common::raft::log;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::range::Descriptor;
use openraft::LinearizerOption;
use tokio_util::task::TaskTracker;

use super::range_host::Effects;
use super::{Host, Turn};
use crate::fsm::state_machine::RangeHost;
use crate::lifecycle::local_state::Succession;
use crate::lifecycle::unsafe_recovery;
use crate::replica::Replica;
use crate::replica::read::lease::Lease;

/// Longest time that a majority is given to answer, however long leases are: whoever asks for a survey waits for 10 s.
const MAX_PATIENCE: Duration = Duration::from_secs(5);

impl Host {
    /// What the replicas of these ranges hold.
    pub(crate) async fn survey(&self, ranges: &[RangeId]) -> Result<Vec<Survivor>, log::Error> {
        let here = ranges
            .iter()
            .take(MAX_SURVEYED)
            .filter_map(|range| self.replica(*range));
        let here: Vec<_> = here.collect();
        // All at once: each that has lost its majority takes as long as it may, and a question is small.
        let asked = here.iter().map(|replica| has_majority(replica));
        let answers = join_all(asked).await;
        let said = here.iter().zip(answers);
        said.map(|(replica, has_majority)| self.examine(replica, has_majority))
            .collect()
    }

    #[cfg(test)]
    pub(crate) fn ledger_for_tests(&self) -> crate::lifecycle::local_state::Ledger {
        self.ledger.clone()
    }

    fn examine(&self, replica: &Replica, has_majority: bool) -> Result<Survivor, log::Error> {
        let membership = replica.membership();
        let descriptor = replica.descriptor();
        let descriptor = descriptor.map_or_else(
            || Descriptor::unknown(replica.range),
            |descriptor| (*descriptor).clone(),
        );
        Ok(Survivor {
            replica: replica.id,
            descriptor,
            last: self.log_end(replica.range, replica.id)?,
            configs: membership
                .get_joint_config()
                .iter()
                .map(|config| config.iter().copied().collect())
                .collect(),
            members: membership.nodes().map(|(id, node)| (*id, node.store)).collect(),
            has_majority,
        })
    }

    fn log_end(&self, range: RangeId, replica: ReplicaId) -> Result<LogEnd, log::Error> {
        let last = self.log.log_bounds(range, replica)?.last;
        Ok(last.map_or(LogEnd::default(), |last| LogEnd {
            term: last.leader_id.term,
            index: last.index,
        }))
    }

    /// Goes on with this store's replica alone. Refused, with nothing changed, while a majority of its group answers, and unless the
    /// survivor is as it was when it was chosen; from the moment that the intent is recorded it is done, whatever happens.
    pub(crate) async fn recover(self: &Arc<Self>, range: RangeId, order: Recover) -> Result<(), StepError> {
        if !order.from.is_some() {
            return self.begin_anew(range, order).await;
        }
        if let Some(survivor) = self.replica(range).filter(|running| running.id == order.from)
            && has_majority(&survivor).await
        {
            return Err(refused("its group is not dead: a majority answers".to_owned()));
        }
        let turn = self.turn(range).await;
        let survivor = match self.replica(range) {
            Some(running) if running.id == order.to => return Ok(()),
            Some(running) if running.id == order.from => running,
            _ => return Err(refused(format!("replica {} is not here", order.from))),
        };
        check(&survivor, &order)?;
        self.stop(&turn, &survivor).await;
        let last = self
            .log_end(range, order.from)
            .map_err(|error| self.log_failed(&error))?;
        if last != order.last {
            let restarted = self
                .start(&turn, range, order.from, self.bound_until(range, order.from))
                .await;
            restarted.map_err(|error| self.start_failed(range, &error))?;
            return Err(refused(format!(
                "its log ended with {} when it was chosen, and ends with {last} now: its group is not dead",
                order.last
            )));
        }
        let succession = Succession {
            from: order.from,
            to: order.to,
            epoch: order.epoch,
            span: order.span,
        };
        let succeeded = self.succeed(&turn, range, succession).await;
        succeeded.map_err(|error| {
            self.site
                .alarm
                .raise(format!("bringing range {range} back: {error}"));
            StepError::Busy("the store has failed".to_owned())
        })
    }

    async fn succeed(
        self: &Arc<Self>,
        turn: &Turn,
        range: RangeId,
        succession: Succession,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let (from, to) = (succession.from, succession.to);
        self.ledger.begin_recovery(range, succession.clone()).await?;
        let machines = TaskTracker::new();
        let effects: Arc<dyn RangeHost> = Arc::new(Effects::new(self.me.clone(), &machines));
        unsafe_recovery::carry_out(
            &self.site.engine,
            &self.log,
            &self.ledger,
            self.site.store,
            effects,
            range,
            &succession,
        )
        .await?;
        self.births.forget(from).await?;
        let successor = self.start(turn, range, to, None).await?;
        tracing::warn!(%range, %from, %to, "the range goes on with this replica alone: what only the lost ones held is gone");
        // It is alone: it is elected at once.
        if successor.raft.trigger().elect(false).await.is_err() {
            tracing::warn!(%range, replica = %to, "the range stopped before it could campaign");
        }
        Ok(())
    }
}

/// Whether a majority answers its leader, which may be this replica. That has to be asked: while a group sleeps, or is not read, nobody
/// hears from anybody, and its log does not move either.
async fn has_majority(replica: &Replica) -> bool {
    let patience = (2 * replica.site.terms.lease).min(MAX_PATIENCE);
    if !replica.leads() {
        return replica.leader_has_majority(patience).await;
    }
    if replica.lease() == Lease::Held {
        return true;
    }
    // Answers to what is sent from now on count, whatever there is yet to apply.
    let anew = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(patience);
    let asked = clock::timeout(patience, replica.raft.get_read_linearizer(anew));
    matches!(asked.await, Ok(Ok(_)))
}

fn check(survivor: &Replica, order: &Recover) -> Result<(), StepError> {
    let Some(descriptor) = survivor.descriptor() else {
        return Err(refused("it waits for its first snapshot".to_owned()));
    };
    if survivor.lease() == Lease::Held {
        return Err(refused("it leads, and a majority answers it".to_owned()));
    }
    if !descriptor.span.overlaps(&order.span) {
        return Err(refused(format!("nothing of {} is here", order.span)));
    }
    if !order.epoch.is_at_least(descriptor.epoch) || order.epoch.generation() <= descriptor.epoch.generation()
    {
        return Err(refused(format!("epoch {} is not a later one", order.epoch)));
    }
    Ok(())
}

fn refused(why: String) -> StepError {
    StepError::Refused(why)
}
