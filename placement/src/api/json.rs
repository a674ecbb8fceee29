//! JSON representations of ranges, stores, operators and decisions in the admin API.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::proto::placement::{HotKey, LeaderStats as ProtoLeaderStats, LoadSplit};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Role};
use serde_json::{Map, Value, json};

use crate::cluster::view::ClusterView;
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::metrics::store_state;
use crate::operator::{Operator, OperatorKind, OperatorStatus, OperatorStep};
use crate::schedule::decision::{Decision, DecisionOutcome};
use crate::schedule::drain_progress::DrainEstimate;
use crate::schedule::precheck::plan_evacuation;

/// Renders a range with its latest reported statistics.
pub(super) fn range(range: &Descriptor, view: &ClusterView<'_>) -> Value {
    let mut json = Map::new();
    let span = view.state.map.effective_span(range);
    json.insert("id".to_owned(), json!(range.id));
    put_span(&mut json, &span);
    let replicas = range.replicas.iter().map(|replica| {
        let progress = view.progress(range.id, replica.id);
        json!({
            "id": replica.id,
            "store_id": replica.store,
            "role": role(replica.role),
            "lag_entries": progress.and_then(|progress| progress.lag_entries),
            "live": progress.map(|progress| progress.live),
        })
    });
    let stats = view.reports.leader_stats(range.id);
    let load = stats.map(ProtoLeaderStats::load).unwrap_or_default();
    let hot = stats.and_then(|stats| stats.hot.as_deref());
    let fields = json!({
        "epoch": {"bounds": range.epoch.bounds, "membership": range.epoch.membership},
        "replicas": replicas.collect::<Vec<_>>(),
        "leader_store": view.leader(range.id).map(|leader| leader.store),
        "size_bytes": stats.map_or(0, |stats| stats.size_bytes),
        "keys": stats.map_or(0, |stats| stats.keys),
        "reads_per_second": load.reads,
        "writes_per_second": load.writes,
        "read_bytes_per_second": load.read_bytes,
        "written_bytes_per_second": load.written_bytes,
        "load": load.units(),
        "hot_key": hot.and_then(|hot| hot.key.as_ref()).map(hot_key),
        "load_split": hot.and_then(|hot| hot.split.as_ref()).map(load_split),
        "state": view.range_health(range).name(),
        "rule": view.rule(range).map(|rule| &rule.name),
        "operator_id": view.state.operators.on_range(range.id).map(|operator| operator.id),
    });
    json.extend(fields.as_object().cloned().unwrap_or_default());
    Value::Object(json)
}

/// Renders the summary of the system range in the cluster status.
pub(super) fn sequencer(range: &Descriptor, view: &ClusterView<'_>) -> Value {
    let replicas = range.replicas.iter().map(
        |replica| json!({"id": replica.id, "store_id": replica.store, "role": role(replica.role)}),
    );
    json!({
        "range_id": range.id,
        "leader_store": view.leader(range.id).map(|leader| leader.store),
        "replicas": replicas.collect::<Vec<_>>(),
        "voters": range.voters().count(),
        "target_voters": view.target_voters(range),
        "state": view.range_health(range).name(),
    })
}

/// Renders the key that receives at least half of a range's requests.
fn hot_key(hot: &HotKey) -> Value {
    let mut json = Map::from_iter([("percent".to_owned(), json!(hot.percent))]);
    put_key(&mut json, "key", hot.key.as_bytes());
    Value::Object(json)
}

/// Renders the split key that would halve a busy range's load.
fn load_split(split: &LoadSplit) -> Value {
    let shares = json!({"left_percent": split.left_percent, "right_percent": split.right_percent});
    let mut json = shares.as_object().cloned().unwrap_or_default();
    put_key(&mut json, "key", split.at.as_bytes());
    Value::Object(json)
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Outgoing => "outgoing",
    }
}

/// Inserts `start` and `end`. For the system range they are null, and `system` is true.
pub(super) fn put_span(json: &mut Map<String, Value>, span: &Span) {
    if span.is_system() {
        json.insert("system".to_owned(), true.into());
        json.extend(["start", "end"].map(|name| (name.to_owned(), Value::Null)));
    } else {
        put_key(json, "start", span.start());
        put_key(json, "end", span.end());
    }
}

/// Inserts a key as text, plus a `_base64` field if it is not valid UTF-8.
pub(super) fn put_key(json: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    json.insert(name.to_owned(), String::from_utf8_lossy(bytes).into());
    if str::from_utf8(bytes).is_err() {
        json.insert(format!("{name}_base64"), STANDARD.encode(bytes).into());
    }
}

/// Renders a store with its leader count and drain progress.
pub(super) fn store(
    store: &StoreRecord,
    leaders: usize,
    estimate: Option<DrainEstimate>,
    view: &ClusterView<'_>,
) -> Value {
    let report = view.reports.store(store.id);
    let replicas = report.iter().flat_map(|report| report.replicas.values());
    let user_replicas = replicas.filter(|replica| !view.state.map.is_system(replica.descriptor.id));
    json!({
        "id": store.id,
        "name": store.name,
        "state": store_state(store.intent, view.store_health(store.id)),
        "labels": store.labels,
        "rpc": store.rpc_address,
        "http": store.http_address,
        "capacity": report.map(|report| json!({
            "total": report.capacity.total,
            "used": report.capacity.used,
            "available": report.capacity.available,
        })),
        "ranges": user_replicas.count(),
        "leaders": leaders,
        "operators": view.move_count(store.id),
        "last_heartbeat_age_ms": report.map(|_| view.heartbeat_age(store.id)),
        "drain": drain_progress(store, estimate, view),
    })
}

/// Renders the remaining work on a draining or decommissioning store.
fn drain_progress(
    store: &StoreRecord,
    estimate: Option<DrainEstimate>,
    view: &ClusterView<'_>,
) -> Value {
    match store.intent {
        StoreIntent::Active | StoreIntent::Removed | StoreIntent::Lost => Value::Null,
        StoreIntent::Draining | StoreIntent::Decommissioning => {
            let remaining = plan_evacuation(store, store.intent, view);
            json!({
                "leaders_left": remaining.leaders_left(),
                "ranges_left": remaining.replicas_left(),
                "bytes_left": remaining.bytes,
                "bytes_per_second": estimate.map_or(0.0, |estimate| estimate.bytes_per_second),
                "seconds_left": estimate.and_then(|estimate| estimate.seconds_left),
                "problems": remaining.problems,
            })
        }
    }
}

/// Renders an operator.
pub(super) fn operator(operator: &Operator) -> Value {
    let state_of = |i: usize| match i {
        i if i < operator.current => "done",
        i if i == operator.current && operator.status == OperatorStatus::Running => "running",
        _ => "pending",
    };
    let steps = operator.steps.iter().enumerate().map(|(i, action)| {
        let mut json = action_detail(action);
        json["name"] = action.name().into();
        json["state"] = state_of(i).into();
        json
    });
    json!({
        "id": operator.id,
        "kind": operator.intent.kind.name(),
        "change": change(&operator.intent.kind),
        "range_id": operator.range(),
        "source": operator.intent.source,
        "why": operator.intent.reason,
        "state": operator.status.name(),
        "reason": operator.status.reason(),
        "step": operator.current_step().map(OperatorStep::name),
        "steps": steps.collect::<Vec<_>>(),
        "progress": {"done": operator.current, "total": operator.steps.len()},
        "created_ms": operator.created_ms,
        "ended_ms": operator.ended_ms,
    })
}

fn action_detail(action: &OperatorStep) -> Value {
    match action {
        OperatorStep::CreateFirst { replica }
        | OperatorStep::CreateReplica { replica }
        | OperatorStep::AddLearner { replica }
        | OperatorStep::CatchUp { replica }
        | OperatorStep::DestroyReplica { replica }
        | OperatorStep::TransferLeader { to: replica } => {
            json!({"replica_id": replica.id, "store_id": replica.store})
        }
        OperatorStep::ChangeVoters(change) => {
            json!({"promote": change.promote, "remove": change.remove})
        }
        OperatorStep::Split { at, right, .. } => {
            let mut json = Map::from_iter([("right_range_id".to_owned(), json!(right))]);
            if let Some(at) = at {
                put_key(&mut json, "key", at.as_bytes());
            }
            Value::Object(json)
        }
        OperatorStep::Merge { .. } => json!({}),
        OperatorStep::Recover {
            store,
            request: order,
        } => {
            json!({
                "store_id": store,
                "from_replica": order.from,
                "replica_id": order.to,
                "log_end": order.log_end,
            })
        }
    }
}

/// Renders the parameters of an operator's change.
pub(super) fn change(kind: &OperatorKind) -> Value {
    match kind {
        OperatorKind::CreateFirst { on } => json!({"on_store": on}),
        OperatorKind::Split { at } => {
            let mut json = Map::new();
            if let Some(at) = at {
                put_key(&mut json, "key", at.as_bytes());
            }
            Value::Object(json)
        }
        OperatorKind::MoveReplica { from, to } => json!({"from_store": from, "to_store": to}),
        OperatorKind::AddReplica { to } | OperatorKind::TransferLeader { to } => {
            json!({"to_store": to})
        }
        OperatorKind::RemoveReplica { replica } => json!({"replica_id": replica}),
        OperatorKind::Merge { into } => json!({"into_range_id": into}),
        OperatorKind::Scatter { moves, leader } => {
            let moves = moves.iter().map(
                |relocation| json!({"from_store": relocation.from, "to_store": relocation.to}),
            );
            json!({"moves": moves.collect::<Vec<_>>(), "to_leader": leader})
        }
        OperatorKind::Recover(recovery) => {
            json!({"from_store": recovery.survivor.store, "lost_stores": recovery.lost_stores})
        }
    }
}

/// Renders a scheduler decision.
pub(super) fn decision(decision: &Decision) -> Value {
    let scores = decision
        .scores
        .iter()
        .map(|score| json!({"store_id": score.store, "score": score.score}));
    let (verdict, operator, reason) = match &decision.outcome {
        DecisionOutcome::Started(operator) => ("taken", Some(operator), None),
        DecisionOutcome::Rejected(reason) => ("rejected", None, Some(reason)),
    };
    json!({
        "id": decision.id,
        "at_ms": decision.at_ms,
        "count": decision.count,
        "scheduler": decision.scheduler,
        "range_id": decision.range,
        "kind": decision.change.as_ref().map(OperatorKind::name),
        "change": decision.change.as_ref().map(change),
        "why": decision.reason,
        "scores": scores.collect::<Vec<_>>(),
        "verdict": verdict,
        "operator_id": operator,
        "reason": reason,
    })
}
