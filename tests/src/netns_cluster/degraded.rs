//! Low disks, slow disks and slow links on real processes.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{DiskFiller, MemberIndex, NetnsCluster, SyncFault, SyncFaultInjector, network};
use crate::degraded::{Action, Machines, SLOW_MEGABITS, SLOW_SYNC};

/// Free space on a low disk.
const LOW_DISK_BYTES: u64 = 80 << 20;

/// A cluster and the faults of its members.
pub struct DegradedMembers<'a> {
    cluster: &'a mut NetnsCluster,
    low_disks: BTreeMap<MemberIndex, DiskFiller>,
    slow_disks: BTreeMap<MemberIndex, SyncFaultInjector>,
}

impl<'a> DegradedMembers<'a> {
    /// Starts without faults.
    pub fn new(cluster: &'a mut NetnsCluster) -> Self {
        Self {
            cluster,
            low_disks: BTreeMap::new(),
            slow_disks: BTreeMap::new(),
        }
    }
}

impl Machines for DegradedMembers<'_> {
    fn apply(&mut self, store: &str, action: Action) -> anyhow::Result<()> {
        let member = self.cluster.find_by_name(store).context("unknown store")?;
        match action {
            Action::LowDisk => {
                self.low_disks
                    .insert(member, self.cluster.fill_disk(member, LOW_DISK_BYTES)?);
            }
            Action::SlowDisk => {
                let fault = SyncFault::Delayed(SLOW_SYNC.as_millis() as u64);
                self.slow_disks
                    .insert(member, self.cluster.inject_sync_fault(member, fault)?);
            }
            Action::SlowLink => {
                let limit = format!("tbf rate {SLOW_MEGABITS}mbit burst 32kb latency 50ms");
                tc(member, &format!("qdisc add dev eth0 root {limit}"))?;
            }
            Action::Repair => {
                self.low_disks.remove(&member);
                self.slow_disks.remove(&member);
                // This fails if the link is not slow.
                let _ = tc(member, "qdisc del dev eth0 root");
            }
            Action::Crash => self.cluster.kill(member)?,
            Action::Stop => self.cluster.stop(member)?,
            Action::Start => self.cluster.restart(member)?,
        }
        Ok(())
    }

    fn sent_bytes(&self, store: &str) -> anyhow::Result<u64> {
        let member = self.cluster.find_by_name(store).context("unknown store")?;
        let stats: Value = serde_json::from_slice(&tc(member, "-s -j qdisc show dev eth0")?)?;
        stats[0]["bytes"].as_u64().context("tc reported no bytes")
    }
}

fn tc(member: MemberIndex, arguments: &str) -> anyhow::Result<Vec<u8>> {
    let output = Command::new("tc")
        .args(["-n", &network::namespace(member)])
        .args(arguments.split(' '))
        .output()?;
    ensure!(output.status.success(), "tc {arguments}: {output:?}");
    Ok(output.stdout)
}
