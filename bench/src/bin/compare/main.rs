//! `compare`: runs the scorecard on Holdfast and etcd, or on two Holdfast builds, on one machine
//! with the same client.
//!
//! Starts three members of each system on loopback ports, with default settings. Both store their
//! data in one scratch directory, and therefore on the same disk. Loads the same objects into both,
//! then runs each row for several rounds. The order of the systems alternates between rounds, so
//! that drift in the machine's speed favors neither. On any exit, the program stops all processes
//! that it started and removes the scratch directory.
//!
//! * [`supervisor`]: starts and stops child processes. [`binaries`] locates their programs.
//! * [`etcd_cluster`], [`holdfast_cluster`]: start and prepare each cluster.
//! * [`workloads`]: the rows and their checks, built from [`requests`].
//! * [`rounds`]: measures one round. [`usage`]: CPU time, disk writes and Raft entries.
//! * [`report`]: the table of results. [`host`]: the machine description.

#![forbid(unsafe_code)]

mod binaries;
mod etcd_cluster;
mod holdfast_cluster;
mod host;
mod report;
mod requests;
mod rounds;
mod supervisor;
mod usage;
mod workloads;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use serde_json::{Value, json};

use crate::holdfast_cluster::HoldfastCluster;
use crate::host::HostInfo;
use crate::report::RowResult;
use crate::rounds::{Measurement, Round};
use crate::supervisor::Supervisor;
use crate::usage::Servers;
use crate::workloads::{ROWS, Workload};

/// Benchmark Holdfast against etcd, or against another Holdfast build. The servers inherit the
/// environment.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Rows to run [default: all]
    #[arg(long, value_delimiter = ',', value_parser = ROWS.map(|(name, ..)| name))]
    rows: Vec<String>,
    /// Number of clients [default: depends on the row]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: Option<u16>,
    /// Spread the connections over all members of each system, instead of using its leader
    #[arg(long)]
    spread: bool,
    /// Run Holdfast's roles as separate processes, with one router, instead of three servers
    #[arg(long)]
    separate: bool,
    /// Number of ranges that Holdfast starts with
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    ranges: u32,
    /// Changes to Holdfast's live settings, as for PATCH /v1/config
    #[arg(long, value_name = "JSON", value_parser = |text: &str| text.parse::<Value>())]
    config: Option<Value>,
    /// Measured time of each round, in seconds
    #[arg(long, default_value = "2.5", value_parser = parse_seconds)]
    seconds: Duration,
    /// Warm-up of each round, in seconds
    #[arg(long, default_value = "0.5", value_parser = parse_seconds)]
    warm_up: Duration,
    /// Number of rounds of each row on each system
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Number of objects
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u32).range(1000..))]
    objects: u32,
    /// Path to the Holdfast binary [default: `holdfast` in the same directory as this binary]
    #[arg(long, env = "HOLDFAST", value_name = "PATH")]
    holdfast: Option<PathBuf>,
    /// Path to the etcd binary [default: `etcd` on PATH]
    #[arg(long, env = "ETCD_BIN", value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Measure only Holdfast
    #[arg(long, conflicts_with = "baseline")]
    alone: bool,
    /// A Holdfast binary to compare against instead of etcd
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Number of ranges that the baseline starts with [default: same as --ranges]
    #[arg(long, requires = "baseline", value_parser = clap::value_parser!(u32).range(1..=1000))]
    baseline_ranges: Option<u32>,
    /// Like --separate, for the baseline
    #[arg(long, requires = "baseline")]
    baseline_separate: bool,
    /// An environment variable for the baseline only (repeatable)
    #[arg(long, requires = "baseline", value_name = "NAME=VALUE")]
    baseline_env: Vec<String>,
    /// First of Holdfast's 100 ports, which the baseline's follow [default: free ports]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    base_port: Option<u16>,
    /// Parent of the scratch directory; both systems fsync to its disk [default: the system temp
    /// directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also write the results of every round to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn parse_seconds(text: &str) -> Result<Duration> {
    let seconds = text.parse()?;
    ensure!((0.0..=3600.0).contains(&seconds), "must be from 0 to 3600");
    Ok(Duration::from_secs_f64(seconds))
}

/// Same allocator as `holdfast bench`, used by the clients of both systems.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<()> {
    let args = Args::parse();
    let supervisor = Supervisor::new(&args.dir.clone().unwrap_or_else(std::env::temp_dir))?;
    supervisor.stop_on_signal()?;
    let result = compare(&args, &supervisor);
    supervisor.stop();
    result
}

#[tokio::main(flavor = "current_thread")]
async fn compare(args: &Args, supervisor: &Supervisor) -> Result<()> {
    let host = HostInfo::describe(supervisor.scratch())?;
    let objects = args.objects as usize;
    let systems = start(args, supervisor).await?;
    for system in &systems {
        let mut apis = rounds::connect(&system.urls(args, supervisor).await?, 1).await?;
        workloads::load_objects(&mut apis[0], objects).await?;
    }

    let mut rows = Vec::new();
    for (name, workload, clients) in ROWS {
        if !args.rows.is_empty() && !args.rows.iter().any(|row| row == name) {
            continue;
        }
        let clients = args.clients.map_or(clients, usize::from);
        let mut results = Vec::from_iter(systems.iter().map(|_| Vec::new()));
        for number in 0..usize::from(args.rounds) {
            for index in (0..systems.len()).map(|turn| (number + turn) % systems.len()) {
                let round = Round {
                    name: format!("{name}.{}", number + 1),
                    workload,
                    clients,
                    objects,
                    window: args.warm_up..args.warm_up + args.seconds,
                };
                results[index].push(systems[index].measure(round, args, supervisor).await?);
            }
        }
        rows.push(RowResult {
            name,
            workload,
            clients,
            systems: results,
        });
    }

    let mut builds = Vec::new();
    for system in &systems {
        builds.push(match &system.holdfast {
            Some(cluster) => format!(
                "{}, ranges at the end: {}",
                system.build,
                cluster.healthy_ranges(1).await?
            ),
            None => system.build.clone(),
        });
    }
    print!(
        "{host}\n{}\n\n{}",
        builds.join(" / "),
        report::render(&rows)
    );
    if let Some(file) = &args.json {
        let results = json!({"host": host, "systems": builds, "rows": rows});
        std::fs::write(file, format!("{results}\n"))
            .with_context(|| format!("cannot write {}", file.display()))?;
    }

    let errors: u64 = rows.iter().map(RowResult::errors).sum();
    ensure!(errors == 0, "{errors} operations or checks failed");
    Ok(())
}

/// A running cluster.
struct System<'a> {
    name: &'static str,
    build: String,
    servers: Servers,
    /// `None` for etcd.
    holdfast: Option<HoldfastCluster<'a>>,
}

/// Starts Holdfast, and then the system that it is compared with.
async fn start<'a>(args: &Args, supervisor: &'a Supervisor) -> Result<Vec<System<'a>>> {
    let start_holdfast = async |name, path, env: &[String], port_offset: u16, ranges, separate| {
        let program = binaries::holdfast(path)?;
        let env: Option<Vec<_>> = env.iter().map(|it| it.split_once('=')).collect();
        let env = env.context("expected NAME=VALUE")?;
        let command = || {
            let mut command = Command::new(&program);
            command.envs(env.clone());
            command
        };

        let port = args.base_port.map_or(0, |port| port + port_offset);
        let (layout, cluster) = if separate {
            let cluster = HoldfastCluster::start_separate(name, supervisor, command(), port);
            ("separate processes", cluster.await?)
        } else {
            let cluster = HoldfastCluster::start_servers(name, supervisor, command, port);
            ("three servers", cluster.await?)
        };
        cluster.prepare(args.config.clone(), ranges).await?;

        let version = binaries::version(&program)?;
        let profile = binaries::profile(&program);
        anyhow::Ok(System {
            name,
            build: format!("{version}, {profile} profile, {layout}"),
            servers: cluster.servers(),
            holdfast: Some(cluster),
        })
    };

    let path = args.holdfast.as_deref();
    let mut systems =
        vec![start_holdfast("holdfast", path, &[], 0, args.ranges, args.separate).await?];
    if let path @ Some(_) = args.baseline.as_deref() {
        let ranges = args.baseline_ranges.unwrap_or(args.ranges);
        let env = &args.baseline_env;
        let separate = args.baseline_separate;
        systems.push(start_holdfast("baseline", path, env, 100, ranges, separate).await?);
    } else if !args.alone {
        let program = binaries::etcd(args.etcd.as_deref())?;
        systems.push(System {
            name: "etcd",
            build: binaries::version(&program)?,
            servers: etcd_cluster::start(supervisor, &program)?,
            holdfast: None,
        });
    }
    Ok(systems)
}

impl System<'_> {
    /// Returns the URLs for the clients: by default that of the current leader, which saves a hop.
    async fn urls(&self, args: &Args, supervisor: &Supervisor) -> Result<Vec<String>> {
        let leader = || etcd_cluster::agreed_leader(&self.servers.replica_urls);
        let (leader, all) = match &self.holdfast {
            Some(cluster) => (cluster.leader_url().await?, cluster.urls("router")),
            None => (
                supervisor.retry(leader).await?,
                self.servers.replica_urls.clone(),
            ),
        };
        let others = all.into_iter().filter(|url| args.spread && *url != leader);
        Ok(std::iter::once(leader.clone()).chain(others).collect())
    }

    /// Runs a round and prints its result.
    async fn measure(
        &self,
        mut round: Round,
        args: &Args,
        supervisor: &Supervisor,
    ) -> Result<Measurement> {
        supervisor.check()?;
        if round.workload == Workload::HttpPut && self.holdfast.is_none() {
            round.workload = Workload::Put;
        }

        let urls = self.urls(args, supervisor).await?;
        let result = round.measure(&urls, &self.servers).await;
        let result = result.with_context(|| format!("{} on {}", round.name, self.name))?;
        eprintln!(
            " {:<8} {:>7.0} ops/s  p50 {:>7.2} ms  other cores {:.2}",
            self.name, result.operations_per_second, result.p50_ms, result.other_cores
        );
        for (message, count) in &result.errors {
            eprintln!("  {count} errors: {message}");
        }
        Ok(result)
    }
}
