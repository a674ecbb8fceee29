//! Tests of three servers in three zones, with a client in each zone.
//!
//! * `budgets` counts the sequential round trips and fsyncs of each kind of request.
//! * `schedules` runs the interleavings that threaten the requests which save round trips.

mod budgets;
mod schedules;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_common::testing::simulation::SimWorld;
use holdfast_common::testing::simulation::network::LinkConditions;
use holdfast_tests::replica_check::make_leader;
use holdfast_tests::{Admin, Client};
use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster::SimCluster;
use crate::layout::ROUTER_HTTP;

/// The duration of a round trip between zones, or of an fsync. A hop within a zone takes one tick
/// of the simulation, and no request has enough of those to add up to this.
const UNIT: Duration = Duration::from_millis(60);

/// Time after which the routers have probed the stores, and so know which are near.
const PROBE_TIME: Duration = Duration::from_secs(3);

/// The key between the two ranges.
const BOUNDARY: &str = "m";

/// The cluster under test.
struct Zones<'a> {
    admin: &'a Admin,
    world: Arc<SimWorld>,
    /// The first server leads the sequencer.
    servers: Vec<Server>,
}

#[derive(Clone, Copy)]
struct Server {
    store: u64,
    ip: IpAddr,
}

impl Server {
    /// Returns a client with a connection of its own, as long as it sends one request at a time.
    fn client(self) -> Client {
        Client::new(format!("http://{}:{ROUTER_HTTP}", self.ip))
    }
}

/// Runs all tests on an otherwise idle cluster.
pub(crate) async fn run(admin: &Admin, world: Arc<SimWorld>) -> anyhow::Result<()> {
    admin.disable_schedulers().await?;
    admin.split(BOUNDARY).await?;
    let ranges = admin.wait_settled(3, Duration::from_secs(30)).await?;
    let mut servers = Vec::new();
    for (store, name) in admin.store_names().await? {
        let ip = SimCluster::ip_of(&name).context("unknown store")?;
        servers.push(Server { store, ip });
    }
    for range in ranges.iter().chain([&admin.system_range().await?]) {
        make_leader(admin, range, servers[0].store).await?;
    }

    world.network().set_link_conditions(LinkConditions {
        min_ms: 0,
        max_ms: 0,
        loss: 0.0,
    });
    let zones = Zones {
        admin,
        world,
        servers,
    };
    budgets::check_fsyncs(&zones).await?;

    set_delay(&zones.world, UNIT / 2);
    tokio::time::sleep(PROBE_TIME).await;
    budgets::check_round_trips(&zones).await?;
    schedules::run(&zones).await
}

/// Delays the packets between any two machines, except those of the clients.
pub(crate) fn set_delay(world: &SimWorld, one_way: Duration) {
    let mut network = world.network();
    for from in SimCluster::server_ips() {
        for to in SimCluster::peers_of(from) {
            network.set_delay(from, to, one_way.as_millis() as u64);
        }
    }
}

/// Sends an HTTP request that must succeed. Returns its body, if that is JSON.
async fn send(client: &Client, method: Method, path: &str, body: Value) -> anyhow::Result<Value> {
    let mut request = client.request(method, path);
    if !body.is_null() {
        request = request.json(&body);
    }
    let response = client.send(request).await?;
    let text = String::from_utf8_lossy(&response.body);
    ensure!(response.status < 300, "{path}: {} {text}", response.status);
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

/// Calls the etcd API through its JSON gateway.
async fn etcd(client: &Client, method: &str, body: Value) -> anyhow::Result<Value> {
    send(client, Method::POST, &format!("/v3/{method}"), body).await
}

fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Returns the fields of an etcd request for one key.
fn key(key: &str) -> Value {
    json!({"key": encode(key)})
}

/// Returns the fields of an etcd request for the keys under `name/`.
fn prefix(name: &str) -> Value {
    json!({"key": encode(&format!("{name}/")), "range_end": encode(&format!("{name}0"))})
}

fn put(key: &str, value: &str) -> Value {
    json!({"key": encode(key), "value": encode(value)})
}

fn serializable(mut range: Value) -> Value {
    range["serializable"] = json!(true);
    range
}
