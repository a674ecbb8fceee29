//! Volatile state of the placement leader: store reports and scheduling state. It is not
//! replicated, and is discarded when leadership ends.
//!
//! The *coordinator* is the leader's background loop. On each tick, or when it is woken, it merges
//! the reports into the range map and runs the schedulers and operators.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::pacer::Pacer;
use holdfast_common::proto::consistency_check::DivergenceReport;
use holdfast_common::proto::placement::{Error, Step, StoreHeartbeat, StoreHeartbeatResponse};
use holdfast_common::proto::sequencer::MIN_RETENTION_SECONDS;
use holdfast_common::types::ids::{OperatorId, ReplicaId, StoreId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::member::Member;
use super::message_cache::MessageCache;
use super::pacing::WorkQueue;
use super::replica_checker;
use super::replica_checker::ReplicaChecker;
use crate::cluster::conditions::Condition;
use crate::cluster::heartbeat_chunks::HeartbeatChunks;
use crate::cluster::links::Process;
use crate::cluster::quota::HistoryTracker;
use crate::cluster::reports::StoreReports;
use crate::cluster::view::{ClusterView, Millis};
use crate::execution::step::next_command;
use crate::schedule::OperatorController;
use crate::schedule::decision::DecisionLog;
use crate::schedule::drain_progress::DrainTracker;
use crate::stats::certificates::CertificateExpiries;
use crate::stats::heatmap::Heatmap;
use crate::stats::sample::Sampler;
use crate::stats::slow_requests::SlowRequests;

/// Maximum number of steps in a heartbeat response. Later responses carry the rest.
const MAX_STEPS_PER_HEARTBEAT: usize = 256;

/// Minimum delay that counts as a process pause, however low `store_down_after_ms` is. Twice the
/// coordinator's tick interval.
const MIN_PAUSE: Duration = Duration::from_millis(500);

/// State that exists only while this member is the leader.
///
/// Lock order: the replicated state, `reports`, `scheduling`. The `heatmap` and `heartbeat_chunks`
/// locks are taken on their own.
#[derive(Default)]
pub struct LeaderState {
    /// Start of this leadership, on the member's monotonic clock.
    pub since: Millis,
    pub(crate) reports: Mutex<StoreReports>,
    /// Chunks of heartbeats that are not complete yet.
    heartbeat_chunks: Mutex<HeartbeatChunks>,
    pub(crate) scheduling: Mutex<SchedulingState>,
    /// Held from the planning of operators until their command is applied.
    pub(crate) planning: tokio::sync::Mutex<()>,
    /// Load per range since this leadership began.
    pub(crate) heatmap: Mutex<Heatmap>,
    /// Replicas whose latest report may be newer than the range map.
    dirty_replicas: Mutex<BTreeSet<(StoreId, ReplicaId)>>,
    /// The load above which a range's leader samples the keys of its requests. See
    /// [`StoreHeartbeatResponse::sample_threshold`].
    pub(crate) sample_above: AtomicU64,
    /// Queue for large heartbeats and range map pages, which arrive in a burst after a failover.
    pub(crate) bulk_work: WorkQueue,
    wake: Notify,
    /// The reports for the console's statistics. Only the member's history is locked with this.
    pub(crate) sampler: Mutex<Sampler>,
    /// No other lock is taken while this one is held.
    pub(crate) certificates: Mutex<CertificateExpiries>,
    /// The latest conditions, for the list of events. No other lock is taken with this one.
    pub(crate) conditions: Mutex<Vec<Condition>>,
    /// The slow-request log. No other lock is taken with this one.
    pub(crate) slow_requests: Mutex<SlowRequests>,
    /// The history under the storage quotas. No other lock is taken with this one.
    pub(crate) quota_history: Mutex<Arc<HistoryTracker>>,
    /// The total size of the ranges, for routers. No other lock is taken while this one is held.
    pub(crate) data_size: Mutex<DataSize>,
    /// The access rules for routers, by their version and by whether credentials are required.
    pub(crate) encoded_rules: MessageCache<(u64, bool)>,
    /// The revoked certificates for all processes, by the version of the access rules.
    pub(crate) encoded_revocations: MessageCache<u64>,
    /// Cancelled when this leadership ends.
    pub(crate) ended: CancellationToken,
}

/// The leader's in-memory scheduling state.
#[derive(Default)]
pub struct SchedulingState {
    /// Runs the schedulers and applies their limits.
    pub controller: OperatorController,
    /// Replica repairs that need no operator.
    pub replica_checker: ReplicaChecker,
    /// Drain rate of the stores that are being emptied.
    pub drain_progress: DrainTracker,
    /// Log of scheduler decisions.
    pub decisions: DecisionLog,
    /// Each operator's current step and the time it became current.
    pub step_started: HashMap<OperatorId, (usize, Millis)>,
    /// The last step sent for each operator. Removing an entry causes a resend.
    pub sent_steps: HashMap<OperatorId, (StoreId, Step)>,
}

/// The total size of the ranges.
///
/// A router that is not ready asks for it ten times per second. That is during elections, when CPU
/// time is scarce, so the sum is reused for as long as the [`Pacer`] pauses.
#[derive(Default)]
pub(crate) struct DataSize {
    pacer: Pacer,
    bytes: u64,
}

impl DataSize {
    /// Returns the size in bytes, which counts each range once.
    pub(crate) fn get(&mut self, view: &ClusterView<'_>) -> u64 {
        self.pacer.try_run(|| {
            let ranges = view.state.map.iter();
            let stats = ranges.filter_map(|range| view.reports.leader_stats(range.id));
            self.bytes = stats.fold(0, |sum, stats| sum.saturating_add(stats.size_bytes));
        });
        self.bytes
    }
}

impl LeaderState {
    /// Creates the state for a leadership that begins at `now` on the member's clock.
    pub fn new(now: Millis) -> Self {
        Self {
            since: now,
            quota_history: Mutex::default(),
            sample_above: AtomicU64::new(u64::MAX),
            ..Self::default()
        }
    }

    /// Wakes the coordinator before its next tick.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits for a call to [`LeaderState::wake`].
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Records a store that was rejected with [`Error::StateLost`].
    pub fn record_unknown_store(&self, store: StoreId, name: &str, now: Millis) {
        if self.reports.lock().unknown_stores.record(store, name, now) {
            tracing::error!(
                %store, name,
                "unknown store claims to belong to this cluster: the placement driver has lost its \
                 state; see HoldfastPlacementStateLost in docs/operations/runbook.md"
            );
        }
    }

    /// Buffers a chunk of a registered store's heartbeat until the last chunk arrives.
    ///
    /// # Errors
    /// Fails if too many chunks are buffered.
    pub fn handle_heartbeat_chunk(&self, chunk: StoreHeartbeat) -> Result<(), Error> {
        self.heartbeat_chunks.lock().push(chunk)
    }

    /// Handles a registered store's heartbeat, or the last chunk of one, and returns the response.
    pub fn handle_heartbeat(
        &self,
        member: &Member,
        heartbeat: StoreHeartbeat,
    ) -> StoreHeartbeatResponse {
        let seen_auth = heartbeat.seen.auth_required;
        let heartbeat = self.heartbeat_chunks.lock().assemble(heartbeat);
        let state = member.state();
        let now = member.now();
        let mut reports = self.reports.lock();
        let accepted = reports.apply_heartbeat(&heartbeat, now);

        // Changing the map takes a Raft command. Leave that to the coordinator, which batches the
        // changes, so that the response does not wait for a quorum.
        let newer = heartbeat
            .replicas
            .iter()
            .filter(|report| state.map.would_update(&report.descriptor));
        let dirty_replicas: Vec<_> = newer
            .map(|report| (heartbeat.store, report.replica))
            .collect();
        self.dirty_replicas.lock().extend(dirty_replicas);

        // A replica is abandoned if unsafe recovery has replaced its Raft group. Destroying it is
        // urgent, so those steps come first and the limit drops others instead. Every response
        // repeats the due steps, which makes up for lost messages.
        let view = ClusterView::new(&state, &reports, now, self.since);
        let mut steps = replica_checker::abandoned_replica_steps(&heartbeat.replicas, &view);
        steps.extend(self.due_steps(heartbeat.store, &view));
        steps.truncate(MAX_STEPS_PER_HEARTBEAT);

        // The placement driver may have lost state, so it learns from the stores whether
        // authentication was on. It also waits for enough of their reports to rule out a rollback
        // of its own disk.
        member.record_seen_auth(seen_auth, &view);
        member.update_rollback_check(&view);

        let settings = &state.settings;
        let (history_retention_seconds, history_retention_bytes) = history_retention(&view);
        let response = StoreHeartbeatResponse {
            is_behind_relays: view.is_behind_relays(&Process::Store(heartbeat.store)),
            needs_full: accepted.needs_full,
            interval_ms: settings.heartbeat_interval_ms,
            steps,
            sample_threshold: self.sample_above.load(Ordering::Relaxed),
            move_bytes_per_second: settings.move_bytes_per_second,
            history_retention_seconds,
            history_retention_bytes,
            ids: state.watermarks(),
            version: state.version,
            auth_required: member.is_auth_required(&view),
        };

        // Send the leader changes to the processes that watch the range map. The buffer of changes
        // grows with the map.
        member.hub().reserve(state.map.len());
        member.hub().publish_leaders(accepted.leader_changes);
        self.wake();
        response
    }

    /// Records a store's report of the ranges whose replicas have diverged.
    pub fn handle_consistency_report(&self, member: &Member, divergence: DivergenceReport) {
        let state = member.state();
        if !state.present_stores().any(|it| it.id == divergence.store) {
            return;
        }
        let store = state.store_name(divergence.store);
        let ranges: Vec<_> = divergence.diverged.iter().map(|it| it.range.0).collect();
        if !self.reports.lock().record_divergence(divergence) {
            return;
        }
        if ranges.is_empty() {
            tracing::info!(%store, "store reports no remaining inconsistent ranges");
        } else {
            tracing::error!(%store, ?ranges, "replicas of these ranges have diverged: see \
                HoldfastReplicasDiverged in docs/operations/runbook.md");
        }
        self.wake();
    }

    /// Returns the operator steps and replica repairs that `store` should execute now.
    fn due_steps(&self, store: StoreId, view: &ClusterView<'_>) -> Vec<Step> {
        let running = view.state.operators.running();
        let due = running.filter_map(|operator| next_command(operator, view));
        let planned = due.filter(|(to, _)| *to == store).map(|(_, step)| step);
        let scheduling = self.scheduling.lock();
        let repairs = scheduling.replica_checker.pending_steps(store);
        planned.chain(repairs.iter().cloned()).collect()
    }

    /// Takes the set of replicas whose reports may be newer than the range map.
    pub fn take_dirty_replicas(&self) -> BTreeSet<(StoreId, ReplicaId)> {
        std::mem::take(&mut *self.dirty_replicas.lock())
    }

    /// Queues replicas whose reports still have to be merged into the range map.
    pub fn mark_dirty(&self, dirty_replicas: BTreeSet<(StoreId, ReplicaId)>) {
        self.dirty_replicas.lock().extend(dirty_replicas);
    }
}

/// Returns true if the coordinator was paused for so long that every store would count as down.
pub(crate) fn is_long_pause(waited: Duration, store_down_after_ms: u64) -> bool {
    waited >= Duration::from_millis(store_down_after_ms).max(MIN_PAUSE)
}

/// Returns the seconds and the bytes of history that the stores keep.
fn history_retention(view: &ClusterView<'_>) -> (u64, u64) {
    let settings = &view.state.settings;
    // A placement driver that has adopted a cluster has lost the settings, and its defaults could
    // discard history. 0 seconds leaves the sequencer's retention as it is.
    //
    // If a missing replica would fit on a store only without its history, keep the minimum, so that
    // the range can be repaired.
    if view.state.awaits_settings() {
        (0, u64::MAX)
    } else if view.reports.space.is_history_in_the_way && settings.schedulers.repair {
        (MIN_RETENTION_SECONDS, 0)
    } else {
        (
            settings.history_retention_seconds,
            settings.history_retention_bytes,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_tick_is_not_a_pause_with_a_short_down_timeout() {
        let is_long_pause = |waited, down| is_long_pause(Duration::from_millis(waited), down);
        assert!(!is_long_pause(250, 201), "smallest allowed setting");
        assert!(is_long_pause(1_000, 201));
        assert!(!is_long_pause(1_000, 30_000) && is_long_pause(30_000, 30_000));
    }
}
