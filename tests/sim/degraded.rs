//! Makes simulated machines run low on disk space, or slows down their disks or links, for the
//! checks in `holdfast_tests::degraded`.
//!
//! Those checks run on a simulated machine of their own, the *client machine*, which cannot crash
//! or start others. So it queues each action, and the simulation loop executes it.

use std::net::IpAddr;

use anyhow::Context;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_tests::degraded::{Action, Machines, SLOW_MEGABITS, SLOW_SYNC};
use parking_lot::Mutex;

use crate::cluster::{DISK_RESERVE_BYTES, SimCluster};

/// Actions that the client machine has requested from the simulation loop, with their stores.
pub(crate) type Requests = Mutex<Vec<(String, Action)>>;

/// The client machine's access to the other machines.
pub(crate) struct SimMachines<'a>(pub &'a SimWorld, pub &'a Requests);

impl Machines for SimMachines<'_> {
    fn apply(&mut self, store: &str, action: Action) -> anyhow::Result<()> {
        self.1.lock().push((store.to_owned(), action));
        Ok(())
    }

    fn sent_bytes(&self, store: &str) -> anyhow::Result<u64> {
        Ok(self
            .0
            .network()
            .sent_bytes(SimCluster::ip_of(store).context("unknown store")?))
    }
}

/// Executes the requested actions.
pub(crate) fn execute(cluster: &mut SimCluster, requests: &Requests) -> anyhow::Result<()> {
    let world = cluster.world.clone();
    for (store, action) in requests.lock().drain(..) {
        let machine = cluster.find(&store).context("unknown store")?;
        let ip = cluster.machines[machine].ip;
        match action {
            Action::LowDisk => {
                world.disks().entry(ip).or_default().free_bytes = Some(DISK_RESERVE_BYTES / 2)
            }
            Action::SlowDisk => world.disks().entry(ip).or_default().sync_delay = SLOW_SYNC,
            Action::SlowLink => world.network().limit_bandwidth(ip, Some(SLOW_MEGABITS)),
            Action::Repair => repair(&world, ip),
            Action::Crash | Action::Stop => {
                // With this downtime, the machine stays down until `Action::Start`.
                cluster.crash(machine, CrashKind::Process, u32::MAX.into())
            }
            Action::Start => cluster.start_all()?,
        }
    }
    Ok(())
}

/// Restores a machine's disk and link.
pub(crate) fn repair(world: &SimWorld, machine: IpAddr) {
    world.disks().remove(&machine);
    world.network().limit_bandwidth(machine, None);
}
