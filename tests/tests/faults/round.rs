//! One round of a fault test: runs the workload, faults and admin operations, then waits for
//! recovery and checks the history.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::coordination::{Coordination, SPLIT_KEYS};
use holdfast_tests::history::{self, History, Outcome, Watch};
use holdfast_tests::link_faults::{LinkFault, LinkTest};
use holdfast_tests::nemesis::admin_ops::AdminOpCounts;
use holdfast_tests::nemesis::{Nemesis, NemesisSummary, ScheduledFault, admin_ops};
use holdfast_tests::netns_cluster::NetnsCluster;
use holdfast_tests::readiness::ReadinessObserver;
use holdfast_tests::workload::{ClockMode, Recording, Workload};
use holdfast_tests::{liveness, replica_check};

/// Number of clients.
const CLIENTS: usize = 16;

/// Maximum number of routers whose readiness is observed. The observer does not wait for responses,
/// so more would overload a debug build on a small machine.
const OBSERVED_ROUTERS: usize = 3;

/// The configuration of a round.
pub(crate) struct Round<'a> {
    pub(crate) number: u64,
    pub(crate) seed: u64,
    pub(crate) faults: &'a [ScheduledFault],
    /// Injected one at a time before `faults`.
    pub(crate) link_faults: &'a [LinkFault],
    pub(crate) admin_ops: bool,
    /// Must be `Skewed` if this round or an earlier one skews any clock.
    pub(crate) clocks: ClockMode,
    /// The pause of each client between two operations.
    pub(crate) think_time: Duration,
    /// If true, watchers observe the clients' writes, and the *coordination workload* runs too. It
    /// uses leases, a lock, range deletes and range comparisons.
    pub(crate) with_watchers: bool,
}

/// Statistics and failures of one or more rounds.
#[derive(Default)]
pub(crate) struct FaultReport {
    rounds: usize,
    faults: usize,
    /// Number of faults that were repeated after the schedule, because the first attempt failed or
    /// had no effect.
    postponed: usize,
    operations: usize,
    /// Number of writes with an unknown outcome.
    unknown: usize,
    snapshots: usize,
    /// Number of events that watchers received.
    watch_events: usize,
    /// The most steps of space reclamation that the stores reported after one round.
    pub(crate) reclaim_steps: u64,
    /// Number of responses by HTTP status.
    statuses: BTreeMap<u16, usize>,
    admin_ops: AdminOpCounts,
    /// The longest time that the cluster took to become writable after the last fault of a round.
    writable_after: Duration,
    /// The longest wait for full replication after that.
    replicated_after: Duration,
    /// All failures, including the violations that the history checkers found.
    pub(crate) failures: Vec<String>,
}

impl Round<'_> {
    /// Runs the round on `cluster`. Any error is reported as a failure.
    pub(crate) async fn run(&self, cluster: &mut NetnsCluster) -> FaultReport {
        let mut report = FaultReport {
            rounds: 1,
            ..FaultReport::default()
        };
        if let Err(error) = self.try_run(cluster, &mut report).await {
            report.failures.push(format!("{error:#}"));
        }
        report.failures.extend(cluster.log_errors());
        println!("round {}: {report}", self.number);
        report
    }

    async fn try_run(
        &self,
        cluster: &mut NetnsCluster,
        report: &mut FaultReport,
    ) -> anyhow::Result<()> {
        // In every second round, history GC runs while the clients read old revisions.
        let retention = [600, 10][self.number as usize % 2];
        let settings = serde_json::json!({
            "history_retention_seconds": retention,
            "history_retention_bytes": 0,
        });
        cluster.admin().configure(settings).await?;

        // Start the clients, and wait until they make progress.
        let mut workload = Workload::start(
            cluster.router_urls(),
            CLIENTS,
            self.seed,
            self.number,
            self.clocks,
        );
        workload.recorder().set_think_time(self.think_time);
        let mut coordination = None;
        if self.with_watchers {
            workload.start_watchers(self.seed);
            // An earlier round may have made this split.
            let _ = cluster.admin().split(SPLIT_KEYS[0]).await;
            let opened = Coordination::open(&cluster.router_urls(), self.seed, self.number).await?;
            coordination.insert(opened).start_clients(self.seed);
        }
        workload
            .wait_for_progress(100, Duration::from_secs(30))
            .await?;

        // Inject the faults. Meanwhile an observer compares the readiness and health reports with
        // the results of its own requests.
        let observed = cluster.router_urls().into_iter().take(OBSERVED_ROUTERS);
        let readiness = ReadinessObserver::start(observed.collect(), &cluster.admins());
        self.break_links(cluster, report).await;
        let stop = Arc::new(AtomicBool::new(!self.admin_ops));
        let admin_ops_task =
            tokio::spawn(admin_ops::run(cluster.admins(), self.seed, stop.clone()));
        let mut onsets = Vec::new();
        let summary = Nemesis::new(cluster, &mut onsets)
            .run(self.faults, |description| println!("{description}"))
            .await;
        stop.store(true, Ordering::Relaxed);

        // Wait for recovery. Failures are reported only after the history has been checked.
        let writable = liveness::wait_writable(&cluster.router_urls()).await;
        report.admin_ops = admin_ops_task.await?;
        let replicated = liveness::wait_replicated(&cluster.admin()).await;
        let replicated = cluster.wait_for_placement().await.and(replicated);
        report.failures.extend(readiness.finish(&onsets).await?);

        // Stop the clients, and read the final state from every replica.
        coordination.iter().for_each(Coordination::stop_clients);
        let mut stopped = workload.stop().await?;
        let compared = replica_check::verify_each_replica(&cluster.admin(), &mut stopped).await;
        stopped.drain_watchers().await;
        if let Some(coordination) = coordination {
            let history = coordination.close().await;
            println!("coordination: {history}");
            report.failures.extend(history.violations());
            let name = format!("coordination-{}.txt", self.number);
            std::fs::write(cluster.dir().join(name), format!("{history:#?}"))?;
        }

        // Check the history even if something else failed.
        self.check(cluster, stopped.into_recording(), report)?;
        let mut recovery_time = |result: anyhow::Result<Duration>| {
            let failure = result.as_ref().err().map(|error| format!("{error:#}"));
            report.failures.extend(failure);
            result.unwrap_or_default()
        };
        (report.writable_after, report.replicated_after) =
            (recovery_time(writable), recovery_time(replicated));
        if let Err(error) = compared {
            report.failures.push(format!("{error:#}"));
        }
        let NemesisSummary {
            faults,
            postponed,
            survived_failed_syncs,
        } = summary?;
        report.faults = faults;
        report.reclaim_steps = cluster.reclaim_steps().await?;
        report.postponed = postponed;
        ensure!(
            survived_failed_syncs == 0,
            "a store kept running after a failed fsync ({survived_failed_syncs} times)"
        );
        Ok(())
    }

    /// Checks that the cluster makes progress during each link fault.
    async fn break_links(&self, cluster: &mut NetnsCluster, report: &mut FaultReport) {
        let test = LinkTest {
            admins: &cluster.admins(),
            routers: &cluster.router_urls(),
            lease_ttl: Duration::from_secs(4),
        };
        for (index, fault) in self.link_faults.iter().enumerate() {
            // The placement driver avoids a store for a minute after it has needed relays. After
            // earlier faults, the leaders that this one displaces might thus have nowhere to go.
            let follows_faults = self.number > 1 || index > 0;
            let run = async {
                if follows_faults {
                    test.wait_for_leader_targets(*fault).await?;
                }
                test.run(*fault, cluster).await
            };
            match run.await {
                Ok(longest) => println!("{fault:?}: requests took at most {longest:.1?}"),
                Err(error) => report.failures.push(format!("progress: {error:#}")),
            }
        }
    }

    fn check(
        &self,
        cluster: &NetnsCluster,
        recording: Recording,
        report: &mut FaultReport,
    ) -> anyhow::Result<()> {
        let Recording {
            history,
            statuses,
            unexpected,
        } = recording;
        let violations = history::check(&history);
        report.operations = history.reads.len() + history.writes.len();
        report.unknown = history
            .writes
            .iter()
            .filter(|write| write.outcome == Outcome::Unknown)
            .count();
        report.snapshots = history.snapshots.len();
        report.watch_events = history.watches.iter().flat_map(Watch::changes).count();
        report.statuses = statuses;
        let violations = violations
            .iter()
            .map(|violation| format!("serializability: {violation}"));
        report.failures.extend(violations.chain(unexpected));
        if !report.failures.is_empty() {
            save_history(&history, cluster, self.number)?;
        }
        Ok(())
    }
}

fn save_history(history: &History, cluster: &NetnsCluster, round: u64) -> anyhow::Result<()> {
    let path = cluster.dir().join(format!("history-{round}.json"));
    Ok(serde_json::to_writer(
        std::io::BufWriter::new(std::fs::File::create(path)?),
        history,
    )?)
}

impl FaultReport {
    /// Adds the results of another round.
    pub(crate) fn merge(&mut self, other: FaultReport) {
        self.rounds += other.rounds;
        self.faults += other.faults;
        self.postponed += other.postponed;
        self.operations += other.operations;
        self.unknown += other.unknown;
        self.snapshots += other.snapshots;
        self.watch_events += other.watch_events;
        self.reclaim_steps = self.reclaim_steps.max(other.reclaim_steps);
        for (status, count) in other.statuses {
            *self.statuses.entry(status).or_default() += count;
        }
        for (kind, (requested, completed)) in other.admin_ops {
            let sum = self.admin_ops.entry(kind).or_default();
            *sum = (sum.0 + requested, sum.1 + completed);
        }
        self.writable_after = self.writable_after.max(other.writable_after);
        self.replicated_after = self.replicated_after.max(other.replicated_after);
        self.failures.extend(other.failures);
    }
}

impl fmt::Display for FaultReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            formatter,
            "{} rounds, {} faults ({} postponed), admin operations completed: {}",
            self.rounds,
            self.faults,
            self.postponed,
            self.admin_ops
                .iter()
                .map(|(kind, (requested, completed))| format!("{completed} of {requested} {kind}s"))
                .collect::<Vec<_>>()
                .join(", ")
        )?;
        writeln!(
            formatter,
            "  {} operations ({} with unknown outcome), {} snapshots, responses by status {:?}",
            self.operations, self.unknown, self.snapshots, self.statuses
        )?;
        writeln!(
            formatter,
            "  {} watch events; worst recovery after the last fault: writable in {:.1} s, fully \
             replicated in {:.1} s",
            self.watch_events,
            self.writable_after.as_secs_f64(),
            self.replicated_after.as_secs_f64()
        )?;
        writeln!(
            formatter,
            "  at least {} steps of space reclamation",
            self.reclaim_steps
        )?;
        write!(formatter, "  {} failures", self.failures.len())?;
        for failure in self.failures.iter().take(20) {
            write!(formatter, "\n    {failure}")?;
        }
        Ok(())
    }
}
