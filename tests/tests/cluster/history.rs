//! Tests that snapshots, key history and watches of the past survive range changes and crashes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{TryStreamExt, future};
use holdfast_client::{
    Change, ChangeKind, Client, Operation, Record, Scan, Txn, Watch, WatchStream,
};
use holdfast_tests::ClusterOptions;
use reqwest::Method;

use crate::merge::merge_first;
use crate::start_cluster;

const KEYS: [&str; 3] = ["a", "n", "z"];

/// The expected contents of the cluster at every revision.
#[derive(Default)]
struct Model {
    snapshots: BTreeMap<u64, BTreeMap<&'static str, Record>>,
    changes: Vec<Change>,
}

impl Model {
    /// Commits a transaction that deletes one key and writes the others.
    async fn write(&mut self, client: &Client, value: &'static str) -> Result<()> {
        let deleted = KEYS[self.snapshots.len() % KEYS.len()];
        let txn = KEYS.into_iter().fold(Txn::new(), |txn, key| {
            if key == deleted {
                txn.then(Operation::delete(key))
            } else {
                txn.then(Operation::put(key, value))
            }
        });
        let revision = client.txn(&txn).await?.revision;
        let mut state = self
            .snapshots
            .values()
            .next_back()
            .cloned()
            .unwrap_or_default();
        for key in KEYS {
            let previous = state.remove(key);
            let kind = if key != deleted {
                let record = Record {
                    value: value.into(),
                    revision,
                    create_revision: previous
                        .as_ref()
                        .map_or(revision, |old| old.create_revision),
                    version: previous.as_ref().map_or(1, |old| old.version + 1),
                    expires_ms: None,
                    lease: None,
                };
                state.insert(key, record.clone());
                ChangeKind::Put(record)
            } else if previous.is_some() {
                ChangeKind::Deleted
            } else {
                continue;
            };
            self.changes.push(Change {
                key: key.into(),
                revision,
                kind,
                previous,
            });
        }
        self.snapshots.insert(revision, state);
        Ok(())
    }

    async fn check(&self, client: &Client) -> Result<()> {
        for (&revision, state) in &self.snapshots {
            for key in KEYS {
                let read = client.get_at(key, revision).await?;
                ensure!(
                    read.as_ref() == state.get(key),
                    "{key} at {revision}: {read:?}"
                );
            }
            let scan = Scan::all().at(revision);
            ensure!(client.count(scan.clone()).await?.keys == state.len() as u64);
            let rows: Vec<_> = client.scan(scan.reverse()).try_collect().await?;
            let records = rows.iter().rev().map(|row| &row.record);
            ensure!(records.eq(state.values()), "at {revision}: {rows:?}");
        }
        for key in KEYS {
            let history: Vec<_> = client.history(key, None).try_collect().await?;
            let expected = self.changes.iter().rev().filter(|change| change.key == key);
            let expected = expected.map(|change| Change {
                previous: None,
                ..change.clone()
            });
            ensure!(history == expected.collect::<Vec<_>>(), "{history:?}");
        }
        let watch = Watch::from(Scan::all()).start_revision(self.changes[0].revision);
        self.check_watch(client.watch(watch.with_previous()).await?)
            .await
    }

    async fn check_watch(&self, mut watch: WatchStream) -> Result<()> {
        for expected in self.changes.chunk_by(|a, b| a.revision == b.revision) {
            let received = next_changes(&mut watch).await?;
            ensure!(received == expected, "{received:?} instead of {expected:?}");
        }
        Ok(())
    }
}

/// Returns the changes of the next revision that has any.
pub(crate) async fn next_changes(watch: &mut WatchStream) -> Result<Vec<Change>> {
    let mut responses = watch.try_filter(|response| future::ready(!response.changes.is_empty()));
    let response = tokio::time::timeout(Duration::from_secs(60), responses.try_next()).await??;
    Ok(response.context("the watch ended")?.changes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_a_split_a_merge_a_move_and_a_crash() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(4)).await?;
    let admin = cluster.admin();
    let client = Client::new(cluster.client().url())?;
    admin.disable_schedulers().await?;
    let live = client
        .watch(Watch::from(Scan::all()).with_previous())
        .await?;
    let mut model = Model::default();
    let mut step = async |name: &'static str| {
        model.write(&client, name).await.context(name)?;
        model.check(&client).await.context(name)
    };
    step("created").await?;
    step("overwritten").await?;
    admin.split("m").await?;
    step("split").await?;
    merge_first(&admin).await?;
    step("merged").await?;

    // The new leader has only the history that it received in a Raft snapshot.
    let range = admin.range_of("a").await?;
    let voters = range.voters();
    let to = (1..=4)
        .find(|store| !voters.contains(store))
        .context("no store without a replica")?;
    admin.move_replica(range.id, voters[0], to).await?;
    if admin.range_of("a").await?.leader_store != Some(to) {
        admin.transfer_leader(range.id, to).await?;
    }
    step("moved").await?;

    cluster.kill_all()?;
    cluster.up().await?;
    step("restarted").await?;
    model.check_watch(live).await?;
    let future = client.get_at("a", u64::MAX / 2).await;
    ensure!(future.is_err_and(|error| error.is_future_revision()));
    cluster.assert_no_errors()
}

/// A router takes a read lock on `z` for a condition, and crashes before the commit. The lock keeps
/// `z` from expiring. An abandoned lock is usually resolved by a request that it blocks, but this
/// one does not block scans. The cluster must resolve it without such a request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_expires_under_an_abandoned_read_lock() -> Result<()> {
    let cluster = start_cluster(ClusterOptions {
        failpoints: "step:keys-locked=return",
        ..ClusterOptions::default()
    })
    .await?;
    let admin = cluster.admin();
    let http = cluster.client();
    admin.disable_schedulers().await?;
    admin.split("m").await?;
    let put = http.request(Method::PUT, "/v1/kv/z?ttl=3").body("lease");
    ensure!(http.send(put).await?.status == 201);
    let txn = r#"{"if":[{"key":"z","exists":true}],"then":[{"put":{"key":"a","value":"1"}}]}"#;
    let response = http
        .send(http.request(Method::POST, "/v1/txn").body(txn))
        .await;
    ensure!(response.is_err(), "the router did not crash");
    let timeout = Duration::from_secs(60);
    cluster.wait_for_exit("server-1").await?;
    cluster.start_member("server-1").await?;
    let is_gone = async || Ok(http.scan_all().await.is_ok_and(|rows| rows.is_empty()));
    admin
        .wait_until("the key has expired", timeout, is_gone)
        .await
}
