//! Tests the Rust client against a real cluster, including across a leader crash.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::TryStreamExt;
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::operator::OperatorState;
use holdfast_client::{Client, Condition, Operation, OperationResult, Scan, Txn};
use holdfast_tests::{Cluster, ClusterOptions};

use crate::shared::shared_cluster;
use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reads_writes_and_scans() -> anyhow::Result<()> {
    let cluster = shared_cluster().await?;
    reads_writes_and_scans(&cluster, Client::new(cluster.client().url())?, "http1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_client_reads_writes_and_scans() -> anyhow::Result<()> {
    let cluster = shared_cluster().await?;
    reads_writes_and_scans(&cluster, http2_client(cluster.client().url())?, "http2").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_client_splits_and_moves_a_range() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(4)).await?;
    cluster.admin().disable_schedulers().await?;
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(60))
        .await?;
    let admin = AdminClient::new(&cluster.member("placement-1")?.http, &Default::default())?;
    let client = Client::new(cluster.client().url())?;
    // The key is not UTF-8, so the admin API reports it in base64, as `bf8=`.
    let key = b"m\xff";
    client.put(key, "1").await?;

    let split = admin.wait(admin.split_at(key).await?).await?;
    ensure!(split.state == OperatorState::Done, "{split:?}");
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(60))
        .await?;
    ensure!(admin.ranges(false).await?.len() == 2);
    let right = admin.range_of(key).await?.context("no range has the key")?;
    ensure!(
        right.span.start_base64.as_deref() == Some("bf8="),
        "{right:?}"
    );

    let before = Vec::from_iter(right.replicas.iter().map(|replica| replica.store_id));
    let mut stores = admin.stores().await?.into_iter().map(|store| store.id);
    let to = stores
        .find(|id| !before.contains(id))
        .context("no free store")?;
    let started = admin.move_replica(right.id, before[0], to).await?;
    let moved = admin.wait(started).await?;
    ensure!(moved.state == OperatorState::Done, "{moved:?}");

    let replicas = admin.range(right.id).await?.replicas;
    let after = Vec::from_iter(replicas.iter().map(|replica| replica.store_id));
    ensure!(
        after.contains(&to) && !after.contains(&before[0]),
        "{after:?}"
    );
    ensure!(client.get(key).await?.context("key not found")?.value == "1");
    ensure!(
        admin
            .range(999)
            .await
            .is_err_and(|error| error.is_not_found())
    );
    Ok(())
}

fn http2_client(router: &str) -> Result<Client, holdfast_client::Error> {
    let options = holdfast_client::ClientOptions {
        http2: true,
        ..holdfast_client::ClientOptions::default()
    };
    Client::with_options(router, options)
}

/// Uses each kind of request once. The cluster is shared, so all keys are under `prefix`.
async fn reads_writes_and_scans(
    cluster: &Cluster,
    client: Client,
    prefix: &str,
) -> anyhow::Result<()> {
    let key = |name: &str| format!("{prefix}/{name}");
    let first = client.put(key("k"), "1").await?;
    ensure!(first.created);
    let record = client.get(key("k")).await?.context("key not found")?;
    ensure!((&record.value[..], record.revision) == (&b"1"[..], first.revision));
    ensure!(client.get(key("nothing")).await?.is_none());
    // Any replica may serve a stale read, and followers learn of an isolated write slightly later.
    let is_visible = async || {
        let stale = client.get_stale(key("k"), Duration::from_secs(60)).await?;
        Ok(stale.is_some_and(|stale| stale == record))
    };
    let admin = cluster.admin();
    admin
        .wait_until(
            "a stale read sees the write",
            Duration::from_secs(10),
            is_visible,
        )
        .await?;

    // Conditional writes and idempotency keys.
    let second = client
        .write(key("k"), "2")
        .only_if(Condition::Revision(first.revision))
        .idempotency_key("second")
        .send()
        .await?;
    ensure!(!second.created && second.revision > first.revision);
    let retried = client
        .write(key("k"), "2")
        .only_if(Condition::Revision(first.revision))
        .idempotency_key("second")
        .send()
        .await?;
    ensure!(
        retried == second,
        "a retry with the same idempotency key must return the same result"
    );
    let conflicting = client
        .write(key("k"), "3")
        .only_if(Condition::Absent)
        .send()
        .await;
    ensure!(conflicting.is_err_and(|error| error.is_precondition_failed()));
    ensure!(
        client
            .delete_if_revision(key("k"), first.revision)
            .await
            .is_err()
    );
    client.delete_if_revision(key("k"), second.revision).await?;
    client.delete(key("k")).await?;

    // Batches and scans, on 1,000 rows in two ranges.
    cluster.admin().presplit(&[key("row/0500")]).await?;
    for chunk in 0..2 {
        let puts: Vec<_> = (0..500)
            .map(|row| {
                Operation::put(
                    format!("{prefix}/row/{:04}", chunk * 500 + row),
                    vec![0xff; 10],
                )
            })
            .collect();
        let outcomes = client.batch(&puts).await?;
        ensure!(
            outcomes
                .iter()
                .all(|outcome| matches!(outcome, OperationResult::Written(_))),
            "{outcomes:?}"
        );
    }
    let rows: Vec<_> = client.scan(Scan::prefix(key("row/"))).try_collect().await?;
    ensure!(rows.len() == 1_000 && rows.is_sorted_by(|a, b| a.key < b.key));
    ensure!(rows.iter().all(|row| row.record.value[..] == [0xff; 10]));
    let reversed: Vec<_> = client
        .scan(
            Scan::between(key("row/0990"), key("row/0995"))
                .reverse()
                .keys_only(),
        )
        .try_collect()
        .await?;
    ensure!(
        reversed.len() == 5
            && reversed[0].key == key("row/0994")
            && reversed[0].record.value.is_empty(),
        "{reversed:?}"
    );

    // A transaction over both ranges. It changes the value that it tests, so a second run fails.
    let txn = Txn::new()
        .when(key("row/0000"), Condition::Value(vec![0xff; 10].into()))
        .then(Operation::put(key("row/0000"), "taken"))
        .then(Operation::put(key("row/0999"), "taken, too"))
        .then(Operation::delete(key("row/0001")))
        .otherwise(Operation::get(key("row/0000")));
    let first_result = client.txn(&txn).await?;
    let [
        OperationResult::Written(first_revision),
        OperationResult::Written(second_revision),
        OperationResult::Deleted,
    ] = first_result.results[..]
    else {
        anyhow::bail!("{first_result:?}")
    };
    ensure!(
        first_result.succeeded && [first_revision, second_revision] == [first_result.revision; 2],
        "{first_result:?}"
    );
    let second_result = client.txn(&txn).await?;
    let [OperationResult::Read(Some(record))] = &second_result.results[..] else {
        anyhow::bail!("{second_result:?}")
    };
    ensure!(!second_result.succeeded && record.value == "taken");

    // A range delete reports the number of keys deleted so far. The first one deletes 200 rows, and
    // the transaction has deleted one, which leaves 799.
    let middle = Scan::between(key("row/0400"), key("row/0600"));
    let progress: Vec<_> = client.delete_range(middle).try_collect().await?;
    ensure!(
        progress.last() == Some(&200) && progress.is_sorted(),
        "{progress:?}"
    );
    let rest_progress: Vec<_> = client
        .delete_range(Scan::prefix(key("row/")))
        .try_collect()
        .await?;
    ensure!(rest_progress.last() == Some(&799), "{rest_progress:?}");
    let remaining: Vec<_> = client.scan(Scan::prefix(key("row/"))).try_collect().await?;
    ensure!(remaining.is_empty(), "{remaining:?}");
    Ok(())
}

/// Eight tasks each increment a counter 25 times by compare-and-swap, while its leader is killed.
/// An increment that is lost or applied twice would change the total of 200.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_apply_once_across_a_leader_crash() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default()).await?;
    cluster.admin().disable_schedulers().await?;
    let leader = cluster.admin().range_of("counter").await?.leader_store;
    let victim = cluster.store(leader.context("no leader")?)?.name;
    let router = cluster.client_avoiding(&victim);
    let client = Client::new(router.url())?;
    client.put("counter", "0").await?;
    let add = |client: Client| async move {
        let mut added = 0;
        while added < 25 {
            let record = client.get("counter").await?.context("counter not found")?;
            let value: u64 = str::from_utf8(&record.value)?.parse()?;
            let write = client
                .write("counter", (value + 1).to_string())
                .only_if(Condition::Revision(record.revision));
            match write.send().await {
                Ok(_) => added += 1,
                Err(error) if error.is_precondition_failed() => {}
                Err(error) => return Err(error.into()),
            }
        }
        anyhow::Ok(())
    };
    let shared = http2_client(router.url())?;
    let clients = [&client, &shared].into_iter().cycle().take(8);
    let tasks: Vec<_> = clients
        .map(|client| tokio::spawn(add(client.clone())))
        .collect();
    cluster.kill(&victim)?;
    for task in tasks {
        task.await??;
    }
    let counted = client.get("counter").await?.context("counter not found")?;
    ensure!(counted.value == "200", "{counted:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_range_transactions_update_both_counters() -> anyhow::Result<()> {
    let cluster = shared_cluster().await?;
    cluster.admin().presplit(&["counters/m".into()]).await?;
    let client = Client::new(cluster.client().url())?;
    let count = |client: Client| async move {
        for _ in 0..10 {
            let counted = client.transact(async |txn| {
                for key in ["counters/a", "counters/z"] {
                    let before = txn.get(key).await?.unwrap_or_default();
                    let before: u64 = str::from_utf8(&before)?.parse().unwrap_or(0);
                    txn.put(key, (before + 1).to_string());
                }
                anyhow::Ok(())
            });
            counted.await?;
        }
        anyhow::Ok(())
    };
    let counters: Vec<_> = (0..4)
        .map(|_| tokio::spawn(count(client.clone())))
        .collect();
    for counter in counters {
        counter.await??;
    }
    for key in ["counters/a", "counters/z"] {
        let counted = client.get(key).await?.context("counter not found")?;
        ensure!(counted.value == "40", "{counted:?}");
    }
    Ok(())
}
