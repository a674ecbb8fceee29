//! Fixed interleavings for the requests that save round trips: *local reads*, which are
//! `serializable` reads on the router's nearest replica, and deletes that take one log entry
//! instead of locks.
//!
//! The first server leads the sequencer and the left range, which has the key `a`. The third leads
//! the right range, which has `x` and `y/`. Clients mostly use the second, whose replicas learn of
//! each commit late. A `UNIT` is one round trip between zones.
//!
//! A leader *seals* a batch of writes (closes it to further ones), gets its revisions from the
//! sequencer, and then proposes it. A test *holds* a write by delaying the sequencer's response, so
//! that the write has a revision but is not in the log.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::Client;
use holdfast_tests::replica_check::make_leader;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{BOUNDARY, UNIT, Zones, encode, etcd, key, prefix, put, serializable};

/// A leader sends each new commit index at once to a follower that has recently served a read.
/// After this time it no longer does, so the follower lags again.
const READS_FORGOTTEN: Duration = Duration::from_secs(3);

pub(super) async fn run(zones: &Zones<'_>) -> anyhow::Result<()> {
    let right = zones.admin.range_of(BOUNDARY).await?;
    make_leader(zones.admin, &right, zones.servers[2].store).await?;
    let client = zones.servers[1].client();
    etcd(&client, "kv/put", put("x", "old")).await?;

    read_own_writes(zones).await.context("own writes")?;
    read_idle_range(zones).await.context("header revisions")?;
    let held = read_behind_sealed_write(zones).await;
    held.context("local read behind a sealed write")?;
    let held = put_during_range_delete(zones).await;
    held.context("put during a range delete")?;
    revoke_twice(&client).await.context("second revocation")
}

/// A write through a server is visible to local reads on all its connections. That includes a key
/// that a transaction writes only after it has responded.
async fn read_own_writes(zones: &Zones<'_>) -> anyhow::Result<()> {
    let (writer, reader) = (zones.servers[1].client(), zones.servers[1].client());
    etcd(&writer, "kv/put", put("a", "old")).await?;
    for (value, keys) in [("put", &["x"][..]), ("txn", &["a", "x"])] {
        read(&reader, "x").await?;
        sleep(READS_FORGOTTEN).await;

        let puts = keys
            .iter()
            .map(|key| json!({"request_put": put(key, value)}));
        etcd(&writer, "kv/txn", json!({"success": Vec::from_iter(puts)})).await?;
        let (_, found) = read(&reader, "x").await?;
        ensure!(found == encode(value), "read {found} after the {value}");
    }
    Ok(())
}

/// The header of a read in an idle range is not below one that the client has had, on this or an
/// earlier connection. It is not compacted either, so that a watch can start from it.
async fn read_idle_range(zones: &Zones<'_>) -> anyhow::Result<()> {
    let (client, other) = (zones.servers[1].client(), zones.servers[0].client());
    for reader in [client.clone(), zones.servers[1].client()] {
        let written = revision(&etcd(&client, "kv/put", put("a", "v")).await?)?;
        let (header, _) = read(&reader, "x").await?;
        ensure!(header >= written, "header {header} after {written}");
    }

    let written = revision(&etcd(&other, "kv/put", put("a", "v")).await?)?;
    etcd(&other, "kv/compaction", json!({"revision": written})).await?;
    sleep(READS_FORGOTTEN).await;
    let (header, _) = read(&client, "x").await?;
    ensure!(header >= written, "header {header} is compacted");
    Ok(())
}

/// A local read must not claim a revision while the leader has yet to propose an earlier write.
///
/// The put of `x` is held, and a put in the other range then gets a higher revision. The read's
/// header must be at least that revision, so the read must wait for `x`.
async fn read_behind_sealed_write(zones: &Zones<'_>) -> anyhow::Result<()> {
    let (writer, reader) = (zones.servers[2].client(), zones.servers[1].client());
    warm_up(&reader).await?;
    permit(zones, 0);
    let read = async {
        sleep(UNIT * 3 / 2).await;
        etcd(&reader, "kv/put", put("a", "v")).await?;
        let release = async {
            sleep(UNIT * 3 / 2).await;
            zones.world.allocation_permits().clear();
        };
        tokio::join!(read(&reader, "x"), release).0
    };
    let (written, (header, found)) =
        tokio::try_join!(etcd(&writer, "kv/put", put("x", "held")), read)?;

    let written = revision(&written)?;
    ensure!(written < header, "the write at {written} was not held");
    ensure!(found == encode("held"), "the read at {header} is wrong");
    Ok(())
}

/// A put is sealed while the leader waits to list the keys of a range delete. The put has the lower
/// revision, so its key must be deleted too.
async fn put_during_range_delete(zones: &Zones<'_>) -> anyhow::Result<()> {
    let client = zones.servers[2].client();
    warm_up(&client).await?;
    permit(zones, 0);
    let after = async |delay, method, body| {
        sleep(delay).await;
        etcd(&client, method, body).await
    };
    let release = async {
        // The first put is then applied and the delete is planned, but the second put is held.
        sleep(2 * UNIT).await;
        permit(zones, 1);
        sleep(3 * UNIT).await;
        zones.world.allocation_permits().clear();
        Ok(())
    };
    let (_, deleted, written, ()) = tokio::try_join!(
        after(Duration::ZERO, "kv/put", put("x", "v")),
        after(UNIT * 5 / 4, "kv/deleterange", prefix("y")),
        after(UNIT * 3 / 2, "kv/put", put("y/1", "v")),
        release,
    )?;

    let is_put_first = revision(&written)? < revision(&deleted)?;
    ensure!(is_put_first, "the put was not sealed before the delete");
    let remaining = etcd(&client, "kv/range", prefix("y")).await?;
    ensure!(remaining["kvs"].is_null(), "a key survived: {remaining}");
    Ok(())
}

/// A revoked lease is removed only later, but must be reported as gone at once.
async fn revoke_twice(client: &Client) -> anyhow::Result<()> {
    let id = etcd(client, "lease/grant", json!({"TTL": 600})).await?["ID"].take();
    etcd(client, "kv/put", json!({"key": encode("b"), "lease": id})).await?;
    etcd(client, "lease/revoke", json!({"ID": id})).await?;
    let again = etcd(client, "lease/revoke", json!({"ID": id})).await;
    ensure!(
        again.is_err_and(|error| error.to_string().contains("lease not found")),
        "the lease was revoked twice"
    );
    let found = etcd(client, "kv/range", key("b")).await?;
    ensure!(found["kvs"].is_null(), "the lease's key remains: {found}");
    Ok(())
}

/// Wakes both ranges, so that their leaders have leases.
async fn warm_up(client: &Client) -> anyhow::Result<()> {
    for key in ["a", "x"] {
        etcd(client, "kv/put", put(key, "old")).await?;
    }
    read(client, "x").await.map(drop)
}

/// Lets the right range's leader process this many responses from the sequencer, and holds the next
/// one.
fn permit(zones: &Zones<'_>, responses: usize) {
    let leader = zones.servers[2].ip;
    zones.world.allocation_permits().insert(leader, responses);
}

/// Reads a key with `serializable`. Returns the header's revision and the value in base64.
async fn read(client: &Client, name: &str) -> anyhow::Result<(u64, Value)> {
    let mut response = etcd(client, "kv/range", serializable(key(name))).await?;
    Ok((revision(&response)?, response["kvs"][0]["value"].take()))
}

fn revision(response: &Value) -> anyhow::Result<u64> {
    let revision = response["header"]["revision"].as_str();
    Ok(revision.context("no revision")?.parse()?)
}
