//! Tests of etcd's Lease, Lock and Election services.
//!
//! A contender for a lock or an election puts the key `NAME/LEASE`, with its lease ID in
//! hexadecimal. So lease 11 waits for `lock` under the key `lock/b`, and lease -14 under `lock/-e`.

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest,
};
use holdfast_grpc::v3electionpb::election_client::ElectionClient;
use holdfast_grpc::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use holdfast_grpc::v3lockpb::lock_client::LockClient;
use holdfast_grpc::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_tests::ClusterOptions;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{assert_status, channel, put, range};
use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_locks_and_elections_follow_etcd() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    let channel = channel(&cluster).await?;
    leases(&channel).await?;
    for id in [10, 11, 12, 13, -14] {
        let request = LeaseGrantRequest { ttl: 600, id };
        LeaseClient::new(channel.clone())
            .lease_grant(request)
            .await?;
    }
    elections(&channel).await?;
    locks(&channel).await?;

    // Lease -14 still holds the lock. A router that stops removes the keys of its waiters.
    let waiter = lock(&channel, 11);
    wait_for_version(&channel, "lock/b", 1).await?;
    cluster.stop_member("server-1").await?;
    assert_status(waiter.await?, Code::Unavailable, "server stopped");
    let other = Channel::from_shared(cluster.member("router-2")?.http)?;
    let mut kv = KvClient::new(other.connect().await?);
    assert_eq!(kv.range(range("lock/b", "")).await?.get_ref().count, 0);
    Ok(())
}

/// Waits until `key` has `version`, which is 0 if it is absent.
async fn wait_for_version(channel: &Channel, key: &'static str, version: i64) -> Result<()> {
    let mut kv = KvClient::new(channel.clone());
    loop {
        let found = kv.range(range(key, "")).await?.into_inner().kvs.pop();
        if found.unwrap_or_default().version == version {
            return Ok(());
        }
    }
}

async fn leases(channel: &Channel) -> Result<()> {
    let mut leases = LeaseClient::new(channel.clone());
    let mut kv = KvClient::new(channel.clone());
    let (id, grant) = (-5, |ttl, id| LeaseGrantRequest { ttl, id });
    leases.lease_grant(grant(600, id)).await?;
    assert_status(
        leases.lease_grant(grant(600, id)).await,
        Code::FailedPrecondition,
        "lease already exists",
    );
    assert_status(
        leases.lease_grant(grant(i64::MAX, 0)).await,
        Code::OutOfRange,
        "too large lease TTL",
    );
    let listed = leases.lease_leases(LeaseLeasesRequest {}).await?;
    assert!(listed.get_ref().leases.iter().map(|it| it.id).eq([id]));
    // A TTL below the minimum is raised to 2 seconds, and ID 0 lets the server choose one.
    let shortest = leases.lease_grant(grant(-1, 0)).await?.into_inner();
    assert!(shortest.ttl == 2 && shortest.id > 0);

    kv.put(PutRequest {
        lease: id,
        ..put("a", "")
    })
    .await?;
    let query = LeaseTimeToLiveRequest { id, keys: true };
    let found = leases.lease_time_to_live(query).await?.into_inner();
    assert!((1..=600).contains(&found.ttl));
    assert_eq!((found.granted_ttl, found.keys), (600, vec!["a".into()]));

    // One stream gets 10,000 responses in request order. Unknown leases (0 and 77) have TTL 0.
    let expected = [(id, 600), (0, 0), (id, 600), (77, 0)].repeat(2_500);
    let requests = expected
        .clone()
        .into_iter()
        .map(|(id, _)| LeaseKeepAliveRequest { id });
    let responses = leases.lease_keep_alive(stream::iter(requests)).await?;
    let renewed = responses.into_inner().map_ok(|it| (it.id, it.ttl));
    assert!(renewed.try_collect::<Vec<_>>().await? == expected);

    leases.lease_revoke(LeaseRevokeRequest { id }).await?;
    assert_eq!(kv.range(range("a", "")).await?.get_ref().count, 0);
    assert_eq!(leases.lease_time_to_live(query).await?.get_ref().ttl, -1);
    assert_status(
        leases.lease_revoke(LeaseRevokeRequest { id }).await,
        Code::NotFound,
        "requested lease not found",
    );
    Ok(())
}

fn lock(channel: &Channel, lease: i64) -> JoinHandle<Result<Bytes, Status>> {
    let mut locks = LockClient::new(channel.clone());
    let name = "lock".into();
    let request = LockRequest { name, lease };
    tokio::spawn(async move { Ok(locks.lock(request).await?.into_inner().key) })
}

async fn locks(channel: &Channel) -> Result<()> {
    let mut leases = LeaseClient::new(channel.clone());
    assert_status(lock(channel, 77).await?, Code::NotFound, "lease not found");

    // A call without a lease takes the lock, and four contenders queue behind it.
    let key = lock(channel, 0).await??;
    let enqueue = async |lease, key, version| {
        let waiter = lock(channel, lease);
        wait_for_version(channel, key, version)
            .await
            .map(|()| waiter)
    };
    let disconnected = enqueue(11, "lock/b", 1).await?;
    let revoked = enqueue(12, "lock/c", 1).await?;
    let replaced = enqueue(13, "lock/d", 1).await?;
    let last = enqueue(-14, "lock/-e", 1).await?;

    // Lease 13 calls again, which rewrites its key. Canceling its first call must not remove that
    // key, but canceling the only call of lease 11 removes `lock/b`.
    let retry = enqueue(13, "lock/d", 2).await?;
    replaced.abort();
    disconnected.abort();
    wait_for_version(channel, "lock/b", 0).await?;
    leases.lease_revoke(LeaseRevokeRequest { id: 12 }).await?;
    assert!(!retry.is_finished());

    // Lease 12 was revoked while it waited, so the lock goes to lease 13 and then to -14.
    LockClient::new(channel.clone())
        .unlock(UnlockRequest { key })
        .await?;
    assert_status(revoked.await?, Code::Unknown, "session is expired");
    assert_eq!(retry.await??, "lock/d");
    assert!(!last.is_finished());
    leases.lease_revoke(LeaseRevokeRequest { id: 13 }).await?;
    assert_eq!(last.await??, "lock/-e");
    Ok(())
}

async fn elections(channel: &Channel) -> Result<()> {
    let mut elections = ElectionClient::new(channel.clone());
    let query = || LeaderRequest { name: "e".into() };
    let campaign = |lease, value: &'static str| {
        let mut elections = ElectionClient::new(channel.clone());
        let (name, value) = (query().name, value.into());
        let request = CampaignRequest { name, lease, value };
        tokio::spawn(async move { elections.campaign(request).await })
    };
    assert_status(
        elections.leader(query()).await,
        Code::Unknown,
        "election: no leader",
    );
    let mut observer = elections.observe(query()).await?.into_inner();
    let mut observed = async || {
        let kv = observer.message().await?.and_then(|it| it.kv);
        kv.map(|it| it.value).context("the stream ended")
    };
    let leader = campaign(11, "first").await??.into_inner().leader;
    assert_eq!(observed().await?, "first");
    let second = campaign(10, "second");
    wait_for_version(channel, "e/a", 1).await?;
    let proclaim = ProclaimRequest {
        leader: leader.clone(),
        value: "changed".into(),
    };
    elections.proclaim(proclaim.clone()).await?;
    assert_eq!(observed().await?, "changed");
    assert!(!second.is_finished());

    elections.resign(ResignRequest { leader }).await?;
    second.await??;
    assert_eq!(observed().await?, "second");
    let current = elections.leader(query()).await?.into_inner().kv;
    assert_eq!(current.context("no leader")?.key, "e/a");
    assert_status(
        elections.proclaim(proclaim).await,
        Code::Unknown,
        "election: not leader",
    );
    Ok(())
}
