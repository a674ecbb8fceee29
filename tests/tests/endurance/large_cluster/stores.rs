//! Simulated stores that report a fixed, balanced set of replicas. They execute no operator steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::placement::{
    Capacity, LeaderStats, PeerProgress, RegisterRequest, RegisterResponse, ReplicaReport,
    StoreHeartbeat, StoreHeartbeatResponse,
};
use holdfast_common::proto::rollback::{IdWatermarks, RestoreStateRequest, SeenState};
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::role;
use holdfast_placement::operator::SYSTEM_RANGE;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;

use super::{ClusterSize, Endpoints};
use crate::MINUTE;

/// The first range or replica ID of the simulated stores. The real store uses lower ones.
const FIRST_ID: u64 = 1_000;

/// The heartbeat interval and timeout of a real store.
const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const VOTERS: usize = 3;
const SEQUENCER_VOTERS: usize = 5;
/// The epoch of all simulated ranges. It is high, so that their reports replace the ranges that the
/// real store created.
const EPOCH: Epoch = Epoch {
    bounds: 1_000,
    membership: 1_000,
};

/// The load that the stores report in one phase of the test, and the results of their heartbeats.
#[derive(Default)]
pub(super) struct Phase {
    /// Share of each store's leaders whose stats change, and are sent, in every heartbeat.
    pub(super) active_percent: usize,
    pub(super) latencies: Vec<Duration>,
    pub(super) bytes: usize,
    pub(super) failures: usize,
    /// Stores whose full heartbeat was acknowledged.
    pub(super) fully_reported: BTreeSet<StoreId>,
}

/// Starts the stores, which run until the result is dropped. The first takes over the identity of
/// the cluster's only real store, which must be stopped. All advertise its `address`.
pub(super) async fn start(
    placement: &Endpoints,
    size: ClusterSize,
    address: &str,
    phase: &Arc<Mutex<Phase>>,
) -> anyhow::Result<JoinSet<()>> {
    ensure!(size.stores >= SEQUENCER_VOTERS, "too few stores: {size:?}");
    let mut clients = Vec::new();
    for number in 1..=size.stores as u64 {
        let name = format!("store-{number}");
        let client = placement.client(role::Role::Store, &name);
        let client = PlacementClient::new(placement.addresses.clone(), client);
        if number > 1 {
            let request = RegisterRequest {
                name,
                identity: None,
                directory_id: number,
                rpc_address: address.to_owned(),
                http_address: address.to_owned(),
                labels: BTreeMap::new(),
            };
            let response: RegisterResponse = client
                .call(method::PLACEMENT_REGISTER, &request, clock::now() + MINUTE)
                .await?;
            ensure!(response.store == StoreId(number), "{response:?}");
        }
        clients.push(client);
    }

    // The placement driver ignores ranges with IDs that it has not allocated. So claim that a store
    // has seen these IDs, as it would after a rollback of the placement driver's disk. The
    // placement driver then raises its counters above them.
    let count = (size.ranges * (1 + VOTERS) + SEQUENCER_VOTERS) as u64;
    let mut ids = Vec::from_iter(FIRST_ID..FIRST_ID + count);
    let request = RestoreStateRequest {
        store: StoreId(1),
        ids: IdWatermarks {
            range_or_replica: FIRST_ID + count,
            ..IdWatermarks::default()
        },
        auth_required: false,
    };
    clients[0]
        .call::<_, ()>(
            method::PLACEMENT_RESTORE_STATE,
            &request,
            clock::now() + MINUTE,
        )
        .await?;

    // Splits leave IDs unrelated to key order. Sorted IDs would hide the CPU cache misses.
    ids.shuffle(&mut rand::rng());

    let mut tasks = JoinSet::new();
    for (client, (store, reports)) in clients.into_iter().zip(layout(size, ids)?) {
        tasks.spawn(client.watch_map().for_each(|_| std::future::ready(())));
        tasks.spawn(send_heartbeats(client, store, reports, phase.clone()));
    }
    Ok(tasks)
}

/// Returns each store's reports for the system range and for user ranges with 32-byte bounds.
fn layout(
    size: ClusterSize,
    mut ids: Vec<u64>,
) -> anyhow::Result<BTreeMap<StoreId, Vec<ReplicaReport>>> {
    ensure!(size.ranges >= size.stores, "too few ranges: {size:?}");
    let bound = |index: usize| match index % size.ranges {
        0 => String::new(),
        _ => format!("{index:032}"),
    };
    let mut next_id = || ids.pop().context("no ID is left");
    let mut reports: BTreeMap<StoreId, Vec<ReplicaReport>> = BTreeMap::new();
    for index in 0..=size.ranges {
        let (id, span, voters) = if index == size.ranges {
            (SYSTEM_RANGE, Span::system(), SEQUENCER_VOTERS)
        } else {
            let span = Span::new(bound(index), bound(index + 1))?;
            (RangeId(next_id()?), span, VOTERS)
        };
        // Varying the distance between the voters makes every store share ranges with the others.
        let distance = 1 + (index / size.stores) % ((size.stores - 1) / (voters - 1));
        let mut replicas = Vec::new();
        for voter in 0..voters {
            replicas.push(Replica {
                id: ReplicaId(next_id()?),
                store: StoreId(1 + ((index + voter * distance) % size.stores) as u64),
                role: Role::Voter,
            });
        }
        let leader = replicas[0].id;
        let stats = idle_stats(&replicas[1..]);
        replicas.sort_by_key(|replica| replica.id);
        let descriptor = Descriptor {
            id,
            span,
            epoch: EPOCH,
            replicas,
        };
        for replica in &descriptor.replicas {
            let report = ReplicaReport {
                replica: replica.id,
                descriptor: descriptor.clone(),
                term: 1_000,
                leader_stats: (replica.id == leader).then(|| stats.clone()),
                served: None,
            };
            reports.entry(replica.store).or_default().push(report);
        }
    }
    Ok(reports)
}

fn idle_stats(followers: &[Replica]) -> LeaderStats {
    let peers = followers.iter().map(|follower| PeerProgress {
        replica: follower.id,
        lag_entries: Some(0),
        match_index: 1_000_000,
        live: true,
    });
    LeaderStats {
        size_bytes: 64 << 20,
        history_bytes: 0,
        keys: 500_000,
        reads_per_second: 0.0,
        writes_per_second: 0.0,
        peers: peers.collect(),
        read_bytes_per_second: 0.0,
        written_bytes_per_second: 0.0,
        apply_percent: 0,
        is_measured: true,
        hot: None,
    }
}

/// Sends incremental heartbeats. Like a real store, sends a full one first, on request and after a
/// failure.
async fn send_heartbeats(
    client: PlacementClient,
    store: StoreId,
    mut reports: Vec<ReplicaReport>,
    phase: Arc<Mutex<Phase>>,
) {
    // Put the leaders first, so that an incremental heartbeat is a prefix of the reports.
    reports.sort_by_key(|report| report.leader_stats.is_none());
    let leaders = reports.partition_point(|report| report.leader_stats.is_some());
    let incarnation = clock::random_id();
    let mut full = true;
    let mut seen = SeenState::default();
    // Stores do not start at the same instant.
    clock::sleep(INTERVAL.mul_f64(rand::random::<f64>())).await;
    for sequence in 1..u64::MAX {
        let active = leaders * phase.lock().active_percent.min(100) / 100;
        for stats in reports[..active]
            .iter_mut()
            .filter_map(|report| report.leader_stats.as_mut())
        {
            stats.keys += 10;
            stats.writes_per_second = 10.0;
        }
        let count = if full { reports.len() } else { active };
        let heartbeat = StoreHeartbeat {
            versions: Default::default(),
            is_slow: false,
            store,
            incarnation,
            sequence,
            full,
            capacity: Capacity {
                total: 4 << 40,
                used: 1 << 40,
                available: 3 << 40,
            },
            replicas: reports[..count].to_vec(),
            removed_replicas: Vec::new(),
            utilization: Default::default(),
            seen,
        };
        let sent_at = clock::now();
        let response: Result<StoreHeartbeatResponse, _> = client
            .call(
                method::PLACEMENT_HEARTBEAT,
                &heartbeat,
                sent_at + CALL_TIMEOUT,
            )
            .await;
        {
            let mut phase = phase.lock();
            phase.latencies.push(sent_at.elapsed());
            phase.bytes += proto::encoded_len(&heartbeat);
            phase.failures += usize::from(response.is_err());
            if full && response.is_ok() {
                phase.fully_reported.insert(store);
            }
        }
        if let Ok(response) = &response {
            seen.auth_required = response.auth_required.or(seen.auth_required);
        }
        let is_requested = matches!(&response, Ok(response) if response.needs_full);
        full = is_requested || response.is_err();
        if !is_requested {
            clock::sleep_until(sent_at + INTERVAL).await;
        }
    }
}
