//! Conversions from internal types to the API types that several handlers return.

use holdfast_api::cluster::{Sequencer, SequencerReplica};
use holdfast_api::operator::{
    DecisionVerdict, LogPosition, Progress, Step, StepDetail, StepState, StoreScore,
};
use holdfast_api::range::{Epoch, HotKey, LoadSplit, Range, RangeHealth, Replica, ReplicaRole};
use holdfast_api::store::{Capacity, DrainProgress, Store, StoreState, Utilization};
use holdfast_api::{auth, key, operator as api};
use holdfast_common::proto::access::{AccessRules, KeyRange, ROOT};
use holdfast_common::proto::recovery::LogEnd;
use holdfast_common::security::acl::Rights;
use holdfast_common::types::key::Span;
use holdfast_common::types::range as descriptor;
use holdfast_common::types::range::{Descriptor, Role};
use holdfast_common::types::version::ClusterVersion;

use crate::cluster::view::{ClusterView, StoreHealth};
use crate::coordinator::leader_state::SchedulingState;
use crate::fsm::state::StoreRecord;
use crate::operator::{Operator, OperatorKind, OperatorStatus, OperatorStep, split_key};
use crate::schedule::decision::{Decision, DecisionOutcome};
use crate::schedule::precheck::plan_evacuation;

/// Returns a range's state, or the nearest one that the clients of cluster version 0.4 can parse.
pub(super) fn range_health(health: RangeHealth, view: &ClusterView<'_>) -> RangeHealth {
    match health {
        _ if view.state.version.active >= ClusterVersion::V0_5 => health,
        RangeHealth::LaggingReplica => RangeHealth::DownReplica,
        RangeHealth::ZoneMajority => RangeHealth::UnderReplicated,
        RangeHealth::Unknown => RangeHealth::NoLeader,
        _ => health,
    }
}

/// Like [`range_health`], for a store.
pub(super) fn store_state(store: &StoreRecord, view: &ClusterView<'_>) -> StoreState {
    match view.store_state(store) {
        StoreState::Unknown if view.state.version.active < ClusterVersion::V0_5 => {
            StoreState::Suspect
        }
        state => state,
    }
}

/// Renders a range with its latest reported statistics.
pub(super) fn range(range: &Descriptor, view: &ClusterView<'_>) -> Range {
    let status = view.range_status(range);
    let replicas = range.replicas.iter().map(|replica| {
        // The last report of a former leader says nothing about the present.
        let progress = status.leader.and(view.progress(range.id, replica.id));
        Replica {
            id: replica.id.0,
            store_id: replica.store.0,
            role: replica_role(replica.role),
            lag_entries: progress.and_then(|progress| progress.lag_entries),
            live: progress.map(|progress| progress.live),
        }
    });
    let operator = view.state.operators.on_range(range.id);

    let stats = view.reports.leader_stats(range.id);
    let load = stats.map(|stats| stats.load()).unwrap_or_default();
    let hot = stats.and_then(|stats| stats.hot.as_deref());
    let split = hot.and_then(|hot| hot.split.as_ref());

    Range {
        id: range.id.0,
        span: span(&view.state.map.effective_span(range)),
        epoch: epoch(range.epoch),
        replicas: replicas.collect(),
        leader_store: status.leader.map(|store| store.0),
        size_bytes: stats.map_or(0, |stats| stats.size_bytes),
        keys: stats.map_or(0, |stats| stats.keys),
        reads_per_second: load.reads,
        writes_per_second: load.writes,
        read_bytes_per_second: load.read_bytes,
        written_bytes_per_second: load.written_bytes,
        load: load.units(),
        apply_percent: stats.map_or(0, |stats| stats.apply_percent),
        hot_key: hot.and_then(|hot| hot.key.as_ref()).map(|hot| HotKey {
            key: key::Key::new(hot.key.as_bytes()),
            percent: hot.percent,
        }),
        load_split: split.map(|split| LoadSplit {
            key: key::Key::new(split.at.as_bytes()),
            left_percent: split.left_percent,
            right_percent: split.right_percent,
        }),
        state: range_health(status.health, view),
        rule: view.rule(range).map(|rule| rule.name.clone()),
        operator_id: operator.map(|operator| operator.id.0),
        manual_split: view.state.manual.is_split(range.id),
    }
}

/// Renders the summary of the system range in the cluster status.
pub(super) fn sequencer(range: &Descriptor, view: &ClusterView<'_>) -> Sequencer {
    let replicas = range.replicas.iter().map(|replica| SequencerReplica {
        id: replica.id.0,
        store_id: replica.store.0,
        role: replica_role(replica.role),
    });
    let status = view.range_status(range);
    Sequencer {
        range_id: range.id.0,
        leader_store: status.leader.map(|store| store.0),
        replicas: replicas.collect(),
        voters: range.voters().count(),
        target_voters: view.target_voters(range),
        state: range_health(status.health, view),
    }
}

fn replica_role(role: Role) -> ReplicaRole {
    match role {
        Role::Voter => ReplicaRole::Voter,
        Role::Learner => ReplicaRole::Learner,
        Role::Outgoing => ReplicaRole::Outgoing,
    }
}

/// Returns the highest access level that `rights` have for any key.
pub(super) fn role(rights: &Rights) -> auth::TokenRole {
    match (rights.is_admin, rights.write.is_empty()) {
        (true, _) => auth::TokenRole::Admin,
        (_, true) => auth::TokenRole::ReadOnly,
        (_, false) => auth::TokenRole::ReadWrite,
    }
}

/// Returns the key prefixes that a user may access. An empty list means all keys. Returns `None` if
/// the user is unknown, has no permissions, or has one that is not a prefix.
pub(super) fn prefixes(rules: &AccessRules, user: &str) -> Option<Vec<Vec<u8>>> {
    let user = rules.users.get(user)?;
    let ranges = Vec::from_iter(rules.permissions(user).map(|it| &it.keys));
    if user.roles.contains(ROOT) || ranges.contains(&&KeyRange::prefix(b"")) {
        return Some(Vec::new());
    }
    let are_prefixes =
        !ranges.is_empty() && ranges.iter().all(|it| **it == KeyRange::prefix(&it.key));
    are_prefixes.then(|| ranges.iter().map(|it| it.key.to_vec()).collect())
}

pub(super) fn epoch(descriptor::Epoch { bounds, membership }: descriptor::Epoch) -> Epoch {
    Epoch { bounds, membership }
}

pub(super) fn log_end(LogEnd { term, index }: LogEnd) -> LogPosition {
    LogPosition { term, index }
}

/// Renders `start` and `end`. For the system range they are null, and `system` is true.
pub(super) fn span(span: &Span) -> key::Span {
    if span.is_system() {
        return key::Span {
            system: true,
            ..key::Span::default()
        };
    }
    key::Span::new(span.start(), span.end())
}

/// Renders a store with its leader count and drain progress.
pub(super) fn store(
    store: &StoreRecord,
    scheduling: &SchedulingState,
    view: &ClusterView<'_>,
) -> Store {
    let report = view.reports.store(store.id);
    let replicas = report.iter().flat_map(|report| report.replicas.values());
    let user_replicas = replicas.filter(|replica| !view.state.map.is_system(replica.descriptor.id));
    let system = view.state.map.system();

    let estimate = scheduling.drain_progress.estimate(store.id);
    let remaining = store
        .is_evacuating()
        .then(|| plan_evacuation(store, store.intent, view));

    Store {
        id: store.id.0,
        name: store.name.clone(),
        state: store_state(store, view),
        labels: store.labels.clone(),
        rpc: store.rpc_address.clone(),
        http: store.http_address.clone(),
        capacity: report.map(|report| Capacity {
            total: report.capacity.total,
            used: report.capacity.used,
            available: report.capacity.available,
        }),
        utilization: report.map(|report| Utilization {
            cpu_percent: report.utilization.cpu_percent,
            disk_percent: report.utilization.disk_percent,
            pool_percent: report.utilization.pool_percent,
        }),
        // The report of a store that is not up is outdated or missing.
        ranges: match view.store_health(store.id) {
            StoreHealth::Up => user_replicas.count(),
            _ => view.replica_count(store.id),
        },
        leaders: view.range_totals().leaders_on(store.id),
        sequencer_replica: system.is_some_and(|range| range.replica_on(store.id).is_some()),
        sequencer_leader: system.and_then(|range| view.range_status(range).leader)
            == Some(store.id),
        operators: view.move_count(store.id),
        last_heartbeat_age_ms: report.map(|_| view.heartbeat_age(store.id)),
        incarnation: report.map(|report| report.incarnation.to_string()),
        drain: remaining.map(|remaining| DrainProgress {
            leaders_left: remaining.leaders + usize::from(remaining.sequencer_leader),
            ranges_left: remaining.ranges + usize::from(remaining.sequencer_replica),
            bytes_left: remaining.size_bytes,
            bytes_per_second: estimate.map_or(0.0, |estimate| estimate.bytes_per_second),
            seconds_left: estimate.and_then(|estimate| estimate.seconds_left),
            problems: remaining.problems,
        }),
    }
}

/// Renders an operator.
pub(super) fn operator(operator: &Operator) -> api::Operator {
    let is_running = operator.status == OperatorStatus::Running;
    let steps = operator.steps.iter().enumerate().map(|(i, step)| Step {
        name: step.name(),
        state: match i {
            i if i < operator.current => StepState::Done,
            i if i == operator.current && is_running => StepState::Running,
            _ => StepState::Pending,
        },
        detail: step_detail(step),
    });

    api::Operator {
        id: operator.id.0,
        kind: operator.intent.kind.change_kind(),
        change: operator.intent.kind.change(),
        range_id: operator.range().0,
        source: operator.intent.source.clone(),
        why: operator.intent.reason.clone(),
        state: operator.status.state(),
        reason: operator.status.reason().map(str::to_owned),
        step: operator.current_step().map(OperatorStep::name),
        steps: steps.collect(),
        progress: Progress {
            done: operator.current,
            total: operator.steps.len(),
        },
        created_ms: operator.created_ms,
        ended_ms: operator.ended_ms,
    }
}

fn step_detail(step: &OperatorStep) -> StepDetail {
    let mut detail = StepDetail::default();

    match step {
        OperatorStep::CreateFirst { replica }
        | OperatorStep::CreateReplica { replica }
        | OperatorStep::AddLearner { replica }
        | OperatorStep::CatchUp { replica }
        | OperatorStep::DestroyReplica { replica }
        | OperatorStep::TransferLeader { to: replica } => {
            detail.replica_id = Some(replica.id.0);
            detail.store_id = Some(replica.store.0);
        }
        OperatorStep::ChangeVoters(change) => {
            detail.promote = Some(change.promote.iter().map(|id| id.0).collect());
            detail.remove = Some(change.remove.iter().map(|id| id.0).collect());
        }
        OperatorStep::Split { at, right, .. } => {
            detail.right_range_id = Some(right.0);
            (detail.key, detail.key_base64) = split_key(at.as_ref());
        }
        OperatorStep::Merge { .. } => {}
        OperatorStep::Recover { store, request } => {
            detail.store_id = Some(store.0);
            detail.from_replica = Some(request.from.0);
            detail.replica_id = Some(request.to.0);
            detail.log_end = Some(log_end(request.log_end));
        }
    }
    detail
}

/// Renders a scheduler decision.
pub(super) fn decision(decision: &Decision) -> api::Decision {
    let proposal = &decision.proposal;
    let scores = proposal.scores.iter().map(|score| StoreScore {
        store_id: score.store.0,
        score: score.score,
    });
    let (verdict, operator_id, reason) = match &decision.outcome {
        DecisionOutcome::Started(operator) => (DecisionVerdict::Taken, Some(operator.0), None),
        DecisionOutcome::Rejected(reason) => (DecisionVerdict::Rejected, None, Some(reason)),
    };

    api::Decision {
        id: decision.id,
        at_ms: decision.at_ms,
        count: decision.count,
        scheduler: decision.scheduler.to_owned(),
        range_id: proposal.range.0,
        kind: proposal.change.as_ref().map(OperatorKind::change_kind),
        change: proposal.change.as_ref().map(OperatorKind::change),
        why: proposal.reason.clone(),
        scores: scores.collect(),
        verdict,
        operator_id,
        reason: reason.cloned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn new_states_need_cluster_version_0_5() {
        let mut cluster = MockCluster::with_sequencer(&["a"]);
        cluster.state.settings.replication_factor = 1;
        let reports = Default::default();
        for (version, expected) in [
            (ClusterVersion::V0_4, ("suspect", "no_leader")),
            (ClusterVersion::V0_5, ("unknown", "unknown")),
        ] {
            cluster.state.version.active = version;
            let view = ClusterView::new(&cluster.state, &reports, 0, 0);
            let store = store_state(view.state.stores.values().next().unwrap(), &view);
            let range = range(view.state.map.iter().next().unwrap(), &view).state;
            assert_eq!((store.name(), range.name()), expected);
        }
    }
}
