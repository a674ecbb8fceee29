//! In-process cluster tests: complete placement members over TCP, with fake stores.

mod access;
mod chaos;
mod console;
mod decommission;
mod fake_store;
mod health;
mod heartbeats;
mod lost_state;
mod member_add;
mod members;
pub(crate) mod mock_cluster;
mod ranges;
mod restart;
mod rollback;
mod session;
mod unreachable;
mod upgrade;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::testing::port::ReservedPort;
use holdfast_common::types::role::Role;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::{Config, Error, run};

/// Upper bound for anything that is expected to happen.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A group of placement members with their ports and data directories.
struct TestPlacement {
    configs: Vec<Config>,
    running: Vec<Option<RunningMember>>,
    http: reqwest::Client,
    _ports: Vec<ReservedPort>,
    /// Declared last, so that it is dropped last.
    _dir: TempDir,
}

/// A running member. It has its own runtime so that it can be killed.
struct RunningMember {
    runtime: Runtime,
    shutdown: CancellationToken,
    task: JoinHandle<Result<(), Error>>,
}

impl TestPlacement {
    /// Configures `count` members without starting them. The first one bootstraps.
    fn new(count: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports: Vec<_> = (0..2 * count)
            .map(|_| ReservedPort::new().unwrap())
            .collect();
        let rpc = |i: usize| ports[i].address();
        let members: Vec<String> = (0..count)
            .map(|i| format!("p{}={}", i + 1, rpc(i)))
            .collect();
        let config = |i: usize| Config {
            name: format!("p{}", i + 1),
            data_dir: dir.path().join(format!("p{}", i + 1)),
            http: ports[count + i].address(),
            rpc: rpc(i),
            members: members.clone(),
            bootstrap: i == 0,
            ..Config::default()
        };
        let configs = (0..count).map(config).collect();
        let http = reqwest::Client::builder()
            .no_proxy()
            .timeout(TIMEOUT)
            .build()
            .unwrap();
        Self {
            configs,
            running: (0..count).map(|_| None).collect(),
            http,
            _ports: ports,
            _dir: dir,
        }
    }

    /// Starts `count` members and waits until they are ready.
    async fn started(count: usize) -> Self {
        let mut placement = Self::new(count);
        for i in 0..count {
            placement.start(i);
        }
        placement.wait_until_ready().await;
        for config in &mut placement.configs {
            config.bootstrap = false;
        }
        placement
    }

    fn start(&mut self, i: usize) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let shutdown = CancellationToken::new();
        let process = holdfast_common::process::Process::new(|_| Bytes::from_static(b"metrics"));
        let task = runtime.spawn(run(self.configs[i].clone(), process, shutdown.clone()));
        self.running[i] = Some(RunningMember {
            runtime,
            shutdown,
            task,
        });
    }

    /// Waits for a member to exit and returns its result.
    async fn wait_for_exit(&mut self, i: usize) -> Result<(), Error> {
        let running = self.running[i].take().unwrap();
        let result = clock::timeout(TIMEOUT, running.task)
            .await
            .expect("member exits in time")
            .expect("member does not panic");
        spawn_blocking(move || drop(running.runtime)).await.unwrap();
        result
    }

    async fn stop(&mut self, i: usize) {
        self.running[i].as_ref().unwrap().shutdown.cancel();
        self.wait_for_exit(i)
            .await
            .expect("member shuts down cleanly");
    }

    /// Kills a member abruptly by shutting down its runtime.
    async fn kill(&mut self, i: usize) {
        let running = self.running[i].take().unwrap();
        spawn_blocking(move || running.runtime.shutdown_timeout(TIMEOUT))
            .await
            .unwrap();
    }

    /// Deletes a member's data directory.
    fn wipe(&self, i: usize) {
        std::fs::remove_dir_all(self.path(i)).unwrap();
    }

    fn path(&self, i: usize) -> PathBuf {
        self.configs[i].data_dir.clone()
    }

    fn is_running(&self, i: usize) -> bool {
        self.running[i].is_some()
    }

    /// Waits until every running member is a voter and knows the leader.
    async fn wait_until_ready(&self) {
        let expected: Vec<_> = (0..self.configs.len())
            .filter(|i| self.is_running(*i))
            .collect();
        for i in expected {
            wait_until("a member to be a ready voter", async || {
                let ready = self
                    .request(i, Method::GET, "/ready", None)
                    .await
                    .is_some_and(|(status, _)| status == StatusCode::OK);
                let cluster = self.get(i, "/v1/cluster").await;
                let members = cluster["members"].as_array().cloned().unwrap_or_default();
                let entry = members
                    .iter()
                    .find(|member| member["name"] == self.configs[i].name.as_str());
                ready
                    && entry.is_some_and(|entry| {
                        entry["role"] == "leader" || entry["role"] == "follower"
                    })
            })
            .await;
        }
    }

    /// Returns the index of the leader, according to any running member.
    async fn leader(&self) -> usize {
        let mut leader = None;
        wait_until("a leader", async || {
            for i in (0..self.configs.len()).filter(|i| self.is_running(*i)) {
                let cluster = self.get(i, "/v1/cluster").await;
                leader = self
                    .configs
                    .iter()
                    .position(|config| cluster["leader"] == config.name.as_str());
                if leader.is_some_and(|leader| self.is_running(leader)) {
                    return true;
                }
            }
            false
        })
        .await;
        leader.unwrap()
    }

    /// Sends a request to member `i`. Returns `None` if it does not respond.
    async fn request(
        &self,
        i: usize,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Option<(StatusCode, Value)> {
        let mut request = self
            .http
            .request(method, format!("http://{}{path}", self.configs[i].http));
        // A placement driver that was rebuilt from the stores (an *adoption*) has no users. It
        // writes an admin token to this file, which is valid until authentication is turned on or
        // off.
        if let Ok(token) = std::fs::read_to_string(self.configs[i].data_dir.join("ADMIN_TOKEN")) {
            request = request.bearer_auth(token);
        }
        if let Some(body) = body {
            request = request.json(&body);
        }
        let response = request.send().await.ok()?;
        let status = response.status();
        Some((status, response.json().await.unwrap_or(Value::Null)))
    }

    async fn get(&self, i: usize, path: &str) -> Value {
        self.request(i, Method::GET, path, None)
            .await
            .map_or(Value::Null, |(_, body)| body)
    }

    async fn post(&self, i: usize, path: &str, body: Value) -> (StatusCode, Value) {
        self.request(i, Method::POST, path, Some(body))
            .await
            .expect("send request")
    }

    /// Returns a placement client like the one that stores and routers use.
    fn client(&self) -> PlacementClient {
        let identity = PeerInfo::new(Role::Router, 0, "test");
        let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
        PlacementClient::new(
            self.configs
                .iter()
                .map(|config| config.rpc.clone())
                .collect(),
            client,
        )
    }

    fn rpc_addresses(&self) -> Vec<String> {
        self.configs
            .iter()
            .map(|config| config.rpc.clone())
            .collect()
    }

    async fn configure(&self, patch: Value) {
        let (status, body) = self
            .request(0, Method::PATCH, "/v1/config", Some(patch))
            .await
            .expect("send request");
        assert_eq!(status, StatusCode::OK, "{body}");
    }
}

impl Drop for TestPlacement {
    fn drop(&mut self) {
        for running in self.running.drain(..).flatten() {
            // Stop all writers before the directory is removed.
            std::thread::spawn(move || running.runtime.shutdown_timeout(TIMEOUT))
                .join()
                .unwrap();
        }
    }
}

/// Polls until `condition` holds, and panics after [`TIMEOUT`].
async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = clock::now() + TIMEOUT;
    while !condition().await {
        assert!(
            clock::now() < deadline,
            "timed out waiting for {description}"
        );
        clock::sleep(Duration::from_millis(20)).await;
    }
}

fn read_identity(dir: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(dir.join("IDENTITY")).unwrap()).unwrap()
}

/// Returns the names of the health checks that fail in a `/v1/cluster` response.
fn failed_checks(cluster: &Value) -> Vec<&str> {
    let problems = cluster["problems"].as_array().into_iter().flatten();
    problems
        .filter_map(|problem| problem["check"].as_str())
        .collect()
}

fn names_and_roles(cluster: &Value) -> Value {
    let members = cluster["members"].as_array().cloned().unwrap_or_default();
    json!(
        members
            .iter()
            .map(|member| json!([member["id"], member["name"], member["role"]]))
            .collect::<Vec<_>>()
    )
}
