//! The member processes of a cluster in network namespaces.
//!
//! Each member runs in a namespace of its own. A store keeps its data on a small tmpfs. All members
//! except routers run under libfaketime, so that a test can shift their wall clocks. Their
//! monotonic clocks are not affected.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::network::{self, address, namespace};
use super::{MemberIndex, NetnsOptions, PLACEMENT_VOTERS};
use crate::launcher::{self, Member, MemberRole, Process, Topology};

/// The processes of a cluster without servers.
const SEPARATE_ROLES: Topology = Topology::Separate {
    placements: PLACEMENT_VOTERS,
    routers: 2,
};
const SEPARATE_STORES: usize = 4;

/// Size of a store's tmpfs, followed by its free-space reserve. Both are small so that tests can
/// fill the disk.
const TMPFS_OPTIONS: &str = "size=1g";
const DISK_RESERVE_BYTES: u64 = 128 << 20;

/// Small enough that flushes, compactions and space reclamation run throughout a test.
const MEMTABLE_BYTES: u64 = 256 << 10;

/// A member's configuration and, while it is running, its process.
pub(super) struct MemberProcess {
    pub(super) config: Member,
    program: PathBuf,
    member: MemberIndex,
    failpoints: String,
    /// The file from which libfaketime reads the offset of the wall clock, once per second.
    clock_file: PathBuf,
    child: Option<Process>,
    /// True after SIGTERM was sent.
    stopping: bool,
}

/// Returns the members that `options` describes, without starting them.
pub(super) fn configure_members(
    program: &Path,
    dir: &Path,
    options: &NetnsOptions,
) -> Vec<MemberProcess> {
    let members = match options.servers {
        Some(count) => launcher::plan(Topology::Servers, count, dir, address),
        None => launcher::plan(SEPARATE_ROLES, SEPARATE_STORES, dir, address),
    };

    members
        .into_iter()
        .enumerate()
        .map(|(member, mut config)| {
            let role = config.role;
            config.flag("--insecure");
            if let Some(threads) = options.threads.filter(|_| role != MemberRole::Placement) {
                config.flag(format!("--threads={threads}"));
            }

            MemberProcess {
                member,
                program: program.to_owned(),
                failpoints: match role {
                    MemberRole::Store | MemberRole::Server => options.failpoints.clone(),
                    MemberRole::Placement | MemberRole::Router => String::new(),
                },
                clock_file: config.data_dir.with_extension("clock"),
                config,
                child: None,
                stopping: false,
            }
        })
        .collect()
}

impl MemberProcess {
    /// Returns the base URL of the HTTP server of one of its roles.
    pub(super) fn url(&self, role: MemberRole) -> String {
        format!("http://{}", role.http_address(&self.config.host))
    }

    /// Kills the process and replaces its tmpfs with an empty one.
    pub(super) fn wipe(&mut self) -> anyhow::Result<()> {
        self.kill()?;
        network::run("umount", &[&self.config.data_dir.display().to_string()])?;
        self.prepare()
    }

    /// Returns the process ID, if the member is running.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Process::pid)
    }

    /// Creates the clock offset file and, for a store, mounts its tmpfs.
    pub(super) fn prepare(&self) -> anyhow::Result<()> {
        self.set_clock_offset(0)?;
        if self.config.has_role(MemberRole::Store) {
            let dir = self.config.data_dir.display().to_string();
            std::fs::create_dir_all(&self.config.data_dir)?;
            network::run(
                "mount",
                &["-t", "tmpfs", "-o", TMPFS_OPTIONS, "tmpfs", &dir],
            )?;
        }
        Ok(())
    }

    /// Starts the process unless it is running. If it is shutting down, first waits for its exit,
    /// and resumes it in case it is paused.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        if let Some(child) = &self.child
            && self.stopping
        {
            self.resume()?;
            child.wait().context(self.config.name.clone())?;
            self.kill()?;
        }
        if self.pid().is_some() {
            return Ok(());
        }

        let inner = self.config.command(&self.program);
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &namespace(self.member)])
            .arg(inner.get_program())
            .args(inner.get_args())
            .env("FAILPOINTS", &self.failpoints);
        for role in ["STORE", "SERVER"] {
            for (name, bytes) in [
                ("DISK_RESERVE", DISK_RESERVE_BYTES),
                ("MEMTABLE", MEMTABLE_BYTES),
            ] {
                command.env(format!("HOLDFAST_{role}_{name}_BYTES"), bytes.to_string());
            }
        }
        if self.config.role != MemberRole::Router {
            command
                .env("LD_PRELOAD", faketime_library()?)
                .env("FAKETIME_TIMESTAMP_FILE", &self.clock_file)
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
                .env("DONT_FAKE_MONOTONIC", "1")
                .env("NO_FAKE_STAT", "1");
        }
        self.child = Some(Process::spawn(&mut command, &self.config.log)?);
        Ok(())
    }

    /// Requests a graceful shutdown without waiting for it.
    pub(super) fn stop(&mut self) -> anyhow::Result<()> {
        self.send_signal(Signal::TERM)?;
        self.stopping = self.child.is_some();
        Ok(())
    }

    pub(super) fn kill(&mut self) -> anyhow::Result<()> {
        self.stopping = false;
        self.send_signal(Signal::KILL)?;
        self.child = None;
        Ok(())
    }

    pub(super) fn pause(&self) -> anyhow::Result<()> {
        self.send_signal(Signal::STOP)
    }

    /// Waits until all threads have stopped after [`Self::pause`].
    pub(super) fn wait_until_paused(&self) -> anyhow::Result<()> {
        let child = self.child.as_ref().context("the process is not running")?;
        child.wait_until_paused()
    }

    pub(super) fn resume(&self) -> anyhow::Result<()> {
        self.send_signal(Signal::CONT)
    }

    fn send_signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.child.iter().try_for_each(|child| child.signal(signal))
    }

    /// Shifts the wall clock. The file is replaced atomically, because the process may be reading
    /// it.
    pub(super) fn set_clock_offset(&self, seconds: i64) -> anyhow::Result<()> {
        let temp_path = self.clock_file.with_extension("next");
        std::fs::write(&temp_path, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(temp_path, &self.clock_file)?)
    }

    /// Returns true if the process was started and has exited on its own.
    pub(super) fn has_exited(&mut self) -> bool {
        self.child.is_some() && !self.stopping && self.pid().is_none()
    }

    pub(super) fn log_errors(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.config.log).unwrap_or_default();
        text.lines()
            .filter(|line| {
                line.contains("panicked at") || line.contains("damaged") || line.contains("corrupt")
            })
            .map(|line| format!("{}: {line}", self.config.name))
            .collect()
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        let _ = self.kill();
        if self.config.has_role(MemberRole::Store) {
            let _ = network::run("umount", &[&self.config.data_dir.display().to_string()]);
        }
    }
}

/// Returns the path of libfaketime, which offsets the wall clock.
fn faketime_library() -> anyhow::Result<PathBuf> {
    let library = ["x86_64-linux-gnu", "aarch64-linux-gnu"]
        .map(|arch| PathBuf::from(format!("/usr/lib/{arch}/faketime/libfaketimeMT.so.1")))
        .into_iter()
        .find(|path| path.exists());
    ensure!(
        library.is_some(),
        "libfaketime is missing: apt-get install faketime"
    );
    library.context("libfaketime")
}
