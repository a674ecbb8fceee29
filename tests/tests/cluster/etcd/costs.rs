//! Tests of the cost of etcd requests, measured in Raft entries, which does not depend on the
//! machine's speed. Also tests requests that are too large for one entry.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::etcdserverpb::request_op::Request::{
    RequestDeleteRange, RequestPut, RequestTxn,
};
use holdfast_grpc::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use holdfast_grpc::v3lockpb::lock_client::LockClient;
use holdfast_grpc::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_tests::{Cluster, ClusterOptions};
use tonic::Code;
use tonic::transport::Channel;

use super::kv::{Kv, always, delete, txn, version_is};
use super::{assert_status, channel, put, range};
use crate::PROGRAM;

/// Number of times that an operation is repeated, so that its background work is counted too.
const REPEATS: i64 = 10;

/// One store with two ranges, which meet at `m`.
struct Fixture {
    cluster: Cluster,
    channel: Channel,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let options = ClusterOptions::servers(1);
        let cluster = Cluster::start(PROGRAM, options).await?;
        cluster.admin().disable_schedulers().await?;
        cluster.admin().split("m").await?;
        let channel = channel(&cluster).await?;
        Kv::new(channel.clone()).range(range("a", "z")).await?;
        Ok(Self { cluster, channel })
    }

    fn kv(&self) -> Kv {
        Kv::new(self.channel.clone())
    }

    async fn grant(&self, id: i64) -> Result<()> {
        let mut client = LeaseClient::new(self.channel.clone());
        client
            .lease_grant(LeaseGrantRequest { ttl: 3_600, id })
            .await?;
        Ok(())
    }

    async fn revoke(&self, id: i64) -> Result<()> {
        let mut client = LeaseClient::new(self.channel.clone());
        client.lease_revoke(LeaseRevokeRequest { id }).await?;
        Ok(())
    }

    /// Puts `count` keys, in transactions of the maximum size.
    async fn load(&self, prefix: &str, count: usize, lease: i64) -> Result<()> {
        let puts = (0..count).map(|number| RequestPut(leased(format!("{prefix}{number}"), lease)));
        for chunk in Vec::from_iter(puts).chunks(1_024) {
            self.kv().txn(always(chunk.to_vec())).await?;
        }
        Ok(())
    }

    /// Returns the number of all keys at `revision`, or now if that is 0.
    async fn count(&self, revision: i64) -> Result<i64> {
        let request = RangeRequest {
            revision,
            count_only: true,
            ..range("\0", "\0")
        };
        Ok(self.kv().range(request).await?.get_ref().count)
    }

    /// Returns the number of entries so far, without the sequencer's periodic ones.
    async fn entries(&self) -> Result<i64> {
        // The store reuses a rendered response for 250 ms.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let url = self.cluster.member("store-1")?.http + "/metrics";
        let http = reqwest::Client::builder().no_proxy().build()?;
        let metrics = http.get(url).send().await?.text().await?;
        let counters = metrics.lines().filter(|line| {
            line.starts_with("holdfast_lease_log_entries_total")
                || line.starts_with("holdfast_raft_proposals_total") && line.contains("applied")
        });
        counters
            .filter_map(|line| line.rsplit(' ').next())
            .map(|it| Ok(it.parse::<i64>()?))
            .sum()
    }

    /// Runs an operation `REPEATS` times, and passes it the number of the run. Checks that it takes
    /// at most `limit` entries on average, and at least one unless `limit` is 0.
    async fn expect<T>(
        &self,
        name: &str,
        limit: i64,
        run: impl AsyncFn(i64) -> Result<T>,
    ) -> Result<()> {
        let before = self.entries().await?;
        for number in 0..REPEATS {
            run(number).await?;
        }
        let entries = self.entries().await? - before;
        let expected = limit.min(1) * REPEATS..=limit * REPEATS;
        ensure!(
            expected.contains(&entries),
            "{name}: {entries} entries for {REPEATS} operations"
        );
        Ok(())
    }
}

fn leased(key: String, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, "v")
    }
}

#[tokio::test]
async fn operations_take_few_raft_entries() -> Result<()> {
    let db = Fixture::start().await?;
    for id in 1..=REPEATS {
        db.grant(id).await?;
        db.load(&format!("a/{id}/"), 20 * id as usize, id).await?;
    }

    let leased_put = async |n| Ok(db.kv().put(leased(format!("b/{n}"), 1)).await?);
    db.expect("leased put", 1, leased_put).await?;
    db.expect("leased Txn", 1, async |n| {
        db.load(&format!("c/{n}/"), 3, 1).await
    })
    .await?;

    let mutex = async |_| {
        let mut locks = LockClient::new(db.channel.clone());
        let name = "lock".into();
        let key = locks
            .lock(LockRequest { name, lease: 1 })
            .await?
            .into_inner()
            .key;
        Ok(locks.unlock(UnlockRequest { key }).await?)
    };
    db.expect("mutex", 2, mutex).await?;

    let delete_prefix = async |n| {
        let mut request = delete("c/", "", false);

        // `0` is the byte after `/`, so this deletes the three keys under `c/{n}/`. Earlier runs
        // have deleted those before them.
        request.range_end = format!("c/{n}0").into();
        ensure!(db.kv().delete_range(request).await?.get_ref().deleted == 3);
        Ok(())
    };
    db.expect("DeleteRange", 1, delete_prefix).await?;
    let nested = always([RequestTxn(always([RequestPut(put("d", "v"))]))]);
    db.expect("nested Txn", 2, async |_| {
        Ok(db.kv().txn(nested.clone()).await?)
    })
    .await?;
    db.expect("revoke", 4, async |n| db.revoke(n + 1).await)
        .await?;

    // Only `d` had no lease.
    ensure!(db.count(0).await? == 1);

    // `swap` compares and puts `e` in the first range, and makes one of these writes in the second.
    // The put needs a key lock there, and the range delete needs a span lock.
    let remote_writes = [
        RequestPut(put("x", "v")),
        RequestDeleteRange(delete("x", "y", false)),
    ];
    let swap = async |version, remote| {
        let request = txn(
            version_is("e", "", version),
            vec![RequestPut(put("e", "v")), remote],
            vec![],
        );
        anyhow::Ok(db.kv().txn(request).await?.get_ref().succeeded)
    };

    // After recent transactions have failed, the router evaluates the conditions with a read before
    // it locks. A failing one then takes no entry. So let two fail first: no key has version -1.
    for _ in 0..2 {
        swap(-1, remote_writes[0].clone()).await?;
    }
    db.kv().range(range("x", "y")).await?;
    for remote in &remote_writes {
        db.expect("failed comparison", 0, async |_| {
            swap(-1, remote.clone()).await
        })
        .await?;
    }

    // Twelve clients race for each version of `e`, which starts at `first`. Exactly one wins, and
    // most of the others must fail without an entry.
    for (first, remote) in [0, REPEATS].into_iter().zip(remote_writes) {
        let contend = async |n| {
            let results = try_join_all((0..12).map(|_| swap(first + n, remote.clone()))).await?;
            ensure!(results.into_iter().filter(|succeeded| *succeeded).count() == 1);
            Ok(())
        };
        db.expect("contended compare-and-swap", 8, contend).await?;
    }
    db.cluster.assert_no_errors()
}

#[tokio::test]
async fn deletes_and_leases_can_exceed_one_entry() -> Result<()> {
    let db = Fixture::start().await?;
    let puts = (0..=1_024).map(|number| RequestPut(put(number.to_string(), "")));
    let rejection = db.kv().txn(always(puts)).await.unwrap_err();
    ensure!(format!("{:?}", rejection.metadata()).contains("limits.max_txn_ops"));
    assert_status::<()>(Err(rejection), Code::InvalidArgument, "too many operations");

    // In each range, 1,100 long keys without a lease lie between the 5,100 leased keys, and the
    // revocation must skip them. The 2,200 long keys have 4,000 bytes each, so the range delete
    // below cannot list them within the 8 MiB of one commit.
    db.grant(1).await?;
    for range in ["b", "x"] {
        db.load(range, 5_100, 1).await?;
        db.load(&format!("{range}2{}", "/".repeat(4_000)), 1_100, 0)
            .await?;
    }
    db.revoke(1).await?;
    ensure!(db.count(0).await? == 2_200);

    db.load("z", 1, 0).await?;
    let response = db
        .kv()
        .delete_range(delete("a", "z", false))
        .await?
        .into_inner();
    let revision = response.header.unwrap_or_default().revision;
    ensure!(response.deleted == 2_200);
    ensure!([db.count(revision - 1).await?, db.count(revision).await?] == [2_201, 1]);
    db.cluster.assert_no_errors()
}
