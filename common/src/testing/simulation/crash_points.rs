//! Crashes simulated processes at crash points. See [`failpoint`](crate::testing::failpoint).
//!
//! A crash stops the task that reached the crash point and, at the same instant, detaches the
//! process's disks and network. Its other tasks run until the end of the millisecond, but their
//! effects are not visible.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::SimWorld;
use super::volume::CrashKind;
use crate::testing::failpoint::CrashPoint;

/// The panic payload of the task that reaches an armed crash point.
#[derive(Debug)]
pub struct InjectedCrash;

/// Tracks armed crash points and crashed machines.
#[derive(Default)]
pub struct CrashInjector {
    /// The data directory of each machine.
    data_dirs: HashMap<IpAddr, PathBuf>,
    /// For each armed crash point, the number of hits remaining until the crash.
    armed: BTreeMap<CrashPoint, u64>,
    crashed: BTreeMap<IpAddr, CrashPoint>,
}

impl CrashInjector {
    /// Records that a machine's process has started, with its disks under `data_dir`.
    pub fn start(&mut self, machine: IpAddr, data_dir: &Path) {
        self.data_dirs.insert(machine, data_dir.to_owned());
        self.crashed.remove(&machine);
    }

    /// Arms `step` to crash the process that makes the `nth` hit from now. `None` disarms it.
    pub fn arm(&mut self, step: CrashPoint, nth: Option<u64>) {
        match nth {
            Some(nth) => self.armed.insert(step, nth),
            None => self.armed.remove(&step),
        };
    }

    /// Returns the crash point at which a machine's process crashed, unless it has been restarted
    /// since.
    pub fn crashed_at(&self, machine: IpAddr) -> Option<CrashPoint> {
        self.crashed.get(&machine).copied()
    }

    /// Counts a hit. Returns the machine's data directory if it must crash now.
    fn check_crash(&mut self, machine: IpAddr, step: CrashPoint) -> Option<PathBuf> {
        let data_dir = self.data_dirs.get(&machine)?;
        if self.crashed.contains_key(&machine) {
            return None;
        }
        let remaining = self.armed.get_mut(&step)?;
        *remaining = remaining.saturating_sub(1);
        if *remaining > 0 {
            return None;
        }
        self.armed.remove(&step);
        self.crashed.insert(machine, step);
        Some(data_dir.clone())
    }
}

impl SimWorld {
    /// Records that a machine reached a crash point, and crashes it if the point is due.
    pub(crate) fn reached(&self, machine: IpAddr, step: CrashPoint) {
        let Some(data_dir) = self.crash_injector().check_crash(machine, step) else {
            return;
        };
        self.network().stop(machine, false);
        {
            let mut volumes = self.volumes();
            let mut random = self.random();
            volumes.crash(&data_dir, CrashKind::Process, &mut *random);
        }
        // Stop this task from running any further, unless it is already unwinding.
        if !std::thread::panicking() {
            std::panic::panic_any(InjectedCrash);
        }
    }
}

/// Returns true if the current process has crashed, in which case its writes are not visible.
pub fn has_crashed() -> bool {
    super::current_machine().is_some_and(|context| {
        context
            .world
            .crash_injector()
            .crashed_at(context.machine)
            .is_some()
    })
}
