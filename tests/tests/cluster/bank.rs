//! Money that moves between ranges, by transactions, while routers and a leader die and ranges split and merge between the accounts.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::Options;
use holdfast_tests::bank::Bank;
use holdfast_tests::workload::{LETTERS, account};

use crate::cluster;
use crate::merge::merge_first;

const MINUTE: Duration = Duration::from_secs(60);

const CLIENTS: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_transfer_is_torn_by_deaths_splits_and_merges() -> anyhow::Result<()> {
    let cluster = cluster(Options {
        routers: 2,
        ..Options::default()
    })
    .await?;
    let admin = cluster.admin();
    admin.place_by_hand().await?;
    for letter in &LETTERS[1..] {
        admin.split(letter).await?;
    }
    admin.settled(3, MINUTE).await?;
    let members = cluster.members()?.into_iter();
    let routers: Vec<_> = members.filter(|member| member.role == "router").collect();
    let addresses = routers.iter().map(|router| router.http.clone()).collect();
    let bank = Bank::open(addresses, CLIENTS, 1).await?;
    bank.progress(50, MINUTE).await?;

    for router in &routers {
        cluster.kill(&router.name)?;
        // Past what it has left locked.
        bank.progress(50, MINUTE).await?;
        cluster.start_member(&router.name).await?;
    }
    let victim = cluster.store(admin.busiest_store().await?)?.name;
    cluster.kill(&victim)?;
    bank.progress(50, MINUTE).await?;
    cluster.start_member(&victim).await?;
    admin.settled(3, MINUTE).await?;

    for letter in LETTERS {
        admin.split(&account(letter, 1)).await?;
        bank.progress(10, MINUTE).await?;
    }
    for _ in LETTERS {
        merge_first(&admin).await?;
        bank.progress(10, MINUTE).await?;
    }
    let statement = bank.close().await?;
    println!("{} transfers", statement.transfers());
    let violations = statement.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    Ok(())
}
