//! Store tick: periodic housekeeping for all replicas, run in a single task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::env::pacer::Pacer;
use holdfast_common::proto::placement::PeerProgress;
use holdfast_common::telemetry::scoped::GaugeGuard;
use holdfast_common::types::ids::StoreId;
use tokio_util::sync::CancellationToken;

use crate::context::flow::{self, STOP_L0_RUNS};
use crate::health::HealthMonitor;
use crate::hibernation::state::liveness::LivenessStatus;
use crate::host::Host;
use crate::metrics::{GroupState, HibernationRole, METRICS};
use crate::replica::Replica;
use crate::replica::log_retention::{CHECKPOINT_BYTES, CheckpointNeed};
use crate::replica::read::lease::VoterStatus;

/// Time between ticks.
const TICK_INTERVAL: Duration = Duration::from_millis(200);

// Otherwise the writes that one tick schedules could run out before the next, and a store would
// stay below its write limit.
const _: () = assert!(TICK_INTERVAL.as_millis() < flow::MAX_DELAY.as_millis());

/// Ticks between full scans. Other ticks skip replicas that were hibernated and idle at the
/// previous tick, because there may be thousands of them.
const FULL_SCAN_TICKS: u32 = 5;

/// Maximum number of active replicas for which Raft log GC is checked on every tick. With more
/// replicas sharing the writes, each log grows slowly and can wait for the next full scan.
const MAX_LOG_GC_CHECKS_PER_TICK: usize = 256;

/// Ticks between updates of the Raft group, change feed and storage metrics.
const METRICS_TICKS: u32 = 10;

/// Ticks between samples of range sizes.
const RANGE_SIZE_TICKS: u32 = 50;

/// Runs the tick loop until `shutdown` is cancelled.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut ticks = clock::every(TICK_INTERVAL);
    let mut tick = 0u32;
    // These gauges are exported only while their guards exist, so keep them until the next update.
    let mut _peer_gauges;
    let mut health = HealthMonitor::default();
    let mut pacer = Pacer::default();
    while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
        let now = clock::now();
        update_flow_control(&host, now);

        // A hibernated, idle replica has no pending requests and no log to truncate.
        let full_scan = tick.is_multiple_of(FULL_SCAN_TICKS);
        let scan = || tick_replicas(&host, full_scan, now);
        let active = if full_scan {
            scan()
        } else {
            // With thousands of active replicas, these scans are nearly as slow as a full one.
            pacer.try_run(scan).unwrap_or_default()
        };
        health.tick(&host, full_scan, now);
        if full_scan || active.len() <= MAX_LOG_GC_CHECKS_PER_TICK {
            // Leaders retain log entries for lagging followers. If all logs together exceed the
            // budget, limit each to an equal share, including those of idle replicas.
            let budget = host.ctx.disk.log_budget();
            if full_scan && host.db.log.retained_bytes() > budget {
                let all = host.replicas();
                gc_raft_logs(&all, Some(budget / all.len().max(1) as u64), now).await;
            } else {
                gc_raft_logs(&active, None, now).await;
            }
        }

        if tick.is_multiple_of(METRICS_TICKS) {
            _peer_gauges = record_group_metrics(&host);
            let (bytes, streams) = host.ctx.subscriptions.lock().usage();
            METRICS.feed_bytes.set(bytes as f64);
            METRICS.feed_streams.set(streams as f64);
            host.observe_storage();
        }
        if tick.is_multiple_of(RANGE_SIZE_TICKS) {
            record_range_sizes(&host);
        }
        tick = tick.wrapping_add(1);
    }
}

/// Ticks all replicas if `full_scan` is set, otherwise only the recently active ones. Returns the
/// replicas that are still active.
fn tick_replicas(host: &Host, full_scan: bool, now: Instant) -> Vec<Arc<Replica>> {
    let all = host.replicas();
    let due: Vec<_> = all
        .iter()
        .filter(|replica| full_scan || replica.is_recently_active())
        .collect();
    let mut active = Vec::new();
    for replica in due
        .into_iter()
        .filter(|replica| replica.tick_hibernation(now))
    {
        // Reject the queued writes that have timed out, and suppress the heartbeats of a leader
        // that has no quorum or a stalled log, so that its followers elect another.
        replica.reject_expired(now);
        replica.update_heartbeat_gate(now);
        active.push(replica.clone());
    }
    active
}

/// Runs Raft log GC. If `share` is set, it limits the bytes that each log retains.
///
/// An entry can be purged only after a *checkpoint*, which syncs the data engine. One sync covers
/// the data of all replicas. So once it frees enough log in total, every replica that gains from it
/// takes a checkpoint.
async fn gc_raft_logs(replicas: &[Arc<Replica>], share: Option<u64>, now: Instant) {
    let needs: Vec<_> = replicas
        .iter()
        .map(|replica| replica.checkpoint_need(now))
        .collect();
    let gains = needs.iter().map(|need| match need {
        CheckpointNeed::No => 0,
        CheckpointNeed::Piggyback(bytes) => *bytes,
        CheckpointNeed::Due => CHECKPOINT_BYTES,
    });
    let any_due = gains.sum::<u64>() >= CHECKPOINT_BYTES;
    for (replica, need) in replicas.iter().zip(needs) {
        if any_due && need != CheckpointNeed::No {
            replica.checkpoint().await;
        }
        replica.purge_log(share).await;
    }
}

/// Passes the engine's compaction backlog to the flow controller and the metrics.
fn update_flow_control(host: &Host, now: Instant) {
    let pressure = host.ctx.engine.pressure();
    host.ctx.flow.tick(&pressure, now);
    let statuses = &host.ctx.statuses;
    statuses.update_local(|status| status.is_write_stalled = pressure.l0_runs >= STOP_L0_RUNS);
    let stats = host.ctx.engine.stats();
    METRICS.dead_bytes.set(stats.dead_bytes as f64);
    METRICS
        .pending_compaction
        .set(pressure.pending_bytes as f64);
    METRICS.l0_runs.set(pressure.l0_runs as f64);
}

/// Updates the gauges of the Raft groups, and returns those of the peer stores.
fn record_group_metrics(host: &Host) -> Vec<GaugeGuard> {
    let mut groups = Vec::new();
    let mut max_lag = BTreeMap::new();
    let mut hibernating = Vec::new();
    for replica in host.replicas().iter() {
        match replica.hibernate_state() {
            Some(hibernated) if hibernated.is_leader => hibernating.push(HibernationRole::Leader),
            Some(_) => hibernating.push(HibernationRole::Follower),
            None => {}
        }

        if replica.is_leader() {
            record_lag(replica, &mut max_lag);
        }
        if !replica.is_system() {
            groups.push(group_state(replica));
        }
    }

    METRICS.groups.set_counts(groups);
    METRICS.hibernating.set_counts(hibernating);

    let gauges = max_lag.into_iter().filter_map(|(store, lag)| {
        let name = host.ctx.addresses.name(store)?;
        Some(METRICS.max_lag.with(name).export(lag as f64))
    });
    gauges.collect()
}

/// Returns the state under which a replica is counted. Without a quorum no election succeeds, so
/// Raft keeps reporting the last leader.
pub(crate) fn group_state(replica: &Replica) -> GroupState {
    let status = replica.leader_status();
    if status.is_leader {
        let membership = replica.membership();
        let peers = replica.peers();
        let has_quorum = membership.get_joint_config().iter().all(|voters| {
            let is_lost = |peer: &&PeerProgress| !peer.live && voters.contains(&peer.replica);
            2 * peers.iter().filter(is_lost).count() < voters.len()
        });
        return if has_quorum {
            GroupState::Leader
        } else {
            GroupState::NoLeader
        };
    }

    let liveness = &replica.ctx.hibernation.liveness;
    let now = clock::now();
    match replica.leader_store().map(|it| liveness.status(it, now)) {
        Some(LivenessStatus::Suspected(_)) => GroupState::NoLeader,
        _ if replica.leader().is_none() => GroupState::NoLeader,
        _ if status.voter_status == VoterStatus::NonVoter => GroupState::Learner,
        _ => GroupState::Follower,
    }
}

/// Records the replication lag of each follower of a range, and tracks the maximum per store.
fn record_lag(replica: &Replica, max_lag: &mut BTreeMap<StoreId, u64>) {
    let Some(descriptor) = replica.descriptor() else {
        return;
    };
    for peer in replica.peers() {
        let store = descriptor.replica(peer.replica).map(|member| member.store);
        let (Some(lag), Some(store)) = (peer.lag_entries, store) else {
            continue;
        };
        METRICS.replication_lag.record(lag as f64);
        let max = max_lag.entry(store).or_default();
        *max = lag.max(*max);
    }
}

/// Records the sizes of the ranges that this store leads.
fn record_range_sizes(host: &Host) {
    let replicas = host.replicas();
    let leaders = replicas
        .iter()
        .filter(|replica| replica.is_leader() && !replica.is_system());
    for replica in leaders {
        let bytes = replica.shared.read().size_bytes;
        METRICS.range_size.record(bytes as f64);
    }
}
