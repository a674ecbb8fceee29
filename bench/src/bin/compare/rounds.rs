//! Measurement loop: runs every case on every system for several rounds.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use holdfast_bench::{RunReport, Target, Workload, run as run_load};
use serde::{Deserialize, Serialize};

use crate::cpu::{CpuUsage, Processes, machine_cpu_time, self_cpu_time};
use crate::supervisor::Supervisor;

/// A system under comparison.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub(crate) enum System {
    /// Holdfast, as built from this repository.
    Holdfast,
    /// etcd, the default reference system.
    Etcd,
    /// Another Holdfast build, for measuring the effect of a change. Selected with `--baseline`.
    #[value(skip)]
    Baseline,
}

impl System {
    /// Systems that Holdfast can be compared with, one at a time.
    pub(crate) const REFERENCES: [Self; 2] = [Self::Etcd, Self::Baseline];
}

/// A running cluster that is ready for load.
pub(crate) struct TestCluster {
    pub(crate) system: System,
    pub(crate) target: Target,
    /// The cluster's processes, by name.
    pub(crate) servers: Processes,
}

/// The result of running one case once on one system.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RunResult {
    pub(crate) system: System,
    /// Round number, starting at 1.
    pub(crate) round: u32,
    pub(crate) report: RunReport,
    /// CPU time (user and system) of the load generator per operation, in microseconds.
    pub(crate) client_cpu_us: f64,
    /// CPU time of each server process per operation, in microseconds.
    pub(crate) server_cpu_us: BTreeMap<String, f64>,
    /// Average number of cores used by everything except the generator and these servers: the idle
    /// other system, and noise.
    pub(crate) other_cores: f64,
}

/// CPU time readings, taken before and after a run.
struct CpuSample {
    at: Instant,
    servers: CpuUsage,
    client: Duration,
    machine: Duration,
}

impl System {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Holdfast => "holdfast",
            Self::Etcd => "etcd",
            Self::Baseline => "baseline",
        }
    }
}

/// Runs all cases and prints each result as it completes.
pub(crate) fn run(
    cases: &[Workload],
    rounds: u32,
    clusters: &[TestCluster],
    supervisor: &Supervisor,
) -> anyhow::Result<Vec<RunResult>> {
    let mut runs = Vec::new();
    for round in 1..=rounds {
        for case in cases {
            for cluster in run_order(clusters, round) {
                supervisor.check()?;
                let run = run_once(case, cluster, round)?;
                println!("{}", format_run(&run));
                runs.push(run);
            }
        }
    }
    Ok(runs)
}

/// Returns the clusters in the order for `round`, rotating which one goes first.
fn run_order(clusters: &[TestCluster], round: u32) -> impl Iterator<Item = &TestCluster> {
    let offset = round as usize - 1;
    (0..clusters.len()).map(move |position| &clusters[(position + offset) % clusters.len()])
}

fn run_once(case: &Workload, cluster: &TestCluster, round: u32) -> anyhow::Result<RunResult> {
    let before = CpuSample::read(cluster)?;
    let report = run_load(case, &cluster.target)?;
    let after = CpuSample::read(cluster)?;

    let servers = after.servers.since(&before.servers);
    let client = after.client.saturating_sub(before.client);
    let benchmark_cpu = client + servers.values().sum::<Duration>();
    let other_cpu = after
        .machine
        .saturating_sub(before.machine)
        .saturating_sub(benchmark_cpu);
    // The CPU time includes the warm-up, so divide by a count that includes it too.
    let per_operation =
        |cpu_time: Duration| cpu_time.as_secs_f64() * 1e6 / report.total_operations.max(1) as f64;
    Ok(RunResult {
        system: cluster.system,
        round,
        client_cpu_us: per_operation(client),
        server_cpu_us: servers
            .into_iter()
            .map(|(name, cpu_time)| (name, per_operation(cpu_time)))
            .collect(),
        other_cores: other_cpu.as_secs_f64() / (after.at - before.at).as_secs_f64(),
        report,
    })
}

impl CpuSample {
    fn read(cluster: &TestCluster) -> anyhow::Result<Self> {
        Ok(Self {
            at: Instant::now(),
            servers: cluster.servers.usage()?,
            client: self_cpu_time()?,
            machine: machine_cpu_time()?,
        })
    }
}

fn format_run(run: &RunResult) -> String {
    let RunResult {
        system,
        round,
        report,
        ..
    } = run;
    let (name, workload, clients) = (system.name(), &report.workload, report.clients);
    let errors = if report.error_count() == 0 {
        String::new()
    } else {
        format!("  errors {:?}", report.errors)
    };
    format!(
        "round {round}  {workload:<9} {clients:>4} clients  {name:<8} {:>8.0} ops/s  p50 {:>7.2} \
         ms  p99 {:>7.2} ms  other cores {:.2}{errors}",
        report.operations_per_second,
        report.latency.p50_us as f64 / 1000.0,
        report.latency.p99_us as f64 / 1000.0,
        run.other_cores,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_order_alternates_between_rounds() {
        let cluster = |system| TestCluster {
            system,
            target: Target::holdfast(["127.0.0.1:1"]).expect("valid address"),
            servers: Processes::default(),
        };
        let clusters = [cluster(System::Holdfast), cluster(System::Etcd)];
        let order_in = |round| {
            run_order(&clusters, round)
                .map(|cluster| cluster.system)
                .collect::<Vec<_>>()
        };
        assert_eq!(order_in(1), [System::Holdfast, System::Etcd]);
        assert_eq!(order_in(2), [System::Etcd, System::Holdfast]);
        assert_eq!(order_in(3), order_in(1));
    }
}
