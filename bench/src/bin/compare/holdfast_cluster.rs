//! A local Holdfast cluster started with `holdfast up`, pre-split into ranges whose leaders are
//! spread over the stores.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use holdfast_bench::{EtcdTarget, Key, KeySpace, Target};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::AdminClient;
use crate::cpu::Processes;
use crate::rounds::{System, TestCluster};
use crate::supervisor::Supervisor;

/// Timeout for the router to become ready, and for the ranges to become healthy.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of split keys per request.
const SPLIT_BATCH_SIZE: usize = 250;
/// Offset of the placement driver's HTTP port from the base port.
const PLACEMENT_PORT: u16 = 10;

/// A running cluster.
pub(crate) struct HoldfastCluster {
    system: System,
    router: SocketAddr,
    placement: AdminClient,
    data_dir: PathBuf,
}

/// The launcher's `cluster.json`.
#[derive(Deserialize)]
struct ClusterFile {
    members: Vec<ClusterMember>,
}

#[derive(Deserialize)]
struct ClusterMember {
    name: String,
    pid: Option<u32>,
}

#[derive(Deserialize)]
struct ListResponse<T> {
    items: Vec<T>,
}

#[derive(Deserialize)]
struct RangeJson {
    id: Value,
    start: Option<String>,
    leader_store: Option<Value>,
    state: String,
}

#[derive(Deserialize)]
struct StoreJson {
    id: Value,
    state: String,
}

impl HoldfastCluster {
    /// Starts the launcher and waits until the router is ready. The data directory is placed in the
    /// scratch directory, not in the launcher's temporary one, because it must be on the same disk
    /// as the reference system and it holds the member list.
    pub(crate) async fn start(
        system: System,
        supervisor: &Supervisor,
        program: &Path,
        base_port: u16,
    ) -> anyhow::Result<Self> {
        let data_dir = supervisor.scratch().join(system.name());
        let mut command = Command::new(program);
        command
            .arg("up")
            .arg("--data-dir")
            .arg(&data_dir)
            .args(["--base-port", &base_port.to_string()]);
        supervisor.spawn(&format!("{}-up", system.name()), &mut command)?;

        let local_address = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let cluster = Self {
            system,
            router: local_address(base_port),
            placement: AdminClient(local_address(base_port + PLACEMENT_PORT)),
            data_dir,
        };
        let deadline = Instant::now() + TIMEOUT;
        while !matches!(AdminClient(cluster.router).status("/ready").await, Ok(200)) {
            supervisor.check()?;
            if Instant::now() > deadline {
                bail!(
                    "Holdfast's router is not ready after {} s",
                    TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(cluster)
    }

    /// Splits the key space evenly and spreads the leaders over the stores. Returns the leader
    /// count of each store. Disables the schedulers that would change this layout: a single range
    /// that all clients write to would be split after ten seconds.
    pub(crate) async fn split_and_spread(
        &self,
        keys: u64,
        ranges: u32,
    ) -> anyhow::Result<BTreeMap<String, usize>> {
        let disable_schedulers =
            json!({ "schedulers": { "split_by_load": false, "hot": false, "merge": false } });
        self.placement
            .patch("/v1/config", &disable_schedulers)
            .await?;
        // Wait for full replication first, because a split inherits the parent's replicas.
        self.wait_for_healthy_ranges(1).await?;
        for split_keys in KeySpace::new(keys)
            .split_points(ranges)
            .chunks(SPLIT_BATCH_SIZE)
        {
            let keys: Vec<&str> = split_keys.iter().map(Key::as_str).collect();
            self.placement
                .post("/v1/ranges/split?wait=true", &json!({ "keys": keys }))
                .await?;
        }
        let stores: Vec<StoreJson> = self.list("/v1/stores").await?;
        let mut stores: Vec<_> = stores
            .into_iter()
            .filter(|store| store.state == "up")
            .map(|store| store.id)
            .collect();
        stores.sort_by_key(id_text);
        if stores.is_empty() {
            bail!("no store is up");
        }
        for (range, store) in self
            .wait_for_healthy_ranges(ranges)
            .await?
            .iter()
            .zip(stores.iter().cycle())
        {
            if range.leader_store.as_ref() != Some(store) {
                let path = format!(
                    "/v1/ranges/{}/transfer-leader?wait=true",
                    id_text(&range.id)
                );
                self.placement
                    .post(&path, &json!({ "to_store": store }))
                    .await?;
            }
        }
        let mut leaders = BTreeMap::new();
        for store in self
            .wait_for_healthy_ranges(ranges)
            .await?
            .iter()
            .filter_map(|range| range.leader_store.as_ref())
        {
            *leaders.entry(id_text(store)).or_default() += 1;
        }
        Ok(leaders)
    }

    /// Returns a target that sends HTTP requests to the router.
    pub(crate) fn router_target(&self, clients_per_connection: usize) -> anyhow::Result<Target> {
        let target = Target::holdfast([self.router.to_string()])?;
        Ok(target.with_clients_per_connection(clients_per_connection))
    }

    /// Returns a target that calls the router's etcd API.
    pub(crate) fn grpc_target(&self, clients_per_connection: usize) -> anyhow::Result<Target> {
        let target = EtcdTarget::new(&self.router.to_string())?;
        Ok(Target::Etcd(
            target.with_clients_per_connection(clients_per_connection),
        ))
    }

    /// Returns the cluster as one side of the comparison.
    pub(crate) fn to_test_cluster(&self, target: Target) -> anyhow::Result<TestCluster> {
        let file = self.data_dir.join("cluster.json");
        let text =
            fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let members = serde_json::from_str::<ClusterFile>(&text)
            .with_context(|| format!("cannot parse {}", file.display()))?
            .members;
        let servers = members
            .into_iter()
            .filter_map(|member| Some((member.name, member.pid?)))
            .collect();
        Ok(TestCluster {
            system: self.system,
            target,
            servers: Processes(servers),
        })
    }

    /// Waits until there are at least `min_count` ranges, each with a leader and all replicas.
    /// Returns them in key order.
    async fn wait_for_healthy_ranges(&self, min_count: u32) -> anyhow::Result<Vec<RangeJson>> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut ranges: Vec<RangeJson> = self.list("/v1/ranges?limit=1000").await?;
            if ranges.len() >= min_count as usize && ranges.iter().all(|range| range.state == "ok")
            {
                ranges.sort_by(|a, b| a.start.cmp(&b.start));
                return Ok(ranges);
            }
            if Instant::now() > deadline {
                bail!(
                    "timed out waiting for healthy ranges: found {}, need at least {min_count}, \
                     each with a leader and all replicas",
                    ranges.len()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn list<T: serde::de::DeserializeOwned>(&self, path: &str) -> anyhow::Result<Vec<T>> {
        let response = self.placement.get(path).await?;
        Ok(serde_json::from_value::<ListResponse<T>>(response)
            .with_context(|| format!("GET {path}"))?
            .items)
    }
}

/// Formats an ID for use in a URL path. Accepts a JSON number or string.
fn id_text(id: &Value) -> String {
    id.as_str().map_or_else(|| id.to_string(), str::to_owned)
}
