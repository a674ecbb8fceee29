//! A client that loads records during the faults, as `holdfast backup restore` does. Its keys lie
//! between those of the other clients, which ignore them.
//!
//! A restore *ingests* records: it writes them with the revisions that they have in the backup. The
//! sequencer allows that only between the begin and the end of a restore, and a restored lease must
//! not expire before that end.
//!
//! The client also checks *marks*, with which a backup detects a rollback of the whole cluster. A
//! mark is a position in the sequencer's log, and no fault of the simulation may remove it from
//! there.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use holdfast_common::env::clock;
use holdfast_common::proto::sequencer::Request;
use holdfast_common::rpc::{self, ClusterIdCell, PeerInfo};
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::types::ids::ClusterId;
use holdfast_common::types::role::Role;
use holdfast_tests::coordination::RESTORED_LEASE as LEASE;
use holdfast_tests::workload::KEY_PREFIXES;
use holdfast_tests::{Admin, Client};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::layout::Layout;

/// Number of batches. Each has one key under every prefix.
const BATCHES: u64 = 6;

/// Pause before each batch, which spreads the batches over the faults.
const INTERVAL: Duration = Duration::from_millis(1_500);

/// The TTL of the lease of every other batch. It is much shorter than the restore.
const TTL_SECONDS: u64 = 1;

fn item(prefix: &str, batch: u64) -> Value {
    // A restored revision must not exceed the compact revision. Only 1 satisfies that in every run.
    let mut item = json!({
        "key": format!("{prefix}-ingest-{batch}"),
        "value": "restored",
        "revision": "1",
        "create_revision": "1",
        "version": batch + 1,
    });

    // The keys of the odd batches have no lease, and an expiry time that is never reached.
    match batch % 2 {
        0 => item["lease"] = LEASE.into(),
        _ => item["expires_ms"] = (1_u64 << 50).into(),
    }
    item
}

/// Allows ingest writes, and returns a mark for [`verify`]. It calls the sequencer directly,
/// because `PUT /v1/restore` would also stop merges, and discard the history that the other clients
/// check.
pub(crate) async fn begin(layout: Layout, admin: &Admin) -> anyhow::Result<Value> {
    let sequencer = sequencer_client(admin).await?;
    let deadline = clock::now() + Duration::from_secs(60);
    let recent = sequencer.current(deadline).await?.current;
    sequencer
        .call(Request::BeginRestore(recent), deadline)
        .await?;
    Ok(send(layout, Method::POST, "/v1/marks", Some(json!({}))).await?["mark"].take())
}

/// Sends each batch until it is acknowledged.
pub(crate) async fn load(layout: Layout) -> anyhow::Result<()> {
    for batch in 0..BATCHES {
        sleep(INTERVAL).await;
        let items = KEY_PREFIXES.map(|prefix| item(prefix, batch));
        let body = json!({"items": items, "leases": [{"id": LEASE, "ttl": TTL_SECONDS}]});
        let response = send(
            layout,
            Method::POST,
            "/v1/ingest?timeout_ms=2000",
            Some(body),
        )
        .await?;
        ensure!(response["conflicts"] == 0, "ingest conflict: {response}");
    }
    Ok(())
}

/// Checks that all records have their metadata, and that the lease lists all its keys. Also checks
/// that no fault since `mark` looks like a rollback of the whole cluster.
pub(crate) async fn verify(layout: Layout, mark: Value) -> anyhow::Result<()> {
    let marked = send(
        layout,
        Method::POST,
        "/v1/marks",
        Some(json!({"previous": mark})),
    )
    .await?;
    let is_kept = matches!(
        marked["continuity"].as_str(),
        Some("uninterrupted" | "extends")
    );
    ensure!(is_kept, "the sequencer has lost mark {mark}: {marked}");

    for prefix in KEY_PREFIXES {
        let items = scan(layout, prefix).await?;
        let expected = Value::from_iter((0..BATCHES).map(|batch| item(prefix, batch)));
        ensure!(items == expected, "ingested records differ: {items}");
    }
    let lease = send(layout, Method::GET, &format!("/v1/leases/{LEASE}"), None).await?;
    let keys = lease["keys"].as_array().context("the lease has no keys")?;
    ensure!(
        keys.len() == KEY_PREFIXES.len() * BATCHES as usize / 2,
        "ingested keys are not attached: {lease}"
    );
    Ok(())
}

/// Ends the restore, and checks that the lease then expires. This discards the history, so the
/// other clients must have stopped.
pub(crate) async fn end(layout: Layout, admin: &Admin) -> anyhow::Result<()> {
    let sequencer = sequencer_client(admin).await?;
    let limit = Duration::from_secs(60);
    sequencer
        .call(Request::EndRestore, clock::now() + limit)
        .await?;

    let has_expired = async || {
        let mut is_gone =
            send(layout, Method::GET, "/v1/leases", None).await?["items"] == json!([]);
        for prefix in KEY_PREFIXES {
            let unleased = (1..BATCHES).step_by(2).map(|batch| item(prefix, batch));
            is_gone &= scan(layout, prefix).await? == Value::from_iter(unleased);
        }
        Ok(is_gone)
    };
    admin
        .wait_until("the restored lease expires", limit, has_expired)
        .await
}

async fn scan(layout: Layout, prefix: &str) -> anyhow::Result<Value> {
    let path = format!("/v1/kv?prefix={prefix}-ingest-");
    Ok(send(layout, Method::GET, &path, None).await?["items"].take())
}

async fn sequencer_client(admin: &Admin) -> anyhow::Result<SequencerClient> {
    let mut cluster = Value::Null;
    let mut stores = Value::Null;
    // The simulation may crash the placement member during a request.
    for _ in 0..200 {
        if let (Ok(summary), Ok(list)) = (admin.cluster().await, admin.get("/v1/stores").await) {
            (cluster, stores) = (summary, list);
            break;
        }
        sleep(Duration::from_millis(250)).await;
    }
    let id = ClusterId(cluster["id"].as_str().context("no cluster ID")?.parse()?);
    let identity = PeerInfo::new(Role::Placement, 0, "restore");
    let client = rpc::Client::new(Default::default(), ClusterIdCell::known(id), identity);
    Ok(SequencerClient::new(client, move || {
        let stores = stores["items"].as_array().into_iter().flatten();
        stores
            .filter_map(|store| Some(store["rpc"].as_str()?.into()))
            .collect()
    }))
}

/// Sends a request to the routers in turn until one serves it.
async fn send(
    layout: Layout,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> anyhow::Result<Value> {
    for url in layout.router_urls().into_iter().cycle().take(200) {
        let client = Client::new(url);
        let mut request = client.request(method.clone(), path);
        if let Some(body) = &body {
            request = request.json(body);
        }
        match timeout(Duration::from_secs(3), client.send(request)).await {
            Ok(Ok(response)) if !matches!(response.status, 408 | 429 | 502..) => {
                let json: Value = serde_json::from_slice(&response.body)?;
                ensure!(response.status == 200, "{path}: {json}");
                return Ok(json);
            }
            _ => sleep(Duration::from_millis(250)).await,
        }
    }
    bail!("{path}: no router served the request")
}
