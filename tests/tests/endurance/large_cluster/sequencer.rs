//! Measures the capacity of the sequencer. Every client keeps one request outstanding, which is the
//! most that a store or a router thread does.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::future::try_join_all;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto;
use holdfast_common::proto::sequencer::{Request, Response};
use holdfast_common::rpc::{Lane, Peer};
use holdfast_common::types::role::Role;
use holdfast_tests::MemberRole;

use super::{ClusterSize, Endpoints, percentiles};
use crate::idle::cpu_time;
use crate::{MINUTE, start_cluster, test_duration};

/// Number of revisions per allocation.
const BATCH: u32 = 16;

/// Returns the current revision after `request`.
async fn call(peer: &Peer, request: &Request) -> anyhow::Result<u64> {
    let body = proto::encode(&request);
    let deadline = clock::now() + MINUTE;
    let response: Response = proto::decode(&peer.call(request.method(), body, deadline).await?)?;
    let (bounds, _) = response.map_err(|rejection| anyhow!("{request:?}: {rejection:?}"))?;
    Ok(bounds.current.0)
}

/// Repeats `request` until `end`. Returns the latencies and the last revision of each allocation.
async fn repeat(
    peer: Peer,
    request: Request,
    end: Instant,
) -> anyhow::Result<(Vec<Duration>, Vec<u64>)> {
    let mut latencies = Vec::new();
    let mut allocated = Vec::new();
    let mut previous = 0;
    while clock::now() < end {
        let sent_at = clock::now();
        let current = call(&peer, &request).await?;
        latencies.push(sent_at.elapsed());
        ensure!(current >= previous, "revision {current} after {previous}");
        previous = current;
        if request != Request::Current {
            allocated.push(current);
        }
    }
    Ok((latencies, allocated))
}

// The clients use one thread, which leaves a core for the sequencer on a small machine.
#[tokio::test]
async fn sequencer_serves_all_stores_and_routers() -> anyhow::Result<()> {
    let size = ClusterSize::from_env()?;
    let duration = test_duration(Duration::from_secs(10))?;
    let cluster = start_cluster(5).await?;
    let admin = cluster.admin();
    let has_five_voters = async || Ok(admin.system_range().await?.is_settled(5));
    admin
        .wait_until("the sequencer has five voters", MINUTE, has_five_voters)
        .await?;
    let leader = admin.system_range().await?.leader_store;
    let leader = cluster.store(leader.context("no leader")?)?;
    let (address, pid) = leader.rpc.zip(leader.pid).context("the leader is down")?;
    let endpoints = Endpoints::of(&cluster, MemberRole::Store).await?;

    for divisor in [50, 10, 1] {
        let stores = size.stores.div_ceil(divisor);
        let routers = size.routers / divisor;
        let mut clients = Vec::new();
        for index in 0..stores + routers {
            let (role, request) = if index < stores {
                (Role::Store, Request::Allocate(BATCH, Vec::new()))
            } else {
                (Role::Router, Request::Current)
            };
            let client = endpoints.client(role, &format!("client-{index}"));
            let peer = client.peer(&address, Lane::Fast);
            // Connect before the measurement.
            call(&peer, &request).await?;
            clients.push((peer, request));
        }
        let cpu_before = cpu_time(pid)?;
        let started_at = clock::now();
        let tasks = clients
            .into_iter()
            .map(|(peer, request)| tokio::spawn(repeat(peer, request, started_at + duration)));
        let results = try_join_all(tasks).await?;
        let seconds = started_at.elapsed().as_secs_f64();
        let cpu_seconds = (cpu_time(pid)? - cpu_before).as_secs_f64();

        let mut latencies = Vec::new();
        let mut allocated = Vec::<u64>::new();
        for result in results {
            let (own_latencies, own_allocated) = result?;
            latencies.extend(own_latencies);
            allocated.extend(own_allocated);
        }
        let requests = latencies.len() as f64;
        println!(
            "{stores} stores, {routers} routers: {:.0} requests/s, {}",
            requests / seconds,
            percentiles(latencies)
        );
        // Well below a full core, the clients are the bottleneck.
        println!(
            "  leader: {:.0} % of a core, {:.1} µs per request",
            100.0 * cpu_seconds / seconds,
            1e6 * cpu_seconds / requests
        );
        allocated.sort_unstable();
        let overlap = allocated
            .windows(2)
            .find(|pair| pair[1] - pair[0] < u64::from(BATCH));
        ensure!(overlap.is_none(), "allocations overlap: {overlap:?}");
    }
    cluster.assert_no_errors()
}
