//! A test cluster in Linux network namespaces. Each member has its own namespace and IP address on
//! a shared bridge, so packets between any two members can be dropped in either direction. Requires
//! root; see [`network::enter_namespaces`].

mod degraded;
mod disk_faults;
pub mod network;
mod process;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
pub use degraded::DegradedMembers;
pub use disk_faults::{DiskFiller, SyncFaultInjector};
use network::BridgeNetwork;
use process::MemberProcess;

use crate::disk_snapshot::DiskSnapshot;
use crate::launcher::FOUNDERS;
pub use crate::launcher::MemberRole;
use crate::link_faults::{LinkFault, Network};
use crate::{Admin, Client};

/// Number of placement members that vote.
const PLACEMENT_VOTERS: usize = FOUNDERS;

/// Size and configuration of a [`NetnsCluster`].
#[derive(Clone, Debug, Default)]
pub struct NetnsOptions {
    /// Number of servers, at least 3. `None` runs three placement members, four stores and two
    /// routers as separate processes.
    pub servers: Option<usize>,
    /// Value of the `FAILPOINTS` environment variable for the stores.
    pub failpoints: String,
    /// Number of worker threads of each store and router, at least 1. `None` keeps their defaults.
    pub threads: Option<usize>,
    /// Additional one-way latency between any two members.
    pub delay: Option<Duration>,
}

/// The index of a member in a [`NetnsCluster`].
pub type MemberIndex = usize;

/// A running cluster and its network.
pub struct NetnsCluster {
    dir: PathBuf,
    // Declared first, so that the processes are dropped before their namespaces.
    processes: Vec<MemberProcess>,
    network: BridgeNetwork,
}

impl NetnsCluster {
    /// Starts a cluster with `program` in `dir` and waits until its first range is replicated on
    /// three stores.
    ///
    /// # Errors
    /// Fails if the namespaces cannot be created or the cluster does not start.
    pub async fn start(program: &Path, dir: &Path, options: NetnsOptions) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir.join("logs"))?;
        // Run a copy, so that a rebuild cannot affect the run and the artifacts of a failure
        // include the binary.
        let copy = dir.join("holdfast");
        std::fs::copy(program, &copy)?;
        let processes = process::configure_members(&copy, dir, &options);
        let mut network = BridgeNetwork::build(processes.len())?;
        if let Some(delay) = options.delay {
            network.delay(delay)?;
        }
        let mut cluster = Self {
            dir: dir.to_owned(),
            network,
            processes,
        };
        for process in &mut cluster.processes {
            process.prepare()?;
            process.start()?;
        }
        cluster
            .admin()
            .wait_settled(3, Duration::from_secs(60))
            .await
            .context("the cluster did not start")?;
        for router in cluster.with_role(MemberRole::Router) {
            cluster.wait_for_router(router).await?;
        }
        cluster.wait_for_placement().await?;
        Ok(cluster)
    }

    /// Waits until the placement driver has all its members, and exactly three of them vote.
    ///
    /// # Errors
    /// Fails after a minute.
    pub async fn wait_for_placement(&self) -> anyhow::Result<()> {
        let admin = self.admin();
        let mut members = Vec::new();
        let expected = (
            self.with_role(MemberRole::Placement).len(),
            PLACEMENT_VOTERS,
        );
        let is_complete = async || {
            let cluster = admin.cluster().await.unwrap_or_default();
            members = cluster["members"].as_array().cloned().unwrap_or_default();
            let voters = members
                .iter()
                .filter(|member| member["role"] == "leader" || member["role"] == "follower");
            Ok((members.len(), voters.count()) == expected)
        };
        let timeout = Duration::from_secs(60);
        let result = admin
            .wait_until("three members vote", timeout, is_complete)
            .await;
        result.with_context(|| format!("placement members: {members:?}"))
    }

    async fn wait_for_router(&self, router: MemberIndex) -> anyhow::Result<()> {
        let client = Client::new(self.processes[router].url(MemberRole::Router));
        let started = Instant::now();
        while client
            .get("0")
            .await
            .map(|response| response.status)
            .unwrap_or(0)
            != 404
        {
            ensure!(
                started.elapsed() < Duration::from_secs(30),
                "a router is not responding"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Returns the directory with the cluster's data and logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the members with this role, in order. A server has every role.
    pub fn with_role(&self, role: MemberRole) -> Vec<MemberIndex> {
        (0..self.processes.len())
            .filter(|member| self.processes[*member].config.has_role(role))
            .collect()
    }

    /// Returns all members.
    pub fn members(&self) -> Vec<MemberIndex> {
        (0..self.processes.len()).collect()
    }

    /// Returns a member's name.
    pub fn name(&self, member: MemberIndex) -> &str {
        &self.processes[member].config.name
    }

    /// Returns the member with this name, or the router at this `HOST:PORT`.
    pub fn find_by_name(&self, name: &str) -> Option<MemberIndex> {
        let url = format!("http://{name}");
        self.processes.iter().position(|process| {
            process.config.name == name || process.url(MemberRole::Router) == url
        })
    }

    /// Returns the base URLs of the routers.
    pub fn router_urls(&self) -> Vec<String> {
        let routers = self.with_role(MemberRole::Router).into_iter();
        routers
            .map(|router| self.processes[router].url(MemberRole::Router))
            .collect()
    }

    /// Returns a client for the first placement member.
    pub fn admin(&self) -> Admin {
        self.admins().swap_remove(0)
    }

    /// Returns a client for each placement member.
    pub fn admins(&self) -> Vec<Admin> {
        let members = self.with_role(MemberRole::Placement).into_iter();
        members
            .map(|member| Admin::new(self.processes[member].url(MemberRole::Placement)))
            .collect()
    }

    /// Sends SIGKILL to a member.
    pub fn kill(&mut self, member: MemberIndex) -> anyhow::Result<()> {
        self.processes[member].kill()
    }

    /// Kills a store or a server, and erases its disk.
    pub fn wipe(&mut self, member: MemberIndex) -> anyhow::Result<()> {
        self.processes[member].wipe()
    }

    /// Sends SIGTERM to a member, which transfers its leaders away and exits. Does not wait.
    pub fn stop(&mut self, member: MemberIndex) -> anyhow::Result<()> {
        self.processes[member].stop()
    }

    /// Restarts a member that was killed, exited or was stopped, first waiting for a graceful
    /// shutdown to finish. Does nothing if the member is running.
    pub fn restart(&mut self, member: MemberIndex) -> anyhow::Result<()> {
        self.processes[member].start()
    }

    /// Sends SIGSTOP to a member.
    pub fn pause(&self, member: MemberIndex) -> anyhow::Result<()> {
        self.processes[member].pause()
    }

    /// Sends SIGCONT to a member.
    pub fn resume(&self, member: MemberIndex) -> anyhow::Result<()> {
        self.processes[member].resume()
    }

    /// Drops all packets on each (source, destination) link until it is [healed](Self::heal).
    pub fn partition(
        &mut self,
        links: &BTreeSet<(MemberIndex, MemberIndex)>,
    ) -> anyhow::Result<()> {
        self.network.partition(links)
    }

    /// Ends one partition of these links. A link stays down if another partition also covers it.
    pub fn heal(&mut self, links: &BTreeSet<(MemberIndex, MemberIndex)>) -> anyhow::Result<()> {
        self.network.heal(links)
    }

    /// Drops this percentage of the packets between members.
    pub fn set_packet_loss(&mut self, percent: u8) -> anyhow::Result<()> {
        self.network.set_packet_loss(percent)
    }

    /// Offsets a member's wall clock by `seconds`. Its monotonic clock is unaffected.
    pub fn set_clock_offset(&self, member: MemberIndex, seconds: i64) -> anyhow::Result<()> {
        self.processes[member].set_clock_offset(seconds)
    }

    /// Delays or fails a member's fsyncs until the returned guard is dropped.
    pub fn inject_sync_fault(
        &self,
        member: MemberIndex,
        fault: SyncFault,
    ) -> anyhow::Result<SyncFaultInjector> {
        let process = &self.processes[member];
        SyncFaultInjector::attach(process.pid().context("the process is not running")?, fault)
    }

    /// Fills a store's disk, except for `leave_bytes`, until the returned guard is dropped.
    pub fn fill_disk(&self, member: MemberIndex, leave_bytes: u64) -> anyhow::Result<DiskFiller> {
        DiskFiller::fill(&self.processes[member].config.data_dir, leave_bytes)
    }

    /// Takes a crash-consistent snapshot of a running member's disk.
    pub fn snapshot_disk(&self, member: MemberIndex) -> anyhow::Result<DiskSnapshot> {
        let process = &self.processes[member];
        process.pause()?;
        let snapshot = process
            .wait_until_paused()
            .and_then(|()| DiskSnapshot::take(&process.config.data_dir));
        process.resume()?;
        snapshot
    }

    /// Returns the members that have exited on their own since they were started.
    pub fn exited(&mut self) -> Vec<MemberIndex> {
        let processes = self.processes.iter_mut().enumerate();
        processes
            .filter_map(|(member, process)| process.has_exited().then_some(member))
            .collect()
    }

    /// Kills every member and copies its data directory into `to`.
    ///
    /// # Errors
    /// Fails if the data cannot be copied.
    pub fn save_data(mut self, to: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(to)?;
        for process in &mut self.processes {
            process.kill()?;
            if process.config.data_dir.exists() {
                let from = process.config.data_dir.display().to_string();
                network::run("cp", &["-a", &from, &to.display().to_string()])?;
            }
        }
        Ok(())
    }

    /// Returns the log lines that report panics or corruption, which no injected fault can explain.
    pub fn log_errors(&self) -> Vec<String> {
        self.processes
            .iter()
            .flat_map(MemberProcess::log_errors)
            .collect()
    }

    /// Returns the steps of space reclamation that the stores have run since their last start.
    pub async fn reclaim_steps(&self) -> anyhow::Result<u64> {
        let mut steps = 0;
        for store in self.with_role(MemberRole::Store) {
            let url = self.processes[store].url(MemberRole::Store);
            let text = reqwest::Client::builder()
                .no_proxy()
                .build()?
                .get(format!("{url}/metrics"))
                .send()
                .await?
                .text()
                .await?;
            let value = |line: &str| {
                line.strip_prefix("holdfast_engine_reclaim_steps_total ")?
                    .parse::<u64>()
                    .ok()
            };
            steps += text
                .lines()
                .find_map(value)
                .context("a store lacks the metric")?;
        }
        Ok(steps)
    }
}

/// A fault injected into `fsync` and `fdatasync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncFault {
    /// Each call is delayed by this many milliseconds.
    Delayed(u64),
    /// Each call fails with `EIO`.
    Fails,
}

impl Network for NetnsCluster {
    fn link(&self, ends: [String; 2]) -> [String; 2] {
        let servers = self.with_role(MemberRole::Server).len();
        match ends.each_ref().map(|name| self.find_by_name(name)) {
            [Some(one), Some(other)] if servers > 0 => {
                // If one server has both roles, break its link to the next server.
                let other = (other + usize::from(one == other)) % servers;
                [one, other].map(|server| self.name(server).to_owned())
            }
            _ => ends,
        }
    }

    fn inject(&mut self, fault: &LinkFault<String>) -> anyhow::Result<()> {
        let find = |name: &str| {
            let member = self.find_by_name(name);
            member.with_context(|| format!("unknown member {name}"))
        };
        match fault {
            LinkFault::Cut(one, other) => {
                let (one, other) = (find(one)?, find(other)?);
                self.partition(&[(one, other), (other, one)].into())
            }
            LinkFault::OneWay(from, to) => self.partition(&[(find(from)?, find(to)?)].into()),
            LinkFault::NoInbound(server) => self.network.block_inbound(find(server)?),
        }
    }

    fn repair(&mut self) -> anyhow::Result<()> {
        self.network.heal_all()
    }
}
