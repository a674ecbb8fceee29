//! Quiesce loop: hibernates the ranges that this store leads, in batches with one message per peer
//! store.
//!
//! Followers are asked first. A follower that agrees stays hibernated whatever the outcome, because
//! it detects a failure of the leader's store whether or not the leader hibernates. The leader
//! hibernates once all followers have agreed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::pacer::Pacer;
use holdfast_common::proto::hibernation::{
    ExpectedLeader, HibernateRequest, HibernateResponse, MAX_REPLICAS,
};
use holdfast_common::proto::raft::Route;
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::{ReplicaId, StoreId};

use crate::hibernation::replica::policy::{HibernatePlan, HibernateState};
use crate::host::Host;
use crate::replica::Replica;

/// Interval between rounds, unless `hibernate_after` is shorter. While the store is *overloaded*,
/// meaning that too many of its replicas are active, a round runs every heartbeat interval
/// that the [`Pacer`] allows.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of ranges per round.
const MAX_BATCH: usize = 512;

const _: () = assert!(MAX_BATCH <= MAX_REPLICAS, "a batch must fit in one message");

/// A leader that will hibernate if its followers agree.
struct HibernateCandidate {
    replica: Arc<Replica>,
    plan: HibernatePlan,
}

/// Followers that agreed to hibernate, with their store and its incarnation.
type HibernatedFollowers = HashMap<ReplicaId, (StoreId, u64)>;

/// Runs rounds until the future is dropped.
pub(super) async fn run(host: &Arc<Host>, hibernate_after: Duration) {
    let hibernation = &host.ctx.hibernation;
    let interval = INTERVAL.min(hibernate_after);
    let mut ticks = clock::every(hibernation.heartbeat_interval.min(interval));
    let mut next_round = clock::now();
    let mut pacer = Pacer::default();
    loop {
        ticks.tick().await;
        let now = clock::now();
        if now < next_round && !hibernation.active_replicas.is_overloaded() {
            continue;
        }
        let Some(candidates) = pacer.try_run(|| find_candidates(host, hibernate_after)) else {
            continue;
        };
        next_round = now + interval;
        if !candidates.is_empty() {
            hibernate_batch(host, candidates).await;
        }
    }
}

/// Returns the leaders that can hibernate.
fn find_candidates(host: &Host, hibernate_after: Duration) -> Vec<HibernateCandidate> {
    let now = clock::now();
    let replicas = host.replicas();
    let leaders = replicas
        .iter()
        .filter(|replica| replica.is_hibernate_candidate(hibernate_after, now))
        .cloned();
    let candidates = leaders.filter_map(|replica| {
        let plan = replica.plan_hibernation()?;
        Some(HibernateCandidate { replica, plan })
    });
    candidates.take(MAX_BATCH).collect()
}

async fn hibernate_batch(host: &Host, candidates: Vec<HibernateCandidate>) {
    let mut requests: HashMap<StoreId, Vec<ExpectedLeader>> = HashMap::new();
    for HibernateCandidate { replica, plan } in &candidates {
        for (to, store) in &plan.followers {
            requests.entry(*store).or_default().push(ExpectedLeader {
                route: Route {
                    range: replica.range,
                    from: replica.id,
                    to: *to,
                },
                term: plan.term,
            });
        }
    }

    let calls = requests
        .into_iter()
        .map(|(store, replicas)| send_request(host, store, replicas));
    let hibernated: HibernatedFollowers = join_all(calls).await.into_iter().flatten().collect();
    for HibernateCandidate { replica, plan } in candidates {
        match leader_state(&replica, &plan, &hibernated) {
            Some(hibernate_state) => replica.hibernate_leader(&plan, hibernate_state),
            None => replica.postpone_hibernation(),
        }
    }
}

/// Sends a hibernate request to `store` and returns the replicas that agreed.
async fn send_request(
    host: &Host,
    store: StoreId,
    replicas: Vec<ExpectedLeader>,
) -> Vec<(ReplicaId, (StoreId, u64))> {
    let ctx = &host.ctx;
    let Some(peer) = ctx.peer(store) else {
        return Vec::new();
    };

    let request = HibernateRequest {
        incarnation: ctx.hibernation.incarnation,
        replicas,
    };
    let sent_at = clock::now();
    let deadline = sent_at + ctx.hibernation.election_min;
    let body = proto::encode(&(store, &request));
    let response = peer.call(method::STORE_HIBERNATE, body, deadline);

    let response = response
        .await
        .ok()
        .and_then(|body| proto::decode::<HibernateResponse>(&body).ok());
    let Some(response) =
        response.filter(|response| response.hibernated.len() == request.replicas.len())
    else {
        return Vec::new();
    };

    // The response proves liveness only as of the request, because it may have been delayed.
    ctx.hibernation
        .liveness
        .record_alive(store, response.incarnation, sent_at);

    let pairs = request.replicas.iter().zip(response.hibernated);
    let hibernated = pairs.filter(|(_, hibernated)| *hibernated);
    hibernated
        .map(|(expected, _)| (expected.route.to, (store, response.incarnation)))
        .collect()
}

/// Returns the leader's hibernate state if all followers in `plan` agreed. The plan leaves out the
/// followers on unreachable stores.
fn leader_state(
    replica: &Replica,
    plan: &HibernatePlan,
    hibernated: &HibernatedFollowers,
) -> Option<HibernateState> {
    let agreed = plan
        .followers
        .iter()
        .map(|(id, _)| hibernated.get(id).copied());
    Some(HibernateState {
        is_leader: true,
        term: plan.term,
        leader: replica.id,
        depends_on: agreed.collect::<Option<_>>()?,
        unreachable: plan.unreachable.clone(),
        // Only followers use this: it orders their campaigns after the leader has failed.
        rank: 0,
    })
}
