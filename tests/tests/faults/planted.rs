//! Mutation tests for the checkers. Each planted bug is enabled by a failpoint that release builds
//! do not contain, and must be detected.

use std::path::Path;

use clap::ValueEnum;
use holdfast_tests::nemesis::{Fault, Partition, ScheduledFault, Victim};
use holdfast_tests::netns_cluster::{NetnsCluster, NetnsOptions};
use holdfast_tests::workload::ClockMode;

use crate::round::Round;
use crate::{PROGRAM, create_run_dir};

/// Number of rounds after which a bug counts as undetected.
const MAX_ROUNDS: u64 = 8;

/// A store bug that a failpoint enables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum PlantedBug {
    /// A deposed leader keeps serving reads, without checking its lease or using ReadIndex.
    ReadWithoutLease,
    /// A retried write is applied again.
    ForgottenOutcomes,
    /// A range serves keys that it lost in a split.
    UncheckedBounds,
}

impl PlantedBug {
    fn failpoints(self) -> &'static str {
        match self {
            Self::ReadWithoutLease => "read-without-lease=return",
            Self::ForgottenOutcomes => "outcomes-forgotten=return;answer-lost=5%return",
            Self::UncheckedBounds => "bounds-unchecked=return",
        }
    }

    /// Returns the fault that exposes the bug.
    fn trigger(self) -> Fault {
        match self {
            Self::ReadWithoutLease => Fault::Partition(Partition::IsolateLeaderWithRouter(0)),
            Self::ForgottenOutcomes => Fault::Pause(Victim::Leader(0)),
            Self::UncheckedBounds => Fault::Partition(Partition::PlacementFromRouters),
        }
    }
}

/// Returns true if every planted bug is detected.
pub(crate) async fn detect_all(seed: u64) -> anyhow::Result<bool> {
    let mut all_detected = true;
    for bug in PlantedBug::value_variants() {
        all_detected &= detect(*bug, seed).await?;
    }
    Ok(all_detected)
}

/// Enables `bug` and injects the fault that exposes it. Returns true if the checkers detect it.
pub(crate) async fn detect(bug: PlantedBug, seed: u64) -> anyhow::Result<bool> {
    println!("planted bug: {bug:?}");
    let options = NetnsOptions {
        failpoints: bug.failpoints().to_owned(),
        ..NetnsOptions::default()
    };
    let dir = create_run_dir(&format!("{seed}-{bug:?}"))?;
    let mut cluster = NetnsCluster::start(Path::new(PROGRAM), &dir, options).await?;
    let faults = [1_000, 8_000].map(|at_ms| ScheduledFault {
        at_ms,
        duration_ms: 5_000,
        fault: bug.trigger(),
    });
    let mut detected = false;
    // A fault only gives the bug a chance to show. On a slow host, one round may not be enough.
    for number in 1..=MAX_ROUNDS {
        let round = Round {
            number,
            seed: seed + number,
            faults: &faults,
            admin_ops: bug == PlantedBug::UncheckedBounds,
            clocks: ClockMode::Synchronized,
            with_watchers: false,
            require_all_faults: true,
        };
        detected = round.run(&mut cluster).await.has_violations();
        if detected {
            break;
        }
    }
    drop(cluster);
    std::fs::remove_dir_all(&dir)?;
    println!(
        "{bug:?} was {}",
        if detected { "detected" } else { "NOT detected" }
    );
    Ok(detected)
}
