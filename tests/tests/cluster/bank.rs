//! Bank test: cross-range transactions transfer money while routers and a leader crash, and ranges
//! split and merge between the accounts.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::ClusterOptions;
use holdfast_tests::bank::Bank;
use holdfast_tests::workload::{KEY_PREFIXES, account_key};

use crate::merge::merge_first;
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

const CLIENTS: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_stay_atomic_across_crashes_splits_and_merges() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions {
        routers: 2,
        ..ClusterOptions::default()
    })
    .await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    for letter in &KEY_PREFIXES[1..] {
        admin.split(letter).await?;
    }
    admin.wait_settled(3, MINUTE).await?;
    let members = cluster.members()?.into_iter();
    let routers: Vec<_> = members.filter(|member| member.role == "router").collect();
    let addresses = routers.iter().map(|router| router.http.clone()).collect();
    let bank = Bank::open(addresses, CLIENTS, 1).await?;
    bank.wait_for_progress(50, MINUTE).await?;

    for router in &routers {
        cluster.kill(&router.name)?;
        // Transfers must continue past the locks that the killed router left behind.
        bank.wait_for_progress(50, MINUTE).await?;
        cluster.start_member(&router.name).await?;
    }
    let victim = cluster.store(admin.busiest_store().await?)?.name;
    cluster.kill(&victim)?;
    bank.wait_for_progress(50, MINUTE).await?;
    cluster.start_member(&victim).await?;
    admin.wait_settled(3, MINUTE).await?;

    for letter in KEY_PREFIXES {
        admin.split(&account_key(letter, 1)).await?;
        bank.wait_for_progress(10, MINUTE).await?;
    }
    for _ in KEY_PREFIXES {
        merge_first(&admin).await?;
        bank.wait_for_progress(10, MINUTE).await?;
    }
    let statement = bank.close().await?;
    println!("{} transfers", statement.transfers());
    let violations = statement.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}
