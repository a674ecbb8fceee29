//! Deterministic simulation testing: runs the real placement driver, store and router code on
//! simulated machines in a single thread.
//!
//! Each seed runs in its own process, and all randomness in that process derives from the seed
//! (`random.c`), so a failing seed fails again when replayed. By default the test runs a few seeds
//! and repeats one to check determinism; `just sim --seeds N` runs more.

mod cluster;
mod directed;
mod fault_schedule;
mod ingest;
mod invariants;
mod links;
mod load;
mod machine;
mod rollback;
mod rules;
mod run;
mod scenario;
mod snapshots;
mod users;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Parser;
use holdfast_common::testing::failpoint::CrashPoint;

use crate::fault_schedule::FaultOptions;
use crate::rollback::RollbackVictim;

/// Simulates a cluster in a single thread, injects faults and checks invariants.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Run only this seed and show its output
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// Number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 4)]
    seeds: u64,
    /// First seed to run
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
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
    let args = Args::parse();
    let result = match (args.child, args.seed) {
        (true, Some(seed)) => run_in_process(seed, &args),
        (_, Some(seed)) => run_single_seed(seed, &args),
        (_, None) if args.crash_points.is_some() => run_crash_points(&args),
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

/// Runs one seed in this process.
fn run_in_process(seed: u64, args: &Args) -> anyhow::Result<()> {
    // Installed even when logging is off, because the subscriber draws from the shared random
    // source.
    tracing_subscriber::fmt()
        .with_env_filter(args.log.as_deref().unwrap_or("off"))
        .with_timer(machine::LogPrefix)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let _failpoints = fail::FailScenario::setup();
    let root_dir = scratch_dir(seed)?;
    let servers = seed.is_multiple_of(7) && !args.directed;
    let options = FaultOptions {
        crash_at: args.crash_at,
        directed: args.directed,
        leases: args.leases,
        collects_history: seed.is_multiple_of(4),
        power_loss_only: args.power_loss_only,
        wipe_store: args.wipe_store || servers,
        servers,
        rollback: RollbackVictim::for_seed(seed).filter(|_| !args.wipe_store),
    };
    let report = run::run_seed(seed, &root_dir, options);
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

/// Creates an empty scratch directory named after the seed. Paths are an input to the run.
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

/// Runs all seeds, then repeats the first to check determinism.
fn run_seeds(args: &Args) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut failed_seeds = Vec::new();
    let mut first_fingerprint = None;
    for seed in (args.from..args.from + args.seeds).chain([args.from]) {
        let output = child_command(seed, args)?.stderr(Stdio::piped()).output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        print!("seed {seed}: {stdout}");
        let fingerprint = stdout.split(' ').next().unwrap_or_default().to_owned();
        let differs = seed == args.from
            && first_fingerprint
                .as_ref()
                .is_some_and(|first_fingerprint| *first_fingerprint != fingerprint);
        ensure!(
            !differs,
            "seed {seed} is not deterministic: fingerprint {first_fingerprint:?}, then \
             {fingerprint}"
        );
        first_fingerprint.get_or_insert(fingerprint);
        if !output.status.success() {
            print!("{}", String::from_utf8_lossy(&output.stderr));
            failed_seeds.push(seed);
        }
    }
    println!(
        "{} seeds in {:.0} s; failed seeds: {failed_seeds:?}",
        args.seeds,
        started.elapsed().as_secs_f64()
    );
    ensure!(
        failed_seeds.is_empty(),
        "replay with: just sim --seed {} {}",
        failed_seeds[0],
        fault_flags(args).join(" ")
    );
    Ok(())
}

/// Runs seeds until every crash point has been hit the requested number of times.
fn run_crash_points(args: &Args) -> anyhow::Result<()> {
    let started = Instant::now();
    let min_crashes = args.crash_points.unwrap_or(1);
    for step in CrashPoint::ALL {
        let step_args = Args {
            crash_at: Some(*step),
            ..args.clone()
        };
        let mut crashes = 0;
        let mut runs = 0;
        for seed in args.from..args.from + args.seeds {
            let output = child_command(seed, &step_args)?
                .stderr(Stdio::piped())
                .output()?;
            let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            ensure!(
                output.status.success(),
                "{stdout}{}\nreplay with: just sim --seed {seed} --crash-at {}",
                String::from_utf8_lossy(&output.stderr),
                step.name()
            );
            let count = stdout
                .lines()
                .find_map(|line| line.strip_prefix("crashes "));
            crashes += count
                .context("no crash count in the output")?
                .parse::<usize>()?;
            runs += 1;
            if crashes >= min_crashes {
                break;
            }
        }
        println!("{}: {crashes} crashes in {runs} runs", step.name());
        ensure!(
            crashes >= min_crashes,
            "only {crashes} crashes at {}",
            step.name()
        );
    }
    println!(
        "{} crash points in {:.0} s",
        CrashPoint::ALL.len(),
        started.elapsed().as_secs_f64()
    );
    Ok(())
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

/// Returns the flags that, with the seed, determine the faults of a run.
fn fault_flags(args: &Args) -> Vec<&'static str> {
    let crash_at = args
        .crash_at
        .into_iter()
        .flat_map(|step| ["--crash-at", step.name()]);
    crash_at
        .chain(args.power_loss_only.then_some("--power-loss-only"))
        .chain(args.directed.then_some("--directed"))
        .chain(args.leases.then_some("--leases"))
        .chain(args.wipe_store.then_some("--wipe-store"))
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
    command.args(fault_flags(args));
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
