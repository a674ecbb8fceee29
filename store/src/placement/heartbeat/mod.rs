//! Store heartbeats to the placement driver, and execution of the steps in its responses.
//!
//! A heartbeat is sent every interval and immediately after a change that the placement driver
//! should know about, but no more often than [`MIN_INTERVAL`] and the [`Pacer`] allow. Only one is
//! in flight at a time. The store keeps working while the placement driver is unreachable.
//!
//! A store may have thousands of replicas, so it scans all of them only every
//! [`FULL_SCAN_INTERVAL`] and after a replica is removed. A periodic heartbeat skips replicas that
//! are hibernated and idle. A heartbeat triggered by the dirty set
//! ([`dirty_set`](crate::context::dirty_set)) skips all hibernated replicas that are not in the
//! set.

mod delta;
mod rates;
mod report;
mod retained;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::env::pacer::Pacer;
use holdfast_common::placement_client::{Error as CallError, PlacementClient};
use holdfast_common::proto::consistency_check::{CheckReport, DivergenceReport};
use holdfast_common::proto::method;
use holdfast_common::proto::placement::{
    Error as PlacementError, IndexedKeys, IndexedKeysReport, MAX_INDEXED_KEYS, RegisterRequest,
    RegisterResponse, Step, StepError, StoreHeartbeatResponse,
};
use holdfast_common::types::version::{ClusterVersion, VersionReport};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::delta::{DeltaEncoder, HeartbeatMessage};
use self::report::Reporter;
use self::retained::RetainedState;
use super::utilization::UtilizationMeter;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::replica::Replica;
use crate::worker::upgrade;

/// Minimum time between two heartbeats.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum time between two scans of all replicas.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Heartbeat interval until the placement driver specifies one.
const INITIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Heartbeat interval of a store that was removed from the cluster.
const REMOVED_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum pause after failed heartbeats. The pause doubles with each failure, because the next
/// attempt must be a full heartbeat, which lists all replicas.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Timeout of one call to the placement driver. Failed heartbeats double it, at most twice.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which divergence reports are repeated.
const RESEND_INTERVAL: Duration = Duration::from_secs(10);

/// Bounds on the heartbeat interval that the placement driver can set, in milliseconds.
const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 50..=60_000;

/// Sends the heartbeats of one store.
pub(crate) struct Heartbeater {
    host: Arc<Host>,
    placement: PlacementClient,
    /// The request with which this store registers.
    registration: RegisterRequest,
    /// The highest IDs and the authentication setting that this store has seen. Each heartbeat
    /// carries them, so that a placement driver whose disk was rolled back detects the loss.
    retained: RetainedState,
    delta: DeltaEncoder,
    reporter: Reporter,
    utilization: UtilizationMeter,
    /// Delays the heartbeats that changes trigger. Each election triggers one, and each reports all
    /// active replicas.
    pacer: Pacer,
    /// Time of the last scan of all replicas.
    last_full_scan: Instant,
    /// Time of the last periodic heartbeat.
    last_periodic: Instant,
    interval: Duration,
    /// Load, in units per second, above which a range samples its request keys.
    sample_above: u64,
    /// True if the placement driver has lost its state and does not recognize this store.
    is_unknown_store: bool,
    /// Number of consecutive failed heartbeats.
    failures: u32,
    /// The diverged ranges last reported to the placement driver, and the time of that report. A
    /// range has *diverged* if a consistency check found that its replicas differ.
    last_divergence_report: (Vec<CheckReport>, Instant),
    /// True if the last report of *indexed keys* (keys with a TTL or a lease) may have listed a
    /// range. An empty report must then follow to clear it.
    has_reported_indexed_keys: bool,
    /// The active cluster version, if no replica is *outdated*: none has a row or a log entry of an
    /// earlier version.
    upgraded_to: Option<ClusterVersion>,
}

impl Heartbeater {
    /// Creates a heartbeater.
    pub(crate) fn new(
        host: Arc<Host>,
        placement: PlacementClient,
        registration: RegisterRequest,
        utilization: UtilizationMeter,
    ) -> Self {
        Self {
            delta: DeltaEncoder::new(host.ctx.store, host.ctx.hibernation.incarnation),
            retained: RetainedState::load(host.db.log.clone(), &registration),
            host,
            placement,
            registration,
            reporter: Reporter::default(),
            utilization,
            pacer: Pacer::default(),
            last_full_scan: clock::now(),
            last_periodic: clock::now(),
            interval: INITIAL_INTERVAL,
            sample_above: u64::MAX,
            is_unknown_store: false,
            failures: 0,
            last_divergence_report: (Vec::new(), clock::now()),
            has_reported_indexed_keys: false,
            upgraded_to: None,
        }
    }

    /// Sends heartbeats until the future is dropped.
    pub(crate) async fn run(mut self) {
        let host = self.host.clone();
        loop {
            self.heartbeat().await;
            let min_interval = MAX_BACKOFF.min(MIN_INTERVAL * (1 << self.failures.min(8)));
            // A longer pause than the interval could make this store look down.
            let pause = self.pacer.remaining_pause().min(self.interval);
            let earliest = clock::now() + min_interval.max(pause);
            tokio::select! {
                () = host.ctx.dirty_ranges.changed() => {}
                () = clock::sleep_until(self.last_periodic + self.interval) => {}
            }
            clock::sleep_until(earliest).await;
        }
    }

    /// Sends one heartbeat and handles the response. Sends nothing while the Raft log is stalled:
    /// the store cannot do its work, and should count as down if the stall persists.
    pub(crate) async fn heartbeat(&mut self) {
        let now = clock::now();
        let is_periodic = now >= self.last_periodic + self.interval;
        if is_periodic {
            self.last_periodic = now;
        }
        if self.host.ctx.hibernation.is_log_stalled(now) {
            return;
        }

        self.utilization.update(&self.host, now);
        let messages = self.collect_reports(is_periodic);
        self.pacer.record_scan(now);
        let result = self.send(messages).await;
        self.failures = match result {
            Ok(()) => 0,
            Err(_) => self.failures.saturating_add(1),
        };
        match result {
            Ok(()) => {
                self.report_divergence().await;
                if is_periodic {
                    self.report_indexed_keys().await;
                }
            }
            Err(CallError::Rejected(PlacementError::StateOutdated)) => {
                self.restore_placement_state().await
            }
            Err(error) => self.handle_error(&error),
        }

        if self.is_unknown_store && !self.host.ctx.removed.is_cancelled() {
            self.reregister().await;
        }
    }

    /// Returns the messages that report the replicas that may have changed.
    fn collect_reports(&mut self, is_periodic: bool) -> Vec<HeartbeatMessage> {
        let dirty = self.host.ctx.dirty_ranges.take();
        let all = self.host.replicas();
        let capacity = self.host.ctx.disk.capacity();
        if self.delta.needs_full()
            || dirty.all
            || self.last_full_scan.elapsed() >= FULL_SCAN_INTERVAL
        {
            self.last_full_scan = clock::now();
            self.reporter.retain(&all);
            self.check_upgrade(&all, &all);
            let reports = self.reporter.reports(&all, self.sample_above);
            return self.delta.next(capacity, reports);
        }
        let selected = all.iter().filter(|replica| {
            !replica.is_hibernated()
                || dirty.ranges.contains(&replica.range)
                || (is_periodic && self.reporter.may_have_changed(replica))
        });
        let selected: Vec<_> = selected.cloned().collect();
        self.check_upgrade(&selected, &all);
        let reports = self.reporter.reports(&selected, self.sample_above);
        self.delta.next_partial(capacity, reports)
    }

    /// Updates `upgraded_to`. It checks `all` replicas until none is outdated. After that, only one
    /// that has `changed` can be outdated, so it checks only those.
    fn check_upgrade(&mut self, changed: &[Arc<Replica>], all: &[Arc<Replica>]) {
        let active = self.host.ctx.versions.active();
        let suspects = if self.upgraded_to == Some(active) {
            changed
        } else {
            all
        };
        let is_done = !suspects.iter().any(|it| upgrade::is_outdated(it, active));
        self.upgraded_to = is_done.then_some(active);
    }

    /// Returns the store's versions. The placement driver finishes an upgrade once all stores
    /// report the new version as active. That must wait for outdated replicas, so while there is
    /// one, this reports the previous version.
    fn version_report(&self) -> VersionReport {
        let mut report = self.host.ctx.versions.report();
        if let Some(synced) = &mut report.synced
            && self.upgraded_to != Some(synced.active)
        {
            synced.active = report.supported.oldest;
        }
        report
    }

    async fn send(&mut self, messages: Vec<HeartbeatMessage>) -> Result<(), CallError> {
        for message in messages {
            match message {
                HeartbeatMessage::Part(mut part) => {
                    part.seen = self.retained.summary(&part.replicas);
                    self.call::<()>(method::PLACEMENT_HEARTBEAT_CHUNK, &part)
                        .await?;
                }
                HeartbeatMessage::Last(mut heartbeat) => {
                    heartbeat.utilization = self.utilization.get();
                    heartbeat.versions = self.version_report();
                    heartbeat.is_slow = self.host.ctx.statuses.local().is_slow;
                    heartbeat.seen = self.retained.summary(&heartbeat.replicas);
                    let response = self.call(method::PLACEMENT_HEARTBEAT, &heartbeat).await?;
                    self.handle_response(response);
                }
            }
        }
        Ok(())
    }

    async fn call<R: DeserializeOwned>(
        &self,
        method: u16,
        request: &impl Serialize,
    ) -> Result<R, CallError> {
        let deadline = clock::now() + CALL_TIMEOUT * (1 << self.failures.min(2));
        self.placement.call(method, request, deadline).await
    }

    fn handle_response(&mut self, response: StoreHeartbeatResponse) {
        if std::mem::take(&mut self.is_unknown_store) {
            tracing::info!("the placement driver recognizes this store again");
        }
        self.interval = Duration::from_millis(
            response
                .interval_ms
                .clamp(*INTERVAL_RANGE_MS.start(), *INTERVAL_RANGE_MS.end()),
        );
        self.host.ctx.versions.learn(response.version);
        self.retained.record_auth(response.auth_required);
        self.retained.update_ids(response.ids);
        self.sample_above = response.sample_threshold;
        self.host
            .ctx
            .statuses
            .update_local(|status| status.is_behind_relays = response.is_behind_relays);
        self.host
            .ctx
            .staging
            .set_bytes_per_second(response.move_bytes_per_second);
        let retention = &self.host.ctx.received_retention_seconds;
        retention.store(response.history_retention_seconds, Ordering::Relaxed);
        let retention = &self.host.ctx.retention_bytes;
        retention.store(response.history_retention_bytes, Ordering::Relaxed);
        if response.needs_full {
            self.delta.force_full();
            self.host.ctx.dirty_ranges.mark_all();
        }
        for step in response.steps {
            tokio::spawn(execute_step(self.host.clone(), step));
        }
    }

    /// Reports diverged ranges whenever the set changes, and repeats the report periodically
    /// because the placement leader may have changed.
    async fn report_divergence(&mut self) {
        let diverged = self.host.diverged_ranges();
        let (reported, sent_at) = &self.last_divergence_report;
        if diverged == *reported && (diverged.is_empty() || sent_at.elapsed() < RESEND_INTERVAL) {
            return;
        }
        let request = DivergenceReport {
            store: self.host.ctx.store,
            diverged,
        };
        let call = self.call::<()>(method::PLACEMENT_REPORT_DIVERGENCE, &request);
        match call.await {
            Ok(()) => self.last_divergence_report = (request.diverged, clock::now()),
            Err(error) => {
                tracing::warn!(%error, "failed to report diverged ranges to the placement driver")
            }
        }
    }

    /// Reports the ranges that may have to be split for their keys with a TTL or a lease. There are
    /// usually none, and then nothing is sent.
    async fn report_indexed_keys(&mut self) {
        if self.host.ctx.versions.active() < ClusterVersion::V0_5 {
            return;
        }
        let ranges = Vec::from_iter(self.host.replicas().iter().filter_map(|replica| {
            let state = replica.shared.get();
            let (range, keys) = (state.descriptor?, state.extension.indexed_keys);
            (keys > MAX_INDEXED_KEYS && replica.is_leader()).then_some(IndexedKeys {
                range: range.id,
                bounds: range.epoch.bounds,
                keys,
            })
        }));
        if ranges.is_empty() && !self.has_reported_indexed_keys {
            return;
        }

        let store = self.host.ctx.store;
        let report = IndexedKeysReport { store, ranges };
        let call = self.call::<()>(method::PLACEMENT_REPORT_INDEXED_KEYS, &report);
        let is_cleared = call.await.is_ok() && report.ranges.is_empty();
        self.has_reported_indexed_keys = !is_cleared;
    }

    fn handle_error(&mut self, error: &CallError) {
        self.delta.force_full();
        match error {
            CallError::DeadlineExceeded { .. } => {
                tracing::debug!(%error, "heartbeat to the placement driver failed")
            }
            CallError::Rejected(PlacementError::UnknownStore(_)) => self.handle_removal(),
            _ if error.is_state_lost() => self.handle_unknown_store(error),
            CallError::Rejected(_) | CallError::WrongCluster(_) => {
                tracing::error!(%error, "the placement driver rejected a heartbeat")
            }
        }
    }

    /// Handles a placement driver that has lost its state. This store may hold the only copy of
    /// some data, so it keeps serving as it would during an outage. It keeps retrying, because the
    /// state may be restored.
    fn handle_unknown_store(&mut self, reason: &CallError) {
        METRICS.unknown_to_placement.increment(1);
        if !std::mem::replace(&mut self.is_unknown_store, true) {
            tracing::error!(%reason, "the placement driver does not recognize this store; \
                continuing to serve");
        }
    }

    /// Returns the retained state to a placement driver that has lost it, and registers again in
    /// case the store's addresses were lost too.
    async fn restore_placement_state(&mut self) {
        self.delta.force_full();
        let request = self.retained.restore_request(self.host.ctx.store);
        match self.call(method::PLACEMENT_RESTORE_STATE, &request).await {
            Ok(()) => self.reregister().await,
            Err(error) => {
                tracing::warn!(%error, "failed to restore the placement driver's lost state")
            }
        }
    }

    /// Registers again, which lets a placement driver that was re-bootstrapped or rolled back adopt
    /// the store.
    async fn reregister(&mut self) {
        let call = self.call::<RegisterResponse>(method::PLACEMENT_REGISTER, &self.registration);
        match call.await {
            Ok(_) => {
                self.is_unknown_store = false;
                self.host.ctx.dirty_ranges.mark_all();
                tracing::info!("the placement driver adopted this store");
            }
            Err(error) => tracing::debug!(%error, "the placement driver did not adopt this store"),
        }
    }

    /// Stops all replicas after the store was removed. The placement driver has ruled out that its
    /// own view is merely stale. Every local replica has been replaced, so none may vote or serve
    /// requests again.
    fn handle_removal(&mut self) {
        self.interval = REMOVED_INTERVAL;
        if self.host.ctx.removed.is_cancelled() {
            return;
        }
        self.host.ctx.removed.cancel();
        let replicas = self.host.replicas().len();
        tracing::warn!(
            replicas,
            "this store was removed from the cluster and no longer serves requests; its process \
             can be stopped"
        );
        let host = self.host.clone();
        tokio::spawn(async move { host.stop_all().await });
    }
}

/// Executes a step from a heartbeat response. The result is not returned; later heartbeats show its
/// effect.
async fn execute_step(host: Arc<Host>, step: Step) {
    let range = step.range();
    match host.execute_step(step.clone()).await {
        Ok(()) => host.ctx.dirty_ranges.mark(range),
        Err(StepError::Rejected(reason)) => {
            tracing::warn!(%range, ?step, reason, "operator step rejected")
        }
        Err(error) => tracing::debug!(%range, ?step, %error, "operator step not executed"),
    }
}
