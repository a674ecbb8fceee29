//! The client side of a simulation run: the workload, random admin operations, and the recovery
//! checks after the faults end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use holdfast_tests::bank::{Bank, BankHistory};
use holdfast_tests::nemesis::admin_ops;
use holdfast_tests::nemesis::admin_ops::AdminOpCounts;
use holdfast_tests::workload::{ClockMode, Recording, Workload};
use holdfast_tests::{Admin, Range, liveness, replica_check};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster::SimCluster;
use crate::machine::ProcessFuture;

/// Number of read/write clients. They form one group that shares keys.
const CLIENTS: usize = 8;

/// Number of bank clients, which transfer money across ranges.
const BANK_CLIENTS: usize = 4;

/// The phase of a simulation run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SimPhase {
    /// The cluster is starting for the first time.
    Bootstrap,
    /// Faults are being injected.
    Faults,
    /// All faults have ended.
    Healed,
    /// The clients have finished.
    Finished,
}

/// State shared between the client machine and the simulation loop.
pub(crate) struct Scenario {
    phase: watch::Sender<SimPhase>,
    pub(crate) results: Mutex<ClientResults>,
}

/// Everything the clients observed during a run.
#[derive(Default)]
pub(crate) struct ClientResults {
    pub(crate) recording: Recording,
    pub(crate) bank: BankHistory,
    pub(crate) changes: AdminOpCounts,
    pub(crate) writable_after: Duration,
    pub(crate) replicated_after: Duration,
    /// The final ranges, listed after all writes and operators have stopped.
    pub(crate) ranges: Vec<Range>,
    /// Store IDs and names.
    pub(crate) stores: Vec<(u64, String)>,
    pub(crate) errors: Vec<String>,
}

impl Scenario {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            phase: watch::Sender::new(SimPhase::Bootstrap),
            results: Mutex::default(),
        })
    }

    pub(crate) fn phase(&self) -> SimPhase {
        *self.phase.borrow()
    }

    pub(crate) fn enter_phase(&self, phase: SimPhase) {
        self.phase.send_replace(phase);
    }

    /// Returns the future that the client machine runs.
    pub(crate) fn clients(self: &Arc<Self>, seed: u64, placements: u8) -> ProcessFuture {
        let scenario = self.clone();
        Box::pin(async move {
            if let Err(error) = scenario.run(seed, placements).await {
                scenario.results.lock().errors.push(format!("{error:#}"));
            }
            scenario.enter_phase(SimPhase::Finished);
            Ok(())
        })
    }

    async fn run(&self, seed: u64, placements: u8) -> anyhow::Result<()> {
        let admins: Vec<Admin> = SimCluster::admin_urls(placements)
            .into_iter()
            .map(Admin::new)
            .collect();
        let admin = admins.first().context("no placement member")?;
        admin
            .wait_settled(3, Duration::from_secs(30))
            .await
            .context("the cluster did not bootstrap")?;
        let mut workload = Workload::start(
            SimCluster::router_urls(),
            CLIENTS,
            seed,
            1,
            ClockMode::Skewed,
        );
        workload.start_watchers(seed);
        let bank = Bank::open(SimCluster::router_urls(), BANK_CLIENTS, seed).await?;
        workload
            .wait_for_progress(50, Duration::from_secs(30))
            .await?;
        let stop = Arc::new(AtomicBool::new(false));
        let changes_task =
            tokio::task::spawn_local(admin_ops::run(admins.clone(), seed, stop.clone()));
        self.enter_phase(SimPhase::Faults);
        let mut phases = self.phase.subscribe();
        phases.wait_for(|phase| *phase >= SimPhase::Healed).await?;
        stop.store(true, Ordering::Relaxed);
        let writable = liveness::wait_writable(&SimCluster::router_urls()).await;
        let changes = changes_task.await?;
        let replicated = liveness::wait_replicated(admin).await;
        let bank = bank.close().await;
        let mut stopped = workload.stop().await?;
        let compared = replica_check::verify_each_replica(admin, &mut stopped).await;
        stopped.drain_watchers().await;
        {
            let mut results = self.results.lock();
            results.recording = stopped.into_recording();
            results.changes = changes;
            results.writable_after = *writable.as_ref().unwrap_or(&Duration::ZERO);
            results.replicated_after = *replicated.as_ref().unwrap_or(&Duration::ZERO);
        }
        writable?;
        replicated?;
        self.results.lock().bank = bank?;
        compared.context("failed to verify each replica")?;
        self.record_final_state(admin).await
    }

    /// Stops rebalancing and records the final ranges and stores.
    async fn record_final_state(&self, admin: &Admin) -> anyhow::Result<()> {
        admin.disable_schedulers().await?;
        let ranges = admin.wait_settled(3, Duration::from_secs(30)).await?;
        let stores = admin.get("/v1/stores").await?;
        let stores = stores["items"].as_array().into_iter().flatten();
        let id_and_name = |store: &serde_json::Value| {
            Some((store["id"].as_u64()?, store["name"].as_str()?.to_owned()))
        };
        {
            let mut results = self.results.lock();
            results.ranges = ranges;
            results.stores = stores.filter_map(id_and_name).collect();
        }
        // Applied writes are buffered in memory; wait for them to reach the disk.
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    }
}
