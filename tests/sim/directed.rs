//! Directed schedules: interleavings that random faults rarely produce.
//!
//! A leader *seals* a batch of writes (closes it to further ones), gets its revisions from the
//! sequencer, and then proposes it. Most schedules hold back the sequencer's responses to one
//! store, so that a sealed batch has its revisions but is not proposed while other operations run.
//! The schedules record their operations, and the usual invariants are checked afterwards.
//!
//! A write to both ranges is a transaction. It locks its keys in the right range, and commits in
//! the left one. Its *finish step* then writes the locked keys.
//!
//! In the calls below, `recorder.clone().fork()` is a client of the second router. The lease
//! schedules name a key by a prefix and a number, and the lease ID 0 means no lease. The first
//! prefix of `LEASED` and of `SET` is in the left range, and the second is in the right one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_tests::Admin;
use holdfast_tests::coordination::{CoordinationClient, LEASED, SET, SPLIT_KEYS};
use holdfast_tests::history::{Mutation, Outcome};
use holdfast_tests::replica_check::make_leader;
use holdfast_tests::workload::{Recorder, WriteRequest, round_key};
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::SimCluster;

/// Simulated time in which an operation either completes or reaches the held batch. It is well
/// below every timeout.
const STEP: Duration = Duration::from_millis(60);

/// Time in which the network resends the packets that a brief partition dropped.
const RETRANSMISSION: Duration = Duration::from_millis(400);

/// Number of times the schedules for revisions run, in case background work disturbs one run.
const REPEATS: usize = 2;

/// Number of merges under load, and of the clients that write during each.
const MERGES: usize = 5;
const MERGE_WRITERS: usize = 6;

/// Number of successive writes that exceeds a range's limit of entries in flight.
const WRITES_TO_FILL_PIPELINE: usize = 12;

/// A clock skew that exceeds the routers' idempotency window, in milliseconds.
const CLOCK_SKEW_MS: i64 = 600_000;

/// Wall-clock offsets in milliseconds by machine. The simulation loop applies them after each tick.
pub(crate) type ClockSkews = Mutex<BTreeMap<IpAddr, i64>>;

/// Runs the schedules on two ranges with different leaders.
struct Schedules<'a> {
    admin: &'a Admin,
    world: Arc<SimWorld>,
    clock_skews: &'a ClockSkews,
    /// A client of the first router.
    recorder: Recorder,
    client: CoordinationClient,
    /// The operations in progress.
    operations: JoinSet<()>,
    /// The left range's leader, which is also a follower of the right range.
    left: Store,
    /// The right range's leader.
    right: Store,
}

#[derive(Clone, Copy)]
struct Store {
    id: u64,
    ip: IpAddr,
}

/// Key prefixes in the left and the right range, the key between the ranges, and a key that splits
/// the right range below its prefix.
const LEFT: &str = "b";
const RIGHT: &str = "p";
const BOUNDARY: &str = "f";
const SPLIT_KEY: &str = "k";

fn key(prefix: &str) -> String {
    round_key(prefix, "directed", 1, 0)
}

/// Runs the schedules for reads and writes, or those for `leases`, on an otherwise idle cluster.
pub(crate) async fn run(
    admin: &Admin,
    world: Arc<SimWorld>,
    clock_skews: &ClockSkews,
    recorder: Recorder,
    client: CoordinationClient,
    leases: bool,
) -> anyhow::Result<()> {
    admin.disable_schedulers().await?;
    if !leases {
        // This rebuilds replicas, which would hide any differences that earlier schedules left.
        move_to_wrong_address(admin, &world).await?;
    }

    let boundary = if leases { SPLIT_KEYS[0] } else { BOUNDARY };
    admin.split(boundary).await?;
    let ranges = admin.wait_settled(3, Duration::from_secs(30)).await?;
    let (right, left) = (ranges[1].voters()[0], ranges[1].voters()[1]);
    make_leader(admin, &ranges[0], left).await?;
    make_leader(admin, &ranges[1], right).await?;
    let names = admin.store_names().await?;
    let store = |id| {
        let ip = SimCluster::ip_of(&names[&id]).context("unknown store")?;
        anyhow::Ok(Store { id, ip })
    };
    let mut schedules = Schedules {
        admin,
        world,
        clock_skews,
        recorder,
        client,
        operations: JoinSet::new(),
        left: store(left)?,
        right: store(right)?,
    };
    if leases {
        schedules.renew_across_leader_change().await?;
        schedules.attach_during_revocation().await?;
        schedules.revoke_during_attachment().await?;
        // A leader lists the keys of a lease in one range, and a router those of a spread one.
        for is_spread in [false, true] {
            for detaches in [false, true] {
                let schedule = schedules.revoke_during_transaction(detaches, is_spread);
                schedule.await?;
            }
            schedules.clean_up_late(8, is_spread).await?;
        }
        schedules.revoke_with_stalled_range().await?;
        return schedules.insert_under_span_lock().await;
    }
    for _ in 0..REPEATS {
        schedules.read_behind_sealed_write().await;
        schedules.read_behind_lock().await;
        schedules.commit_around_sealed_write().await;
        schedules.lose_and_regain_leadership().await?;
        schedules.split_and_merge_back().await?;
    }
    schedules.repeat_finish().await;
    schedules.finish_across_split().await?;
    for _ in 0..MERGES {
        schedules.write_during_merge().await?;
    }
    schedules.retry_applied_write().await;
    schedules.retry_across_clock_jump().await;
    schedules.write_across_split().await?;
    schedules.read_from_deposed_leader().await
}

/// A replica moves to a store whose address reaches another store. If that one created the replica
/// too, it would take the range's only copy, and the target would stay empty.
async fn move_to_wrong_address(admin: &Admin, world: &SimWorld) -> anyhow::Result<()> {
    // Both stores must be without a replica of the range.
    admin.configure(json!({"replication_factor": 1})).await?;
    let ranges = admin.wait_settled(1, Duration::from_secs(30)).await?;
    let range = ranges[0].id;
    let source = ranges[0].voters()[0];
    let names = admin.store_names().await?.into_iter();
    let mut others = names
        .filter(|(id, _)| *id != source)
        .filter_map(|(id, name)| SimCluster::ip_of(&name).map(|ip| Store { id, ip }));
    let (target, responder) = others.next().zip(others.next()).context("too few stores")?;

    world.network().redirect(target.ip, responder.ip);
    let repair = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let voters = admin.range_of(RIGHT).await?.voters();
        world.network().heal();
        anyhow::ensure!(
            voters == [source],
            "a replica on an unreachable store became a voter"
        );
        Ok(())
    };
    tokio::try_join!(admin.move_replica(range, source, target.id), repair)?;

    admin.configure(json!({"replication_factor": 3})).await?;
    admin.wait_settled(3, Duration::from_secs(30)).await?;
    Ok(())
}

impl Schedules<'_> {
    /// Reads must wait for a sealed write once a later revision is visible.
    async fn read_behind_sealed_write(&mut self) {
        self.hold_put(self.right, &[RIGHT]).await;
        self.put(&[LEFT]).await;
        self.read().await;
        self.release().await;
    }

    /// Reads must wait for a lock whose transaction has its revision.
    async fn read_behind_lock(&mut self) {
        self.hold_put(self.left, &[LEFT, RIGHT]).await;
        self.read().await;
        self.release().await;
    }

    /// A write arrives just behind a lock request, and can get a revision below the transaction's.
    /// It must not be applied after the transaction has finished.
    async fn commit_around_sealed_write(&mut self) {
        self.hold_put(self.right, &[LEFT, RIGHT]).await;
        self.put(&[RIGHT]).await;
        self.permit(self.right, 1);
        self.release().await;
    }

    /// The leadership moves away and back while a batch is held. The other leader has served reads
    /// that did not wait for the batch, so it must not be applied.
    async fn lose_and_regain_leadership(&mut self) -> anyhow::Result<()> {
        let range = self.admin.range_of(RIGHT).await?;
        self.hold_put(self.right, &[RIGHT]).await;
        make_leader(self.admin, &range, self.left.id).await?;
        self.read().await;
        make_leader(self.admin, &range, self.right.id).await?;
        self.release().await;
        Ok(())
    }

    /// The range splits and merges again while a batch is held. The new range has served reads that
    /// did not wait for the batch, so it must not be applied.
    async fn split_and_merge_back(&mut self) -> anyhow::Result<()> {
        self.hold_put(self.right, &[RIGHT]).await;
        self.admin.split(SPLIT_KEY).await?;
        self.read().await;
        self.merge(BOUNDARY).await?;
        self.release().await;
        Ok(())
    }

    /// The router repeats a finish step whose response was lost. It must not undo a later write.
    async fn repeat_finish(&mut self) {
        let router = SimCluster::router_ip(0);
        self.hold_put(self.left, &[LEFT, RIGHT]).await;
        self.world.network().partition(self.right.ip, router);
        self.world.allocation_permits().clear();
        self.recorder.clone().fork().put(&[&key(RIGHT)]).await;
        self.world.network().reset(self.right.ip, router);
        self.world.network().heal();
        tokio::time::sleep(RETRANSMISSION).await;
        self.release().await;
    }

    /// A finish step is queued behind sealed batches while its range splits between its keys.
    /// The write in the other half must not be lost.
    async fn finish_across_split(&mut self) -> anyhow::Result<()> {
        self.hold_put(self.left, &[LEFT, "g", RIGHT]).await;
        self.permit(self.right, 0);
        for _ in 0..WRITES_TO_FILL_PIPELINE {
            self.start_put(&["h"]);
            tokio::time::sleep(STEP / 6).await;
        }
        self.world.allocation_permits().remove(&self.left.ip);
        tokio::time::sleep(STEP).await;
        self.admin.split(SPLIT_KEY).await?;
        self.release().await;
        self.merge(BOUNDARY).await
    }

    /// Clients write while their range is merged into its left neighbor. It must apply no write
    /// after the entry that freezes it for the merge, or only some replicas would keep that write.
    async fn write_during_merge(&mut self) -> anyhow::Result<()> {
        self.admin.split(SPLIT_KEY).await?;
        make_leader(self.admin, &self.admin.range_of(RIGHT).await?, self.left.id).await?;
        let stop = CancellationToken::new();
        for _ in 0..MERGE_WRITERS {
            let mut recorder = self.recorder.clone();
            let stop = stop.clone();
            self.operations.spawn(async move {
                while !stop.is_cancelled() {
                    recorder.put(&[&key(RIGHT)]).await;
                }
            });
        }
        tokio::time::sleep(STEP).await;
        self.merge(BOUNDARY).await?;
        stop.cancel();
        self.release().await;
        Ok(())
    }

    /// The router resends a write whose response was lost. It must not be applied again.
    /// In runs that shrink the stores' bounded tables, the second router's write first evicts the
    /// session that identifies the duplicate.
    async fn retry_applied_write(&mut self) {
        let router = SimCluster::router_ip(0);
        self.warm_up().await;
        self.world.network().partition(self.right.ip, router);
        self.put(&[RIGHT]).await;
        self.recorder.clone().fork().put(&[&key(RIGHT)]).await;
        self.world.network().reset(self.right.ip, router);
        self.world.network().heal();
        self.release().await;
    }

    /// The client resends a write through the second router after the leader's wall clock has
    /// jumped ahead. That router has its own session, so only the idempotency key identifies the
    /// duplicate. The key must not have expired.
    async fn retry_across_clock_jump(&mut self) {
        let router = SimCluster::router_ip(0);
        let client = SimCluster::client_ip();
        self.warm_up().await;
        self.permit(self.right, 0);
        let write = WriteRequest {
            mutations: vec![(key(RIGHT), Mutation::Put("clock-jump".to_owned(), None))],
            is_idempotent: true,
            ..WriteRequest::default()
        };
        let mut recorder = self.recorder.clone();
        self.operations.spawn(async move {
            recorder.write(write).await;
        });
        tokio::time::sleep(STEP).await;

        // Apply the write but drop its response. The read records the write's revision.
        self.world.network().partition(router, client);
        self.world.allocation_permits().clear();
        tokio::time::sleep(STEP).await;
        self.recorder.clone().fork().get(&key(RIGHT)).await;

        // The reset makes the client retry.
        self.skew_clock(self.right, CLOCK_SKEW_MS).await;
        self.world.network().reset(router, client);
        self.world.network().heal();
        self.release().await;
        self.skew_clock(self.right, 0).await;
    }

    /// A delayed write reaches a range that has since lost the key. The range must not apply it,
    /// because the new owner has yet to apply a write with a lower revision.
    async fn write_across_split(&mut self) -> anyhow::Result<()> {
        let mut second = self.recorder.clone().fork();
        second.put(&[&key(RIGHT)]).await;
        self.world
            .network()
            .partition(SimCluster::router_ip(1), self.right.ip);
        self.operations.spawn(async move {
            second.put(&[&key(RIGHT)]).await;
        });
        tokio::time::sleep(STEP).await;

        self.admin.split(SPLIT_KEY).await?;
        make_leader(self.admin, &self.admin.range_of(RIGHT).await?, self.left.id).await?;
        self.hold_put(self.left, &[RIGHT]).await;
        self.world.network().heal();
        tokio::time::sleep(RETRANSMISSION).await;
        self.release().await;
        self.merge(BOUNDARY).await
    }

    /// A leader that only the first router can reach must serve no reads once it is replaced.
    async fn read_from_deposed_leader(&mut self) -> anyhow::Result<()> {
        self.warm_up().await;
        let isolated = [self.right.ip, SimCluster::router_ip(0)];
        for other in SimCluster::server_ips().filter(|ip| !isolated.contains(ip)) {
            for ip in isolated {
                self.world.network().partition(ip, other);
                self.world.network().partition(other, ip);
            }
        }

        let mut second = self.recorder.clone().fork();
        let write =
            async { while !matches!(second.put(&[&key(RIGHT)]).await, Outcome::Applied(_)) {} };
        let written = tokio::time::timeout(Duration::from_secs(30), write).await;
        self.read().await;
        self.world.network().heal();
        self.release().await;
        written.context("the isolated leader was not replaced")
    }

    /// A new leader must allow for a keep-alive that only the previous leader has seen.
    async fn renew_across_leader_change(&mut self) -> anyhow::Result<()> {
        let range = self.admin.system_range().await?;
        let mut voters = range.voters().into_iter();
        let follower = voters.find(|store| Some(*store) != range.leader_store);
        let id = self.lease_with_keys(&LEASED, 0, 1).await?;
        tokio::time::sleep(Duration::from_millis(400)).await;
        self.client.keep_alive(id).await;
        let almost_expired = tokio::time::sleep(Duration::from_millis(900));
        make_leader(self.admin, &range, follower.context("no follower")?).await?;
        almost_expired.await;
        self.client.keep_alive(id).await;
        // An expiry would disturb the other schedules.
        self.client.revoke(id).await;
        Ok(())
    }

    /// Once a revocation has listed a lease's keys, the lease must accept no more, but must not be
    /// reported as gone either. A key that is detached before it is locked must stay.
    async fn attach_during_revocation(&mut self) -> anyhow::Result<()> {
        let id = self.lease_with_keys(&LEASED, 1, 5).await?;
        self.permit(self.right, 0);
        self.start(|mut client| async move { client.revoke(id).await })
            .await;
        for (number, lease) in [(1, 0), (2, id)] {
            self.start(|mut client| async move { client.put(LEASED[0], number, lease).await })
                .await;
        }
        self.release().await;
        Ok(())
    }

    /// A revocation must wait for a put that its lease has accepted, but that is not yet applied.
    async fn revoke_during_attachment(&mut self) -> anyhow::Result<()> {
        let id = self.lease_with_keys(&LEASED, 3, 5).await?;
        self.permit(self.right, 0);
        self.start(|mut client| async move { client.put(LEASED[1], 4, id).await })
            .await;
        self.start(|mut client| async move { client.revoke(id).await })
            .await;
        self.release().await;
        Ok(())
    }

    /// A revocation must also wait for a put whose transaction commits in another range, so that
    /// only its lock shows it. A put that `detaches` the key waits for that lock too, and runs
    /// between the listing of the lease's keys and their deletion.
    async fn revoke_during_transaction(
        &mut self,
        detaches: bool,
        is_spread: bool,
    ) -> anyhow::Result<()> {
        let id = self.lease_in_range(LEASED[1], 5, is_spread).await?;
        self.permit(self.left, 0);
        self.start(|mut client| async move { client.put_both(6, [0, id]).await })
            .await;
        if detaches {
            self.start(|mut client| async move { client.put(LEASED[1], 6, 0).await })
                .await;
        }
        self.start(|mut client| async move { client.revoke(id).await })
            .await;
        self.release().await;
        Ok(())
    }

    /// A router's listing is delayed until another has removed the lease and its ID is reused.
    /// It must not delete the new lease's key.
    async fn clean_up_late(&mut self, number: u64, is_spread: bool) -> anyhow::Result<()> {
        // Use a range whose leader does not also lead the system range, so that the partition
        // delays the listing but not the revocation itself.
        let (store, prefix) = match self.admin.system_range().await?.leader_store {
            Some(leader) if leader == self.left.id => (self.right, LEASED[1]),
            _ => (self.left, LEASED[0]),
        };
        let id = self.lease_in_range(prefix, number, is_spread).await?;

        // The second router must send all other requests. If one of them waited for the partition
        // too, the first router would have time to find a relay around it.
        self.client.use_router(0);
        self.world
            .network()
            .partition(SimCluster::router_ip(0), store.ip);
        self.start(|mut client| async move { client.revoke(id).await })
            .await;

        self.client.revoke(id).await.context("failed to revoke")?;
        self.client.grant(Some(id), 5).await;
        self.client.put(prefix, number, id).await;
        self.world.network().heal();
        self.release().await;
        Ok(())
    }

    /// A revocation that cannot lock the left range must release its locks in the right one.
    async fn revoke_with_stalled_range(&mut self) -> anyhow::Result<()> {
        let id = self.lease_with_keys(&LEASED, 7, 5).await?;
        self.permit(self.left, 0);
        self.start(|mut client| async move { client.revoke(id).await })
            .await;
        let written = self.client.put(LEASED[1], 7, 0).await;
        self.release().await;
        written
            .map(drop)
            .context("a revocation blocks a healthy range")
    }

    /// A range delete has locked the right range. Inserts must wait, also after a split.
    async fn insert_under_span_lock(&mut self) -> anyhow::Result<()> {
        for number in 0..4 {
            self.client.put(SET[0], number, 0).await;
        }
        self.permit(self.left, 0);
        self.start(|mut client| async move { client.delete_set().await })
            .await;
        self.start(|mut client| async move { client.put(SET[1], 0, 0).await })
            .await;
        self.admin.split(&format!("{}-1", SET[1])).await?;
        self.start(|mut client| async move { client.put(SET[1], 1, 0).await })
            .await;
        self.release().await;
        Ok(())
    }

    /// Grants a lease and attaches the key with this number under each prefix.
    async fn lease_with_keys(
        &mut self,
        prefixes: &[&str],
        number: u64,
        ttl_seconds: u64,
    ) -> anyhow::Result<u64> {
        let granted = self.client.grant(None, ttl_seconds).await;
        let id = granted.context("failed to grant a lease")?;
        for prefix in prefixes {
            self.client.put(prefix, number, id).await;
        }
        tokio::time::sleep(STEP).await;
        Ok(id)
    }

    /// Grants a lease with one key. If it `is_spread`, it has had a key in the other range too.
    async fn lease_in_range(
        &mut self,
        prefix: &str,
        number: u64,
        is_spread: bool,
    ) -> anyhow::Result<u64> {
        let id = self.lease_with_keys(&[prefix], number, 5).await?;
        for other in LEASED.iter().filter(|it| is_spread && **it != prefix) {
            for lease in [id, 0] {
                self.client.put(other, number, lease).await;
            }
        }
        Ok(id)
    }

    /// Starts an operation of the coordination workload on the next router.
    async fn start<F>(&mut self, operation: impl FnOnce(CoordinationClient) -> F)
    where
        F: Future + Send + 'static,
    {
        let operation = operation(self.client.fork());
        self.operations.spawn(async move { drop(operation.await) });
        tokio::time::sleep(STEP).await;
    }

    /// Merges the range that contains `key` with the next one.
    async fn merge(&self, key: &str) -> anyhow::Result<()> {
        let path = format!("/v1/ranges/{}/merge", self.admin.range_of(key).await?.id);
        let merge = async || Ok(self.admin.run_operator(&path, json!({})).await.is_ok());
        self.admin
            .wait_until("the ranges merge", Duration::from_secs(30), merge)
            .await
    }

    /// Gives both leaders a leader lease, and the first router their addresses.
    async fn warm_up(&mut self) {
        self.recorder.put(&[&key(LEFT), &key(RIGHT)]).await;
        self.recorder.get(&key(RIGHT)).await;
        // The router removes the transaction's record in the background.
        tokio::time::sleep(STEP).await;
    }

    /// Starts a write whose first batch on `store` is held after its allocation.
    async fn hold_put(&mut self, store: Store, prefixes: &[&str]) {
        self.warm_up().await;
        self.permit(store, 0);
        self.put(prefixes).await;
    }

    /// Lets `store` process this many allocation responses, and holds the next one.
    fn permit(&self, store: Store, responses: usize) {
        self.world.allocation_permits().insert(store.ip, responses);
    }

    /// Sets the offset of `store`'s wall clock, and waits until it takes effect.
    async fn skew_clock(&self, store: Store, skew_ms: i64) {
        self.clock_skews.lock().insert(store.ip, skew_ms);
        tokio::time::sleep(STEP).await;
    }

    /// Starts an atomic write, and waits until it has completed or is held.
    async fn put(&mut self, prefixes: &[&str]) {
        self.start_put(prefixes);
        tokio::time::sleep(STEP).await;
    }

    /// Starts an atomic write to the keys with these prefixes.
    fn start_put(&mut self, prefixes: &[&str]) {
        let keys: Vec<String> = prefixes.iter().copied().map(key).collect();
        let mut recorder = self.recorder.clone();
        self.operations.spawn(async move {
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            recorder.put(&keys).await;
        });
    }

    /// Starts a GET and a snapshot read.
    async fn read(&mut self) {
        let (mut first, mut second) = (self.recorder.clone(), self.recorder.clone());
        self.operations.spawn(async move {
            let right = key(RIGHT);
            let both = vec![key(LEFT), key(RIGHT)];
            tokio::join!(first.get(&right), second.get_many(both));
        });
        tokio::time::sleep(2 * STEP).await;
    }

    /// Ends the delay, waits for all operations and reads their result.
    async fn release(&mut self) {
        tokio::time::sleep(STEP).await;
        self.world.allocation_permits().clear();
        std::mem::take(&mut self.operations).join_all().await;
        self.recorder.get(&key(RIGHT)).await;
    }
}
