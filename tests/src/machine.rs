//! A simulated machine: one process, with its own runtime and clocks.

use std::cell::Cell;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_common::types::version::SupportedVersions;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Wall-clock time at the start of the simulation, without skew, in milliseconds since the Unix
/// epoch.
const EPOCH_MS: u64 = 1_750_000_000_000;

/// The main future of a process, which resolves to its exit result.
pub type ProcessFuture = Pin<Box<dyn Future<Output = Result<(), String>>>>;

/// The kind of process that a machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineRole {
    /// A placement member.
    Placement,
    /// A store, or a server.
    Store,
    /// A router.
    Router,
    /// The test's clients.
    Clients,
}

thread_local! {
    static LOG_CONTEXT: Cell<(u64, IpAddr)> =
        const { Cell::new((0, IpAddr::V4(Ipv4Addr::UNSPECIFIED))) };
}

/// Prefixes log lines with the simulated time and the machine's IP address.
pub struct LogPrefix;

impl FormatTime for LogPrefix {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        let (now, machine) = LOG_CONTEXT.get();
        write!(writer, "{now} ms {machine}")
    }
}

/// A simulated machine.
pub struct Machine {
    /// The name of the process, and of its directory.
    pub name: String,
    /// The kind of process.
    pub role: MachineRole,
    /// The address on the simulated network.
    pub ip: IpAddr,
    dir: PathBuf,
    process: Option<SimProcess>,
    /// Offset of the wall clock from the true time, in milliseconds.
    pub clock_skew_ms: i64,
    /// The machine does not run until this simulated time.
    pub paused_until: u64,
    /// True if the disks were restored from an earlier snapshot.
    pub was_rolled_back: bool,
    /// True if the process is a placement member and a router as well as a store.
    pub is_server: bool,
    /// The versions of the binary that the machine starts.
    pub versions: SupportedVersions,
}

struct SimProcess {
    // Fields drop in this order, because a task's destructors may need the runtime.
    tasks: LocalSet,
    main: JoinHandle<Result<(), String>>,
    runtime: Runtime,
    /// Start time, on the simulation's clock and on the runtime's clock.
    started: (u64, Instant),
}

impl Machine {
    /// Creates a stopped machine at `127.0.0.last_octet`, with its files under `root_dir`.
    pub fn new(name: &str, role: MachineRole, last_octet: u8, root_dir: &Path) -> Self {
        Self {
            name: name.to_owned(),
            role,
            ip: Ipv4Addr::new(127, 0, 0, last_octet).into(),
            dir: root_dir.join(name),
            process: None,
            clock_skew_ms: 0,
            paused_until: 0,
            was_rolled_back: false,
            is_server: false,
            versions: SupportedVersions::BINARY,
        }
    }

    /// Returns the directory of the machine's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the store's data directory.
    pub fn store_dir(&self) -> PathBuf {
        if self.is_server {
            self.dir.join("store")
        } else {
            self.dir.clone()
        }
    }

    /// Returns the placement member's data directory.
    pub fn member_dir(&self) -> PathBuf {
        if self.is_server {
            self.dir.join("placement")
        } else {
            self.dir.clone()
        }
    }

    /// Returns true between a start and a crash.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the socket address of a port on this machine.
    pub fn address(&self, port: u16) -> String {
        SocketAddr::new(self.ip, port).to_string()
    }

    fn wall_ms(&self, now: u64) -> u64 {
        (EPOCH_MS + now).saturating_add_signed(self.clock_skew_ms)
    }

    /// Starts the machine's process.
    pub fn start(
        &mut self,
        world: &Arc<SimWorld>,
        now: u64,
        main: ProcessFuture,
    ) -> anyhow::Result<()> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()?;
        world.network().start(self.ip);
        world.crash_injector().start(self.ip, &self.dir);
        let tasks = LocalSet::new();
        let process = world.run(self.ip, self.wall_ms(now), || {
            let (started, main) =
                runtime.block_on(async { (Instant::now(), tasks.spawn_local(main)) });
            SimProcess {
                tasks,
                main,
                runtime,
                started: (now, started),
            }
        });
        self.process = Some(process);
        Ok(())
    }

    /// Runs the process until `now`. Returns its result if it exited.
    pub fn step(&mut self, world: &Arc<SimWorld>, now: u64) -> Option<Result<(), String>> {
        let wall_ms = self.wall_ms(now);
        LOG_CONTEXT.set((now, self.ip));
        if self.paused_until > now {
            return None;
        }
        let SimProcess {
            tasks,
            main,
            runtime,
            started: (started, base),
        } = self.process.as_mut()?;
        let until = *base + Duration::from_millis(now - *started);
        world.run(self.ip, wall_ms, || {
            runtime.block_on(tasks.run_until(async {
                let behind = until.saturating_duration_since(Instant::now());
                if behind > Duration::from_millis(1) {
                    // The machine was paused, so its clock jumps forward on resume.
                    tokio::time::advance(behind - Duration::from_millis(1)).await;
                }
                tokio::time::sleep_until(until).await;
            }));
            if !main.is_finished() {
                return None;
            }
            let result = runtime.block_on(main);
            Some(result.unwrap_or_else(|error| Err(error.to_string())))
        })
    }

    /// Returns the crash point at which the process crashed, if any. A *crash point* is a named
    /// place in the code at which the simulation can kill the process.
    pub fn crashed_at(&self, world: &SimWorld) -> Option<CrashPoint> {
        self.process.as_ref()?;
        world.crash_injector().crashed_at(self.ip)
    }

    /// Erases the machine's disks. The process must not be running.
    pub fn wipe(&self, world: &SimWorld) {
        world.volumes().wipe(&self.dir);
        let _ = std::fs::remove_dir_all(&self.dir);
    }

    /// Kills the process or cuts the machine's power.
    pub fn crash(&mut self, world: &Arc<SimWorld>, now: u64, crash: CrashKind) {
        let hit_crash_point = self.crashed_at(world).is_some();
        let wall_ms = self.wall_ms(now);
        if let Some(process) = self.process.take() {
            world.run(self.ip, wall_ms, || {
                let SimProcess {
                    tasks,
                    main,
                    runtime,
                    ..
                } = process;
                let entered = runtime.enter();
                drop((tasks, main));
                drop(entered);
                drop(runtime);
            });
        }
        self.paused_until = 0;
        if crash == CrashKind::PowerLoss {
            // Each database records the number of its last durable WAL batch in the file
            // `acknowledged`. That write is not synced, so it may be arbitrarily stale after a
            // power loss. Simulate the worst case.
            for database in ["raft", "data", "placement/raft", "store/raft", "store/data"] {
                // Keep the file, or the directory of an in-memory database would look erased.
                let path = self.dir.join(database).join("acknowledged");
                let _ = std::fs::File::options()
                    .write(true)
                    .truncate(true)
                    .open(path);
            }
        }
        world.network().stop(self.ip, crash == CrashKind::PowerLoss);
        if hit_crash_point {
            return; // The crash point already crashed its disks.
        }
        let mut volumes = world.volumes();
        let mut rng = world.random();
        volumes.crash(&self.dir, crash, &mut *rng);
    }
}

/// Wraps a server's `run` future as the main future of a process.
pub fn process_future<E: std::fmt::Display>(
    run: impl Future<Output = Result<(), E>> + 'static,
) -> ProcessFuture {
    Box::pin(async move { run.await.map_err(|error| error.to_string()) })
}

/// Returns a token that is never cancelled: simulated processes do not shut down gracefully.
pub fn never_cancelled() -> CancellationToken {
    CancellationToken::new()
}
