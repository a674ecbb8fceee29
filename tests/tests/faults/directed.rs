//! Directed fault tests, which repeat the one fault that tests a safety rule. `just mutants` runs
//! them on binaries that break the rule.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use holdfast_tests::nemesis::{Fault, Partition, ScheduledFault, Victim};
use holdfast_tests::netns_cluster::{NetnsCluster, NetnsOptions};
use holdfast_tests::workload::ClockMode;

use crate::round::Round;
use crate::{Args, create_run_dir, finish_run};

/// The situation that a directed test creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// A router can reach only a leader that has been replaced
    DeposedLeader,
    /// Routers retry writes that have been applied
    LostResponses,
    /// Ranges split while the routers reach the placement driver only through relays
    StaleRoutes,
}

/// Runs one round of `scenario`. Returns true if it passed.
pub(crate) async fn run(scenario: Scenario, args: &Args, seed: u64) -> anyhow::Result<bool> {
    // 0 selects the leader of the range with the first key prefix. The `answer-lost` failpoint
    // makes the stores drop 5% of their responses.
    let (fault, failpoints) = match scenario {
        Scenario::DeposedLeader => (Fault::Partition(Partition::IsolateLeaderWithRouter(0)), ""),
        Scenario::LostResponses => (Fault::Pause(Victim::Leader(0)), "answer-lost=5%return"),
        Scenario::StaleRoutes => (Fault::Partition(Partition::PlacementFromRouters), ""),
    };

    // Inject the fault twice, with two seconds for recovery in between.
    let faults = [1_000, 8_000].map(|at_ms| ScheduledFault {
        at_ms,
        duration_ms: 5_000,
        fault,
    });

    let options = NetnsOptions {
        failpoints: failpoints.to_owned(),
        ..args.cluster_options()
    };
    let dir = create_run_dir(&format!("{seed}-{scenario:?}"))?;
    let mut cluster = NetnsCluster::start(&args.program, &dir, options).await?;

    let started = Instant::now();
    let round = Round {
        number: 1,
        seed,
        faults: &faults,
        link_faults: &[],
        admin_ops: scenario == Scenario::StaleRoutes,
        clocks: ClockMode::Synchronized,
        think_time: Duration::ZERO,
        with_watchers: false,
    };
    let report = round.run(&mut cluster).await;
    finish_run(cluster, &report, args.keep, started.elapsed())
}
