//! Exports of one moment, while money moves between ranges: all of it is in each of them.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use holdfast_client::{Client, Exported, Scan};
use holdfast_tests::bank::Bank;
use holdfast_tests::workload::LETTERS;
use holdfast_tests::{Admin, Cluster, Options};

use crate::cluster;
use crate::import_export::{kv, run};

const MINUTE: Duration = Duration::from_secs(60);

const CLIENTS: usize = 8;

const EXPORTS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_money_is_on_its_way_in_an_export_of_one_moment() -> anyhow::Result<()> {
    let cluster = cluster(Options::default()).await?;
    spread(&cluster.admin()).await?;
    let router = cluster.client().url().to_owned();
    let client = Client::new(&router)?;
    let bank = Bank::open(vec![router], CLIENTS, 1).await?;
    let mut sums = Vec::new();
    for _ in 0..EXPORTS {
        bank.progress(5, MINUTE).await?;
        sums.push(money(&client).await?);
    }
    let violations = bank.close().await?.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    let there_is = money(&client).await?;
    ensure!(
        there_is > 0 && sums.iter().all(|sum| *sum == there_is),
        "{there_is}: {sums:?}"
    );
    a_file_of_one_moment_is_as_any_other(&cluster, &client).await?;
    cluster.assert_no_errors()
}

/// A range for each letter, led by all stores in turn.
async fn spread(admin: &Admin) -> anyhow::Result<()> {
    admin.place_by_hand().await?;
    for letter in &LETTERS[1..] {
        admin.split(letter).await?;
    }
    for (turn, range) in admin.settled(3, MINUTE).await?.into_iter().enumerate() {
        let voters = range.voters();
        let to = voters[turn % voters.len()];
        if range.leader_store != Some(to) {
            admin.transfer_leader(range.id, to).await?;
        }
    }
    Ok(())
}

/// What all accounts had at one moment.
async fn money(client: &Client) -> anyhow::Result<u64> {
    let accounts: Vec<Exported> = client.export(Scan::everything()).try_collect().await?;
    let amount = |account: &Exported| -> anyhow::Result<u64> {
        let value = str::from_utf8(&account.value)?;
        let amount = value.split(' ').next().context("an empty account")?;
        Ok(amount.parse::<u64>()?)
    };
    accounts.iter().map(amount).sum()
}

async fn a_file_of_one_moment_is_as_any_other(cluster: &Cluster, client: &Client) -> anyhow::Result<()> {
    client.write("lock", "mine").ttl(3_000).send().await?;
    let export = |name: &str, how: &[&str]| -> anyhow::Result<Vec<u8>> {
        let file = cluster.dir().join(name);
        let path = file.to_string_lossy();
        run(kv(cluster, &[&["export", &path][..], how].concat()))?;
        Ok(std::fs::read(&file)?)
    };
    let page_by_page = export("pages.ndjson", &[])?;
    let of_one_moment = export("moment.ndjson", &["--one-moment"])?;
    ensure!(of_one_moment == page_by_page, "the files differ");
    let removed = client.delete_all(Scan::everything());
    removed.try_collect::<Vec<u64>>().await?;
    let file = cluster.dir().join("moment.ndjson");
    run(kv(cluster, &["import", &file.to_string_lossy()]))?;
    let again = export("again.tsv", &["--one-moment"])?;
    let (before, after) = (lines(&of_one_moment), lines(&again));
    ensure!(before == after && before > 1, "{before} rows, then {after}");
    Ok(())
}

fn lines(text: &[u8]) -> usize {
    text.iter().filter(|byte| **byte == b'\n').count()
}
