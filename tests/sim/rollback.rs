//! Disk rollbacks: one process restarts from a snapshot that was taken earlier in the run.
//!
//! Such a process has lost votes and acknowledged entries. It must detect that with the help of its
//! peers, *quarantine* its data (set it aside) and be rebuilt. See
//! `docs/internals/disk-rollback.md`.

use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_tests::disk_snapshot::{DiskSnapshot, was_quarantined};
use holdfast_tests::machine::MachineRole;

use crate::cluster::SimCluster;

/// Returns the role of the process whose disk is rolled back. Three of seven seeds have one.
pub(crate) fn victim(seed: u64) -> Option<MachineRole> {
    match seed % 7 {
        2 => Some(MachineRole::Store),
        3 | 4 => Some(MachineRole::Placement),
        _ => None,
    }
}

/// A snapshot of a machine's files and simulated disks.
pub(crate) struct MachineSnapshot {
    machine: usize,
    files: DiskSnapshot,
}

impl MachineSnapshot {
    pub(crate) fn take(cluster: &SimCluster, machine: usize) -> anyhow::Result<Self> {
        let dir = cluster.machines[machine].dir();
        let files = DiskSnapshot::take(dir)?;
        let mut volumes = cluster.world.volumes();
        volumes.copy(dir, files.path());

        // The copy is what a kill of the process would leave on disk.
        volumes.crash(
            files.path(),
            CrashKind::Process,
            &mut *cluster.world.random(),
        );
        Ok(Self { machine, files })
    }

    /// Pauses all other machines for 3 s after the first server has founded the cluster, and takes
    /// that server's snapshot. This is the hardest rollback to detect, because its log names no
    /// peer yet.
    pub(crate) fn of_founder(cluster: &mut SimCluster) -> anyhow::Result<Self> {
        while !cluster.machines[0].dir().join("placement/raft").exists() {
            anyhow::ensure!(cluster.now < 30_000, "no cluster was founded");
            cluster.tick()?;
        }
        let end = cluster.now + 3_000;
        cluster.machines[1..]
            .iter_mut()
            .for_each(|other| other.paused_until = end + 1);
        while cluster.now < end {
            cluster.tick()?;
        }
        Self::take(cluster, 0)
    }

    /// Kills the machine and restarts it from the snapshot. Returns its name.
    pub(crate) fn restore(self, cluster: &mut SimCluster) -> anyhow::Result<String> {
        cluster.crash(self.machine, CrashKind::Process, 100);
        let machine = &mut cluster.machines[self.machine];
        cluster
            .world
            .volumes()
            .copy(self.files.path(), machine.dir());
        self.files.restore()?;
        machine.was_rolled_back = true;
        Ok(machine.name.clone())
    }
}

/// Reports processes that quarantined their data without a rollback. Either they lost synced writes
/// or the detection is wrong, and the automatic rebuild would hide both.
///
/// Also reports a store that kept its rolled-back data. Raft usually repairs such a store, so
/// clients would notice only under a rare sequence of further faults.
pub(crate) fn violations(cluster: &SimCluster) -> impl Iterator<Item = String> {
    cluster.machines.iter().filter_map(|machine| {
        let problem = match (
            machine.was_rolled_back,
            was_quarantined(&machine.store_dir()),
        ) {
            (false, true) => "quarantined its data without a rollback",
            (true, false) if machine.role == MachineRole::Store => "did not detect its rollback",
            _ => return None,
        };
        Some(format!("{} {problem}", machine.name))
    })
}
