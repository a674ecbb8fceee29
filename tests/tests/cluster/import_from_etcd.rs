//! Tests `holdfast kv import --from-etcd`, with a second Holdfast cluster as the source.
//!
//! The import copies one revision of the source. With `--follow`, it then applies the source's
//! changes until the *cutover*: on SIGINT, it catches up, compares both sides and exits.

use anyhow::{Context, Result};
use futures::TryStreamExt;
use holdfast_client::{ChangeKind, Client, Operation, Scan, ScanItem, Txn};
use holdfast_grpc::etcdserverpb::CompactionRequest;
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_tests::ClusterOptions;
use rustix::process::Signal;
use tonic::transport::Channel;

use crate::locks::Process;
use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_copies_follows_and_cuts_over() -> Result<()> {
    let options = ClusterOptions::servers(1);
    let cluster = start_cluster(options).await?;
    let etcd = cluster.start_another(options).await?;
    let url = etcd.client().url().to_owned();
    let (source, target) = (Client::new(&url)?, Client::new(cluster.client().url())?);
    let command = format!("kv import --from-etcd {url}");
    // An import from a cluster into itself is a usage error. The import detects that by advancing
    // the target's revision, so this also puts the source's revision far ahead of the real
    // target's.
    Process::start(&etcd, &command, &[])?.expect_exit(2).await?;

    let rows: Vec<_> = (0..300)
        .map(|n| Operation::put(format!("app/{n}"), "1"))
        .collect();
    source.batch(&rows).await?;
    source.put(b"app/\xff", vec![0; 100_000]).await?;
    // Adds a contender for a lock. The IDs are out of key order, so the copy must preserve the
    // order of creation.
    let enqueue = async |id| {
        source.grant_lease_with_id(id, 600).await?;
        source
            .write(format!("app/lock/{id:x}"), "")
            .lease(id)
            .send()
            .await
    };
    for id in [u64::MAX, 8, 9, 7] {
        enqueue(id).await?;
    }
    source.grant_lease_with_id(100, 900).await?;
    for key in ["app/1", "app/lock/7", "other"] {
        target.put(key, "old").await?;
    }
    // Without `--prune`, the import overwrites two of these keys and keeps "other".
    let mut import = Process::start(&cluster, &command, &[])?;
    import.wait_for("kept 1 keys").await?;
    import.expect_exit(0).await?;
    assert_copied(&source, &target).await?;
    assert_eq!(target.lease(100).await?.ttl, 900);

    let unchanged = target.get("app/2").await?;
    target.put("app/extra", "old").await?;
    let mut import = Process::start(
        &cluster,
        &command,
        &["--follow", "--prefix", "app/", "--prune"],
    )?;
    import.wait_for("following changes").await?;
    assert_copied(&source, &target).await?;

    // The source compacts a delete while the import is disconnected.
    import.signal(Signal::STOP)?;
    etcd.kill("server-1")?;
    etcd.start_member("server-1").await?;
    source.delete("app/3").await?;
    let revision = source.put("app/4", "2").await?.revision.cast_signed();
    let mut kv = KvClient::new(Channel::from_shared(url)?.connect().await?);
    kv.compact(CompactionRequest {
        revision,
        physical: false,
    })
    .await?;
    import.signal(Signal::CONT)?;
    import.wait_for("comparing all keys again").await?;
    import.wait_for("following changes").await?;

    // Pause the import, so that the cutover starts with a backlog of changes. The last write is
    // outside the prefix, so the import gets no event for the revision that it must reach.
    import.signal(Signal::STOP)?;
    source.advance_revision(50_000_000).await?;
    for id in [6, 5] {
        enqueue(id).await?;
    }
    source
        .txn(
            &Txn::new()
                .then(Operation::put("app/a", "1"))
                .then(Operation::put("app/z", "1")),
        )
        .await?;
    // Two revisions have more changes than fit in one transaction on the target. One is a range
    // delete. The other is the end of a lease, whose keys surround a key that must be kept.
    source.put("app/leased/5/kept", "1").await?;
    for prefix in ["app/range/", "app/leased/"] {
        for numbers in [0..550, 550..1_100] {
            let puts = numbers.map(|n| Operation::put(format!("{prefix}{n}"), "1").lease(9));
            source.batch(&Vec::from_iter(puts)).await?;
        }
    }
    let first = source.get("app/range/0").await?.context("no key")?.revision;
    for (revision, deletes) in [(first + 1, false), (first, true)] {
        let deleted = source.delete_range_if(b"app/range/0", b"app/range/999", revision);
        assert_eq!(deleted.await?, deletes);
    }
    source.revoke_lease(9).await?;
    source.put("other", "new").await?;
    let mut range = target.watch(Scan::prefix("app/range/")).await?;
    import.signal(Signal::INT)?;
    import.signal(Signal::CONT)?;
    import.expect_exit(0).await?;
    assert_copied(&source, &target).await?;
    loop {
        let changes = range.try_next().await?.context("the watch ended")?.changes;
        if changes.iter().any(|it| it.kind == ChangeKind::Deleted) {
            assert_eq!(changes.len(), 1_100, "the range delete is not atomic");
            break;
        }
    }
    assert_eq!(target.get("app/a").await?, target.get("app/z").await?);
    assert_eq!(target.get("app/2").await?, unchanged);
    assert_eq!(target.get("other").await?.context("pruned")?.value, "old");
    assert!(
        target
            .lease(9)
            .await
            .is_err_and(|error| error.is_lease_not_found())
    );

    // The final comparison finds the writes of another client.
    let mut import = Process::start(&cluster, &command, &["--follow", "--prune"])?;
    import.wait_for("following changes").await?;
    target.put("app/1", "changed").await?;
    target.put("app/10x", "added").await?;
    target.delete("app/2").await?;
    import.signal(Signal::INT)?;
    import
        .wait_for("differ in key app/1, key app/10x, key app/2;")
        .await?;
    import.expect_exit(4).await?;
    cluster.assert_no_errors()
}

/// Compares the keys under `app/`, and the creation order of those with a lease.
async fn assert_copied(source: &Client, target: &Client) -> Result<()> {
    let read = async |client: &Client| {
        let mut rows: Vec<ScanItem> = client.scan(Scan::prefix("app/")).try_collect().await?;
        rows.sort_by_key(|row| row.record.lease.map(|_| row.record.create_revision));
        anyhow::Ok(rows)
    };
    let originals = read(source).await?;
    let copies = read(target).await?;
    assert_eq!(originals.len(), copies.len());
    for (ScanItem { key, record }, copy) in originals.into_iter().zip(copies) {
        assert_eq!(
            (key, record.value, record.lease),
            (copy.key, copy.record.value, copy.record.lease)
        );
        assert!(copy.record.revision > record.revision);
    }
    assert!(target.revision().await?.current > source.revision().await?.current);
    Ok(())
}
