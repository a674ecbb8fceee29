//! The simulated cluster: the machines of a [`Layout`], and one for the clients.
//!
//! A machine is named after its role and number. Its IP address is `127.0.0.x`, where `x` starts at
//! 11 for placement members (`p1`), 21 for stores and servers (`s1`), 31 for routers (`r1`) and 41
//! for the clients (`c1`).

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use holdfast_common::process::Process;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_common::types::version::SupportedVersions;
use holdfast_placement::config::{Founding, ServerMember};
use holdfast_tests::machine::{
    Machine, MachineRole, ProcessFuture, never_cancelled, process_future,
};
use rand::Rng;

use crate::invariants::health::HealthMonitor;
use crate::layout::{Layout, PLACEMENT_HTTP, PLACEMENT_RPC, ROUTER_HTTP, STORE_HTTP, STORE_RPC};

/// The exit reason of a server whose placement member must start again to get a new ID. A real
/// server restarts only that role, but a simulated machine has one runtime for all.
const MUST_REJOIN: &str = "the placement member must rejoin";

/// The stores' `disk_reserve_bytes` setting. Simulated disks are small.
pub(crate) const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// All simulated machines and the simulated clock.
pub(crate) struct SimCluster {
    pub(crate) world: Arc<SimWorld>,
    layout: Layout,
    health: Arc<HealthMonitor>,
    pub(crate) machines: Vec<Machine>,
    /// Milliseconds since the start of the simulation.
    pub(crate) now: u64,
    /// Processes that exited unexpectedly, with the reason.
    pub(crate) unexpected_exits: Vec<String>,
    /// Once an upgrade is being finalized, an old binary must refuse to start. A test that expects
    /// this sets the field to `Some`, and it collects the machines that have refused.
    pub(crate) refused: Option<Vec<usize>>,
    /// Crashes injected at crash points: time, machine name and crash point.
    pub(crate) injected_crashes: Vec<(u64, String, CrashPoint)>,
    /// Pending restarts: time and machine index.
    restarts: Vec<(u64, usize)>,
    /// The stores' `hibernate_max_active_replicas` setting.
    max_active_replicas: usize,
    /// The stores' `hibernate_recent_leases` setting.
    recent_leases: usize,
    /// The stores' `modeled_capacity` setting.
    modeled_capacity: u64,
}

impl SimCluster {
    /// Starts every process on an empty disk. The client machine runs `clients`.
    pub(crate) fn start(
        seed: u64,
        world: Arc<SimWorld>,
        root_dir: &Path,
        layout: Layout,
        clients: ProcessFuture,
        health: Arc<HealthMonitor>,
    ) -> anyhow::Result<Self> {
        let mut machines = Vec::new();
        for (role, prefix) in [
            (MachineRole::Placement, "p"),
            (MachineRole::Store, "s"),
            (MachineRole::Router, "r"),
            (MachineRole::Clients, "c"),
        ] {
            // On servers, the stores' machines also run the other roles.
            let is_server = layout.has_servers() && role != MachineRole::Clients;
            if is_server && role != MachineRole::Store {
                continue;
            }
            for (octet, number) in layout.octets(role).zip(1..) {
                let mut machine = Machine::new(&format!("{prefix}{number}"), role, octet, root_dir);
                machine.is_server = is_server;
                machines.push(machine);
            }
        }

        let mut cluster = Self {
            world,
            layout,
            health,
            machines,
            now: 0,
            unexpected_exits: Vec::new(),
            refused: None,
            injected_crashes: Vec::new(),
            restarts: Vec::new(),
            modeled_capacity: crate::load::capacity(seed),
            // The leader of a recently written range keeps renewing its lease while it hibernates.
            // Three seeds in four turn that off, so that writes also find expired leader leases.
            recent_leases: if seed % 4 == 1 {
                holdfast_store::Config::default().hibernate_recent_leases
            } else {
                0
            },
            // Above this number of active replicas, a store hibernates ranges as early as possible.
            // The simulation never has that many, so every third seed lowers the limit.
            max_active_replicas: if seed % 3 == 2 {
                1
            } else {
                holdfast_store::Config::default().hibernate_max_active_replicas
            },
        };
        for index in 0..cluster.machines.len() {
            if cluster.machines[index].role != MachineRole::Clients {
                cluster.boot(index)?;
            }
        }
        let now = cluster.now;
        if let Some(machine) = cluster.machines.last_mut() {
            machine.start(&cluster.world, now, clients)?;
        }
        Ok(cluster)
    }

    /// Returns the IP address of a store or placement member by name, or of a router by address.
    pub(crate) fn ip_of(name: &str) -> Option<IpAddr> {
        let (base, number) = match name.split_at_checked(1)? {
            ("p", number) => (10, number),
            ("s", number) => (20, number),
            _ => return name.split_once(':')?.0.parse().ok(),
        };
        Some([127, 0, 0, base + number.parse::<u8>().ok()?].into())
    }

    /// Returns the IP address of the separate router at this index of [`Layout::router_urls`].
    pub(crate) fn router_ip(index: u8) -> IpAddr {
        [127, 0, 0, 31 + index].into()
    }

    /// Returns the IP address of the client machine.
    pub(crate) fn client_ip() -> IpAddr {
        [127, 0, 0, 41].into()
    }

    /// Returns every IP address that a placement member, store or router can have.
    pub(crate) fn server_ips() -> impl Iterator<Item = IpAddr> {
        (11..=32).map(|octet| [127, 0, 0, octet].into())
    }

    /// Like [`Self::server_ips`], without `ip`. No network fault separates the roles of a server.
    pub(crate) fn peers_of(ip: IpAddr) -> impl Iterator<Item = IpAddr> {
        Self::server_ips().filter(move |other| *other != ip)
    }

    /// Returns the index of the machine with this name.
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.machines
            .iter()
            .position(|machine| machine.name == name)
    }

    /// Returns the indexes of the machines with this role.
    pub(crate) fn with_role(&self, role: MachineRole) -> Vec<usize> {
        let all = self.machines.iter().enumerate();
        all.filter(|(_, machine)| {
            machine.role == role || (machine.is_server && role != MachineRole::Clients)
        })
        .map(|(index, _)| index)
        .collect()
    }

    /// Advances the simulation by one millisecond.
    pub(crate) fn tick(&mut self) -> anyhow::Result<()> {
        self.now += 1;
        let now = self.now;
        self.world.network().advance(now);
        let (due, later) = self.restarts.iter().partition(|(at, _)| *at <= now);
        self.restarts = later;
        let due: Vec<(u64, usize)> = due;
        for (_, machine) in due {
            self.boot(machine)?;
        }
        self.record_outages();

        // Run each machine. The first one rotates, so that no machine always runs before another.
        let count = self.machines.len();
        for offset in 0..count {
            let machine = &mut self.machines[(offset + now as usize) % count];
            let exit = machine.step(&self.world, now);
            // The process has reached a point in its code at which a crash was injected.
            if let Some(step) = machine.crashed_at(&self.world) {
                machine.crash(&self.world, now, CrashKind::Process);
                let downtime_ms = self.world.random().random_range(20..1_500);
                self.restarts
                    .push((now + downtime_ms, (offset + now as usize) % count));
                self.injected_crashes
                    .push((now, machine.name.clone(), step));
                continue;
            }
            // The process has exited by itself. That is expected only if it has detected a rollback
            // of its disk, if its binary is too old, or if it is the clients and they have
            // finished.
            if let Some(exit) = exit {
                let name = machine.name.clone();
                machine.crash(&self.world, now, CrashKind::Process);
                let asks_for_restart =
                    |it: &String| it == MUST_REJOIN || it.contains("was rolled back");
                if machine.was_rolled_back && exit.as_ref().is_err_and(asks_for_restart) {
                    self.restarts
                        .push((now + 1, (offset + now as usize) % count));
                } else if let Some(refused) = &mut self.refused
                    && machine.versions == SupportedVersions::BINARY
                    && exit.as_ref().is_err_and(|it| it.contains("is too old"))
                {
                    refused.push((offset + now as usize) % count);
                } else if machine.role != MachineRole::Clients || exit.is_err() {
                    self.unexpected_exits
                        .push(format!("{now} ms: {name} exited unexpectedly: {exit:?}"));
                }
            }
        }
        Ok(())
    }

    /// Tells the health monitor which machines are stopped, paused or out of disk space.
    fn record_outages(&self) {
        let disks = self.world.disks();
        for machine in &self.machines {
            let free_bytes = disks.get(&machine.ip).and_then(|disk| disk.free_bytes);
            let is_full = machine.role == MachineRole::Store
                && free_bytes.is_some_and(|free| free < DISK_RESERVE_BYTES);
            let is_stopped = !machine.is_running() || machine.paused_until > self.now;
            self.health
                .record(self.now, machine.ip, is_stopped || is_full);
        }
    }

    /// Crashes a machine and schedules its restart.
    pub(crate) fn crash(&mut self, machine: usize, crash: CrashKind, downtime_ms: u64) {
        if self.machines[machine].is_running() {
            self.machines[machine].crash(&self.world, self.now, crash);
            self.restarts.push((self.now + downtime_ms.max(1), machine));
        }
    }

    /// Crashes a machine if it is running, and schedules the start of another binary.
    pub(crate) fn change_binary(
        &mut self,
        machine: usize,
        versions: SupportedVersions,
        crash: CrashKind,
        downtime_ms: u64,
    ) {
        self.crash(machine, crash, downtime_ms);
        self.machines[machine].versions = versions;
        self.restarts.retain(|(_, other)| *other != machine);
        self.restarts.push((self.now + downtime_ms, machine));
    }

    /// Crashes a machine, erases its disks and schedules its restart.
    pub(crate) fn wipe(&mut self, machine: usize, downtime_ms: u64) {
        self.crash(machine, CrashKind::Process, downtime_ms);
        self.machines[machine].wipe(&self.world);
    }

    /// Immediately starts every machine that is waiting to restart.
    pub(crate) fn start_all(&mut self) -> anyhow::Result<()> {
        for (_, machine) in std::mem::take(&mut self.restarts) {
            self.boot(machine)?;
        }
        Ok(())
    }

    fn boot(&mut self, index: usize) -> anyhow::Result<()> {
        let process = self.process_for(&self.machines[index]);
        let now = self.now;
        self.machines[index].start(&self.world, now, process)
    }

    fn process_for(&self, machine: &Machine) -> ProcessFuture {
        let placement = self.layout.member_addresses();
        let name = machine.name.clone();
        match machine.role {
            MachineRole::Placement => {
                let member = |(number, rpc): (usize, &String)| format!("p{}={rpc}", number + 1);
                let config = holdfast_placement::Config {
                    bootstrap: name == "p1" && self.now == 0,
                    name,
                    data_dir: machine.dir().to_owned(),
                    http: machine.address(PLACEMENT_HTTP),
                    rpc: machine.address(PLACEMENT_RPC),
                    members: placement.iter().enumerate().map(member).collect(),
                    versions: machine.versions,
                    ..holdfast_placement::Config::default()
                };
                process_future(holdfast_placement::run(
                    config,
                    Default::default(),
                    never_cancelled(),
                ))
            }
            MachineRole::Store => {
                let zone = self.layout.zone_of(&name).map(|zone| ("zone", zone));
                let labels = zone.into_iter().chain([("host", name.as_str())]);
                let config = holdfast_store::Config {
                    labels: labels
                        .map(|(name, value)| (name.to_owned(), value.to_owned()))
                        .collect(),
                    name,
                    data_dir: machine.store_dir(),
                    http: machine.address(STORE_HTTP),
                    rpc: machine.address(STORE_RPC),
                    placement,
                    hibernate_after_ms: 1_500,
                    // Only the most recently written range always renews its leader lease while it
                    // hibernates, so that the others exercise renewal on demand.
                    hibernate_renewed_leases: 1,
                    hibernate_recent_leases: self.recent_leases,
                    hibernate_max_active_replicas: self.max_active_replicas,
                    disk_reserve_bytes: DISK_RESERVE_BYTES,
                    // Fixed rather than detected, so that a seed behaves the same on every host.
                    memory_bytes: 1 << 30,
                    modeled_capacity: self.modeled_capacity,
                    versions: machine.versions,
                    ..holdfast_store::Config::default()
                };
                if machine.is_server {
                    return server(machine, config, self.now > 0 && !machine.dir().exists());
                }
                process_future(holdfast_store::run(
                    config,
                    Default::default(),
                    never_cancelled(),
                ))
            }
            MachineRole::Router => router(machine, &placement, Process::default()),
            MachineRole::Clients => process_future(std::future::ready(Ok::<_, String>(()))),
        }
    }
}

fn router(machine: &Machine, placement: &[String], process: Process) -> ProcessFuture {
    let config = serde_json::json!({
        "http": machine.address(ROUTER_HTTP),
        "placement": placement,
        "name": machine.name,
        "limits": {
            // The window is shorter than most injected clock skews. That checks that a skewed clock
            // does not end it early.
            "idempotency_window_ms": 120_000,
            // Watches poll often, so that their polls coincide with more locks and elections.
            "watch_progress_interval_ms": 250,
        },
    });
    let versions = machine.versions;
    Box::pin(async move {
        let config = serde_json::from_value(config).map_err(|error| error.to_string())?;
        let config = holdfast_router::Config { versions, ..config };
        process_future(holdfast_router::run(config, 1, process, never_cancelled())).await
    })
}

/// Runs all roles, as `holdfast server` does. The first three servers are the initial cluster.
///
/// If the first server has lost its disk, it starts without the addresses of any others. It must
/// then wait until the running cluster contacts it and invites it to rejoin.
fn server(machine: &Machine, mut store: holdfast_store::Config, is_wiped: bool) -> ProcessFuture {
    let (seeds, founding) = if is_wiped && machine.name == "s1" {
        (Vec::new(), Founding::OnRequest)
    } else {
        (store.placement[..3].to_vec(), Founding::IfFirst)
    };
    let member = holdfast_placement::Config {
        name: machine.name.clone(),
        data_dir: machine.member_dir(),
        versions: machine.versions,
        http: machine.address(PLACEMENT_HTTP),
        rpc: machine.address(PLACEMENT_RPC),
        server: Some(ServerMember {
            seeds,
            founding,
            store_cluster: holdfast_store::cluster_of(&store.data_dir),
            store_dir: Some(store.data_dir.clone()),
        }),
        ..holdfast_placement::Config::default()
    };
    store.placement = vec![member.rpc.clone()];

    let process = Process::default().into_server();
    let member = holdfast_placement::run(member, process.clone(), never_cancelled());
    let router = router(machine, &store.placement, process.clone());
    let other_roles = async move {
        process.wait_until_joined().await;
        tokio::select! {
            biased;
            exit = process_future(holdfast_store::run(store, process, never_cancelled())) => exit,
            exit = router => exit,
        }
    };
    Box::pin(async {
        tokio::select! {
            biased;
            exit = member => exit.map_err(|error| {
                if error.can_rejoin() {
                    MUST_REJOIN.to_owned()
                } else {
                    error.to_string()
                }
            }),
            exit = other_roles => exit,
        }
    })
}
