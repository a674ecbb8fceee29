//! Backs up a cluster to a directory during bank transfers, splits and crashes, and compares
//! restores with scans. `HOLDFAST_RESTORES` sets the number of random revisions to restore.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use holdfast_client::{Client, Scan, ScanItem};
use holdfast_tests::bank::Bank;
use holdfast_tests::workload::KEY_PREFIXES;
use holdfast_tests::{Cluster, ClusterOptions};
use rustix::process::Signal;

use crate::locks::Process;
use crate::{env_or, start_cluster};

const MINUTE: Duration = Duration::from_secs(60);

/// Number of 64 KiB values. They fill several chunks, so that a backup can be killed halfway.
const LARGE_VALUES: u64 = 160;

/// The cluster that is backed up.
struct Source {
    cluster: Cluster,
    client: Client,
    url: String,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_equal_scans_despite_splits_and_crashes() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    cluster.admin().disable_schedulers().await?;
    let router = cluster.client().url().to_owned();
    let source = Source {
        client: Client::new(&router)?,
        url: format!("file://{}/backup", cluster.dir().display()),
        cluster,
    };
    // Take a full backup, which is killed once and resumed.
    for number in 0..LARGE_VALUES {
        let value = format!("{number:08}").repeat(8 << 10);
        source.client.put(format!("large/{number}"), value).await?;
    }
    let full = source.resume_killed_backup().await?;
    // Delete the large values, because the bank's audits read every key.
    source.run("kv delete --prefix large/").await?;

    // Back up continuously during the transfers. `follower` is that backup process, not a replica.
    let follow = "create --follow --interval 1s";
    let mut follower = source.backup(&source.cluster, follow)?;
    let bank = Bank::open(vec![router], 2, 1).await?;
    // Revisions have large gaps after a crash, so the test picks among those that it has observed.
    let mut revisions = Vec::new();
    let mut make_progress = async || -> Result<()> {
        for _ in 0..2 {
            bank.wait_for_progress(3, MINUTE).await?;
            revisions.push(source.client.revision().await?.current);
        }
        Ok(())
    };
    // Split ranges, crash servers, and kill and restart the backup process.
    for prefix in &KEY_PREFIXES[1..] {
        source.cluster.admin().split(prefix).await?;
        make_progress().await?;
    }
    source.wait_until_backed_up().await?;
    let busiest = source.cluster.admin().busiest_store().await?;
    for member in [source.cluster.store(busiest)?.name.as_str(), "server-1"] {
        source.cluster.kill(member)?;
        source.cluster.start_member(member).await?;
        make_progress().await?;
    }
    source.wait_until_backed_up().await?;
    follower.kill().await?;
    make_progress().await?;
    let follower = source.backup(&source.cluster, follow)?;
    source.undo_a_delete().await?;
    let violations = bank.close().await?.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    let last = source.client.revision().await?.current;
    follower.signal(Signal::INT)?;
    follower.expect_exit(0).await?;
    source
        .backup(&source.cluster, "verify")?
        .expect_exit(0)
        .await?;

    // Restore into empty clusters, and compare each with a scan of the source at that revision.
    source.resume_killed_restore(full).await?;
    let random = (0..env_or("HOLDFAST_RESTORES", 1)?)
        .map(|_| revisions[rand::random_range(..revisions.len())]);
    for revision in random.chain([last]) {
        let target = source.empty_cluster().await?;
        let restore = source.backup(&target, &format!("restore --to-revision {revision}"))?;
        restore.expect_exit(0).await?;
        source.check_restored(&target, revision).await?;
    }
    source.cluster.assert_no_errors()
}

impl Source {
    async fn run(&self, line: &str) -> Result<String> {
        Process::start(&self.cluster, line, &[])?
            .expect_exit(0)
            .await
    }

    /// Starts a `holdfast backup` command for this backup and `cluster`.
    fn backup(&self, cluster: &Cluster, line: &str) -> Result<Process> {
        Process::start(cluster, &format!("backup {line}"), &[&self.url])
    }

    async fn empty_cluster(&self) -> Result<Cluster> {
        self.cluster.start_another(ClusterOptions::servers(1)).await
    }

    async fn backed_up_revision(&self) -> Result<u64> {
        let listing = self
            .backup(&self.cluster, "ls -o json")?
            .expect_exit(0)
            .await?;
        let listing: serde_json::Value = serde_json::from_str(&listing)?;
        Ok(listing["revision"]
            .as_str()
            .context("no revision")?
            .parse()?)
    }

    /// Waits until the backup includes the current revision, and returns that revision.
    async fn wait_until_backed_up(&self) -> Result<u64> {
        let revision = self.client.revision().await?.current;
        let is_saved = async || Ok(self.backed_up_revision().await? >= revision);
        self.cluster
            .admin()
            .wait_until("the backup is current", MINUTE, is_saved)
            .await?;
        Ok(revision)
    }

    /// Returns a restorable revision that has the large values.
    async fn resume_killed_backup(&self) -> Result<u64> {
        let mut killed = self.backup(&self.cluster, "create --rate-limit 2MiB")?;
        let exists = async || Ok(self.cluster.dir().join("backup/CHECKPOINT").exists());
        self.cluster
            .admin()
            .wait_until("a checkpoint exists", MINUTE, exists)
            .await?;
        killed.kill().await?;
        // The rest of the scan must not see this write.
        self.client.put("large/99", "changed").await?;
        let mut resumed = self.backup(&self.cluster, "create")?;
        let message = resumed
            .wait_for("resuming the full backup at revision ")
            .await?;
        resumed.expect_exit(0).await?;
        Ok(message.split(' ').next().context("no revision")?.parse()?)
    }

    async fn resume_killed_restore(&self, revision: u64) -> Result<()> {
        let target = self.empty_cluster().await?;
        let client = Client::new(target.client().url())?;
        let line = format!("restore --to-revision {revision}");
        let mut killed = self.backup(&target, &format!("{line} --rate-limit 1MiB"))?;
        let is_loading = async || Ok(client.get("large/0").await?.is_some());
        target
            .admin()
            .wait_until("a key is restored", MINUTE, is_loading)
            .await?;
        killed.kill().await?;
        let mut resumed = self.backup(&target, &line)?;
        resumed.wait_for("resuming the restore").await?;
        resumed.expect_exit(0).await?;
        self.check_restored(&target, revision).await
    }

    /// Restores a deleted prefix while the bank and the backup keep running.
    async fn undo_a_delete(&self) -> Result<()> {
        let keys = ["doc", "doc/a", "doc/b", "doc0"];
        for key in keys {
            self.client.put(key, "old").await?;
        }
        let revision = self.wait_until_backed_up().await?;
        self.run("kv delete --prefix doc/").await?;
        self.client.put("doc", "new").await?;
        self.client.delete("doc0").await?;
        let line = format!("restore --prefix doc/ --to-revision {revision}");
        self.backup(&self.cluster, &line)?.expect_exit(0).await?;
        let rows = self.run("kv scan --prefix doc").await?;
        ensure!(rows == "doc\tnew\ndoc/a\told\ndoc/b\told", "{rows}");
        Ok(())
    }

    /// Compares keys, values, revisions and versions, and checks that no revision can be reused.
    async fn check_restored(&self, target: &Cluster, revision: u64) -> Result<()> {
        let client = Client::new(target.client().url())?;
        let expected: Vec<ScanItem> = self
            .client
            .scan(Scan::all().at(revision))
            .try_collect()
            .await?;
        let restored: Vec<ScanItem> = client.scan(Scan::all()).try_collect().await?;
        ensure!(
            !expected.is_empty() && restored == expected,
            "revision {revision} differs"
        );
        let (old, new) = (self.client.revision().await?, client.revision().await?);
        ensure!(new.compact > old.current, "{old:?}, then {new:?}");
        target.assert_no_errors()
    }
}
