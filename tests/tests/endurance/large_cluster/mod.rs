//! Measures a real placement driver and a real sequencer under the RPCs of a large cluster. Each
//! simulated store and router has its own connection.

mod placement;
mod sequencer;
mod stores;

use std::time::Duration;

use anyhow::Context;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::types::ids::ClusterId;
use holdfast_common::types::role::Role;
use holdfast_tests::{Cluster, MemberInfo, MemberRole};

/// Size of the simulated cluster.
#[derive(Clone, Copy, Debug)]
struct ClusterSize {
    stores: usize,
    routers: usize,
    ranges: usize,
    /// Share of the ranges whose statistics change between two heartbeats under load.
    active_percent: usize,
}

impl ClusterSize {
    fn from_env() -> anyhow::Result<Self> {
        let read = |name: &str, default: usize| match std::env::var(name) {
            Ok(value) => value
                .parse::<usize>()
                .with_context(|| format!("{name}={value}")),
            Err(_) => Ok(default),
        };
        Ok(Self {
            stores: read("HOLDFAST_LARGE_STORES", 200)?,
            routers: read("HOLDFAST_LARGE_ROUTERS", 50)?,
            ranges: read("HOLDFAST_LARGE_RANGES", 200_000)?,
            active_percent: read("HOLDFAST_LARGE_ACTIVE_PERCENT", 10)?,
        })
    }
}

/// The RPC servers of one role.
struct Endpoints {
    cluster: ClusterId,
    addresses: Vec<String>,
}

impl Endpoints {
    async fn of(cluster: &Cluster, role: MemberRole) -> anyhow::Result<Self> {
        let status = cluster.admin().cluster().await?;
        let members = running(cluster, role).into_iter();
        Ok(Self {
            cluster: ClusterId(status["id"].as_str().context("no cluster ID")?.parse()?),
            addresses: members.filter_map(|(member, _)| member.rpc).collect(),
        })
    }

    /// Returns an RPC client that shares no connection with any other.
    fn client(&self, role: Role, name: &str) -> Client {
        let cluster = ClusterIdCell::known(self.cluster);
        Client::new(
            ClientConfig::default(),
            cluster,
            PeerInfo::new(role, 0, name),
        )
    }
}

/// Returns the running members of a role, with their process IDs.
fn running(cluster: &Cluster, role: MemberRole) -> Vec<(MemberInfo, u32)> {
    let members = cluster.with_role(role).into_iter();
    members
        .filter_map(|member| member.pid.map(|pid| (member, pid)))
        .collect()
}

fn percentiles(mut samples: Vec<Duration>) -> String {
    samples.sort_unstable();
    let [p50, p99, max] = [50, 99, 100].map(|percent: usize| {
        let index = samples.len().saturating_sub(1) * percent / 100;
        samples.get(index).copied().unwrap_or_default()
    });
    format!("p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}")
}
