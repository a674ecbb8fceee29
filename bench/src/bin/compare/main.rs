//! `compare`: benchmarks Holdfast against etcd, or two Holdfast builds against each other, on one
//! machine with the same load generator.
//!
//! Starts three members of each system on loopback ports. Both store their data in one scratch
//! directory, and therefore on the same disk. Loads the same keys into both, then runs every case
//! against each system for several rounds. The order alternates between rounds, so that drift in
//! the machine's speed favors neither. On any exit, the program stops all processes that it started
//! and removes the scratch directory.
//!
//! * [`supervisor`]: starts and stops child processes.
//! * [`binaries`]: locates the binaries of both systems.
//! * [`etcd_cluster`], [`holdfast_cluster`]: start and prepare each cluster.
//! * [`rounds`]: runs the measurements. [`cpu`]: CPU time per process.
//! * [`summary`]: medians, spread and ratio. [`host`]: machine description. [`results`]: the JSON
//!   file that holds both.
//! * [`report`]: renders result files as a table and, with [`chart`], as an SVG chart.

#![forbid(unsafe_code)]

mod binaries;
mod chart;
mod cpu;
mod etcd_cluster;
mod holdfast_cluster;
mod host;
mod report;
mod results;
mod rounds;
mod summary;
mod supervisor;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use clap::{Parser, Subcommand};
use holdfast_bench::{EtcdTarget, Target, Workload, WorkloadKind, load};

use crate::cpu::Processes;
use crate::holdfast_cluster::HoldfastCluster;
use crate::host::HostInfo;
use crate::report::ReportArgs;
use crate::results::{ComparisonResults, DEFAULT_VALUE_BYTES};
use crate::rounds::{System, TestCluster};
use crate::summary::Summary;
use crate::supervisor::Supervisor;

/// Benchmark Holdfast against etcd, or against another Holdfast build
#[derive(Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<CompareCommand>,
    /// Workloads, with the same names as in `holdfast bench`; with --holdfast-grpc, also
    /// watch:WATCHERS, fanout:WATCHERS and leases:LEASES
    #[arg(long, value_delimiter = ',', default_value = "put,get,mixed")]
    cases: Vec<WorkloadKind>,
    /// Numbers of concurrent clients; each number is a separate case
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<usize>,
    /// Number of ranges to split Holdfast's key space into; leaders are spread over the stores
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1000))]
    ranges: u32,
    /// Measurement duration of each run, in seconds
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Warm-up before each measurement, in seconds
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=3600))]
    warm_up: u64,
    /// Seconds of PUT load from 256 clients on each system before the first measurement, to reach
    /// steady state (log recycling, compaction)
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=3600))]
    precondition: u64,
    /// Number of runs of each case on each system
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Value size, in bytes
    #[arg(long, default_value_t = DEFAULT_VALUE_BYTES)]
    value_size: usize,
    /// Run an open loop at this total rate, in operations per second; latency is measured from each
    /// request's scheduled time [default: closed loop]
    #[arg(long)]
    rate: Option<f64>,
    /// Number of keys
    #[arg(long, default_value_t = 50_000)]
    keys: u64,
    /// Number of load generator threads
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Systems to measure [default: both]
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<System>,
    /// Another Holdfast binary to compare against instead of etcd
    #[arg(long, value_name = "PATH", conflicts_with = "systems")]
    baseline: Option<PathBuf>,
    /// Number of ranges for the baseline, to measure the cost of the range count [default: same as
    /// --ranges]
    #[arg(long, requires = "baseline", value_parser = clap::value_parser!(u32).range(1..=1000))]
    baseline_ranges: Option<u32>,
    /// Path to the etcd binary [default: `etcd` on PATH]
    #[arg(long, env = "ETCD_BIN", value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Clients per connection to etcd
    #[arg(long, default_value_t = 256)]
    etcd_clients_per_connection: usize,
    /// Clients per HTTP/2 connection to Holdfast; 1 gives each client its own HTTP/1.1 connection
    #[arg(long, default_value_t = 64, value_parser = holdfast_bench::parse_clients_per_connection)]
    holdfast_clients_per_connection: usize,
    /// Drive Holdfast through its etcd API, with the same gRPC client and connections as etcd
    #[arg(long, conflicts_with = "holdfast_clients_per_connection")]
    holdfast_grpc: bool,
    /// Path to the Holdfast binary [default: `holdfast` in the same directory as this binary]
    #[arg(long, env = "HOLDFAST_BIN", value_name = "PATH")]
    holdfast: Option<PathBuf>,
    /// First of the 100 consecutive ports that Holdfast uses; 0 chooses free ports
    #[arg(long, default_value_t = 0)]
    base_port: u16,
    /// The same for the baseline; Holdfast 0.1 does not accept 0
    #[arg(long, default_value_t = 9400)]
    baseline_base_port: u16,
    /// Parent of the scratch directory; both systems fsync to its disk [default: the system temp
    /// directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also write the results, including each run's report, to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Build name to record in the results [default: the current git commit]
    #[arg(long, value_name = "NAME")]
    build: Option<String>,
    /// Cargo profile that Holdfast was built with [default: inferred from the program's directory]
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
}

/// Subcommands that run instead of the benchmark.
#[derive(Subcommand)]
enum CompareCommand {
    Report(ReportArgs),
}

/// Same allocator as `holdfast bench`, used by the clients of both systems.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(CompareCommand::Report(report)) = &args.command {
        return report.run();
    }
    let cases = args.cases()?;
    let supervisor = Supervisor::new(&args.dir.clone().unwrap_or_else(std::env::temp_dir))?;
    supervisor.stop_on_signal()?;
    let result = compare(args, &cases, &supervisor);
    supervisor.stop();
    result
}

fn compare(args: &Args, cases: &[Workload], supervisor: &Supervisor) -> anyhow::Result<()> {
    let host = HostInfo::describe(supervisor.scratch())?;
    let build = args.describe_build();
    println!("{build}: {host}");

    let clusters = start(args, supervisor)?;
    for cluster in &clusters {
        let load_report = load(
            &Workload {
                clients: 64,
                ..cases[0].clone()
            },
            &cluster.target,
        )?;
        println!(
            "{}: loaded {} keys in {:.1} s",
            cluster.system.name(),
            load_report.keys,
            load_report.seconds
        );
        if let Some(workload) = args.precondition_workload(&cases[0]) {
            let report = holdfast_bench::run(&workload, &cluster.target)?;
            println!(
                "{}: preconditioned with {} PUTs",
                cluster.system.name(),
                report.total_operations
            );
        }
    }

    let runs = rounds::run(cases, args.rounds, &clusters, supervisor)?;
    let summary = Summary::from_runs(&runs);
    println!(
        "\n{}\n\nCPU time, µs per operation\n{}",
        summary.throughput_table(),
        summary.cpu_table()
    );

    if let Some(file) = &args.json {
        let results = ComparisonResults {
            date: time::OffsetDateTime::now_utc().date().to_string(),
            build,
            host,
            ranges: args.ranges,
            baseline_ranges: args.baseline_ranges,
            value_bytes: Some(args.value_size).filter(|bytes| *bytes != DEFAULT_VALUE_BYTES),
            rate: args.rate,
            summary,
            runs,
        };
        results.write(file)?;
    }
    Ok(())
}

/// Starts the selected systems and prepares them for load.
#[tokio::main(flavor = "current_thread")]
async fn start(args: &Args, supervisor: &Supervisor) -> anyhow::Result<Vec<TestCluster>> {
    let mut clusters = Vec::new();
    for system in args.systems() {
        let (url, servers) = if system == System::Etcd {
            etcd_cluster::start(supervisor, &binaries::etcd(args.etcd.as_deref())?).await?
        } else {
            start_holdfast(system, args, supervisor).await?
        };

        let target = if system == System::Etcd || args.holdfast_grpc {
            let clients = args.etcd_clients_per_connection;
            Target::Etcd(EtcdTarget::new(&url)?.with_clients_per_connection(clients))
        } else {
            Target::holdfast([url])?
                .with_clients_per_connection(args.holdfast_clients_per_connection)
        };
        clusters.push(TestCluster {
            system,
            target,
            servers,
        });
    }
    Ok(clusters)
}

/// Starts Holdfast or the baseline, and returns the router's URL and the processes.
async fn start_holdfast(
    system: System,
    args: &Args,
    supervisor: &Supervisor,
) -> anyhow::Result<(String, Processes)> {
    let (program, base_port, ranges) = match system {
        System::Baseline => (
            &args.baseline,
            args.baseline_base_port,
            args.baseline_ranges,
        ),
        _ => (&args.holdfast, args.base_port, None),
    };
    let (name, program) = (system.name(), binaries::holdfast(program.as_deref())?);
    let cluster = HoldfastCluster::start(name, supervisor, &program, base_port).await?;

    let ranges = ranges.unwrap_or(args.ranges);
    let leaders = cluster.split_and_spread(args.keys, ranges).await?;
    let router = cluster.url("router")?.to_owned();
    println!("{name}: router at {router}; leaders by store: {leaders:?}");
    Ok((router, cluster.into_processes()))
}

impl Args {
    /// The commit and Cargo profile of the measured binary, such as `0fef4f8 (dist profile)`.
    fn describe_build(&self) -> String {
        let commit = self.build.clone().unwrap_or_else(results::current_commit);
        // A run with `--systems etcd` needs no Holdfast binary, so a missing one is no error here.
        let program = binaries::holdfast(self.holdfast.as_deref()).unwrap_or_default();
        let profile = self
            .profile
            .as_deref()
            .unwrap_or(binaries::profile(&program));
        format!("{commit} ({profile} profile)")
    }

    /// Returns the systems selected with `--systems`, or by default Holdfast and its reference
    /// system.
    fn systems(&self) -> Vec<System> {
        match (&self.systems[..], &self.baseline) {
            ([], Some(_)) => vec![System::Holdfast, System::Baseline],
            ([], None) => vec![System::Holdfast, System::Etcd],
            (configured, _) => configured.to_vec(),
        }
    }

    /// Returns the preconditioning workload over the keys of `case`, if enabled.
    fn precondition_workload(&self, case: &Workload) -> Option<Workload> {
        (self.precondition > 0).then(|| Workload {
            kind: WorkloadKind::Put,
            clients: 256,
            rate: None,
            duration: Duration::from_secs(self.precondition),
            ..case.clone()
        })
    }

    /// Returns every combination of workload and client count. Validates them before any process is
    /// started.
    fn cases(&self) -> anyhow::Result<Vec<Workload>> {
        let mut cases = Vec::new();
        for kind in &self.cases {
            if matches!(kind, WorkloadKind::Stream(..)) && !self.holdfast_grpc {
                bail!("{kind} requires --holdfast-grpc");
            }
            for clients in &self.clients {
                let workload = Workload {
                    clients: *clients,
                    threads: self.threads.min(*clients),
                    duration: Duration::from_secs(self.seconds),
                    warm_up: Duration::from_secs(self.warm_up),
                    value_bytes: self.value_size,
                    keys: self.keys,
                    rate: self.rate,
                    ..Workload::new(*kind)
                };
                workload.validate()?;
                cases.push(workload);
            }
        }
        if cases.is_empty() {
            bail!("nothing to measure: specify at least one case and one client count");
        }
        Ok(cases)
    }
}
