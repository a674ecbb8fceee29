//! One simulation run: bootstraps a cluster, injects faults and checks the invariants.
//!
//! The simulated clients (`Scenario`) and the fault schedule advance the run through its phases:
//! bootstrap, faults, healed and finished. A *crash point* is a named place in the code at which
//! the simulation can crash a process.

use std::panic;
use std::path::Path;
use std::sync::Arc;

use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_common::testing::simulation::crash_points::InjectedCrash;
use holdfast_tests::coordination::CoordinationClient;
use holdfast_tests::workload::Recorder;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::SimCluster;
use crate::fault_schedule::{FaultOptions, FaultSchedule};
use crate::invariants::{liveness, replica_consistency, serializability, tiling};
use crate::rollback;
use crate::scenario::{Scenario, SimPhase};

/// The result of a simulation run.
pub(crate) struct RunReport {
    /// Descriptions of the injected faults, in order.
    pub(crate) faults: Vec<String>,
    /// Invariant violations, each prefixed with the name of its check.
    pub(crate) violations: Vec<String>,
    /// A one-line summary of statistics.
    pub(crate) stats: String,
    /// Number of crashes at the requested crash point.
    pub(crate) crashes: usize,
    /// A hash of the run. The same seed must always produce the same fingerprint.
    pub(crate) fingerprint: u64,
}

/// Runs the simulation for `seed`, keeping the machines' files under `root_dir`.
pub(crate) fn run_seed(
    seed: u64,
    root_dir: &Path,
    options: FaultOptions,
    timeout_seconds: u64,
) -> anyhow::Result<RunReport> {
    let panics = record_panics();
    let world = SimWorld::new(seed);
    let scenario = Scenario::new(world.clone(), options);
    let clients = scenario.clients(seed);
    let health = scenario.health.clone();
    let mut cluster = SimCluster::start(seed, world, root_dir, options.layout, clients, health)?;
    options.arm_bootstrap_crash(&cluster);

    // Some runs that roll back a disk use a very old copy: that of the server that founded the
    // cluster, from before the others joined. That copy must be taken now.
    let has_old_founder = seed % 7 == 4
        && options.layout.has_servers()
        && options.rollback.is_some()
        && options.crash_at.is_none()
        && !options.upgrade;
    let mut old_founder = has_old_founder
        .then(|| rollback::MachineSnapshot::of_founder(&mut cluster))
        .transpose()?;
    // Advance the simulation one tick at a time. The fault phase runs either a rolling upgrade or a
    // random schedule of faults.
    let mut schedule = None;
    let (mut restarts, mut upgraded) = (Vec::new(), Ok(()));
    while scenario.phase() != SimPhase::Finished {
        // A timeout fails the recovery check. The other checks must still run, because they report
        // the cause, such as a quorum of stores that lost acknowledged writes.
        if cluster.now / 1_000 >= timeout_seconds {
            let error = format!("the run timed out in phase {:?}", scenario.phase());
            scenario.results.lock().errors.push(error);
            break;
        }

        cluster.tick()?;
        crate::degraded::execute(&mut cluster, &scenario.machine_actions)?;
        for machine in &mut cluster.machines {
            if let Some(skew_ms) = scenario.clock_skews.lock().remove(&machine.ip) {
                machine.clock_skew_ms = skew_ms;
            }
        }
        if scenario.phase() == SimPhase::Faults && options.upgrade {
            upgraded = crate::upgrade::run(&mut cluster, &scenario.operator, seed, &mut restarts);
            if upgraded.is_err() {
                break;
            }
            scenario.enter_phase(SimPhase::Healed);
        } else if scenario.phase() == SimPhase::Faults {
            let now = cluster.now;
            let schedule = schedule
                .get_or_insert_with(|| FaultSchedule::new(seed, now, options, old_founder.take()));
            if let Some(name) = scenario.sequencer_leader.lock().take() {
                schedule.sequencer = cluster.find(&name);
            }
            if !schedule.tick(&mut cluster)? {
                scenario.enter_phase(SimPhase::Healed);
            }
        }
    }

    let results = scenario.results.lock();
    // Check the invariants. The bank is a second workload, which transfers money across ranges, and
    // the coordination clients use leases.
    let [workload, bank] = [&results.workload, &results.bank]
        .map(|client| client.as_ref().map(Recorder::recording).unwrap_or_default());
    let coordination = results
        .coordination
        .as_ref()
        .map(CoordinationClient::history)
        .unwrap_or_default();

    let mut violations = Vec::new();
    let mut report = |check: &str, found: Vec<String>| {
        violations.extend(
            found
                .iter()
                .map(|violation| format!("{check}: {violation}")),
        );
    };
    if let Err(error) = upgraded {
        report("upgrade", vec![format!("{error:#}")]);
    }
    report(
        "serializability",
        serializability::violations(&workload, &bank),
    );
    report("coordination", coordination.violations());
    report("rollback", rollback::violations(&cluster).collect());
    report("recovery", liveness::violations(&results));
    report("health", Vec::from_iter(scenario.health.violation()));
    report("coverage", Vec::from_iter(tiling::violations(&results)));
    report(
        "replicas",
        replica_consistency::violations(&mut cluster, &results)?,
    );
    report("exit", cluster.unexpected_exits.clone());
    let mut link_delay = 0.0;
    match &results.link_fault {
        Some(Ok(delay)) => link_delay = delay.as_secs_f64(),
        Some(Err(error)) => report("progress", vec![format!("{error:#}")]),
        None => {}
    }
    report("panic", panics.lock().clone());

    // Summarize the run.
    let history = serde_json::to_vec(&workload.history)?;
    let delivered = cluster.world.network().delivered();
    let (mut faults, counts) = schedule
        .map(|schedule| (schedule.log, schedule.counts))
        .unwrap_or_default();
    faults.extend(restarts);
    faults.extend(
        cluster
            .injected_crashes
            .iter()
            .map(|(at, name, step)| format!("{at} ms: {name} crashed at {}", step.name())),
    );
    let is_requested = |crash: &&(u64, String, CrashPoint)| Some(crash.2) == options.crash_at;
    let crashes = cluster.injected_crashes.iter().filter(is_requested).count();
    let stats = format!(
        "{:?}, {:.1} s simulated, {} packets, {} faults {:?}, clients: {}, bank: {}, \
         coordination: {}, admin operations {:?}, writable after {:.1} s, \
         replicated after {:.1} s, delayed {link_delay:.1} s by a broken link, \
         health ok in {} samples",
        options.layout,
        cluster.now as f64 / 1_000.0,
        delivered,
        faults.len(),
        counts,
        workload,
        bank,
        coordination,
        results.changes,
        results.writable_after.as_secs_f64(),
        results.replicated_after.as_secs_f64(),
        scenario.health.ok_samples(),
    );
    let fingerprint =
        xxh3_64(&[history, format!("{} {delivered}", cluster.now).into_bytes()].concat());
    Ok(RunReport {
        faults,
        violations,
        stats,
        crashes,
        fingerprint,
    })
}

/// Records every panic as a violation, including those that a runtime would catch.
fn record_panics() -> Arc<Mutex<Vec<String>>> {
    let panics = Arc::<Mutex<Vec<String>>>::default();
    let recorded = panics.clone();
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if info.payload().is::<InjectedCrash>() {
            return; // An injected crash, not a bug.
        }
        recorded.lock().push(info.to_string());
        previous_hook(info);
    }));
    panics
}
