//! Deterministic simulation: many machines on one thread, with a simulated network, disk and wall
//! clock.
//!
//! Stores, placement members and routers run the same code as in production. Each simulated machine
//! has its own single-threaded runtime with a paused clock, and the test driver runs the machines
//! one at a time for one millisecond of simulated time each. While a machine runs
//! ([`SimWorld::run`]), its connections use the simulated [`network`], its databases are stored on
//! a simulated [`volume`], it has its own wall clock, and work for other threads runs inline.
//! Nothing depends on the host, so the same seed produces the same run.
//!
//! Outside [`SimWorld::run`], enabling this feature does not change behavior.

#[cfg(feature = "failpoints")]
pub mod crash_points;
pub mod network;
pub mod tcp;
pub mod volume;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::network::SimNetwork;
use self::volume::Volumes;

thread_local! {
    static CURRENT_MACHINE: RefCell<Option<MachineContext>> = const { RefCell::new(None) };
}

/// The state shared by all machines in a simulation.
pub struct SimWorld {
    network: Mutex<SimNetwork>,
    volumes: Mutex<Volumes>,
    #[cfg(feature = "failpoints")]
    crash_injector: Mutex<crash_points::CrashInjector>,
    allocation_permits: Mutex<BTreeMap<IpAddr, usize>>,
    disks: Mutex<BTreeMap<IpAddr, DiskCondition>>,
    /// See [`has_small_tables`].
    small_tables: bool,
    /// Random number generator for everything that has none of its own.
    random: Mutex<StdRng>,
}

/// The condition of a machine's disk. The default is a healthy one.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskCondition {
    /// Additional duration of each sync of a Raft log.
    pub sync_delay: std::time::Duration,
    /// Free space in bytes, if another program has used most of it.
    pub free_bytes: Option<u64>,
}

/// The simulated machine that is currently running.
#[derive(Clone)]
pub(crate) struct MachineContext {
    pub(crate) world: Arc<SimWorld>,
    pub(crate) machine: IpAddr,
    wall_ms: u64,
}

impl SimWorld {
    /// Creates a world with no machines.
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            // The constants are arbitrary. They give the two generators different sequences.
            network: Mutex::new(SimNetwork::new(StdRng::seed_from_u64(seed ^ 0x6e65_7477))),
            volumes: Mutex::new(Volumes::default()),
            #[cfg(feature = "failpoints")]
            crash_injector: Mutex::default(),
            allocation_permits: Mutex::default(),
            disks: Mutex::default(),
            small_tables: seed % 4 == 3,
            random: Mutex::new(StdRng::seed_from_u64(seed ^ 0x7261_6e64)),
        })
    }

    /// Returns the network, for injecting faults and advancing time.
    pub fn network(&self) -> parking_lot::MutexGuard<'_, SimNetwork> {
        self.network.lock()
    }

    /// Returns the simulated disks.
    pub fn volumes(&self) -> parking_lot::MutexGuard<'_, Volumes> {
        self.volumes.lock()
    }

    /// Returns the crash injector, which crashes processes at armed crash points.
    #[cfg(feature = "failpoints")]
    pub fn crash_injector(&self) -> parking_lot::MutexGuard<'_, crash_points::CrashInjector> {
        self.crash_injector.lock()
    }

    /// Returns the number of *permits* that each listed machine has left.
    ///
    /// A test uses them to stall a write that already has its revision but is not yet proposed.
    /// Each revision allocation response from the sequencer uses one permit. Without one, the
    /// response waits until the machine gets more permits or leaves the map.
    pub fn allocation_permits(&self) -> parking_lot::MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.allocation_permits.lock()
    }

    /// Returns the degraded disks by machine.
    pub fn disks(&self) -> parking_lot::MutexGuard<'_, BTreeMap<IpAddr, DiskCondition>> {
        self.disks.lock()
    }

    /// Returns the shared random number generator.
    pub fn random(&self) -> parking_lot::MutexGuard<'_, StdRng> {
        self.random.lock()
    }

    /// Runs `work` as `machine`, with its wall clock set to `wall_ms`.
    pub fn run<T>(self: &Arc<Self>, machine: IpAddr, wall_ms: u64, work: impl FnOnce() -> T) -> T {
        let context = MachineContext {
            world: self.clone(),
            machine,
            wall_ms,
        };
        let previous = CURRENT_MACHINE.replace(Some(context));
        let _restore = RestoreGuard(previous);
        work()
    }
}

/// Restores the previous machine context on drop, even if the work panics.
struct RestoreGuard(Option<MachineContext>);

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        CURRENT_MACHINE.set(self.0.take());
    }
}

/// Returns the currently running machine, if any.
pub(crate) fn current_machine() -> Option<MachineContext> {
    CURRENT_MACHINE.with_borrow(Clone::clone)
}

/// Returns the simulation that the currently running machine belongs to, if any.
pub fn current_world() -> Option<Arc<SimWorld>> {
    current_machine().map(|current| current.world)
}

/// Delays a revision allocation response until the current machine has a
/// [permit](SimWorld::allocation_permits). Returns at once outside a simulation.
pub async fn delay_allocation() {
    while let Some(current) = current_machine() {
        match current.world.allocation_permits().get_mut(&current.machine) {
            None => return,
            Some(0) => {}
            Some(permits) => {
                *permits -= 1;
                return;
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

/// Returns the condition of the current machine's disk.
pub fn disk() -> DiskCondition {
    let condition = current_machine().and_then(|it| it.world.disks().get(&it.machine).copied());
    condition.unwrap_or_default()
}

/// Returns true if the limits of in-memory tables, such as the session table, are lowered. With the
/// normal limits, a short simulation would not reach the code that handles a full table. Every
/// fourth seed lowers them.
pub fn has_small_tables() -> bool {
    current_world().is_some_and(|world| world.small_tables)
}

/// Returns true if a simulated machine is currently running.
pub fn is_active() -> bool {
    CURRENT_MACHINE.with_borrow(Option::is_some)
}

/// Returns the current machine's wall clock, in milliseconds since the Unix epoch.
pub fn wall_ms() -> Option<u64> {
    CURRENT_MACHINE.with_borrow(|context| context.as_ref().map(|context| context.wall_ms))
}
