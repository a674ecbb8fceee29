//! Handlers for cluster status, placement membership and leadership, and the removal of routers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use holdfast_api::cluster::{
    AddMembersRequest, Cluster, Counts, LeaderTransferred, Member, MemberRemoved, MemberRole,
    MembersAdded, Outcome, RemoveMemberRequest, RemoveRouterRequest, Router, RouterRemoved,
    TransferLeaderRequest,
};
use holdfast_common::env::clock;
use holdfast_common::types::ids::{MemberId, ReplicaId};
use holdfast_raft::types::Membership;
use openraft::async_runtime::watch::WatchReceiver;

use super::consistency_check::render_report;
use crate::api::extract::{JsonBody, NoQuery, Wait};
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::{AdminState, LeaderContext};
use crate::cluster::health::{ClusterHealth, GroupStatus, redundancy_warnings};
use crate::cluster::routers::RouterState;
use crate::cluster::view::ClusterView;
use crate::fsm::command::{Command, PlacementResult, check_text};
use crate::membership::raft_group::replica_id;
use crate::schedule::repair::is_sequencer_changing;

/// Time to wait for a leadership transfer.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// `GET /v1/cluster`
pub(crate) async fn show(
    ctx: LeaderContext,
    State(admin): State<AdminState>,
    _: NoQuery,
) -> Json<Cluster> {
    let members = members(&ctx);
    let group = ctx.member.group_status();
    let mut cluster = ctx.with_view(|view| status(&ctx, &admin, members, group, view));

    // Add the warnings that do not come from the view: certificates that expire soon, which go
    // first, then this server's list of peers and the storage quotas.
    let missing_peers = admin
        .config
        .missing_peers_warning(ctx.state().members.len());
    let exceeded = ctx.state().rules.exceeded();
    let limited = ctx.leader_state.quota_history.lock().clone();
    let expiring = ctx
        .leader_state
        .certificates
        .lock()
        .warnings(clock::wall_ms());
    cluster.warnings.splice(..0, expiring);
    cluster.warnings.extend(missing_peers);
    cluster.warnings.extend(exceeded.iter().map(|quota| {
        let rule = &quota.rule;
        format!("rule {rule} has reached its quota and rejects puts: delete keys or raise it")
    }));
    cluster.warnings.extend(limited.limits.iter().map(|limit| {
        let rule = &limit.rule;
        format!("rule {rule} has too much history for its quota, so its puts are slowed")
    }));
    Json(cluster)
}

/// Returns the cluster status. The caller passes in `members`, because collecting them locks the
/// cluster state, which is already locked while `view` exists.
fn status(
    ctx: &LeaderContext,
    admin: &AdminState,
    members: Vec<Member>,
    group: GroupStatus,
    view: &ClusterView<'_>,
) -> Cluster {
    let mut stores = BTreeMap::new();
    for store in view.state.stores.values() {
        *stores.entry(render::store_state(store, view)).or_default() += 1;
    }

    let map = &view.state.map;
    let mut ranges = BTreeMap::new();
    for (health, count) in &view.range_totals().by_health {
        *ranges
            .entry(render::range_health(*health, view))
            .or_default() += count;
    }

    let health = ClusterHealth::evaluate(view, group);
    let routers = view.state.routers.iter().map(|(address, router)| Router {
        name: router.name.clone(),
        address: address.clone(),
        state: view.router_state(address).name(),
    });
    let divergent_ranges = view.divergent_ranges().into_iter().map(render_report);

    Cluster {
        id: ctx.member.cluster.to_string(),
        health: health.status(),
        reasons: health.reasons(),
        problems: health.problems,
        warnings: redundancy_warnings(view),
        leader: ctx.member.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        has_launcher: admin.config.control.is_some(),
        members,
        routers: routers.collect(),
        sequencer: map.system().map(|range| render::sequencer(range, view)),
        counts: Counts {
            stores: view.state.present_stores().count(),
            ranges: map.len(),
            replicas: map.iter().map(|range| range.replicas.len()).sum(),
            operators: view.state.operators.running_len(),
        },
        stores,
        ranges,
        under_replicated_ranges: view.range_totals().under_replicated,
        unknown_spans: map.holes().len(),
        divergent_ranges: divergent_ranges.collect(),
        replication_factor: view.state.settings.replication_factor,
        backup: view.state.backup.map(super::backup::render_status),
        settled: view.has_all_reports() && !is_sequencer_changing(view),
        spreading: view.reports.history.is_spreading(),
    }
}

/// Returns each member with its Raft role and whether the leader can reach it.
fn members(ctx: &LeaderContext) -> Vec<Member> {
    let responsive = ctx.member.responsive_members();
    let metrics = ctx.member.group.raft().metrics();
    let leader = metrics.borrow_watched().current_leader;
    let applied = ctx.member.group.shared().membership();
    let role = |member_id: MemberId| match replica_id(&member_id) {
        id if leader == Some(id) => MemberRole::Leader,
        id => non_leader_role(applied.membership(), id),
    };
    let state = ctx.state();
    let members = state.members.iter().map(|(id, member)| Member {
        id: id.0,
        name: member.name.clone(),
        role: role(*id),
        reachable: responsive.contains(&replica_id(id)),
        rpc: member.rpc_address.clone(),
        http: member.http_address.clone(),
        server: member.is_server,
    });
    members.collect()
}

/// Returns the role of a member other than the leader.
///
/// In a joint configuration, both the old and the new voters must reach a quorum. A member that is
/// still being promoted adds no fault tolerance, so it is not shown as a follower yet.
fn non_leader_role(membership: &Membership, member: ReplicaId) -> MemberRole {
    let configs = membership.get_joint_config();
    let is_voter = |config: Option<&BTreeSet<ReplicaId>>| {
        config.is_some_and(|voters| voters.contains(&member))
    };
    match (is_voter(configs.first()), is_voter(configs.last())) {
        (true, true) => MemberRole::Follower,
        (true, false) => MemberRole::Leaving,
        (false, true) => MemberRole::Joining,
        (false, false) if membership.get_node(&member).is_some() => MemberRole::Learner,
        // The member is admitted, but has not been added to the Raft group yet.
        (false, false) => MemberRole::Joining,
    }
}

/// `POST /v1/placement/transfer-leader`
pub(crate) async fn transfer_leader(
    ctx: LeaderContext,
    _: Wait,
    JsonBody(TransferLeaderRequest { to }): JsonBody<TransferLeaderRequest>,
) -> Reply<LeaderTransferred> {
    let target = find_member(&ctx, &to)?;
    let raft = ctx.member.group.raft();
    if target != ctx.member.id {
        let is_voter = raft.voter_ids().any(|voter| voter == replica_id(&target));
        if !is_voter {
            return Err(Problem::conflict(format!(
                "{to} is not a voter: `holdfast placement ls` lists the followers"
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

    let state = Outcome::Done;
    Ok(Json(LeaderTransferred { leader: to, state }))
}

/// `POST /v1/placement/add`: reserves IDs for new members, which join when they are started.
pub(crate) async fn add_members(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(AddMembersRequest { members }): JsonBody<AddMembersRequest>,
) -> Reply<MembersAdded> {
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
    Ok(Json(MembersAdded {
        members: group.member_list().to_member_args(),
        state: Outcome::Added,
    }))
}

/// `POST /v1/placement/remove`
pub(crate) async fn remove_member(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(RemoveMemberRequest { name }): JsonBody<RemoveMemberRequest>,
) -> Reply<MemberRemoved> {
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

    let command = Command::RemoveMember { name: name.clone() };
    if ctx.propose(&command).await? != PlacementResult::Applied(true) {
        return Err(Problem::not_found(format!("member {name} not found")));
    }
    let state = Outcome::Removed;
    Ok(Json(MemberRemoved { name, state }))
}

/// Returns true if the leader can reach a quorum of the voters other than `removed`.
async fn has_quorum_without(ctx: &LeaderContext, removed: MemberId) -> bool {
    let member = &ctx.member;
    let voters: BTreeSet<ReplicaId> = member.group.raft().voter_ids().collect();
    // A member is removed from the cluster state before it is removed from the Raft group. So count
    // only the voters that the state still lists.
    let admitted: Vec<MemberId> = ctx.state().members.keys().copied().collect();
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
    let state = ctx.state();
    let entry = state.members.iter().find(|(_, member)| member.name == name);
    entry
        .map(|(member_id, _)| *member_id)
        .ok_or_else(|| Problem::not_found(format!("member {name} not found")))
}

/// `POST /v1/routers/remove`: removes a router that stopped without deregistering.
pub(crate) async fn remove_router(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(RemoveRouterRequest { address }): JsonBody<RemoveRouterRequest>,
) -> Reply<RouterRemoved> {
    let incarnation = ctx.with_view(|view| {
        match (
            view.state.routers.get(&address),
            view.router_state(&address),
        ) {
            (None, _) => Err(Problem::not_found(format!(
                "router {address} not found: `holdfast router ls` lists the addresses"
            ))),
            (Some(router), RouterState::Down | RouterState::Unknown) => Ok(router.incarnation),
            (Some(_), RouterState::Up(_) | RouterState::NotReady(_)) => Err(Problem::conflict(
                format!("router {address} sent a heartbeat in the last few seconds: stop it first"),
            )),
        }
    })?;

    ctx.propose(&Command::RemoveRouter { incarnation }).await?;
    tracing::info!(address, "router removed");
    let state = Outcome::Removed;
    Ok(Json(RouterRemoved { address, state }))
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
            [1, 2, 3, 4, 6].map(|id| non_leader_role(&membership, ReplicaId(id)).name())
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
