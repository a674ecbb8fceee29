//! The clients that run throughout the upgrade test, and their checks.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::TryStreamExt;
use holdfast_client::{ChangeKind, Client, ClientOptions, Scan, ScanItem, Watch};
use holdfast_tests::coordination::Coordination;
use holdfast_tests::launcher::Process;
use holdfast_tests::workload::{ClockMode, Workload};
use holdfast_tests::{Cluster, ClusterOptions, MemberRole, replica_check};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{TIMEOUT, client_command, expect_exit, urls};

/// The pause of each client between two operations. Unoptimized servers must not be saturated.
const THINK_TIME: Duration = Duration::from_millis(200);

const LEASE_TTL_SECONDS: u64 = 15;

/// The running clients.
pub(crate) struct Load {
    /// A client that fails over between the routers.
    pub(crate) client: Client,
    /// Clients that read, write and watch, and record a history for the consistency checks.
    workload: Workload,
    /// The same for leases, a lock and range deletes.
    coordination: Coordination,
    /// The tasks of [`count`], for which no request may fail.
    counters: JoinSet<Result<()>>,
    stop: CancellationToken,
    backup: Process,
}

impl Load {
    /// Starts the clients, and a continuous backup that runs the binary with which the cluster was
    /// started.
    pub(crate) async fn start(cluster: &Cluster, seed: u64) -> Result<Self> {
        let routers = urls(cluster, MemberRole::Router);
        let new_client = || Client::with_routers(&routers, ClientOptions::default());

        // Six clients. Both workloads use the keys of round 1.
        let mut workload = Workload::start(routers.clone(), 6, seed, 1, ClockMode::Synchronized);
        workload.recorder().set_think_time(THINK_TIME);
        workload.start_watchers(seed);
        let mut coordination = Coordination::open(&routers, seed, 1).await?;
        coordination.start_clients(seed);

        let stop = CancellationToken::new();
        let mut counters = JoinSet::new();
        for number in 0..routers.len() {
            let key = format!("numbers/counter-{number}");
            counters.spawn(count(new_client()?, key, stop.clone()));
        }

        let mut backup = backup_command(cluster, cluster, "create --follow --interval 1s");
        Ok(Self {
            client: new_client()?,
            workload,
            coordination,
            counters,
            stop,
            backup: Process::spawn(&mut backup, &cluster.dir().join("logs/backup.log"))?,
        })
    }

    /// Waits for some more requests. Fails if a client or the backup has stopped.
    pub(crate) async fn make_progress(&mut self) -> Result<()> {
        self.workload.wait_for_progress(20, TIMEOUT).await?;
        if let Some(result) = self.counters.try_join_next() {
            result?.context("a client that fails over saw a failure")?;
        }
        ensure!(self.backup.pid().is_some(), "the backup has stopped");
        Ok(())
    }

    /// Stops the clients, checks their histories, and restores the backup with the binary `new`.
    pub(crate) async fn finish(mut self, cluster: &Cluster, new: &Path) -> Result<()> {
        self.stop.cancel();
        while let Some(result) = self.counters.join_next().await {
            result?.context("a client that fails over saw a failure")?;
        }

        self.coordination.stop_clients();
        let mut stopped = self.workload.stop().await?;
        replica_check::verify_each_replica(&cluster.admin(), &mut stopped).await?;
        stopped.drain_watchers().await;
        let (recording, coordination) = (stopped.into_recording(), self.coordination.close().await);
        println!("clients: {recording}\ncoordination: {coordination}");
        let violations = [recording.violations(), coordination.violations()].concat();
        ensure!(violations.is_empty(), "{violations:#?}");

        // Stop the backup, and restore it into a new cluster. The result must equal a scan of the
        // upgraded cluster at the same revision.
        let revision = self.client.revision().await?.current;
        let expected = permanent_rows(&self.client, Scan::all().at(revision)).await?;
        self.backup.signal(Signal::INT)?;
        ensure!(self.backup.wait()?.success(), "the backup failed");

        let target = Cluster::start(&new.to_string_lossy(), ClusterOptions::servers(1)).await?;
        let restore = format!("restore --to-revision {revision}");
        expect_exit(backup_command(cluster, &target, &restore), 0).await?;
        let restored = permanent_rows(&Client::new(target.client().url())?, Scan::all()).await?;
        ensure!(
            !expected.is_empty() && restored == expected,
            "the restore of revision {revision} differs from a scan"
        );
        target.assert_no_errors()
    }
}

/// Returns a `holdfast backup` command for the backup of `source`, which connects to `cluster`.
fn backup_command(source: &Cluster, cluster: &Cluster, line: &str) -> Command {
    let mut command = client_command(cluster, cluster.program(), &format!("backup {line}"));
    command.arg(source.dir().join("backup"));
    command
}

/// Returns the rows that cannot expire during a restore.
async fn permanent_rows(client: &Client, scan: Scan) -> Result<Vec<ScanItem>> {
    let mut rows: Vec<ScanItem> = client.scan(scan).try_collect().await?;
    rows.retain(|row| row.record.expires_ms.is_none() && row.record.lease.is_none());
    Ok(rows)
}

/// Increments `key` under one lease until `stop` is cancelled. Each write must succeed, be read
/// back, and be the next event of one watch.
async fn count(client: Client, key: String, stop: CancellationToken) -> Result<()> {
    let lease = client.grant_lease(LEASE_TTL_SECONDS).await?;
    let mut watch = client.watch(Watch::key(&key)).await?;

    let writes = async {
        let mut number = 0_u64;
        while !stop.is_cancelled() {
            number += 1;
            let value = number.to_string();
            let write = client.write(&key, value.clone()).lease(lease.id);
            let revision = write.send().await?.revision;

            let record = client.get(&key).await?.context("the key is gone")?;
            ensure!(
                record.revision == revision && record.value == value,
                "wrote {value} to {key} at {revision}, but read {record:?}"
            );

            // Skip the responses that only report progress. None may reach the write's revision.
            let mut changes = Vec::new();
            while changes.is_empty() {
                let response = timeout(TIMEOUT, watch.try_next()).await??;
                let response = response.context("the watch has ended")?;
                ensure!(
                    response.revision < revision || !response.changes.is_empty(),
                    "the watch of {key} skipped revision {revision}"
                );
                changes = response.changes;
            }
            ensure!(
                changes.len() == 1 && changes[0].kind == ChangeKind::Put(record),
                "wrote {value} to {key} at {revision}, but the watch returned {changes:?}"
            );
            sleep(THINK_TIME).await;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = writes => result,
        error = client.keep_alive_continuously(lease) => bail!("a renewed lease ended: {error}"),
    }
}
