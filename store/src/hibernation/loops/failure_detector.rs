//! Failure detector: pings the stores that local replicas depend on, wakes hibernated replicas and
//! triggers fast failover.
//!
//! One ping per heartbeat interval to each such store, which is then *watched*, replaces the
//! heartbeats of all ranges shared with it. Detection is level-triggered: a periodic *pass* over
//! all replicas compares their dependencies with current liveness ([wake queue](wake_queue)). So a
//! late or lost message cannot leave a replica hibernated under a failed leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::env::pacer::{self, Pacer};
use holdfast_common::proto::hibernation::PingRequest;
use holdfast_common::proto::method;
use holdfast_common::types::ids::StoreId;
use holdfast_common::{proto, rpc};
use holdfast_raft::log::LogEngine;

use super::stall_guard::StallGuard;
use super::{store_support, wake_queue};
use crate::hibernation::state::decode_incarnation;
use crate::hibernation::state::liveness::{LivenessStatus, WATCH_TTL};
use crate::host::Host;

/// Interval between passes over all replicas while nothing changes.
const IDLE_PASS_INTERVAL: Duration = Duration::from_secs(1);

// Each pass renews the watches. If one expired in between, the failure of that store would go
// unnoticed by its hibernated followers.
const _: () = assert!(2 * IDLE_PASS_INTERVAL.as_millis() < WATCH_TTL.as_millis());
const _: () = assert!(2 * pacer::MAX_PAUSE.as_millis() < WATCH_TTL.as_millis());

/// Time after a change during which a pass runs on every tick that the [`Pacer`] allows.
const ALERT_PERIOD: Duration = Duration::from_secs(5);

/// Status of each watched store at one tick, without the duration of a suspicion.
type LivenessSnapshot = HashMap<StoreId, LivenessStatus>;

/// Runs the failure detector until the future is dropped.
pub(super) async fn run(host: &Arc<Host>) {
    let hibernation = &host.ctx.hibernation;
    let mut ticks = clock::every(hibernation.heartbeat_interval);
    let mut previous = LivenessSnapshot::new();
    let started = clock::now();
    let mut stall_guard = StallGuard::new(started, hibernation.heartbeat_interval);
    let mut passes = PassSchedule::new(started);
    let mut campaign_limit = wake_queue::MIN_CAMPAIGNS_PER_TICK;
    let mut pacer = Pacer::default();
    let mut deferred_campaigns = 0;

    loop {
        let scheduled = ticks.tick().await;
        let now = clock::now();

        // Discount local stalls first, so that they do not make healthy peers look silent.
        let is_log_stalled =
            hibernation.log_progress.batch_duration(now) > host.ctx.lease_config.duration;
        stall_guard.tick(&hibernation.liveness, now, is_log_stalled, || {
            probe_log(host.db.log.clone())
        });
        check_log_stall(host, now);

        let watched = hibernation.liveness.watched(now);
        for store in &watched {
            ping(host, *store, now);
        }
        // Renew the promises of other stores on which the leases of hibernated leaders rest.
        store_support::renew(host, now);

        // React if any store's liveness has changed. The duration of a suspicion grows on every
        // tick, so it is left out of the comparison.
        let state = |store| match hibernation.liveness.status(store, now) {
            LivenessStatus::Suspected(_) => LivenessStatus::Suspected(Duration::ZERO),
            other => other,
        };
        let current: LivenessSnapshot = watched
            .iter()
            .map(|store| (*store, state(*store)))
            .collect();
        if current != previous {
            resume_replication(host, &previous, &current);
            previous = current;
            // Hibernated leaders report their followers' liveness from this state.
            host.ctx.dirty_ranges.mark_all();
            passes.alert(now);
        }

        // Run a pass if one is due. The store is overloaded if too many replicas are awake. It then
        // starts fewer elections per tick if its ticks are late, because the CPU is saturated.
        hibernation.active_replicas.tick(now);
        let is_overloaded = hibernation.active_replicas.is_overloaded();
        if is_overloaded {
            passes.alert(now);
        }
        let delay = now.saturating_duration_since(scheduled);
        campaign_limit = wake_queue::next_campaign_limit(campaign_limit, is_overloaded, delay);

        // Slow passes run less often. The next one also gets the campaigns of the skipped ticks, up
        // to the limit of a pass. Otherwise a low limit would leave the CPU idle between passes.
        let campaigns = campaign_limit + std::mem::take(&mut deferred_campaigns);
        let pass = || passes.is_due(now) && wake_queue::run_pass(host, campaigns, now) > 0;
        match pacer.try_run(pass) {
            Some(true) => passes.alert(now),
            Some(false) => {}
            None => deferred_campaigns = campaigns,
        }
    }
}

/// Returns once the log has completed a sync. A log failure stops the process elsewhere.
async fn probe_log(log: LogEngine) {
    let _ = log.sync().await;
}

/// Updates the cached log stall flag. A leader whose log is stalled suppresses its heartbeats, so
/// that its followers elect another. Hibernated replicas are rarely ticked, so this applies a
/// change to all replicas immediately.
fn check_log_stall(host: &Host, now: Instant) {
    let hibernation = &host.ctx.hibernation;
    let is_stalled = hibernation.is_log_stalled(now);
    if hibernation.log_stalled.swap(is_stalled, Ordering::Relaxed) == is_stalled {
        return;
    }
    if is_stalled {
        tracing::warn!(
            "Raft log disk is stalled; other stores will take over this store's leaders"
        );
    } else {
        tracing::info!("Raft log disk recovered from a stall");
    }
    host.replicas()
        .iter()
        .for_each(|replica| replica.update_heartbeat_gate(now));
}

/// Schedule for passes over all replicas.
struct PassSchedule {
    last_pass: Instant,
    alert_until: Instant,
}

impl PassSchedule {
    /// Starts in the alert period. Passes determine which stores to ping, and a store that fails
    /// before it is watched is not suspected.
    fn new(now: Instant) -> Self {
        Self {
            last_pass: now,
            alert_until: now + ALERT_PERIOD,
        }
    }

    /// Starts an alert period after a change.
    fn alert(&mut self, now: Instant) {
        self.alert_until = now + ALERT_PERIOD;
    }

    /// Returns true if a pass is due, and records it as done.
    fn is_due(&mut self, now: Instant) -> bool {
        let is_due = now < self.alert_until || now - self.last_pass >= IDLE_PASS_INTERVAL;
        if is_due {
            self.last_pass = now;
        }
        is_due
    }
}

/// Makes local leaders replicate immediately to stores that have returned.
fn resume_replication(host: &Host, before: &LivenessSnapshot, current: &LivenessSnapshot) {
    for (store, status) in current {
        if matches!(status, LivenessStatus::Alive(_)) && before.get(store) != Some(status) {
            host.replicas()
                .iter()
                .for_each(|replica| replica.resume_replication_to(*store));
        }
    }
}

/// Pings a store. A response proves liveness as of the time the ping was sent.
fn ping(host: &Arc<Host>, store: StoreId, now: Instant) {
    let Some(peer) = host.ctx.peer(store) else {
        return;
    };

    // A store that cannot receive entries must count as unreachable.
    if host.ctx.client.is_stalled(peer.addr()) {
        return;
    }

    let host = host.clone();
    // Late responses count too, so several pings may be in flight, each for at most the suspicion
    // timeout.
    let deadline = now + host.ctx.lease_config.duration;
    let body = proto::encode(&PingRequest {});
    peer.call_with(method::STORE_PING, body, deadline, move |response| {
        if matches!(response, Ok(_) | Err(rpc::Error::Remote { .. })) {
            host.ctx.hibernation.liveness.record_reachable(store, now);
        }
        if let Some(incarnation) = decode_incarnation(store, response) {
            host.ctx
                .hibernation
                .liveness
                .record_alive(store, incarnation, now);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_are_frequent_only_after_start_or_change() {
        let start = clock::now();
        let ms = Duration::from_millis;
        let mut passes = PassSchedule::new(start);
        assert!(passes.is_due(start + ms(1)) && passes.is_due(start + ms(2)));

        let idle = start + ALERT_PERIOD + IDLE_PASS_INTERVAL;
        assert!(passes.is_due(idle) && !passes.is_due(idle + ms(1)));
        assert!(passes.is_due(idle + IDLE_PASS_INTERVAL));

        passes.alert(idle + IDLE_PASS_INTERVAL);
        assert!(passes.is_due(idle + IDLE_PASS_INTERVAL + ms(1)));
    }
}
