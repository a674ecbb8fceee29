//! Handlers for cluster status, and for placement membership changes and leadership transfers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::future::join_all;
use holdfast_common::types::ids::{MemberId, ReplicaId};
use holdfast_raft::types::Membership;
use openraft::async_runtime::watch::WatchReceiver;
use serde::Deserialize;
use serde_json::{Value, json};

use super::consistency_check::report_json;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, json, query};
use crate::cluster::health::ClusterHealth;
use crate::cluster::view::ClusterView;
use crate::fsm::command::{Command, PlacementResult, check_text};
use crate::membership::raft_group::replica_id;
use crate::metrics::store_state;
use crate::schedule::repair::is_sequencer_changing;

/// Time to wait for a leadership transfer.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// `GET /v1/cluster`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let (members, problems) = (members_json(&ctx), ctx.member.member_problems());
    let cluster = ctx.member.with_view(&ctx.leader_state, |view| {
        cluster_json(&ctx, members, problems, view)
    });
    Ok(Json(cluster).into_response())
}

pub(crate) fn cluster_json(
    ctx: &LeaderContext,
    members: Vec<Value>,
    member_problems: Vec<String>,
    view: &ClusterView<'_>,
) -> Value {
    let mut stores: BTreeMap<&str, usize> = BTreeMap::new();
    for store in view.state.stores.values() {
        *stores
            .entry(store_state(store.intent, view.store_health(store.id)))
            .or_default() += 1;
    }
    let (mut ranges, mut under_replicated) = (BTreeMap::<&str, usize>::new(), 0);
    for range in view.state.map.iter() {
        *ranges.entry(view.range_health(range).name()).or_default() += 1;
        under_replicated += usize::from(view.is_under_replicated(range));
    }
    let health = ClusterHealth::evaluate(view, member_problems);
    let problems = health.problems.iter().map(|problem| {
        let severity = problem.severity.name();
        json!({"check": problem.check, "severity": severity, "reason": problem.reason})
    });
    let routers = view
        .routers()
        .map(|(address, state)| json!({"address": address, "state": state.name()}));
    let divergent_ranges = view.divergent_ranges().into_iter().map(report_json);
    json!({
        "id": ctx.member.cluster.to_string(),
        "health": health.status().name(),
        "reasons": health.reasons(),
        "problems": problems.collect::<Vec<_>>(),
        "leader": ctx.member.name,
        "members": members,
        "routers": routers.collect::<Vec<_>>(),
        "sequencer": view.state.map.system().map(|range| json::sequencer(range, view)),
        "counts": {
            "stores": view.state.present_stores().count(),
            "ranges": view.state.map.len(),
            "replicas": view.state.map.iter().map(|range| range.replicas.len()).sum::<usize>(),
            "operators": view.state.operators.running_len(),
        },
        "stores": stores,
        "ranges": ranges,
        "under_replicated_ranges": under_replicated,
        "unknown_spans": view.state.map.holes().len(),
        "divergent_ranges": divergent_ranges.collect::<Vec<_>>(),
        "replication_factor": view.state.settings.replication_factor,
        "backup": view.state.backup.map(super::backup_status::status_json),
        "settled": view.has_all_reports() && !is_sequencer_changing(view),
    })
}

/// Returns each member with its Raft role and whether the leader can reach it.
pub(crate) fn members_json(ctx: &LeaderContext) -> Vec<Value> {
    let responsive = ctx.member.responsive_members();
    let leader = ctx
        .member
        .group
        .raft()
        .metrics()
        .borrow_watched()
        .current_leader;
    let applied = ctx.member.group.shared().membership();
    let role = |member_id: MemberId| match replica_id(&member_id) {
        id if leader == Some(id) => "leader",
        id => non_leader_role(applied.membership(), id),
    };
    let state = ctx.member.group.shared().state();
    let members = state.members.iter().map(|(member_id, member)| {
        json!({
            "id": member_id,
            "name": member.name,
            "role": role(*member_id),
            "reachable": responsive.contains(&replica_id(member_id)),
            "rpc": member.rpc_address,
            "http": member.http_address,
        })
    });
    members.collect()
}

/// Returns the role of a member other than the leader.
///
/// In a joint configuration, both the old and the new voters must reach a quorum. A member that is
/// still being promoted adds no fault tolerance, so it is not shown as a follower yet.
fn non_leader_role(membership: &Membership, member: ReplicaId) -> &'static str {
    let configs = membership.get_joint_config();
    let is_voter = |config: Option<&BTreeSet<ReplicaId>>| {
        config.is_some_and(|voters| voters.contains(&member))
    };
    match (is_voter(configs.first()), is_voter(configs.last())) {
        (true, true) => "follower",
        (true, false) => "leaving",
        (false, true) => "joining",
        (false, false) if membership.get_node(&member).is_some() => "learner",
        (false, false) => "joining",
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TransferLeaderRequest {
    to: String,
}

/// `POST /v1/placement/transfer-leader`
pub(crate) async fn transfer_leader(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &["wait"])?;
    let TransferLeaderRequest { to } = query::parse_body(&bytes)?;
    let target = find_member(&ctx, &to)?;
    let raft = ctx.member.group.raft();
    if target != ctx.member.id {
        let is_voter = raft.voter_ids().any(|voter| voter == replica_id(&target));
        if !is_voter {
            return Err(Problem::conflict(format!(
                "{to} is not a voter in the placement group yet"
            )));
        }
        // This member stops leading as soon as the transfer starts. If the target is down, there is
        // no leader until an election timeout.
        if !ctx.member.is_reachable(target).await {
            return Err(Problem::unavailable(format!(
                "{to} is unreachable, so {} remains the leader: start {to} first, or choose \
                 another member",
                ctx.member.name
            )));
        }
        raft.trigger()
            .transfer_leader(replica_id(&target))
            .await
            .map_err(|error| Problem::unavailable(error.to_string()))?;
        let transferred = raft.wait(Some(LEADER_TRANSFER_TIMEOUT));
        let transferred = transferred
            .metrics(
                |metrics| metrics.current_leader == Some(replica_id(&target)),
                "leadership transfer",
            )
            .await;
        transferred.map_err(|_| {
            Problem::outcome_unknown(format!(
                "{to} has not become leader after {} s",
                LEADER_TRANSFER_TIMEOUT.as_secs()
            ))
        })?;
    }
    Ok(Json(json!({"leader": to, "state": "done"})).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddMembersRequest {
    members: Vec<String>,
}

/// `POST /v1/placement/add`
pub(crate) async fn add_members(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let AddMembersRequest { members } = query::parse_body(&bytes)?;
    for member in &members {
        check_text("NAME=RPC", member)?;
    }
    let group = &ctx.member.group;
    let make_command = || {
        let reserved = group
            .member_list()
            .plan_additions(&members, &group.shared().state());
        let reserved = reserved.map_err(|error| Problem::conflict(error.to_string()))?;
        Ok::<_, Problem>(Command::ReserveMembers(reserved))
    };
    if group.propose_serialized(make_command).await? != PlacementResult::Applied(true) {
        return Err(Problem::conflict(
            "the member list changed concurrently; retry",
        ));
    }
    Ok(
        Json(json!({"members": group.member_list().to_member_args(), "state": "added"}))
            .into_response(),
    )
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveMemberRequest {
    name: String,
}

/// `POST /v1/placement/remove`
pub(crate) async fn remove_member(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let RemoveMemberRequest { name } = query::parse_body(&bytes)?;
    let member_id = find_member(&ctx, &name)?;
    if member_id == ctx.member.id {
        return Err(Problem::conflict(format!(
            "{name} is the leader: transfer leadership to another member first"
        )));
    }
    if !has_quorum_without(&ctx, member_id).await {
        return Err(Problem::conflict(format!(
            "removing {name} would leave no reachable quorum: bring another member back first"
        )));
    }
    match ctx
        .member
        .group
        .propose(&Command::RemoveMember { name: name.clone() })
        .await?
    {
        PlacementResult::Applied(true) => {
            Ok(Json(json!({"name": name, "state": "removed"})).into_response())
        }
        _ => Err(Problem::not_found(format!("member {name} not found"))),
    }
}

/// Returns true if the leader can reach a quorum of the voters other than `removed`.
async fn has_quorum_without(ctx: &LeaderContext, removed: MemberId) -> bool {
    let member = &ctx.member;
    let voters: BTreeSet<ReplicaId> = member.group.raft().voter_ids().collect();
    // Recently removed members may still be Raft voters, so count only admitted ones.
    let admitted: Vec<MemberId> = member
        .group
        .shared()
        .state()
        .members
        .keys()
        .copied()
        .collect();
    let remaining = admitted
        .into_iter()
        .filter(|member_id| *member_id != removed && voters.contains(&replica_id(member_id)));
    let reachable = remaining.map(|member_id| async move {
        member_id == member.id || member.is_reachable(member_id).await
    });
    let reachable = join_all(reachable).await;
    2 * reachable.iter().filter(|reachable| **reachable).count() > reachable.len()
}

fn find_member(ctx: &LeaderContext, name: &str) -> Result<MemberId, Problem> {
    let state = ctx.member.group.shared().state();
    let entry = state.members.iter().find(|(_, member)| member.name == name);
    entry
        .map(|(member_id, _)| *member_id)
        .ok_or_else(|| Problem::not_found(format!("member {name} not found")))
}

#[cfg(test)]
mod tests {
    use holdfast_raft::types::Node;

    use super::*;

    #[test]
    fn member_is_a_follower_only_after_joint_consensus_ends() {
        let voters = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        let roles = |configs: &[&[u64]]| {
            let nodes = (1..=5).map(|id| (ReplicaId(id), Node::default()));
            let configs = configs.iter().map(|ids| voters(ids)).collect();
            let membership =
                Membership::new(configs, nodes.collect::<BTreeMap<_, _>>()).expect("valid");
            [1, 2, 3, 4, 6].map(|id| non_leader_role(&membership, ReplicaId(id)))
        };
        assert_eq!(
            roles(&[&[1, 3]]),
            ["follower", "learner", "follower", "learner", "joining"]
        );
        assert_eq!(
            roles(&[&[1, 2, 3], &[1, 3, 4]]),
            ["follower", "leaving", "follower", "joining", "joining"]
        );
    }
}
