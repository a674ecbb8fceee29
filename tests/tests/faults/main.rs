//! Jepsen-style fault tests on real processes: `just faults`. A seeded schedule injects faults
//! while clients record a history, which the checkers then verify. Prints the faults and the
//! results. On a failure, exits with status 1 and keeps the histories, logs and data.

mod directed;
mod round;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use holdfast_tests::coordination::SPLIT_KEYS;
use holdfast_tests::degraded::{DegradedTest, Scenario};
use holdfast_tests::link_faults::{End, LinkFault};
use holdfast_tests::nemesis::{Fault, Partition, ScheduledFault, Victim, schedule};
use holdfast_tests::netns_cluster::{DegradedMembers, NetnsCluster, NetnsOptions, network};
use holdfast_tests::workload::ClockMode;
use round::{FaultReport, Round};

/// Duration of the faults in one round, after which the cluster must recover.
const ROUND_DURATION: Duration = Duration::from_secs(75);

/// Injects faults into a cluster and checks the history that its clients observe.
#[derive(Parser)]
struct Args {
    /// Duration of the run, in minutes
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    /// Seed for all random choices [default: a random seed, which is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Number of servers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    servers: u8,
    /// Run three placement members, four stores and two routers instead of servers
    #[arg(long, conflicts_with = "servers")]
    separate_roles: bool,
    /// Number of faults that may be active at the same time
    #[arg(long, default_value_t = 1)]
    concurrent_faults: u8,
    /// Percentage of store responses to routers that are dropped throughout the run
    #[arg(long, default_value_t = 0.0)]
    lost_responses: f32,
    /// Number of worker threads of each store and router
    #[arg(long)]
    threads: Option<usize>,
    /// Additional one-way latency between any two servers
    #[arg(long, value_name = "MS", conflicts_with = "degraded")]
    delay_ms: Option<u64>,
    /// Run the short CI test instead: a fixed list of faults
    #[arg(long)]
    smoke: bool,
    /// Run each check on low disks, slow disks and slow links once instead
    #[arg(long, conflicts_with_all = ["smoke", "separate_roles"])]
    degraded: bool,
    /// Run one round of this scenario instead
    #[arg(long, value_enum, conflicts_with = "smoke")]
    directed: Option<directed::Scenario>,
    /// The `holdfast` binary to test
    #[arg(long, default_value = env!("CARGO_BIN_EXE_holdfast-under-test"))]
    program: PathBuf,
    /// Keep the data even if the run passes
    #[arg(long)]
    keep: bool,
}

impl Args {
    fn cluster_options(&self) -> NetnsOptions {
        NetnsOptions {
            servers: (!self.separate_roles).then_some(self.servers.into()),
            failpoints: format!("answer-lost={}%return", self.lost_responses),
            threads: self.threads,
            delay: self.delay_ms.map(Duration::from_millis),
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let result = network::enter_namespaces().and_then(|()| {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(run(&args))
    });
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("faults: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns true if the run passed.
async fn run(args: &Args) -> anyhow::Result<bool> {
    let seed = args
        .seed
        .unwrap_or_else(|| rand::random_range(0..1_000_000));
    println!("seed {seed}");
    if let Some(scenario) = args.directed {
        return directed::run(scenario, args, seed).await;
    }
    if args.degraded {
        return run_degraded(args, seed).await;
    }
    if args.smoke {
        return run_smoke_test(args, seed).await;
    }
    let dir = create_run_dir(&format!("{seed}"))?;
    let mut cluster = NetnsCluster::start(&args.program, &dir, args.cluster_options()).await?;
    let started = Instant::now();
    let mut total = FaultReport::default();
    let mut number = 0;
    // Each round also gets the next two link faults. The seed selects the first pair, so that short
    // runs cover different ones.
    let link_faults = LinkFault::all();
    let first = seed as usize % link_faults.len();
    let mut link_faults = link_faults.chunks(2).cycle().skip(first);
    while started.elapsed() < Duration::from_secs(60 * args.minutes) {
        number += 1;
        let faults = schedule(
            seed + number,
            ROUND_DURATION.as_millis() as u64,
            args.concurrent_faults,
        );
        let faults = after_disk_loss(faults, seed + number, args);
        let round = Round {
            number,
            seed: seed + number,
            faults: &faults,
            link_faults: link_faults.next().unwrap_or_default(),
            admin_ops: true,
            clocks: ClockMode::Skewed,
            think_time: Duration::ZERO,
            with_watchers: true,
        };
        total.merge(round.run(&mut cluster).await);
        if !total.failures.is_empty() {
            break;
        }
    }
    // A run of four or more rounds must also have exercised space reclamation, which rewrites the
    // stores' files without their dead values.
    if number >= 4 && total.reclaim_steps == 0 {
        total
            .failures
            .push("no store reclaimed any space".to_owned());
    }
    finish_run(cluster, &total, args.keep, started.elapsed())
}

/// Puts a rollback or a wipe of one disk before `faults`, which then interfere with the rebuild.
/// Consecutive values of `turn` cycle through the kinds.
fn after_disk_loss(mut faults: Vec<ScheduledFault>, turn: u64, args: &Args) -> Vec<ScheduledFault> {
    let fault = match turn % 4 {
        0 => Fault::DiskRollback(Victim::PlacementLeader),
        // A separate placement member does not replace itself.
        1 if !args.separate_roles => Fault::Wipe(Victim::PlacementLeader),
        2 => Fault::DiskRollback(Victim::Leader(turn as usize)),
        _ => Fault::Wipe(Victim::Sequencer),
    };
    // The disk loss takes the first 3 s, and the other faults start 3 s after it at the earliest.
    faults.iter_mut().for_each(|fault| fault.at_ms += 6_000);
    faults.insert(
        0,
        ScheduledFault {
            at_ms: 0,
            duration_ms: 3_000,
            fault,
        },
    );
    faults
}

/// Runs one round with a fixed sequence of faults.
async fn run_smoke_test(args: &Args, seed: u64) -> anyhow::Result<bool> {
    // Each fault, and its duration in milliseconds.
    let mut kinds = vec![
        (Fault::Partition(Partition::IsolateLeader(0)), 4_000),
        (Fault::Partition(Partition::DropFromLeader(1)), 4_000),
        (Fault::Partition(Partition::DropToLeader(2)), 4_000),
        (Fault::Kill(Victim::Leader(3)), 2_000),
        (Fault::Stop(Victim::Leader(0)), 3_000),
        (Fault::Stop(Victim::Router(1)), 1_000),
        (Fault::Kill(Victim::Sequencer), 1_000),
        (
            Fault::Partition(Partition::IsolateSequencerWithRouter(1)),
            // Long enough that the router must report that it is not ready.
            9_000,
        ),
        (Fault::Pause(Victim::Leader(4)), 2_000),
        (Fault::Partition(Partition::IsolatePlacement), 4_000),
    ];
    if args.separate_roles {
        // A server runs all roles, so there a fault of its store also hits its placement member and
        // its router. Separate roles need these additional faults for that.
        kinds.insert(0, (Fault::DiskRollback(Victim::PlacementLeader), 2_000));
        kinds.push((
            Fault::Partition(Partition::IsolateLeaderWithRouter(0)),
            4_000,
        ));
    }

    // Disk losses come last: until one of three servers is rebuilt, every other fault stops the
    // whole cluster. The wipe must hit the same disk, which may not have been rebuilt by then.
    kinds.push((Fault::DiskRollback(Victim::Store(0)), 4_000));
    kinds.push((Fault::Wipe(Victim::Store(0)), 500));

    let mut at_ms = 2_000;
    let faults = kinds.into_iter().map(|(fault, duration_ms)| {
        let scheduled = ScheduledFault {
            at_ms,
            duration_ms,
            fault,
        };
        // A process needs time to detect its rollback and to rejoin.
        let is_rollback = matches!(fault, Fault::DiskRollback(_));
        at_ms += duration_ms + if is_rollback { 8_000 } else { 2_000 };
        scheduled
    });
    let faults = Vec::from_iter(faults);

    let dir = create_run_dir(&format!("{seed}-smoke"))?;
    let mut cluster = NetnsCluster::start(&args.program, &dir, args.cluster_options()).await?;
    let started = Instant::now();
    let round = Round {
        number: 1,
        seed,
        faults: &faults,
        link_faults: &[LinkFault::NoInbound(End::Sequencer)],
        admin_ops: true,
        clocks: ClockMode::Synchronized,
        // An unoptimized build that saturates the CPUs misses the time limits for recovery.
        think_time: Duration::from_millis(200),
        with_watchers: true,
    };
    let report = round.run(&mut cluster).await;
    finish_run(cluster, &report, args.keep, started.elapsed())
}

/// Runs each scenario with degraded machines on a new cluster.
async fn run_degraded(args: &Args, seed: u64) -> anyhow::Result<bool> {
    let mut passed = true;
    for (number, scenario) in Scenario::ALL.into_iter().enumerate() {
        println!("{scenario:?}");
        let dir = create_run_dir(&format!("{seed}-degraded-{number}"))?;
        let mut cluster = NetnsCluster::start(&args.program, &dir, args.cluster_options()).await?;
        for key in SPLIT_KEYS {
            cluster.admin().split(key).await?;
        }

        let started = Instant::now();
        let test = DegradedTest {
            admins: &cluster.admins(),
            routers: &cluster.router_urls(),
            machines: DegradedMembers::new(&mut cluster),
        };
        let mut report = FaultReport::default();
        if let Err(error) = test.run(scenario).await {
            report.failures.push(format!("progress: {error:#}"));
        }
        report.failures.extend(cluster.log_errors());
        passed &= finish_run(cluster, &report, args.keep, started.elapsed())?;
    }
    Ok(passed)
}

/// Creates an empty directory for a run.
fn create_run_dir(name: &str) -> anyhow::Result<PathBuf> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("faults-{name}"));
    if dir.exists() {
        std::fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    std::fs::create_dir_all(&dir)?;
    Ok(dir)
}

/// Prints the report and keeps the artifacts if the run failed or `keep` is set. Returns true if
/// the run passed.
fn finish_run(
    cluster: NetnsCluster,
    report: &FaultReport,
    keep: bool,
    elapsed: Duration,
) -> anyhow::Result<bool> {
    let dir = cluster.dir().to_owned();
    println!("{:.1} minutes: {report}", elapsed.as_secs_f64() / 60.0);
    let passed = report.failures.is_empty();
    if passed && !keep {
        drop(cluster);
        std::fs::remove_dir_all(&dir)?;
    } else {
        cluster.save_data(&dir.join("kept"))?;
        println!("artifacts kept in {}", dir.display());
    }
    Ok(passed)
}
