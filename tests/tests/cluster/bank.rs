//! Bank test: transactions transfer money across 20 ranges while routers and leaders crash and the
//! ranges split, merge and move. Every paged scan must find the same total.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::bank::Bank;
use holdfast_tests::workload::{KEY_PREFIXES, account_key};
use holdfast_tests::{ClusterOptions, MemberRole, liveness};

use crate::merge::merge_first;
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

const CLIENTS: usize = 8;

/// With two accounts in each range, the five prefixes make 20 ranges.
const ACCOUNTS_PER_PREFIX: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn total_is_constant_across_crashes_splits_merges_and_moves() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(4).heavy()).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let first_accounts = |prefix| {
        (0..ACCOUNTS_PER_PREFIX)
            .step_by(2)
            .map(move |number| account_key(prefix, number))
    };
    for key in KEY_PREFIXES.into_iter().flat_map(first_accounts).skip(1) {
        admin.split(&key).await?;
    }
    admin.wait_settled(3, MINUTE).await?;

    // Start the transfers, with clients on all routers.
    let routers = cluster.with_role(MemberRole::Router);
    let addresses = routers.iter().map(|router| router.http.clone()).collect();
    let bank = Bank::with_accounts(addresses, CLIENTS, 1, ACCOUNTS_PER_PREFIX).await?;
    bank.wait_for_progress(50, MINUTE).await?;

    for router in &routers[..2] {
        cluster.kill(&router.name)?;
        // Transfers must continue past the locks that the killed router left behind.
        bank.wait_for_progress(50, MINUTE).await?;
        cluster.start_member(&router.name).await?;
    }
    admin.wait_settled(3, MINUTE).await?;

    // Kill the sequencer's leader, and then the store that led the most ranges.
    let sequencer = admin.system_range().await?.leader_store;
    for store in [
        sequencer.context("no sequencer leader")?,
        admin.busiest_store().await?,
    ] {
        let victim = cluster.store(store)?.name;
        cluster.kill(&victim)?;
        bank.wait_for_progress(30, MINUTE).await?;
        cluster.start_member(&victim).await?;
        liveness::wait_replicated(&admin).await?;
    }

    // Each split is followed by a merge, so there are still 20 ranges afterwards.
    for prefix in KEY_PREFIXES {
        admin.split(&account_key(prefix, 1)).await?;
        bank.wait_for_progress(10, MINUTE).await?;
        merge_first(&admin).await?;
        bank.wait_for_progress(10, MINUTE).await?;
    }

    // Move the leader's replica of two user ranges and of the system range to the fourth store.
    let stores = admin.store_names().await?;
    let ranges = admin.wait_settled(3, MINUTE).await?;
    ensure!(ranges.len() == 20, "{ranges:?}");
    for range in [&ranges[0], &ranges[10], &admin.system_range().await?] {
        let from = range.leader_store.context("no leader")?;
        let to = stores.keys().find(|store| !range.voters().contains(store));
        admin
            .move_replica(range.id, from, *to.context("no spare store")?)
            .await?;
        bank.wait_for_progress(10, MINUTE).await?;
    }
    let recording = bank.close().await?;
    println!("{recording}");
    let violations = recording.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}
