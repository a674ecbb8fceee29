//! Recount: makes the size and key count of each range exact, like CockroachDB's `RecomputeStats`.
//!
//! Apply keeps both exact, except that a split divides them by an estimate. So the leader compares
//! them with the records in one engine snapshot, and proposes the difference. Later writes change
//! both sides equally, unless a size that is too low stops at zero. The leader therefore repeats
//! this until it finds no difference.
//!
//! That last result is proposed too, and marks the size as exact in the *range row*, the range's
//! stored metadata. Scanning all ranges of a large store takes hours, and neither a restart nor a
//! new leader has to repeat it.
//!
//! The scan also counts the *indexed keys*, those with a TTL or a lease, for the split scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::version::ClusterVersion;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::fsm::command::{Command, SizeCorrection};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::MergeState;
use crate::host::Host;
use crate::replica::Replica;
use crate::storage::engine::{EngineSnapshot, Error};
use crate::storage::{keys, split_check};

/// Pause between two rounds, and the time after which a round starts no further scan.
const INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a scan, as a multiple of its duration. Scans thus use at most 5% of one thread.
const PAUSE_FACTOR: u32 = 20;

/// Limit of that pause, because the duration includes any stall of the engine.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Maximum number of ranges in a round. Each proposal wakes a range, and after an upgrade all of
/// them are due.
const MAX_RANGES_PER_ROUND: usize = 32;

/// Runs until `shutdown`, or until the engine fails.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut worker = RecountWorker::default();
    let rounds = async {
        loop {
            clock::sleep(INTERVAL).await;
            if let Err(error) = worker.run_round(&host).await {
                host.ctx.engine.report_failure(error);
                return;
            }
        }
    };
    shutdown.run_until_cancelled(rounds).await;
    worker.proposals.shutdown().await;
}

#[derive(Default)]
struct RecountWorker {
    /// At cluster version 0.4, the range row cannot mark a size as exact. So this holds the
    /// replicas that were found to be exact, each with its bounds version, which a split or merge
    /// changes.
    exact_in_0_4: BTreeMap<ReplicaId, u64>,
    /// The proposed corrections whose results are pending. Each task returns its replica.
    proposals: JoinSet<ReplicaId>,
    /// The replicas in `proposals`. Another scan would find the same difference again.
    busy: BTreeSet<ReplicaId>,
}

impl RecountWorker {
    async fn run_round(&mut self, host: &Host) -> Result<(), Error> {
        while let Some(Ok(replica)) = self.proposals.try_join_next() {
            self.busy.remove(&replica);
        }
        let mut due = Vec::from_iter(host.replicas().iter().cloned());
        let present = BTreeSet::from_iter(due.iter().map(|replica| replica.id));
        self.exact_in_0_4
            .retain(|replica, _| present.contains(replica));

        // Small ranges go first, so that an emptied prefix does not wait for a backlog.
        due.retain(|replica| self.is_due(replica));
        due.sort_by_cached_key(|replica| replica.shared.read().size_bytes);
        due.truncate(MAX_RANGES_PER_ROUND);
        let due = Vec::from_iter(due.into_iter().map(|replica| replica.range));

        let end = clock::now() + INTERVAL;
        for replica in due.into_iter().filter_map(|range| host.replica(range)) {
            let started = clock::now();
            if started >= end {
                break;
            }
            self.recount(replica).await?;
            clock::sleep((PAUSE_FACTOR * started.elapsed()).min(MAX_PAUSE)).await;
        }
        Ok(())
    }

    fn is_due(&self, replica: &Replica) -> bool {
        replica.descriptor().is_some_and(|range| {
            let is_exact = if replica.ctx.versions.active() >= ClusterVersion::V0_5 {
                replica.shared.read().extension.is_size_exact
            } else {
                self.exact_in_0_4.get(&replica.id) == Some(&range.epoch.bounds)
            };
            !is_exact
                && !range.span.is_system()
                && !self.busy.contains(&replica.id)
                && replica.is_leader()
                // A correction of an earlier leader may be committed but not yet applied. A scan
                // would find the same difference and correct it twice, so wait for an entry of this
                // term.
                && replica.applied_term() == replica.leader_status().term
                && replica.shared.merge_state() == MergeState::Normal
        })
    }

    async fn recount(&mut self, replica: Arc<Replica>) -> Result<(), Error> {
        // The term may have changed since the start of the round.
        let (range, term) = (replica.range, replica.leader_status().term);
        if replica.applied_term() != term {
            return Ok(());
        }
        let engine = &replica.ctx.engine;
        let measured = engine.read(move |view| measure(view, range)).await?;
        let Some((correction, indexed_keys)) = measured else {
            return Ok(());
        };

        // This replica may have lost its leadership and installed a Raft snapshot, which the scan
        // has not seen.
        if replica.applied_term() != term {
            return Ok(());
        }
        let command = if replica.ctx.versions.active() >= ClusterVersion::V0_5 {
            Command::Recount {
                correction,
                indexed_keys,
            }
        } else if (correction.bytes, correction.keys) != (0, 0) {
            Command::CorrectSize(correction)
        } else {
            self.exact_in_0_4.insert(replica.id, correction.bounds);
            return Ok(());
        };

        // The next scan shows whether the correction was applied.
        self.busy.insert(replica.id);
        self.proposals.spawn(async move {
            let result = replica.propose_in_term::<bool>(term, &command, || {}).await;
            tracing::debug!(%range, ?correction, ?result, "proposed a size correction");
            replica.id
        });
        Ok(())
    }
}

/// Compares a range's records with its range row, if it has one. Also returns the difference in its
/// indexed keys. Scans all records, but not the large values that are stored separately.
fn measure(view: &EngineSnapshot, range: RangeId) -> Result<Option<(SizeCorrection, i64)>, Error> {
    let Some(row) = view.get(&keys::range_row(range))? else {
        return Ok(None);
    };
    let row = RangeRow::decode(row)?;
    let totals = split_check::span_totals(view, &row.span)?;
    let correction = SizeCorrection {
        bounds: row.bounds,
        bytes: totals.bytes.wrapping_sub(row.size_bytes).cast_signed(),
        keys: totals.keys.wrapping_sub(row.keys).cast_signed(),
    };
    let indexed_keys = totals.indexed_keys.wrapping_sub(row.extension.indexed_keys);
    Ok(Some((correction, indexed_keys.cast_signed())))
}
