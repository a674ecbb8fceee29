//! The seeded schedule of random faults for the *fault phase* of a simulation run, after which all
//! faults end. It runs once per simulated millisecond.
//!
//! A *crash point* (here also called a step) is a named place in the code. Once it is *armed*, it
//! crashes the process that makes a chosen hit, such as the third. A *rollback* restarts a machine
//! from an earlier snapshot of its disks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::testing::simulation::network::LinkConditions;
use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_tests::machine::MachineRole;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::cluster::DISK_RESERVE_BYTES;
use crate::cluster::SimCluster;
use crate::degraded;
use crate::layout::Layout;
use crate::rollback::MachineSnapshot;

/// Length of the fault phase, in milliseconds.
const FAULT_PHASE_MS: u64 = 12_000;

/// Fault-free time before a store is wiped, in milliseconds. Every range has a stable leader by
/// then.
const WIPE_DELAY_MS: u64 = 3_000;

/// Fault-free time around a disk rollback, in milliseconds since the start of the fault phase. A
/// rollback is detectable only through a reachable peer that has seen the newer state.
const ROLLBACK_WINDOW_MS: Range<u64> = 5_000..8_200;

/// Time of the rollback. Faults resume soon afterwards and interfere with the recovery.
const ROLLBACK_AT_MS: u64 = 8_000;

/// Crash points that are reached constantly.
const FREQUENT_STEPS: [CrashPoint; 9] = [
    CrashPoint::LogWritten,
    CrashPoint::LogSynced,
    CrashPoint::DataWritten,
    CrashPoint::DataSynced,
    CrashPoint::EntryApplied,
    CrashPoint::CommandApplied,
    CrashPoint::KeysLocked,
    CrashPoint::TxnDecided,
    CrashPoint::TxnFinished,
];

/// Crash points that are reached while the cluster bootstraps.
const BOOTSTRAP_STEPS: [CrashPoint; 4] = [
    CrashPoint::RangeBootstrapped,
    CrashPoint::StoreRegistered,
    CrashPoint::StoreIdAssigned,
    CrashPoint::OperatorStarted,
];

/// The layout, the load and the optional faults of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FaultOptions {
    /// Crash processes at this crash point, and afterwards at others too.
    pub(crate) crash_at: Option<CrashPoint>,
    /// Run the *directed* schedules instead of random clients and faults. They force interleavings
    /// that random faults rarely produce.
    pub(crate) directed: bool,
    /// Select the directed schedules for leases and span locks.
    pub(crate) leases: bool,
    /// Run only the checks on degraded machines.
    pub(crate) degraded: bool,
    /// Run only the tests of three zones.
    pub(crate) zones: bool,
    /// Additional one-way latency between any two servers.
    pub(crate) delay: Duration,
    /// Run a rolling upgrade instead of random faults.
    pub(crate) upgrade: bool,
    /// Retain history for only 10 seconds, and double the fault phase so that history GC runs.
    pub(crate) collects_history: bool,
    /// Replace process kills with power loss.
    pub(crate) power_loss_only: bool,
    /// Erase one store's disks after all other faults have healed.
    pub(crate) wipe_store: bool,
    /// Restart a process with this role from a snapshot of its disks.
    pub(crate) rollback: Option<MachineRole>,
    pub(crate) layout: Layout,
    /// The pause of each client between two operations.
    pub(crate) think_time: Duration,
}

impl FaultOptions {
    /// Arms the requested crash point before bootstrap, if it is reached during bootstrap.
    pub(crate) fn arm_bootstrap_crash(self, cluster: &SimCluster) {
        if let Some(step) = self.crash_at.filter(|step| BOOTSTRAP_STEPS.contains(step)) {
            cluster.world.crash_injector().arm(step, Some(1));
        }
    }
}

/// Chooses and injects the faults of a run.
pub(crate) struct FaultSchedule {
    options: FaultOptions,
    /// Number of injected crashes when the crash points were last armed. `None` before the first
    /// time.
    crashes_seen: Option<usize>,
    /// The additional crash point armed after the last crash.
    secondary_step: Option<CrashPoint>,
    rng: StdRng,
    snapshot: Option<MachineSnapshot>,
    /// True if the snapshot is of the server that founded the cluster, from before the others
    /// joined. That disk names no peer that could reveal the rollback.
    is_old_founder: bool,
    /// The machine with a low disk, a slow disk or a slow link, and the end time of that fault.
    degraded_machine: Option<(IpAddr, u64)>,
    started_at: u64,
    ends_at: u64,
    next_fault_at: u64,
    /// End times of the current partition and of the degraded link conditions; 0 if there is none.
    partition_until: u64,
    degraded_until: u64,
    /// End time of the current delay of revision allocations.
    delayed_until: u64,
    /// The machine that was last reported to lead the sequencer.
    pub(crate) sequencer: Option<usize>,
    pub(crate) log: Vec<String>,
    /// Number of injected faults by kind.
    pub(crate) counts: BTreeMap<&'static str, usize>,
}

impl FaultSchedule {
    /// Creates a schedule that starts at `now`.
    pub(crate) fn new(
        seed: u64,
        now: u64,
        options: FaultOptions,
        old_founder: Option<MachineSnapshot>,
    ) -> Self {
        Self {
            options,
            crashes_seen: None,
            secondary_step: None,
            rng: StdRng::seed_from_u64(seed ^ 0x0073_6372_6970_7400),
            is_old_founder: old_founder.is_some(),
            snapshot: old_founder,
            degraded_machine: None,
            started_at: now,
            ends_at: now
                + FAULT_PHASE_MS * (1 + u64::from(options.collects_history))
                + options
                    .rollback
                    .map_or(0, |_| ROLLBACK_WINDOW_MS.end - ROLLBACK_WINDOW_MS.start),
            next_fault_at: now + 100,
            partition_until: 0,
            degraded_until: 0,
            delayed_until: 0,
            sequencer: None,
            log: Vec::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Injects the faults that are due. Returns true if more will follow.
    pub(crate) fn tick(&mut self, cluster: &mut SimCluster) -> anyhow::Result<bool> {
        let now = cluster.now;
        if now >= self.ends_at {
            self.heal(cluster)?;
            return Ok(self.options.wipe_store && !self.wipe(cluster));
        }
        if self.advance_rollback(cluster)? {
            return Ok(true);
        }
        if self.partition_until != 0 && now >= self.partition_until {
            cluster.world.network().heal();
            self.partition_until = 0;
        }
        if self.degraded_until != 0 && now >= self.degraded_until {
            cluster
                .world
                .network()
                .set_link_conditions(LinkConditions::default());
            self.degraded_until = 0;
        }
        if let Some((ip, _)) = self.degraded_machine.take_if(|(_, end)| now >= *end) {
            degraded::repair(&cluster.world, ip);
        }
        self.delay_allocations(cluster);
        self.arm_crash_points(cluster);
        if now >= self.next_fault_at {
            self.next_fault_at = now + self.rng.random_range(50..1_200);
            let (kind, description) = self.inject_fault(cluster);
            *self.counts.entry(kind).or_default() += 1;
            self.log.push(format!("{now} ms: {description}"));
        }
        Ok(true)
    }

    /// About twice a second, holds back the sequencer's responses to one store, usually briefly.
    fn delay_allocations(&mut self, cluster: &SimCluster) {
        if cluster.now < self.delayed_until {
            return;
        }
        let mut permits = cluster.world.allocation_permits();
        permits.clear();
        if self.rng.random_ratio(1, 500)
            && let Some(store) = cluster.with_role(MachineRole::Store).choose(&mut self.rng)
        {
            // Each response needs a permit, so none arrives for the next 4 to 256 ms.
            permits.insert(cluster.machines[*store].ip, 0);
            self.delayed_until = cluster.now + (4 << self.rng.random_range(0..7));
        }
    }

    /// Takes or restores the disk snapshot when that is due. Returns true while other faults must
    /// wait.
    fn advance_rollback(&mut self, cluster: &mut SimCluster) -> anyhow::Result<bool> {
        let Some(victim) = self.options.rollback else {
            return Ok(false);
        };
        let elapsed = cluster.now - self.started_at;
        if elapsed == 0 && !self.is_old_founder {
            let machines = cluster.with_role(victim);
            let machine = machines.choose(&mut self.rng).copied().unwrap_or_default();
            self.snapshot = Some(MachineSnapshot::take(cluster, machine)?);
        } else if elapsed == ROLLBACK_WINDOW_MS.start {
            self.heal(cluster)?;
            // `heal` has disarmed the crash points. This arms them again after the window.
            self.crashes_seen = None;
        } else if let Some(snapshot) = self.snapshot.take_if(|_| elapsed == ROLLBACK_AT_MS) {
            let name = snapshot.restore(cluster)?;
            if self.is_old_founder {
                // Keep the others down for a while. The founder then starts alone, and must not
                // serve its old data as a cluster of its own.
                for other in cluster.with_role(MachineRole::Store) {
                    cluster.crash(other, CrashKind::Process, 3_000);
                }
                self.counts.insert("old founder", 1);
            }
            self.counts.insert("disk rollback", 1);
            self.log
                .push(format!("{} ms: disk of {name} rolled back", cluster.now));
        }
        Ok(ROLLBACK_WINDOW_MS.contains(&elapsed))
    }

    /// Arms the requested crash point. After each crash, also arms a random one, so that a second
    /// crash can hit during recovery from the first.
    fn arm_crash_points(&mut self, cluster: &mut SimCluster) {
        let Some(step) = self.options.crash_at else {
            return;
        };
        if self.crashes_seen == Some(cluster.injected_crashes.len()) {
            return;
        }
        let mut injector = cluster.world.crash_injector();
        if self.crashes_seen.is_some() {
            if let Some(secondary_step) = self.secondary_step.take() {
                injector.arm(secondary_step, None);
            }
            let mut steps = CrashPoint::ALL.to_vec();
            // Only the upgrade scenario reaches these crash points.
            steps.retain(|step| !crate::upgrade::STEPS.contains(step));
            let secondary_step = steps.choose(&mut self.rng).copied().unwrap_or(step);
            injector.arm(
                secondary_step,
                Some(random_hit_count(&mut self.rng, secondary_step)),
            );
            self.secondary_step = Some(secondary_step);
        }
        injector.arm(step, Some(random_hit_count(&mut self.rng, step)));
        self.crashes_seen = Some(cluster.injected_crashes.len());
    }

    /// Ends all faults.
    fn heal(&mut self, cluster: &mut SimCluster) -> anyhow::Result<()> {
        cluster.world.network().heal();
        cluster
            .world
            .network()
            .set_link_conditions(LinkConditions::default());
        cluster.world.allocation_permits().clear();
        for step in CrashPoint::ALL {
            cluster.world.crash_injector().arm(*step, None);
        }
        for machine in &mut cluster.machines {
            machine.paused_until = 0;
            machine.clock_skew_ms = 0;
            degraded::repair(&cluster.world, machine.ip);
        }
        cluster.start_all()
    }

    /// Injects a random fault. Returns its kind and a description.
    fn inject_fault(&mut self, cluster: &mut SimCluster) -> (&'static str, String) {
        if self.degraded_machine.is_none() && self.rng.random_bool(0.12) {
            return self.degrade_machine(cluster);
        }
        match self.rng.random_range(0..100) {
            0..22 if self.options.power_loss_only => {
                ("power loss", self.kill(cluster, CrashKind::PowerLoss))
            }
            0..22 => ("kill", self.kill(cluster, CrashKind::Process)),
            22..40 => ("power loss", self.kill(cluster, CrashKind::PowerLoss)),
            40..45 => (
                "power loss on all stores",
                self.all_stores_lose_power(cluster),
            ),
            45..60 => ("partition", self.partition(cluster)),
            60..67 => ("broken link", self.break_link(cluster)),
            67..70 => ("reset", self.reset_connections(cluster)),
            70..72 => ("wrong address", self.redirect(cluster)),
            72..82 => ("degraded network", self.degrade_network(cluster)),
            82..91 => ("pause", self.pause(cluster)),
            _ => ("clock skew", self.skew_clock(cluster)),
        }
    }

    /// Chooses the target of a fault, with a bias toward stores and the sequencer's leader.
    fn random_machine(&mut self, cluster: &SimCluster) -> usize {
        if let Some(sequencer) = self.sequencer.filter(|_| self.rng.random_bool(0.15)) {
            return sequencer;
        }
        let role = match self.rng.random_range(0..10) {
            0..7 => MachineRole::Store,
            7..9 => MachineRole::Placement,
            _ => MachineRole::Router,
        };
        cluster
            .with_role(role)
            .choose(&mut self.rng)
            .copied()
            .unwrap_or_default()
    }

    fn kill(&mut self, cluster: &mut SimCluster, crash: CrashKind) -> String {
        let machine = self.random_machine(cluster);
        let downtime_ms = self.rng.random_range(20..2_500);
        cluster.crash(machine, crash, downtime_ms);
        format!(
            "{crash:?} crash of {} for {downtime_ms} ms",
            cluster.machines[machine].name
        )
    }

    /// Erases a random store's disks once `WIPE_DELAY_MS` has passed. Returns true if it did.
    fn wipe(&mut self, cluster: &mut SimCluster) -> bool {
        if cluster.now < self.ends_at + WIPE_DELAY_MS {
            return false;
        }
        let stores = cluster.with_role(MachineRole::Store);
        let store = stores.choose(&mut self.rng).copied().unwrap_or_default();
        let downtime_ms = self.rng.random_range(20..1_000);
        cluster.wipe(store, downtime_ms);
        let now = cluster.now;
        let name = &cluster.machines[store].name;
        self.log.push(format!("{now} ms: {name} wiped"));
        true
    }

    fn all_stores_lose_power(&mut self, cluster: &mut SimCluster) -> String {
        for store in cluster.with_role(MachineRole::Store) {
            let downtime_ms = self.rng.random_range(50..800);
            cluster.crash(store, CrashKind::PowerLoss, downtime_ms);
        }
        "all stores lost power".to_owned()
    }

    fn partition(&mut self, cluster: &mut SimCluster) -> String {
        let duration_ms = self.rng.random_range(300..4_000);
        self.partition_until = cluster.now + duration_ms;
        let servers: Vec<_> = cluster
            .machines
            .iter()
            .filter(|machine| machine.role != MachineRole::Clients)
            .map(|machine| (machine.name.clone(), machine.ip))
            .collect();
        let victim = self.random_machine(cluster);
        let (name, ip) = {
            let machine = &cluster.machines[victim];
            (machine.name.clone(), machine.ip)
        };
        let mut network = cluster.world.network();
        // 0 isolates the victim, 1 drops its outgoing packets and 2 its incoming ones. 3 divides
        // all machines into two random groups.
        let kind = self.rng.random_range(0..4);
        let mut one_side = Vec::new();
        for (other, other_ip) in &servers {
            match kind {
                0..3 if *other_ip == ip => {}
                0 => {
                    network.partition(ip, *other_ip);
                    network.partition(*other_ip, ip);
                }
                1 => network.partition(ip, *other_ip),
                2 => network.partition(*other_ip, ip),
                _ if self.rng.random_bool(0.5) => one_side.push((other.clone(), *other_ip)),
                _ => {}
            }
        }
        for (_, one) in &one_side {
            for (_, other) in servers.iter().filter(|server| !one_side.contains(server)) {
                network.partition(*one, *other);
                network.partition(*other, *one);
            }
        }
        let description = match kind {
            0 => format!("{name} isolated"),
            1 => format!("packets from {name} dropped"),
            2 => format!("packets to {name} dropped"),
            _ => format!(
                "{:?} partitioned from the rest",
                one_side.iter().map(|(name, _)| name).collect::<Vec<_>>()
            ),
        };
        format!("{description} for {duration_ms} ms")
    }

    /// Breaks one link, or all connections to one machine, so that traffic moves to relays.
    fn break_link(&mut self, cluster: &mut SimCluster) -> String {
        let duration_ms = self.rng.random_range(300..6_000);
        self.partition_until = cluster.now + duration_ms;
        let (from, to) = (self.random_machine(cluster), self.random_machine(cluster));
        let (from, to) = (&cluster.machines[from], &cluster.machines[to]);
        let mut network = cluster.world.network();
        if from.ip == to.ip || self.rng.random_bool(0.2) {
            SimCluster::peers_of(to.ip).for_each(|client| network.block_connections(client, to.ip));
            return format!("connections to {} blocked for {duration_ms} ms", to.name);
        }
        network.partition(from.ip, to.ip);
        let (from, to) = (&from.name, &to.name);
        format!("packets from {from} to {to} dropped for {duration_ms} ms")
    }

    /// Gives one machine's address to another, which then receives requests that are not its own.
    fn redirect(&mut self, cluster: &mut SimCluster) -> String {
        let duration_ms = self.rng.random_range(300..6_000);
        self.partition_until = cluster.now + duration_ms;
        let from = &cluster.machines[self.random_machine(cluster)];
        let mut others = cluster.with_role(from.role);
        others.retain(|other| cluster.machines[*other].ip != from.ip);
        let other = others.choose(&mut self.rng);
        let to = other.map_or(from, |other| &cluster.machines[*other]);

        cluster.world.network().redirect(from.ip, to.ip);
        let (from, to) = (&from.name, &to.name);
        format!("connections to {from} reach {to} for {duration_ms} ms")
    }

    fn reset_connections(&mut self, cluster: &mut SimCluster) -> String {
        let (one, other) = (self.random_machine(cluster), self.random_machine(cluster));
        let (one, other) = (&cluster.machines[one], &cluster.machines[other]);
        cluster.world.network().reset(one.ip, other.ip);
        format!("connections between {} and {} reset", one.name, other.name)
    }

    fn degrade_network(&mut self, cluster: &mut SimCluster) -> String {
        let duration_ms = self.rng.random_range(500..4_000);
        self.degraded_until = cluster.now + duration_ms;
        let conditions = LinkConditions {
            min_ms: self.rng.random_range(0..20),
            max_ms: self.rng.random_range(20..300),
            loss: self.rng.random_range(0.0..0.2),
        };
        cluster.world.network().set_link_conditions(conditions);
        format!("{conditions:?} for {duration_ms} ms")
    }

    fn degrade_machine(&mut self, cluster: &SimCluster) -> (&'static str, String) {
        let machine = &cluster.machines[self.random_machine(cluster)];
        let duration_ms = self.rng.random_range(1_000..6_000);
        self.degraded_machine = Some((machine.ip, cluster.now + duration_ms));

        let mut disks = cluster.world.disks();
        let disk = disks.entry(machine.ip).or_default();
        let kind = match self.rng.random_range(0..3) {
            0 => {
                disk.free_bytes = Some(DISK_RESERVE_BYTES - 1);
                "low disk"
            }
            1 => {
                disk.sync_delay = Duration::from_millis(self.rng.random_range(50..2_000));
                "slow disk"
            }
            _ => {
                cluster.world.network().limit_bandwidth(machine.ip, Some(2));
                "slow link"
            }
        };
        (
            kind,
            format!("{kind} on {} for {duration_ms} ms", machine.name),
        )
    }

    fn pause(&mut self, cluster: &mut SimCluster) -> String {
        let machine = self.random_machine(cluster);
        let duration_ms = self.rng.random_range(100..3_000);
        let machine = &mut cluster.machines[machine];
        machine.paused_until = cluster.now + duration_ms;
        format!("{} paused for {duration_ms} ms", machine.name)
    }

    fn skew_clock(&mut self, cluster: &mut SimCluster) -> String {
        let machine = self.random_machine(cluster);
        let skew_ms = self.rng.random_range(-600_000..600_000);
        let machine = &mut cluster.machines[machine];
        machine.clock_skew_ms = skew_ms;
        format!("clock of {} skewed by {skew_ms} ms", machine.name)
    }
}

/// Chooses which hit of a crash point crashes the process. The distribution is log-uniform, with a
/// much higher bound for frequent crash points.
fn random_hit_count(rng: &mut StdRng, step: CrashPoint) -> u64 {
    let max_hits: f64 = if FREQUENT_STEPS.contains(&step) {
        1_500.0
    } else {
        3.0
    };
    rng.random_range(0.0..max_hits.ln()).exp() as u64
}
