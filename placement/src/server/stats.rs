//! The console's statistics on a placement member. The leader receives the reports, takes the
//! samples and records the events, and the other voters copy its history.
//!
//! Every process sends its totals in a *report* once per interval, and all do so at about the same
//! time. A *sample* holds the rates and latencies between two rounds of reports. A *condition* is a
//! fact such as "server c is down", and an *event* is a change of one. The *history* holds the
//! samples and events, in each member's memory (`stats::history`).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::stats::{HistoryItem, HistorySeries, STATS_INTERVAL, StatsReport};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::PeerInfo;
use holdfast_common::types::ids::MemberId;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::ClusterVersion;

use super::routers::qualify;
use crate::cluster::conditions::Condition;
use crate::cluster::view::Millis;
use crate::coordinator::leader_state::LeaderState;
use crate::coordinator::member::Member;
use crate::fsm::state::ClusterState;
use crate::membership::raft_group::replica_id;
use crate::stats::events;
use crate::stats::sample::Source;

const INTERVAL_MS: Millis = STATS_INTERVAL.as_millis() as Millis;

/// Time between the moment at which the reports are due, and the sample.
const REPORT_GRACE_MS: Millis = INTERVAL_MS / 2;

/// Time without a sample that shows that the placement driver had no quorum. An election leaves a
/// much shorter gap.
const OUTAGE_MS: u64 = 15_000;

/// Maximum number of clients in a report. A router sends about half as many.
const MAX_USERS: usize = 100;

/// Records a report from `sender`, and returns the time until the next one is due. Ignores a
/// process that is not registered.
pub(super) fn record(
    member: &Member,
    report: StatsReport,
    sender: &PeerInfo,
) -> Result<Millis, Error> {
    let leader = member.leader_state()?;
    if report.stats.users.len() > MAX_USERS {
        return Err(Error::Invalid(format!(
            "a report can list at most {MAX_USERS} clients"
        )));
    }
    let source = identify(&member.state(), report.router.as_deref(), sender);
    if let Some(source) = source {
        let expiry_ms = report.stats.certificate_expiry_ms;
        leader.certificates.lock().record(source.clone(), expiry_ms);
        leader.sampler.lock().record(source, report.stats);
    }
    Ok(until_reports_are_due(member))
}

/// Returns the time until the next multiple of the interval on the member's clock.
fn until_reports_are_due(member: &Member) -> Millis {
    INTERVAL_MS - member.now() % INTERVAL_MS
}

/// Returns the registered process that has sent a report. A router has sent its `address`.
fn identify(state: &ClusterState, address: Option<&str>, sender: &PeerInfo) -> Option<Source> {
    let name = sender.name.clone();
    let source = match sender.role {
        Role::Router => Source::Router(qualify(address?, sender.addr)),
        Role::Store => {
            let id = state.store_named(&name)?.id;
            if state.is_server(&name) {
                Source::Server(name, id)
            } else {
                Source::Store(name, id)
            }
        }
        _ => Source::Placement(name),
    };
    is_registered(state, &source).then_some(source)
}

fn is_registered(state: &ClusterState, source: &Source) -> bool {
    match source {
        Source::Router(address) => state.routers.contains_key(address),
        Source::Store(_, id) | Source::Server(_, id) => state.is_live_store(*id),
        Source::Placement(name) => state.members.values().any(|it| it.name == *name),
    }
}

/// Keeps the member's history current.
pub(super) async fn run(member: Arc<Member>) -> Infallible {
    // The start of this member's latest leadership, and the conditions that it has recorded.
    let mut leader_since = None;
    let mut recorded = Vec::new();
    loop {
        let delay_ms = until_reports_are_due(&member) + REPORT_GRACE_MS;
        clock::sleep(Duration::from_millis(delay_ms)).await;
        let Ok(leader) = member.leader_state() else {
            follow(&member).await;
            continue;
        };

        if leader_since.replace(leader.since) != Some(leader.since) {
            take_over(&member).await;
            recorded.clear();
        }
        sample(&member, &leader);
        let conditions = leader.conditions.lock().clone();
        if conditions != recorded {
            events::record(&mut member.history.lock(), &conditions, clock::wall_ms());
            recorded = conditions;
        }
    }
}

/// Copies the leader's history, if this member could become the leader.
async fn follow(member: &Member) {
    let own_id = replica_id(&member.id);
    let is_voter = member.group.raft().voter_ids().any(|id| id == own_id);
    let leader = member
        .group
        .leader()
        .and_then(|id| member.group.address(id));
    if let Some(leader) = leader.filter(|_| is_voter) {
        copy_history(member, &leader).await;
    }
}

/// Begins a leadership. A member that has just restarted can win the election, so it first copies
/// what the other voters have.
async fn take_over(member: &Member) {
    let own_id = replica_id(&member.id);
    let others = member.group.raft().voter_ids().filter(|id| *id != own_id);
    let addresses = Vec::from_iter(others.filter_map(|id| member.group.address(MemberId(id.0))));
    for address in addresses {
        copy_history(member, &address).await;
    }

    // Only a leader records events, so an outage of the placement driver has left none. It shows
    // only as a gap in the samples. Record it now, at the time of the last sample.
    let wall_ms = clock::wall_ms();
    let history = &mut member.history.lock();
    if let Some(sampled_ms) = history.newest_ms(HistorySeries::Recent)
        && wall_ms.saturating_sub(sampled_ms) >= OUTAGE_MS
    {
        let outage = Condition::quorum_lost("the placement driver has no leader or no quorum");
        events::record(history, &[outage], sampled_ms);
    }
    events::record(
        history,
        &[Condition::placement_leader(&member.name)],
        wall_ms,
    );
}

fn sample(member: &Member, leader: &LeaderState) {
    let remote_stores = member.with_view(leader, |view| {
        let certificates = &mut leader.certificates.lock();
        certificates.retain(|source| is_registered(view.state, source));

        // The sample needs to know which stores reach the sequencer across zones. They cannot
        // report that, because they do not know the zones of their peers.
        let stores = view.state.live_stores().map(|store| store.id);
        let has_sequencer = view.sequencer_store().is_some();
        Vec::from_iter(stores.filter(|id| has_sequencer && !view.is_in_sequencer_zone(*id)))
    });
    leader.sampler.lock().sample(
        member.now(),
        clock::wall_ms(),
        |store| remote_stores.contains(&store),
        &mut member.history.lock(),
    );
}

/// Copies the items that the member at `address` has and this one lacks, for at most one interval.
async fn copy_history(member: &Member, address: &str) {
    // A response has a size limit, so ask again after a long one. A member that is up to date
    // normally gets a single new sample, and needs no second request.
    let copy = async {
        while copy_items(member, address)
            .await
            .is_some_and(|items| items > 1)
        {}
    };
    let _ = clock::timeout(STATS_INTERVAL, copy).await;
}

/// Makes one request for history items, and returns their number.
async fn copy_items(member: &Member, address: &str) -> Option<usize> {
    if !member.client.peer_supports(address, ClusterVersion::V0_5) {
        return None;
    }

    let request = member.history.lock().request();
    let call = member.call(
        address,
        method::PLACEMENT_COPY_HISTORY,
        &request,
        STATS_INTERVAL,
    );
    let response: Result<Vec<HistoryItem>, Error> = proto::decode(&call.await.ok()?).ok()?;
    let items = response.ok()?;
    let count = items.len();
    let mut history = member.history.lock();
    items.into_iter().for_each(|item| history.push(item));
    Some(count)
}
