//! The client side of a simulation run: the workload, random admin operations, and the recovery
//! checks after the faults end.
//!
//! This code runs on a simulated machine of its own, the *client machine*. The *simulation loop*
//! outside it injects the faults, and the two coordinate through `SimPhase`. The clients are:
//!
//! * The *workload*, which reads, writes and watches keys.
//! * The *bank*, which transfers money across ranges in transactions.
//! * The *coordination* clients, which use leases and a lock.
//!
//! Instead of random faults, the options can select a rolling upgrade, the tests of three zones,
//! the *degraded* checks (low or slow disks, slow links), or *directed* schedules, which force
//! particular interleavings. A *crash point* is a place in the code at which a run crashes a
//! process. It can fire from the start, even while the cluster is being set up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_tests::bank::Bank;
use holdfast_tests::coordination::{Coordination, CoordinationClient, SPLIT_KEYS};
use holdfast_tests::degraded::{self, DegradedTest};
use holdfast_tests::machine::ProcessFuture;
use holdfast_tests::nemesis::admin_ops;
use holdfast_tests::nemesis::admin_ops::AdminOpCounts;
use holdfast_tests::workload::{ClockMode, Recorder, Workload};
use holdfast_tests::{Admin, Range, liveness, replica_check};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use crate::degraded::{Requests, SimMachines};
use crate::fault_schedule::FaultOptions;
use crate::invariants::health::HealthMonitor;
use crate::layout::Layout;
use crate::{directed, ingest};
use crate::{links, load, rules, snapshots, upgrade, users, zones};

/// Number of read/write clients.
const CLIENTS: usize = 8;

/// Number of bank clients, which transfer money across ranges.
const BANK_CLIENTS: usize = 4;

/// Interval and timeout of the lookups of the sequencer's leader.
const SEQUENCER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time to wait after a store's disks were erased, before checking that all ranges are replicated.
/// An earlier check could still count the erased replicas as healthy.
const LOAD_AFTER_WIPE: Duration = Duration::from_secs(10);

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
    world: Arc<SimWorld>,
    options: FaultOptions,
    /// The name of the store that leads the sequencer, if it was just looked up.
    pub(crate) sequencer_leader: Mutex<Option<String>>,
    pub(crate) clock_skews: directed::ClockSkews,
    pub(crate) machine_actions: Requests,
    /// The state of the simulated administrator who finalizes an upgrade.
    pub(crate) operator: Mutex<upgrade::Operator>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) results: Mutex<ClientResults>,
}

/// Everything the clients observed during a run.
#[derive(Default)]
pub(crate) struct ClientResults {
    /// A client of each workload that has started. They give access to the histories even if the
    /// run fails or times out.
    pub(crate) workload: Option<Recorder>,
    pub(crate) bank: Option<Recorder>,
    pub(crate) coordination: Option<CoordinationClient>,
    pub(crate) changes: AdminOpCounts,
    pub(crate) writable_after: Duration,
    pub(crate) replicated_after: Duration,
    /// The longest delay of a request while a link was broken, or the failed check.
    pub(crate) link_fault: Option<anyhow::Result<Duration>>,
    /// The final ranges, listed after all writes and operators have stopped.
    pub(crate) ranges: Vec<Range>,
    /// Store IDs and names.
    pub(crate) stores: BTreeMap<u64, String>,
    pub(crate) errors: Vec<String>,
}

impl Scenario {
    pub(crate) fn new(world: Arc<SimWorld>, options: FaultOptions) -> Arc<Self> {
        Arc::new(Self {
            phase: watch::Sender::new(SimPhase::Bootstrap),
            world,
            options,
            sequencer_leader: Mutex::default(),
            clock_skews: Mutex::default(),
            machine_actions: Mutex::default(),
            operator: Mutex::default(),
            health: Arc::default(),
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
    pub(crate) fn clients(self: &Arc<Self>, seed: u64) -> ProcessFuture {
        let scenario = self.clone();
        Box::pin(async move {
            let result = tokio::select! {
                biased;
                result = scenario.run(seed) => result,
                () = scenario.health.run(scenario.options.layout) => Ok(()),
            };
            if let Err(error) = result {
                scenario.results.lock().errors.push(format!("{error:#}"));
            }
            scenario.enter_phase(SimPhase::Finished);
            Ok(())
        })
    }

    async fn run(&self, seed: u64) -> anyhow::Result<()> {
        let layout = self.options.layout;
        let admins: Vec<Admin> = layout.admin_urls().into_iter().map(Admin::new).collect();
        let admin = admins.first().context("no placement member")?;
        admin
            .wait_settled(3, Duration::from_secs(30))
            .await
            .context("the cluster did not bootstrap")?;
        // These two modes run their own checks instead of the clients below.
        if self.options.zones {
            liveness::wait_writable(&layout.router_urls()).await?;
            zones::run(admin, self.world.clone()).await?;
            return self.record_final_state(admin).await;
        }
        zones::set_delay(&self.world, self.options.delay);
        if self.options.degraded {
            liveness::wait_writable(&layout.router_urls()).await?;
            for key in SPLIT_KEYS {
                admin.split(key).await?;
            }
            self.run_degraded(&admins, seed).await?;
            return self.record_final_state(admin).await;
        }

        // Shorten the delay of load-based splits, whose default is longer than the time between two
        // faults. Ignore a failure, because a crash point can cause one.
        let _ = admin.configure(json!({"split_load_after_ms": 1_000})).await;
        if self.options.collects_history {
            admin
                .configure(json!({"history_retention_seconds": 10, "history_retention_bytes": 0}))
                .await?;
        }
        // Start the clients. Directed schedules send their own requests, and only use the
        // recorders.
        let mut coordination = Coordination::open(&layout.router_urls(), seed, 1).await?;
        let coordination_client = coordination.client();
        self.results.lock().coordination = Some(coordination_client.clone());
        if !self.options.directed {
            // A crash point can make this fail. The admin operations also split at this key.
            let _ = admin.split(SPLIT_KEYS[0]).await;
            coordination.start_clients(seed);
        }
        let clients = if self.options.directed { 0 } else { CLIENTS };
        let mut workload =
            Workload::start(layout.router_urls(), clients, seed, 1, ClockMode::Skewed);
        self.results.lock().workload = Some(workload.recorder());
        workload.recorder().set_think_time(self.options.think_time);
        workload.start_watchers(seed);
        let recovered = match self.options.directed {
            true => {
                directed::run(
                    admin,
                    self.world.clone(),
                    &self.clock_skews,
                    workload.recorder(),
                    coordination_client,
                    self.options.leases,
                )
                .await
            }
            false if self.options.upgrade => self.run_upgrade(&admins, seed).await,
            false => self.run_faults(&admins, &workload, seed).await,
        };
        // Stop the clients and compare the replicas even if the run has failed, so that the
        // histories are complete.
        coordination.stop_clients();
        let mut stopped = workload.stop().await?;
        let compared = replica_check::verify_each_replica(admin, &mut stopped).await;
        stopped.drain_watchers().await;
        coordination.close().await;
        recovered?;
        compared.context("failed to verify each replica")?;
        if layout == Layout::FourServers {
            self.health.check_zone_majority(admin, layout).await?;
        }
        if self.options.upgrade {
            return self.record_final_state(admin).await;
        }
        // `run_faults` began a restore, so that a client could ingest records. Ending it discards
        // the history and leaves less to compare on the disks, so only some runs do.
        if !self.options.directed && self.options.collects_history {
            ingest::end(layout, admin).await?;
        }
        // The degraded checks and the link faults each make the placement driver avoid some stores
        // as leaders for a while, which would disturb the other. So the seed selects one of them.
        if !self.options.directed && layout.has_servers() && seed % 11 >= 6 {
            self.run_degraded(&admins, seed).await?;
        } else if !self.options.directed && !self.options.wipe_store {
            let result = links::run(layout, &admins, &self.world, seed).await;
            self.results.lock().link_fault = Some(result);
            if seed % 5 == 1 {
                users::run(layout, &self.world, seed).await?;
            }
        }
        self.record_final_state(admin).await
    }

    /// Checks that the servers make progress in the scenario that `seed` selects.
    async fn run_degraded(&self, admins: &[Admin], seed: u64) -> anyhow::Result<()> {
        let test = DegradedTest {
            admins,
            routers: &self.options.layout.router_urls(),
            machines: SimMachines(&self.world, &self.machine_actions),
        };
        let all = degraded::Scenario::ALL;
        test.run(all[seed as usize % all.len()]).await
    }

    /// Runs admin operations during an upgrade, then waits for the cluster to recover.
    async fn run_upgrade(&self, admins: &[Admin], seed: u64) -> anyhow::Result<()> {
        let stop = Arc::new(AtomicBool::new(false));
        let changes = tokio::task::spawn_local(admin_ops::run(admins.to_vec(), seed, stop.clone()));
        self.enter_phase(SimPhase::Faults);
        let mut phases = self.phase.subscribe();
        tokio::select! {
            biased;
            _ = phases.wait_for(|phase| *phase >= SimPhase::Healed) => {}
            () = upgrade::operate(admins, &self.operator) => {}
        }

        stop.store(true, Ordering::Relaxed);
        let writable_after = liveness::wait_writable(&self.options.layout.router_urls()).await?;
        let changes = changes.await?;
        let replicated_after = liveness::wait_replicated(&admins[0]).await?;
        let mut results = self.results.lock();
        results.changes = changes;
        (results.writable_after, results.replicated_after) = (writable_after, replicated_after);
        Ok(())
    }

    /// Runs the bank and admin operations during the faults, then waits for the cluster to recover.
    async fn run_faults(
        &self,
        admins: &[Admin],
        workload: &Workload,
        seed: u64,
    ) -> anyhow::Result<()> {
        let layout = self.options.layout;
        // Begin a restore, so that records can be ingested as from a backup. `mark` is a position
        // in the sequencer's log, which no fault may lose.
        let mark = ingest::begin(layout, &admins[0]).await?;
        let bank = Bank::open(layout.router_urls(), BANK_CLIENTS, seed).await?;
        self.results.lock().bank = Some(bank.recorder());
        // An operation of the bank takes about three requests.
        bank.recorder().set_think_time(3 * self.options.think_time);
        workload
            .wait_for_progress(50, Duration::from_secs(30))
            .await?;
        // Check that the schedulers place the leaders according to the load.
        if self.options.think_time.is_zero() {
            load::run(&admins[0], seed).await?;
        }
        let stop = Arc::new(AtomicBool::new(false));
        let changes_task =
            tokio::task::spawn_local(admin_ops::run(admins.to_vec(), seed, stop.clone()));
        // Some runs also change a placement rule, which needs a fourth store to move replicas to.
        let has_spare_store = layout != Layout::ThreeServers && !self.options.wipe_store;
        let rules_task = (seed % 5 == 3 && has_spare_store)
            .then(|| tokio::task::spawn_local(rules::run(admins.to_vec(), seed, stop.clone())));
        let ingest_task = tokio::task::spawn_local(ingest::load(layout));
        let snapshots_task =
            tokio::task::spawn_local(snapshots::run(workload.recorder(), stop.clone()));
        self.enter_phase(SimPhase::Faults);
        let mut phases = self.phase.subscribe();
        tokio::select! {
            biased;
            _ = phases.wait_for(|phase| *phase >= SimPhase::Healed) => {}
            () = self.track_sequencer(admins) => {}
        }
        stop.store(true, Ordering::Relaxed);
        // The faults have ended. Wait for the recovery and for all tasks before returning an error.
        let writable = liveness::wait_writable(&layout.router_urls()).await;
        let changes = changes_task.await?;
        if let Some(task) = rules_task
            && let Err(error) = task.await?
        {
            self.results.lock().errors.push(format!("{error:#}"));
        }
        if self.options.wipe_store {
            tokio::time::sleep(LOAD_AFTER_WIPE).await;
        }
        let replicated = liveness::wait_replicated(&admins[0]).await;
        let saved = snapshots_task.await?;
        let bank = bank.close().await;
        let ingested = if writable.is_ok() {
            ingest_task.await?.and(ingest::verify(layout, mark).await)
        } else {
            Ok(())
        };
        let mut results = self.results.lock();
        results.changes = changes;
        results.writable_after = writable?;
        results.replicated_after = replicated?;
        bank?;
        ingested.and(saved)
    }

    /// Keeps reporting the sequencer's leader to the fault schedule.
    async fn track_sequencer(&self, admins: &[Admin]) {
        for admin in admins.iter().cycle() {
            let lookup = async {
                let leader = admin.system_range().await.ok()?.leader_store?;
                admin.store_names().await.ok()?.remove(&leader)
            };
            let leader = tokio::time::timeout(SEQUENCER_POLL_INTERVAL, lookup).await;
            *self.sequencer_leader.lock() = leader.ok().flatten();
            tokio::time::sleep(SEQUENCER_POLL_INTERVAL).await;
        }
    }

    /// Stops rebalancing and records the final ranges and stores.
    async fn record_final_state(&self, admin: &Admin) -> anyhow::Result<()> {
        // The placement leader may still be moving away from the last fault.
        let admin = admin.clone().waiting_for_elections();
        admin.disable_schedulers().await?;
        let ranges = admin.wait_settled(3, Duration::from_secs(30)).await?;
        let stores = admin.store_names().await?;
        let mut results = self.results.lock();
        (results.ranges, results.stores) = (ranges, stores);
        Ok(())
    }
}
