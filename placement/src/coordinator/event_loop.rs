//! The coordinator: main loop of the placement leader.
//!
//! It updates the range map from store reports, advances operators, runs the schedulers and sends
//! operator steps to stores. Pure functions of a [`ClusterView`] make all decisions; this module
//! turns them into Raft commands and RPCs.
//!
//! Raft may share this thread. So work that visits every range (a *scan*) runs through a
//! `ScanPacer`, which inserts pauses and measures the time spent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::{Error, Step, StepError};
use holdfast_common::proto::{self, method};
use holdfast_common::telemetry::scoped::GaugeGuard;
use holdfast_common::testing::failpoint;
use holdfast_common::types::ids::{OperatorId, StoreId};
use holdfast_common::types::load::Load;
use holdfast_common::types::range::Descriptor;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::leader_state::{LeaderState, is_long_pause};
use super::member::Member;
use super::observe;
use super::pacing::ScanPacer;
use super::reconcile::ConfChangeInFlight;
use super::{reconcile, replica_checker};
use crate::cluster::health::ClusterHealth;
use crate::cluster::lag::LagTracker;
use crate::cluster::load_history::LoadHistory;
use crate::cluster::space::SpaceTracker;
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::cluster::{conditions, quota, upgrade};
use crate::execution::step::next_command;
use crate::execution::{self, OperatorProgress, check_progress};
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::state::StoreIntent;
use crate::metrics::{METRICS, WorkKind};
use crate::operator::{Operator, OperatorStatus};
use crate::plan::Planner;
use crate::schedule::controller::{ReviewedProposal, SchedulerPass};
use crate::schedule::decision::DecisionOutcome;
use crate::schedule::{interval, store_load};

/// Interval between passes when nothing wakes the loop.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// Minimum interval between updates of the metrics and the heatmap.
const STATS_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the range sizes are compared with the storage quotas.
const QUOTA_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before a new leader retries its initial ReadIndex.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Interval between the leader's quorum checks.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive failed quorum checks after which the member stops acting as leader.
const MAX_FAILED_QUORUM_CHECKS: u32 = 3;

/// Timeout for a store's response to a step. It is long because a store scans a whole range to
/// determine that it cannot be split.
const STEP_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Delay before resending a step to a store that was busy or did not respond.
const STEP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of range descriptors per Raft command.
const MAX_DESCRIPTORS_PER_COMMAND: usize = 512;

/// Maximum number of steps that an operator advances before new reports are processed.
const MAX_ADVANCE_ROUNDS: usize = 16;

/// Maximum number of times that operators are planned, if the state changes each time.
const MAX_PLAN_ATTEMPTS: usize = 16;

/// Runs the coordinator whenever this member is the Raft leader, until `shutdown`.
pub async fn run(member: Arc<Member>, shutdown: CancellationToken) {
    let mut metrics = member.group.raft().server_metrics();
    loop {
        let term = metrics.borrow_watched().vote.leader_id.term;
        let is_leader = metrics.borrow_watched().state == ServerState::Leader;
        if !is_leader {
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                () = shutdown.cancelled() => return,
            }
            continue;
        }
        let keep_running = tokio::select! {
            () = serve_as_leader(&member) => true,
            keep_running = wait_for_step_down(&member, term) => keep_running,
            () = shutdown.cancelled() => false,
        };
        member.set_leader_state(None);
        METRICS.leader.set(0);
        observe::reset_leader_gauges();
        tracing::info!(term, "lost placement leadership");
        if !keep_running {
            return;
        }
    }
}

/// Waits until this member is no longer the leader of `term`. Returns false if Raft has stopped, in
/// which case its metrics would show this member as leader forever.
async fn wait_for_step_down(member: &Member, term: u64) -> bool {
    let mut metrics = member.group.raft().server_metrics();
    loop {
        let current = metrics.borrow_watched().clone();
        if current.state != ServerState::Leader || current.vote.leader_id.term != term {
            return true;
        }
        if metrics.changed().await.is_err() {
            return false;
        }
    }
}

/// Acts as leader until the future is dropped, the quorum is lost or a long process pause is
/// detected. First waits until all acknowledged commands are applied.
async fn serve_as_leader(member: &Arc<Member>) {
    while let Err(error) = member.group.read_barrier().await {
        tracing::debug!(%error, "new leader has not caught up yet");
        clock::sleep(clock::jittered(CATCH_UP_RETRY_DELAY)).await;
    }
    tokio::select! {
        () = coordinate(member) => tracing::warn!("long process pause detected; resetting leader \
            state and waiting for new store heartbeats"),
        () = wait_for_quorum_loss(member) => tracing::warn!("placement leader cannot reach a \
            quorum of members"),
    }
}

/// Returns after several consecutive quorum checks have failed (CheckQuorum).
///
/// Openraft does not make an isolated leader step down. Stores would keep reporting to it, and the
/// newly elected leader would consider them down.
///
/// Failed checks are counted instead of elapsed time: a check takes longer with longer Raft
/// timings, and a paused machine misses only one.
async fn wait_for_quorum_loss(member: &Member) {
    let mut failures = 0;
    while failures < MAX_FAILED_QUORUM_CHECKS {
        clock::sleep(QUORUM_CHECK_INTERVAL).await;
        let has_quorum = member.group.read_barrier().await.is_ok();
        failures = if has_quorum { 0 } else { failures + 1 };
    }
}

/// Runs the leader's main loop.
///
/// Returns after a process pause so long that every store would count as down. The heartbeats sent
/// during the pause have not been read yet, and will not all be read at the same time.
async fn coordinate(member: &Arc<Member>) {
    let leader = Arc::new(LeaderState::new(member.now()));
    // Start a new map stream, so that every subscriber gets the full map from this leader.
    member.hub().restart();
    // Some requests wait until enough stores have reported to rule out a rollback of this member's
    // disk. Without stores no heartbeat would end that wait, so check once here.
    member.with_view(&leader, |view| member.update_rollback_check(view));
    member.set_leader_state(Some(leader.clone()));
    METRICS.leader.set(1);
    tracing::info!(member = %member.name, "became placement leader");

    let conf_change = ConfChangeInFlight::default();
    let mut gauges = Vec::new();
    let mut logged = String::new();
    let mut ticks = clock::every(TICK_INTERVAL);
    let mut last_scheduled = None;
    let mut last_stats_update = None;
    let mut schedule_interval = interval::MIN_INTERVAL;
    let mut stats_interval = STATS_INTERVAL;
    let mut last_quota_check = None;
    loop {
        let wait_started = clock::now();
        tokio::select! {
            () = leader.woken() => {}
            _ = ticks.tick() => {}
        }

        let store_down_after_ms = member.state().settings.store_down_after_ms;
        if is_long_pause(wait_started.elapsed(), store_down_after_ms) {
            return;
        }

        // Operators are checked against the map, and the schedulers skip ranges that have an
        // operator. This order lets one pass react to a report completely.
        let round = async {
            advance_upgrade(member, &leader).await?;
            update_range_map(member, &leader).await?;
            advance_operators(member, &leader).await?;
            if is_due(&mut last_quota_check, QUOTA_INTERVAL) {
                update_quotas(member, &leader).await?;
            }
            if is_due(&mut last_scheduled, schedule_interval) {
                schedule_interval = schedule(member, &leader).await?;
            }
            // Removing a server removes its router, but a late heartbeat can register it again.
            let leftover = member.with_view(&leader, |view| view.router_of_removed_server());
            if let Some(incarnation) = leftover {
                let command = Command::RemoveRouter { incarnation };
                member.group.propose(&command).await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = round.await {
            // The next pass finds and retries the remaining work.
            tracing::debug!(%error, "failed to commit command");
        }

        dispatch_steps(member, &leader);
        let previous = last_stats_update;
        if is_due(&mut last_stats_update, stats_interval) {
            let elapsed = previous.map_or(STATS_INTERVAL, |previous| previous.elapsed());
            let busy = update_stats(member, &leader, elapsed, &mut gauges, &mut logged).await;
            METRICS.work_duration[WorkKind::Stats].record(busy);
            stats_interval = interval::next_interval(busy, false).max(STATS_INTERVAL);
        }
        reconcile::reconcile(member, &leader, &conf_change);
    }
}

/// Updates the metrics, the load sampling threshold and the heatmap, requeues reports that the map
/// has missed, and drops the data of removed ranges, stores and routers. Returns the time spent.
///
/// `elapsed` is the time since the last call. `gauges` keeps the current metric series alive until
/// the next one, and `logged` prevents the same problems from being logged each time.
async fn update_stats(
    member: &Member,
    leader: &LeaderState,
    elapsed: Duration,
    gauges: &mut Vec<GaugeGuard>,
    logged: &mut String,
) -> Duration {
    let mut scans = ScanPacer::default();
    let lag = scans
        .run(|| member.with_view(leader, LagTracker::observe))
        .await;
    leader.reports.lock().lag = lag;
    let space = scans
        .run(|| member.with_view(leader, SpaceTracker::observe))
        .await;
    let drops_history = space.is_history_in_the_way;
    let previous = std::mem::replace(&mut leader.reports.lock().space, space);
    if drops_history && !previous.is_history_in_the_way {
        tracing::warn!("a missing replica fits on no store: shortening the history to make room");
    }
    let observe_load = |view: &ClusterView<'_>| LoadHistory::observe(view, clock::wall_ms());
    let history = scans.run(|| member.with_view(leader, observe_load)).await;
    leader.reports.lock().history = history;

    // Compute the health, the metrics and the conditions for events from one view, so that they
    // agree with each other and share one scan.
    let group = member.group_status();
    let assess = |view: &ClusterView<'_>| {
        let health = ClusterHealth::evaluate(view, group);
        (health, observe::cluster(view), conditions::observe(view))
    };
    let (health, conditions);
    (health, *gauges, conditions) = scans.run(|| member.with_view(leader, assess)).await;
    *leader.conditions.lock() = conditions;
    observe::health(&health);
    observe::log_host_problems(&health, logged);
    scans.run(|| update_loads(member, leader, elapsed)).await;
    scans.run(|| reconcile_reports(member, leader)).await;
    scans.busy
}

/// Updates the load from which range leaders sample their keys, and adds the requests that were
/// served in the last `elapsed` to the heatmap.
fn update_loads(member: &Member, leader: &LeaderState, elapsed: Duration) {
    let served = std::mem::take(&mut leader.reports.lock().served);
    let seconds = elapsed.as_secs_f64().max(0.001);
    let loads: Vec<(Bytes, Load)> = member.with_view(leader, |view| {
        let threshold = store_load::sampling_threshold(view);
        leader.sample_above.store(threshold, Ordering::Relaxed);
        let load = |range| {
            served
                .get(&range)
                .map_or_else(Load::default, |sum| sum.scaled(1.0 / seconds))
        };
        let ranges = view.state.map.iter();
        ranges
            .map(|range| (range.span.start().clone(), load(range.id)))
            .collect()
    });
    leader
        .heatmap
        .lock()
        .observe(clock::wall_ms() / 1_000, seconds, loads.into_iter());
}

/// Requeues the reports that could fill a hole in the range map, and drops those of removed
/// routers, members, ranges and stores.
fn reconcile_reports(member: &Member, leader: &LeaderState) {
    leader.mark_dirty(member.with_view(leader, replica_checker::reports_filling_holes));
    let state = member.state();
    let mut reports = leader.reports.lock();
    reports
        .routers
        .retain(|address, _| state.routers.contains_key(address));
    reports
        .members
        .retain(|id, _| state.members.contains_key(id));
    reports.retain_ranges(|range| state.map.get(range).is_some());
    let present: BTreeSet<StoreId> = state.present_stores().map(|store| store.id).collect();
    reports.retain_stores(|store| present.contains(&store));
}

fn is_due(last: &mut Option<Instant>, interval: Duration) -> bool {
    let now = clock::now();
    let due = last.is_none_or(|last| now.duration_since(last) >= interval);
    if due {
        *last = Some(now);
    }
    due
}

/// Raises the cluster version if the reports allow it.
async fn advance_upgrade(member: &Member, leader: &LeaderState) -> Result<(), Error> {
    let supported = member.client.versions().supported();
    let Some(next) = member.with_view(leader, |view| upgrade::next_state(view, supported)) else {
        return Ok(());
    };
    failpoint::reached(failpoint::CrashPoint::UpgradeAllSynced);
    member.group.propose(&Command::RaiseVersion(next)).await?;
    failpoint::reached(failpoint::CrashPoint::UpgradeActivated);
    tracing::info!(%next.active, %next.required, "committed a later cluster version");
    Ok(())
}

/// Updates the limits on puts under prefixes that have too much MVCC history for their quota. Also
/// records which storage quotas are exceeded, if that has changed.
async fn update_quotas(member: &Member, leader: &LeaderState) -> Result<(), Error> {
    let previous = leader.quota_history.lock().clone();
    let history = member.with_view(leader, |view| previous.next(view));
    if history.limits != previous.limits {
        let rules = Vec::from_iter(history.limits.iter().map(|it| &it.rule));
        tracing::info!(?rules, "the set of rules with too much history changed");
    }
    *leader.quota_history.lock() = history.into();

    if let Some(rules) = member.with_view(leader, quota::next_exceeded) {
        let command = Command::SetExceededQuotas(rules.clone());
        member.group.propose(&command).await?;
        tracing::info!(?rules, "the set of exceeded storage quotas changed");
    }
    Ok(())
}

/// Proposes the reported descriptors that are newer than the range map.
async fn update_range_map(member: &Member, leader: &LeaderState) -> Result<(), Error> {
    // A replica is *dirty* if its last report has not been merged into the map yet.
    let dirty = leader.take_dirty_replicas();
    let mut remaining = dirty.iter();
    let mut scans = ScanPacer::default();
    loop {
        // Filtering each batch against the updated map skips the other replicas of its ranges.
        let next_batch = |view: &ClusterView<'_>| -> Vec<Descriptor> {
            remaining
                .by_ref()
                .filter_map(|(store, replica)| view.reports.replica(*store, *replica))
                .filter(|report| view.state.map.would_update(&report.descriptor))
                .map(|report| report.descriptor.clone())
                .take(MAX_DESCRIPTORS_PER_COMMAND)
                .collect()
        };
        let batch = scans.run(|| member.with_view(leader, next_batch)).await;
        if batch.is_empty() {
            return Ok(());
        }
        if let Err(error) = member.group.propose(&Command::UpdateRanges(batch)).await {
            leader.mark_dirty(dirty);
            return Err(error);
        }
    }
}

/// Advances operators as far as the store reports allow.
async fn advance_operators(member: &Member, leader: &LeaderState) -> Result<(), Error> {
    for _ in 0..MAX_ADVANCE_ROUNDS {
        let statuses = member.with_view(leader, |view| check_operators(leader, view));
        if statuses.is_empty() {
            return Ok(());
        }
        for (operator, step_status) in statuses {
            if let OperatorProgress::End(status) = step_status {
                end_operator(member, leader, &operator, status).await?;
                continue;
            }

            let id = operator.id;
            let step = operator.current;
            let now_ms = clock::wall_ms();
            let command = Command::AdvanceOperator { id, step, now_ms };
            member.group.propose(&command).await?;
            failpoint::reached(failpoint::CrashPoint::OperatorAdvanced);
            if step + 1 == operator.steps.len() {
                on_operator_ended(member, leader, &operator, &OperatorStatus::Done);
            }
        }
    }
    Ok(())
}

/// Returns the operators whose current step has finished or cannot finish, with the action to take.
fn check_operators(
    leader: &LeaderState,
    view: &ClusterView<'_>,
) -> Vec<(Operator, OperatorProgress)> {
    let mut scheduling = leader.scheduling.lock();
    let is_running = |id: &OperatorId| view.state.operators.get_running(*id).is_some();
    scheduling.step_started.retain(|id, _| is_running(id));
    scheduling.sent_steps.retain(|id, _| is_running(id));

    let mut statuses = Vec::new();
    for operator in view.state.operators.running() {
        let since = scheduling
            .step_started
            .entry(operator.id)
            .or_insert((operator.current, view.now));
        if since.0 != operator.current {
            *since = (operator.current, view.now);
        }
        match check_progress(operator, since.1, view) {
            OperatorProgress::Wait => {}
            step_status => statuses.push((operator.clone(), step_status)),
        }
    }
    statuses
}

/// Starts the operators that `plan` adds, with one command. Calls `plan` again if the state changes
/// in between, and returns its last result.
///
/// # Errors
/// Fails if the command could not be committed.
pub async fn start_operators<T>(
    member: &Member,
    leader: &LeaderState,
    plan: impl Fn(&mut Planner<'_>) -> T,
) -> Result<T, Error> {
    // Every start makes all other plans stale, so concurrent callers take turns.
    let turn = leader.ended.run_until_cancelled(leader.planning.lock());
    let _turn = turn.await.ok_or(Error::NotProposed)?;
    for _ in 0..MAX_PLAN_ATTEMPTS {
        let (result, command) = {
            let state = member.state();
            let mut planner = Planner::new(&state);
            (plan(&mut planner), planner.finish(clock::wall_ms()))
        };
        let Some(command) = command else {
            return Ok(result);
        };
        if member.group.propose(&command).await? == PlacementResult::Applied(true) {
            return Ok(result);
        }
    }
    Err(Error::Unavailable(
        "the cluster kept changing while the operator was planned; retry".to_owned(),
    ))
}

/// Ends an operator with `status`.
///
/// # Errors
/// Fails if the command could not be committed.
pub async fn end_operator(
    member: &Member,
    leader: &LeaderState,
    operator: &Operator,
    status: OperatorStatus,
) -> Result<(), Error> {
    let command = Command::EndOperator {
        id: operator.id,
        status: status.clone(),
        now_ms: clock::wall_ms(),
    };
    if member.group.propose(&command).await? == PlacementResult::Applied(true) {
        on_operator_ended(member, leader, operator, &status);
    }
    Ok(())
}

fn on_operator_ended(
    member: &Member,
    leader: &LeaderState,
    operator: &Operator,
    status: &OperatorStatus,
) {
    let duration = Duration::from_millis(clock::wall_ms().saturating_sub(operator.created_ms));
    observe::operator_ended(operator, status, duration);
    let id = operator.id;
    let range = operator.range();
    let kind = operator.intent.kind.name();
    match status.reason() {
        None => tracing::info!(operator = %id, %range, kind, "operator finished"),
        Some(reason) => {
            tracing::warn!(
                operator = %id,
                %range,
                kind,
                end = status.name(),
                reason,
                "operator ended"
            )
        }
    }

    let controller = &mut leader.scheduling.lock().controller;
    controller.on_operator_finished(operator, status, member.now());
    leader.wake();
}

/// A new cluster has one store create each of its *initial ranges*: the first range and the system
/// range. Assigns that to another store if the original has left the cluster.
async fn reassign_initial_range(member: &Member, leader: &LeaderState) -> Result<(), Error> {
    let Some(intent) = member.with_view(leader, execution::reassign_initial_range) else {
        return Ok(());
    };
    if let Ok(operator) = start_operators(member, leader, |planner| planner.add(&intent)).await? {
        let reason = &intent.reason;
        tracing::warn!(%operator, reason, "reassigned creation of an initial range to another \
            store");
    }
    Ok(())
}

/// Runs the replica checker and the schedulers, and starts the proposed operators. Returns the
/// delay until the next run.
async fn schedule(member: &Member, leader: &LeaderState) -> Result<Duration, Error> {
    reassign_initial_range(member, leader).await?;
    let mut scans = ScanPacer::default();
    let check = |view: &ClusterView<'_>| {
        let mut scheduling = leader.scheduling.lock();
        scheduling.replica_checker.check(view);
        scheduling.drain_progress.observe(view);
    };
    scans.run(|| member.with_view(leader, check)).await;

    // Run the schedulers one at a time, so that Raft can run in between.
    let settings_version = member.state().settings_version;
    let mut pass = SchedulerPass::default();
    let mut run_next = |view: &ClusterView<'_>| {
        let controller = &mut leader.scheduling.lock().controller;
        controller.run_next(&mut pass, view)
    };
    while scans.run(|| member.with_view(leader, &mut run_next)).await {}
    let proposals = pass.reviewed;
    METRICS.work_duration[WorkKind::Schedule].record(scans.busy);

    let is_idle = member.state().operators.running_len() == 0;
    let schedule_interval = interval::next_interval(scans.busy, is_idle && proposals.is_empty());

    for store in member.with_view(leader, removable_stores) {
        let command = Command::SetStoreIntent {
            store,
            intent: StoreIntent::Removed,
        };
        if member.group.propose(&command).await? == PlacementResult::Applied(true) {
            let store = member.state().store_name(store);
            tracing::info!(%store, "store is empty and was removed from the cluster");
        }
    }

    let outcomes = start_operators(member, leader, |planner| {
        let plan = |reviewed| plan_proposal(planner, reviewed, settings_version);
        proposals.iter().map(plan).collect::<Vec<_>>()
    })
    .await?;
    for (reviewed, outcome) in proposals.into_iter().zip(outcomes) {
        if let DecisionOutcome::Started(_) = outcome {
            failpoint::reached(failpoint::CrashPoint::OperatorStarted);
        }
        let (decisions, now_ms) = (&mut leader.scheduling.lock().decisions, clock::wall_ms());
        decisions.record(reviewed.scheduler, reviewed.proposal, outcome, now_ms);
    }
    Ok(schedule_interval)
}

/// Plans a proposal from a scheduler pass that began at `settings_version`. A scheduler must start
/// nothing once it is reported as disabled, so later settings reject the proposal.
fn plan_proposal(
    planner: &mut Planner<'_>,
    reviewed: &ReviewedProposal,
    settings_version: u64,
) -> DecisionOutcome {
    let started = match &reviewed.result {
        Err(reason) => Err(reason.clone()),
        Ok(_) if planner.state.settings_version != settings_version => {
            Err("the settings changed".to_owned())
        }
        Ok(intent) => planner.add(intent).map_err(|error| error.to_string()),
    };
    started.map_or_else(DecisionOutcome::Rejected, DecisionOutcome::Started)
}

/// Returns the decommissioning or lost stores that can be removed: the map has no replica on them,
/// and they are either down or report no replicas.
fn removable_stores(view: &ClusterView<'_>) -> Vec<StoreId> {
    let leaving = view.state.stores.values().filter(|it| it.is_leaving());
    let is_empty = |store: &StoreId| {
        !view.state.map.has_replica_on(*store)
            && (view.store_health(*store) == StoreHealth::Down
                || view
                    .reports
                    .store(*store)
                    .is_some_and(|report| report.complete && report.replicas.is_empty()))
    };
    leaving.map(|store| store.id).filter(is_empty).collect()
}

/// Sends the operator steps that were not sent yet or need a retry. Heartbeat responses also repeat
/// them.
fn dispatch_steps(member: &Arc<Member>, leader: &Arc<LeaderState>) {
    member.with_view(leader, |view| {
        let mut scheduling = leader.scheduling.lock();
        for operator in view.state.operators.running() {
            // By now another store may have the address, and two stores must never create the same
            // range from scratch. So such a step is only sent in response to the intended store's
            // heartbeat.
            let action = operator
                .current_step()
                .filter(|action| !action.creates_empty_range());
            let Some((store, step)) = action.and_then(|_| next_command(operator, view)) else {
                continue;
            };
            // This member may have restarted from an older copy of its disk, and the step may then
            // be outdated. A store's first heartbeat reveals that, so wait for it.
            if view.reports.store(store).is_none() {
                continue;
            }
            let Some(record) = view.state.stores.get(&store) else {
                continue;
            };

            let sent = (store, step.clone());
            if scheduling.sent_steps.insert(operator.id, sent.clone()) != Some(sent) {
                let at = (operator.id, operator.current);
                let to = (store, record.rpc_address.clone());
                let sending = execute_step(member.clone(), leader.clone(), at, to, step);
                tokio::spawn(leader.ended.clone().run_until_cancelled_owned(sending));
            }
        }
    });
}

/// Sends a step to a store and handles the response.
///
/// Completion is detected from heartbeats; only a rejection takes effect immediately. A store
/// cannot report the rejection of a step that arrived in a heartbeat response, so the step is sent
/// again if the store was busy.
async fn execute_step(
    member: Arc<Member>,
    leader: Arc<LeaderState>,
    operator: (OperatorId, usize),
    (store, address): (StoreId, String),
    step: Step,
) {
    let request = (store, &step);
    let call = member.call(&address, method::STORE_STEP, &request, STEP_TIMEOUT);
    let response = match call.await {
        Ok(body) => {
            failpoint::reached(failpoint::CrashPoint::OperatorStepDone);
            proto::decode(&body).unwrap_or(Ok(()))
        }
        Err(error) => Err(StepError::Busy(format!("no response: {error}"))),
    };

    match response {
        Ok(()) => {}
        Err(StepError::Rejected(reason)) => {
            on_step_rejected(&member, &leader, operator, store, reason).await
        }
        Err(error) => {
            tracing::debug!(%error, ?step, "store did not accept step; will retry");
            clock::sleep(STEP_RETRY_DELAY).await;
            let mut scheduling = leader.scheduling.lock();
            let last = scheduling.sent_steps.get(&operator.0);
            if last.is_some_and(|(to, last)| *to == store && *last == step) {
                scheduling.sent_steps.remove(&operator.0);
            }
        }
    }
}

async fn on_step_rejected(
    member: &Member,
    leader: &LeaderState,
    (id, current): (OperatorId, usize),
    store: StoreId,
    reason: String,
) {
    // A late rejection must not end an operator that has advanced since.
    let operator = member.state().operators.get_running(id).cloned();
    let Some(operator) = operator.filter(|operator| operator.current == current) else {
        return;
    };
    let step = operator
        .current_step()
        .map_or("", |step| step.name().name());
    let store = member.state().store_name(store);
    let status = OperatorStatus::Failed(format!("{step}: rejected by store {store}: {reason}"));
    if let Err(error) = end_operator(member, leader, &operator, status).await {
        tracing::debug!(%error, "failed to record step rejection; will resend the step");
        leader.scheduling.lock().sent_steps.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::OperatorController;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn proposal_from_older_settings_starts_nothing() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        cluster.state.settings_version = 5;
        let reviewed = OperatorController::default().run_schedulers(&cluster.view());
        for (settings_version, starts) in [(4, false), (5, true)] {
            let mut planner = Planner::new(&cluster.state);
            plan_proposal(&mut planner, &reviewed[0], settings_version);
            assert_eq!(planner.finish(0).is_some(), starts);
        }
    }
}
