//! The budgets of sequential round trips and fsyncs (`docs/internals/round-trips.md`).
//!
//! Either the links between the zones or the disks are slow, and nothing else takes time. The
//! duration of a request, in units of that delay, is then its exact count.
//!
//! There are two ranges, split at `m`, so the keys `a/1` and `x` are in different ones. The server
//! in the first zone leads both, and the sequencer.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{StreamExt, stream};
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest};
use holdfast_tests::{Client, connect_grpc};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{UNIT, Zones, encode, etcd, key, prefix, put, send, serializable};

/// Number of measurements of each operation, after one that opens connections and wakes the ranges.
const MEASUREMENTS: u32 = 3;

/// Time in which the background work of earlier requests ends.
const PAUSE: Duration = Duration::from_millis(300);

/// Time in which a new watch subscribes on the stores, and reads what it has missed until then.
const WATCH_START: Duration = Duration::from_millis(750);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Get,
    Scan,
    /// A stale or `serializable` read, which the nearest replica serves. So is `LocalScan`.
    LocalGet,
    LocalScan,
    Put,
    TxnInOneRange,
    DeleteRange,
    TxnInTwoRanges,
    LockAndUnlock,
    GrantPutRevoke,
    PutUntilEvent,
}

/// For each operation: the round trips of a client in the leaders' zone, those of a client in
/// another zone, and the fsyncs.
const BUDGETS: [(Operation, [u32; 2], u32); 11] = [
    (Operation::Get, [0, 1], 0),
    (Operation::Scan, [0, 1], 0),
    (Operation::LocalGet, [0, 0], 0),
    (Operation::LocalScan, [0, 0], 0),
    (Operation::Put, [1, 2], 1),
    (Operation::TxnInOneRange, [1, 2], 1),
    (Operation::DeleteRange, [1, 2], 1),
    (Operation::TxnInTwoRanges, [2, 4], 2),
    (Operation::LockAndUnlock, [2, 5], 2),
    (Operation::GrantPutRevoke, [5, 9], 5),
    (Operation::PutUntilEvent, [1, 3], 1),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Api {
    Http,
    Etcd,
}

/// Checks the round trips. The links between the zones must be slow.
pub(super) async fn check_round_trips(zones: &Zones<'_>) -> anyhow::Result<()> {
    let mut excesses = Vec::new();
    for (zone, place) in ["the leaders' zone", "another zone"].iter().enumerate() {
        let client = zones.servers[zone].client();
        for (operation, budgets, _) in BUDGETS {
            for (api, counts) in count(&client, operation).await? {
                let found = format!("{operation:?}, {api:?}: {counts:?} round trips from {place}");
                tracing::info!("{found}");
                if counts.iter().any(|count| *count > budgets[zone]) {
                    excesses.push(found);
                }
            }
        }
    }
    ensure!(excesses.is_empty(), "over budget: {}", excesses.join("; "));
    Ok(())
}

/// Checks the fsyncs. The links must be fast.
pub(super) async fn check_fsyncs(zones: &Zones<'_>) -> anyhow::Result<()> {
    for server in &zones.servers {
        zones.world.disks().entry(server.ip).or_default().sync_delay = UNIT;
    }
    let mut excesses = Vec::new();
    let client = zones.servers[0].client();
    for (operation, _, budget) in BUDGETS {
        for (api, counts) in count(&client, operation).await? {
            let found = format!("{operation:?}, {api:?}: {counts:?} fsyncs");
            tracing::info!("{found}");

            // All groups share a log, so a request may also wait for the sync of one of the
            // sequencer's periodic entries. Most measurements meet none.
            if 2 * counts.iter().filter(|count| **count > budget).count() > counts.len() {
                excesses.push(found);
            }
        }
    }
    zones.world.disks().clear();
    ensure!(excesses.is_empty(), "over budget: {}", excesses.join("; "));
    Ok(())
}

/// Returns the durations of `operation` through each API, in units of the delay.
async fn count(client: &Client, operation: Operation) -> anyhow::Result<Vec<(Api, Vec<u32>)>> {
    let apis = match operation {
        Operation::LockAndUnlock => &[Api::Etcd][..],
        _ => &[Api::Http, Api::Etcd],
    };
    let mut results = Vec::new();
    for &api in apis {
        let mut counts = Vec::new();
        for number in 0..=MEASUREMENTS {
            // The pauses differ, so that the measurements do not all meet the same periodic work.
            let duration = measure(client, api, operation, PAUSE + UNIT * number).await;
            let duration = duration.with_context(|| format!("{operation:?}, {api:?}"))?;
            counts.push(duration.div_duration_f64(UNIT) as u32);
        }

        // Drop the first measurement, which is a warm-up.
        results.push((api, counts.split_off(1)));
    }
    Ok(results)
}

/// Writes the keys that `operation` needs, pauses, and then returns its duration.
async fn measure(
    client: &Client,
    api: Api,
    operation: Operation,
    pause: Duration,
) -> anyhow::Result<Duration> {
    let puts = ["a/1", "a/2", "a/3"].map(|key| json!({"request_put": put(key, "v")}));
    etcd(client, "kv/txn", json!({"success": puts})).await?;
    let mut lease = Value::Null;
    match operation {
        Operation::LockAndUnlock => {
            // A client usually takes many locks with one lease. So lock once beforehand, and
            // measure a lease that the range has already seen.
            lease = etcd(client, "lease/grant", json!({"TTL": 600})).await?["ID"].take();
            run_etcd(client, operation, &lease).await?;
        }
        Operation::TxnInTwoRanges => drop(etcd(client, "kv/put", put("x", "v")).await?),
        Operation::PutUntilEvent => return put_until_event(client, api, WATCH_START + pause).await,
        _ => {}
    }
    sleep(pause).await;

    let started = Instant::now();
    match api {
        Api::Http => run_http(client, operation).await?,
        Api::Etcd => run_etcd(client, operation, &lease).await?,
    }
    let duration = started.elapsed();
    if !lease.is_null() {
        etcd(client, "lease/revoke", json!({"ID": lease})).await?;
    }
    Ok(duration)
}

async fn run_http(client: &Client, operation: Operation) -> anyhow::Result<()> {
    let call = |method, path| send(client, method, path, Value::Null);
    let txn = async |keys: [&str; 2]| {
        let conditions = keys.map(|key| json!({"key": key, "exists": true}));
        let puts = keys.map(|key| json!({"put": {"key": key, "value": "v"}}));
        let body = json!({"if": conditions, "then": puts});
        let response = send(client, Method::POST, "/v1/txn", body).await?;
        ensure!(response["succeeded"] == true, "{response}");
        Ok(response)
    };
    match operation {
        Operation::Get => call(Method::GET, "/v1/kv/a/1").await?,
        Operation::Scan => call(Method::GET, "/v1/kv?prefix=a/").await?,
        Operation::LocalGet => call(Method::GET, "/v1/kv/a/1?consistency=stale").await?,
        Operation::LocalScan => call(Method::GET, "/v1/kv?prefix=a/&consistency=stale").await?,
        Operation::Put => send(client, Method::PUT, "/v1/kv/a/1", json!(1)).await?,
        Operation::TxnInOneRange => txn(["a/1", "a/2"]).await?,
        Operation::TxnInTwoRanges => txn(["a/1", "x"]).await?,
        Operation::DeleteRange => {
            let response = call(Method::DELETE, "/v1/kv?prefix=a/").await?;
            ensure!(response["deleted"] == 3, "{response}");
            response
        }
        Operation::GrantPutRevoke => {
            let lease = send(client, Method::POST, "/v1/leases", json!({"ttl": 600})).await?;
            let id = lease["id"].as_str().context("no lease ID")?;
            let put = format!("/v1/kv/b?lease={id}");
            send(client, Method::PUT, &put, json!(1)).await?;
            send(
                client,
                Method::DELETE,
                &format!("/v1/leases/{id}"),
                Value::Null,
            )
            .await?
        }
        Operation::LockAndUnlock | Operation::PutUntilEvent => unreachable!("not one request"),
    };
    Ok(())
}

async fn run_etcd(client: &Client, operation: Operation, lease: &Value) -> anyhow::Result<()> {
    let txn = async |keys: [&str; 2]| {
        let compare = keys.map(
            |key| json!({"key": encode(key), "target": "VERSION", "result": "GREATER", "version": 0}),
        );
        let puts = keys.map(|key| json!({"request_put": put(key, "v")}));
        let response = etcd(
            client,
            "kv/txn",
            json!({"compare": compare, "success": puts}),
        )
        .await?;
        ensure!(response["succeeded"] == true, "{response}");
        Ok(response)
    };
    match operation {
        Operation::Get => etcd(client, "kv/range", key("a/1")).await?,
        Operation::Scan => etcd(client, "kv/range", prefix("a")).await?,
        Operation::LocalGet => etcd(client, "kv/range", serializable(key("a/1"))).await?,
        Operation::LocalScan => etcd(client, "kv/range", serializable(prefix("a"))).await?,
        Operation::Put => etcd(client, "kv/put", put("a/1", "v")).await?,
        Operation::TxnInOneRange => txn(["a/1", "a/2"]).await?,
        Operation::TxnInTwoRanges => txn(["a/1", "x"]).await?,
        Operation::DeleteRange => {
            let response = etcd(client, "kv/deleterange", prefix("a")).await?;
            ensure!(response["deleted"] == "3", "{response}");
            response
        }
        Operation::LockAndUnlock => {
            let lock = json!({"name": encode("lock"), "lease": lease});
            let locked = etcd(client, "lock/lock", lock).await?;
            etcd(client, "lock/unlock", json!({"key": locked["key"]})).await?
        }
        Operation::GrantPutRevoke => {
            let id = etcd(client, "lease/grant", json!({"TTL": 600})).await?["ID"].take();
            etcd(client, "kv/put", json!({"key": encode("b"), "lease": id})).await?;
            etcd(client, "lease/revoke", json!({"ID": id})).await?
        }
        Operation::PutUntilEvent => unreachable!("not one request"),
    };
    Ok(())
}

/// Returns the time from the start of a put to the arrival of its event.
async fn put_until_event(client: &Client, api: Api, pause: Duration) -> anyhow::Result<Duration> {
    if api == Api::Http {
        let watch = client.watch("key=w", None).await?;
        let mut watch = watch.ok().context("the watch was rejected")?;
        sleep(pause).await;
        let started = Instant::now();
        tokio::try_join!(client.put("w", "v"), watch.next_event())?;
        return Ok(started.elapsed());
    }

    let (channel, _connection) = connect_grpc(client.url()).await?;
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "w".into(),
            ..WatchCreateRequest::default()
        })),
    };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut responses = WatchClient::new(channel)
        .watch(requests)
        .await?
        .into_inner();
    responses.message().await?;
    sleep(pause).await;

    let started = Instant::now();
    etcd(client, "kv/put", put("w", "v")).await?;
    let event = responses.message().await?.context("the watch ended")?;
    ensure!(event.events.len() == 1, "{event:?}");
    Ok(started.elapsed())
}
