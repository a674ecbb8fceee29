//! Deterministic simulation testing: runs the real placement driver, store and router code on
//! simulated machines in a single thread.
//!
//! Each seed runs in its own process, and all randomness in that process derives from the seed
//! (`random.c`), so a failing seed fails again when replayed. By default the test checks the
//! budgets of round trips, runs a few seeds under a light load and repeats one to check
//! determinism; `just sim --seeds N` runs more.
//!
//! A *directed schedule* is a fixed interleaving that random faults rarely produce. A *crash point*
//! is a marked step in the code at which a process can be crashed. The *fingerprint* is a hash of a
//! run, which must be the same whenever its seed is repeated.

mod cluster;
mod degraded;
mod directed;
mod fault_schedule;
mod ingest;
mod invariants;
mod layout;
mod links;
mod load;
mod rollback;
mod rules;
mod run;
mod scenario;
mod snapshots;
mod upgrade;
mod users;
mod zones;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::parser::ValueSource;
use clap::{CommandFactory, Parser, ValueEnum};
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_tests::machine::LogPrefix;
use parking_lot::Mutex;

use crate::fault_schedule::FaultOptions;
use crate::layout::Layout;

/// The longest runs wait a minute for the stores to be fit to lead after the faults, and again
/// before each of four broken links. They take about 400 simulated seconds.
const DEFAULT_TIMEOUT_SECONDS: u64 = 480;

/// The pause of each client between two operations under `cargo test`. The cost of a run grows with
/// the number of requests.
const LIGHT_LOAD_THINK_MS: u64 = 80;

/// Simulates a cluster in a single thread, injects faults and checks invariants.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Run only this seed and show its output
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// Number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 3)]
    seeds: u64,
    /// First seed to run
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
    /// Processes of the cluster [default: chosen by the seed]
    #[arg(long, value_enum, conflicts_with = "directed")]
    layout: Option<Layout>,
    /// Pause of each client between two operations [default: 0 with --seed or --seeds, else 80]
    #[arg(long, value_name = "MS")]
    think_ms: Option<u64>,
    /// Simulated time after which a run fails, and its history so far is checked
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TIMEOUT_SECONDS)]
    timeout: u64,
    /// Crash processes at this crash point, and then at others while they recover
    #[arg(long, value_name = "STEP", value_parser = parse_step)]
    crash_at: Option<CrashPoint>,
    /// Crash processes at least N times at every crash point, using at most --seeds runs per crash
    /// point
    #[arg(long, value_name = "N", conflicts_with_all = ["seed", "crash_at"])]
    crash_points: Option<usize>,
    /// Run the directed schedules instead of random clients and faults
    #[arg(long)]
    directed: bool,
    /// Select the directed schedules for leases and span locks
    #[arg(long, requires = "directed")]
    leases: bool,
    /// Run only the checks on low disks, slow disks or slow links, which the seed selects
    #[arg(long, conflicts_with = "directed")]
    degraded: bool,
    /// Run a rolling upgrade, with crashes and rollbacks while it is finalized
    #[arg(long, conflicts_with_all = ["directed", "degraded", "wipe_store"])]
    upgrade: bool,
    /// Count round trips and fsyncs in three zones, and run the schedules for local reads
    #[arg(long, conflicts_with_all = ["directed", "degraded", "upgrade", "layout"])]
    zones: bool,
    /// Additional one-way latency between any two servers
    #[arg(long, value_name = "MS", conflicts_with_all = ["directed", "zones"])]
    delay_ms: Option<u64>,
    /// Replace process kills with power loss
    #[arg(long)]
    power_loss_only: bool,
    /// Erase one store's disks after the other faults end; the store must be rebuilt
    #[arg(long)]
    wipe_store: bool,
    /// Log filter for the simulated machines, in RUST_LOG syntax
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Set in the child process that runs the simulation
    #[arg(long, hide = true)]
    child: bool,
    /// Ignored: arguments that cargo passes to every test
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    _rest: Vec<String>,
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    let seeds_source = Args::command().get_matches().value_source("seeds");
    let is_default = args.seed.is_none() && seeds_source == Some(ValueSource::DefaultValue);
    if is_default {
        args.think_ms.get_or_insert(LIGHT_LOAD_THINK_MS);
    }

    let result = match (args.child, args.seed) {
        (true, Some(seed)) => run_in_process(seed, &args),
        (_, Some(seed)) => run_single_seed(seed, &args),
        (_, None) if args.crash_points.is_some() => run_crash_points(&args),
        (_, None) if args.zones => run_single_seed(args.from, &args),
        (_, None) if is_default && !(args.directed || args.degraded || args.upgrade) => {
            run_default(&args)
        }
        (_, None) => run_seeds(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs what `cargo test` runs.
fn run_default(args: &Args) -> anyhow::Result<()> {
    let zones = Args::parse_from(["sim", "--zones"]);
    run_single_seed(zones.from, &zones)?;
    run_seeds(args)
}

/// Runs one seed in this process.
fn run_in_process(seed: u64, args: &Args) -> anyhow::Result<()> {
    // Installed even when logging is off, because the subscriber draws from the shared random
    // source.
    tracing_subscriber::fmt()
        .with_env_filter(args.log.as_deref().unwrap_or("off"))
        .with_timer(LogPrefix)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let _failpoints = fail::FailScenario::setup();
    let root_dir = scratch_dir(seed)?;

    // The directed schedules break the links between single roles, so each role needs its own
    // process.
    let layout = match args.directed {
        true => Layout::SeparateRoles,
        false if args.zones => Layout::ThreeServers,
        false if args.degraded => args.layout.unwrap_or(Layout::ThreeServers),
        false => args.layout.unwrap_or(Layout::for_seed(seed)),
    };
    let is_upgrade_step = |step| upgrade::STEPS.contains(&step);
    // The seed also selects variants: every fourth runs history GC, and every seventh wipes a store
    // if the layout has servers.
    let options = FaultOptions {
        upgrade: args.upgrade || args.crash_at.is_some_and(is_upgrade_step),
        crash_at: args.crash_at,
        directed: args.directed,
        leases: args.leases,
        degraded: args.degraded,
        zones: args.zones,
        delay: Duration::from_millis(args.delay_ms.unwrap_or(0)),
        collects_history: seed.is_multiple_of(4),
        power_loss_only: args.power_loss_only,
        wipe_store: args.wipe_store || (layout.has_servers() && seed.is_multiple_of(7)),
        layout,
        think_time: Duration::from_millis(args.think_ms.unwrap_or(0)),
        rollback: rollback::victim(seed).filter(|_| !args.wipe_store),
    };
    let report = run::run_seed(seed, &root_dir, options, args.timeout);
    let _ = std::fs::remove_dir_all(&root_dir);
    let report = report?;
    if args.log.is_some() {
        report
            .faults
            .iter()
            .for_each(|fault| eprintln!("  {fault}"));
    }
    println!("{:016x} {}", report.fingerprint, report.stats);
    if args.crash_at.is_some() {
        println!("crashes {}", report.crashes);
    }
    for violation in report.violations.iter().take(20) {
        println!("    {violation}");
    }
    ensure!(
        report.violations.is_empty(),
        "seed {seed}: {} violations",
        report.violations.len()
    );
    Ok(())
}

/// Creates an empty scratch directory for this seed and process, in memory if possible.
fn scratch_dir(seed: u64) -> anyhow::Result<PathBuf> {
    let shm = Path::new("/dev/shm");
    let root = if shm.is_dir() {
        shm.to_owned()
    } else {
        std::env::temp_dir()
    };
    let root_dir = root.join(format!("holdfast-sim-{seed}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&root_dir);
    std::fs::create_dir_all(&root_dir)?;
    Ok(root_dir)
}

/// Runs one seed in a child process that inherits stdout and stderr.
fn run_single_seed(seed: u64, args: &Args) -> anyhow::Result<()> {
    let status = child_command(seed, args)?.status()?;
    ensure!(status.success(), "seed {seed} failed");
    Ok(())
}

/// Calls `run` for each job, on one thread per core. Returns the results in the order of the jobs.
fn in_parallel<J: Sync, T: Send>(
    jobs: &[J],
    run: impl Fn(&J) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    // The threads would otherwise race to build the library.
    build_random_library()?;

    let queue = Mutex::new(jobs.iter().enumerate());
    let next_job = || queue.lock().next();
    let results = Mutex::new(BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((index, job)) = next_job() {
                    let result = run(job);
                    results.lock().insert(index, result);
                }
            });
        }
    });
    results.into_inner().into_values().collect()
}

/// Runs all seeds, and repeats the first to check determinism.
fn run_seeds(args: &Args) -> anyhow::Result<()> {
    let started = Instant::now();
    let seeds = args.from..args.from + args.seeds;
    let jobs = Vec::from_iter(seeds.clone().chain([args.from]));
    let outputs = in_parallel(&jobs, |seed| {
        let started = Instant::now();
        let output = child_command(*seed, args)?.output()?;
        let mut text = String::from_utf8_lossy(&output.stdout);
        if !output.status.success() {
            text += String::from_utf8_lossy(&output.stderr);
        }
        print!("seed {seed} in {:.0?}: {text}", started.elapsed());
        Ok(output)
    })?;

    let failures = seeds
        .zip(&outputs)
        .filter(|(_, output)| !output.status.success());
    let failed_seeds = Vec::from_iter(failures.map(|(seed, _)| seed));
    println!(
        "{} seeds in {:.0?}; failed seeds: {failed_seeds:?}",
        args.seeds,
        started.elapsed()
    );
    ensure!(failed_seeds.is_empty(), replay_hint(failed_seeds[0], args));

    // The output starts with the fingerprint.
    let [first, repeated] =
        [outputs.first(), outputs.last()].map(|output| output.map(|it| (it.status, &it.stdout)));
    ensure!(first == repeated, "seed {} is not deterministic", args.from);
    Ok(())
}

/// Runs seeds until every crash point has been hit the requested number of times.
fn run_crash_points(args: &Args) -> anyhow::Result<()> {
    let started = Instant::now();
    in_parallel(CrashPoint::ALL, |step| run_crash_point(*step, args))?;
    println!(
        "{} crash points in {:.0?}",
        CrashPoint::ALL.len(),
        started.elapsed()
    );
    Ok(())
}

fn run_crash_point(step: CrashPoint, args: &Args) -> anyhow::Result<()> {
    let args = Args {
        crash_at: Some(step),
        ..args.clone()
    };
    let mut crashes = 0;
    for (seed, runs) in (args.from..args.from + args.seeds).zip(1..) {
        let output = child_command(seed, &args)?.output()?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(
            output.status.success(),
            "{stdout}{}\n{}",
            String::from_utf8_lossy(&output.stderr),
            replay_hint(seed, &args)
        );

        let count = stdout
            .lines()
            .find_map(|line| line.strip_prefix("crashes "));
        crashes += count
            .context("no crash count in the output")?
            .parse::<usize>()?;
        if crashes >= args.crash_points.unwrap_or(1) {
            println!("{}: {crashes} crashes in {runs} runs", step.name());
            return Ok(());
        }
    }
    anyhow::bail!("only {crashes} crashes at {}", step.name())
}

fn replay_hint(seed: u64, args: &Args) -> String {
    format!(
        "replay with: just sim --seed {seed} {}",
        run_flags(args).join(" ")
    )
}

fn parse_step(name: &str) -> Result<CrashPoint, String> {
    let names = || {
        CrashPoint::ALL
            .iter()
            .map(|step| step.name())
            .collect::<Vec<_>>()
    };
    let matching = CrashPoint::ALL.iter().find(|step| step.name() == name);
    matching
        .copied()
        .ok_or_else(|| format!("expected one of {}", names().join(", ")))
}

/// Returns the flags that, with the seed, determine a run.
fn run_flags(args: &Args) -> Vec<String> {
    let layout = args.layout.and_then(|layout| layout.to_possible_value());
    let has_timeout = args.timeout != DEFAULT_TIMEOUT_SECONDS;
    let crash_at = args
        .crash_at
        .into_iter()
        .flat_map(|step| ["--crash-at", step.name()]);
    crash_at
        .chain(args.power_loss_only.then_some("--power-loss-only"))
        .chain(args.directed.then_some("--directed"))
        .chain(args.leases.then_some("--leases"))
        .chain(args.degraded.then_some("--degraded"))
        .chain(args.zones.then_some("--zones"))
        .chain(args.upgrade.then_some("--upgrade"))
        .chain(args.wipe_store.then_some("--wipe-store"))
        .map(str::to_owned)
        .chain(layout.map(|layout| format!("--layout={}", layout.get_name())))
        .chain(args.think_ms.map(|ms| format!("--think-ms={ms}")))
        .chain(args.delay_ms.map(|ms| format!("--delay-ms={ms}")))
        .chain(has_timeout.then(|| format!("--timeout={}", args.timeout)))
        .collect()
}

/// Builds the command that runs one seed: this executable, with the OS random source replaced by a
/// seeded one.
fn child_command(seed: u64, args: &Args) -> anyhow::Result<Command> {
    let mut command = Command::new("setarch");
    command
        .arg("-R") // Disables ASLR, another source of randomness.
        .arg(std::env::current_exe()?)
        .args(["--child", "--seed", &seed.to_string()])
        .env("LD_PRELOAD", build_random_library()?)
        .env("HOLDFAST_SIM_SEED", seed.to_string());
    if let Some(filter) = &args.log {
        command.args(["--log", filter]);
    }
    command.args(run_flags(args));
    Ok(command)
}

/// Builds the `LD_PRELOAD` library that replaces the OS random source. Uses `cc`, which cargo
/// already needs for linking.
fn build_random_library() -> anyhow::Result<PathBuf> {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/sim/random.c");
    let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join("holdfast-sim-random.so");
    if library.exists() {
        return Ok(library);
    }
    let temp_path = library.with_extension(std::process::id().to_string());
    let status = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .arg(&temp_path)
        .arg(source)
        .status()
        .context("failed to run cc, which is needed to build the simulation's random source")?;
    ensure!(status.success(), "cc failed to build {source}");
    std::fs::rename(&temp_path, &library)?;
    Ok(library)
}
