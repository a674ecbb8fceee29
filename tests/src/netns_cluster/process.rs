//! The member processes of a cluster in network namespaces.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use super::network::{self, address, namespace};
use super::{MemberIndex, NetnsOptions, PLACEMENT_VOTERS};

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// A placement member.
    Placement,
    /// A store.
    Store,
    /// A router.
    Router,
    /// A server, which has the other three roles.
    Server,
}

/// The roles of a cluster without servers, and the number of processes of each.
const SEPARATE_ROLES: [(MemberRole, usize); 3] = [
    (MemberRole::Placement, PLACEMENT_VOTERS),
    (MemberRole::Store, 4),
    (MemberRole::Router, 2),
];

/// Size of a store's tmpfs, followed by its free-space reserve. Both are small so that tests can
/// fill the disk.
const TMPFS_OPTIONS: &str = "size=1g";
const DISK_RESERVE_BYTES: u64 = 128 << 20;

/// A member's configuration and, while it is running, its process.
pub(super) struct MemberProcess {
    role: MemberRole,
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    program: PathBuf,
    /// The binary of another version, which alternates with `program`.
    other_version: Option<PathBuf>,
    starts: usize,
    member: MemberIndex,
    arguments: Vec<String>,
    failpoints: String,
    clock_file: PathBuf,
    log: PathBuf,
    child: Option<Child>,
    /// True after SIGTERM was sent.
    stopping: bool,
}

/// Maximum duration of a graceful shutdown, even on a slowed disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the members that `options` describes, without starting them.
pub(super) fn configure_members(
    program: &Path,
    dir: &Path,
    options: &NetnsOptions,
) -> Vec<MemberProcess> {
    let roles = match options.servers {
        Some(count) => vec![(MemberRole::Server, count)],
        None => SEPARATE_ROLES.to_vec(),
    };
    let rpc = |member: usize| format!("{}:7450", address(member));
    let list = |entry: &dyn Fn(usize) -> String| {
        Vec::from_iter((0..PLACEMENT_VOTERS).map(entry)).join(",")
    };

    roles
        .into_iter()
        .flat_map(|(role, count)| (1..=count).map(move |number| (role, number)))
        .enumerate()
        .map(|(member, (role, number))| {
            let role_name = role.as_str();
            let name = format!("{role_name}-{number}");
            let data_dir = dir.join(&name);
            let mut arguments = vec![role_name.to_owned(), "--insecure".to_owned()];
            let mut add_flag =
                |flag: &str, value: String| arguments.extend([format!("--{flag}"), value]);

            if role == MemberRole::Server {
                add_flag("listen", address(member));
            } else {
                add_flag("http", http_address(member, role));
            }
            if role != MemberRole::Router {
                add_flag("name", name.clone());
                add_flag("data-dir", data_dir.display().to_string());
            }
            if let Some(threads) = options.threads.filter(|_| role != MemberRole::Placement) {
                add_flag("threads", threads.to_string());
            }
            match role {
                MemberRole::Placement => {
                    add_flag("rpc", rpc(member));
                    add_flag(
                        "members",
                        list(&|it| format!("placement-{}={}", it + 1, rpc(it))),
                    );
                }
                MemberRole::Store => {
                    add_flag("rpc", rpc(member));
                    add_flag("placement", list(&rpc));
                }
                MemberRole::Router => add_flag("placement", list(&rpc)),
                MemberRole::Server => {
                    add_flag("initial-cluster", list(&|it| http_address(it, role)))
                }
            }

            MemberProcess {
                role,
                member,
                arguments,
                data_dir,
                program: program.to_owned(),
                other_version: options.other_version.clone(),
                starts: 0,
                failpoints: match role {
                    MemberRole::Store | MemberRole::Server => options.failpoints.clone(),
                    MemberRole::Placement | MemberRole::Router => String::new(),
                },
                clock_file: dir.join(format!("{name}.clock")),
                log: dir.join(format!("logs/{name}.log")),
                name,
                child: None,
                stopping: false,
            }
        })
        .collect()
}

impl MemberRole {
    fn as_str(self) -> &'static str {
        match self {
            Self::Placement => "placement",
            Self::Store => "store",
            Self::Router => "router",
            Self::Server => "server",
        }
    }
}

fn http_address(member: MemberIndex, role: MemberRole) -> String {
    let port = match role {
        MemberRole::Placement => 7410,
        MemberRole::Store => 7420,
        MemberRole::Router | MemberRole::Server => 7400,
    };
    format!("{}:{port}", address(member))
}

impl MemberProcess {
    pub(super) fn has_role(&self, role: MemberRole) -> bool {
        self.role == role || self.role == MemberRole::Server
    }

    /// Returns the base URL of the HTTP server of one of its roles.
    pub(super) fn url(&self, role: MemberRole) -> String {
        format!("http://{}", http_address(self.member, role))
    }

    /// Kills the process and replaces its tmpfs with an empty one.
    pub(super) fn wipe(&mut self) -> anyhow::Result<()> {
        self.kill()?;
        network::run("umount", &[&self.data_dir.display().to_string()])?;
        self.prepare()
    }

    /// Returns the process ID, if the member is running.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Creates the clock offset file and, for a store, mounts its tmpfs.
    pub(super) fn prepare(&self) -> anyhow::Result<()> {
        self.set_clock_offset(0)?;
        if self.has_role(MemberRole::Store) {
            let dir = self.data_dir.display().to_string();
            std::fs::create_dir_all(&self.data_dir)?;
            network::run(
                "mount",
                &["-t", "tmpfs", "-o", TMPFS_OPTIONS, "tmpfs", &dir],
            )?;
        }
        Ok(())
    }

    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        if self.stopping {
            self.wait_for_exit()?;
        }
        if self.child.is_some() && !self.has_exited() {
            return Ok(());
        }
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)?;
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &namespace(self.member)])
            .arg(self.next_program())
            .args(&self.arguments)
            .env("FAILPOINTS", &self.failpoints)
            .envs(["STORE", "SERVER"].map(|role| {
                let name = format!("HOLDFAST_{role}_DISK_RESERVE_BYTES");
                (name, DISK_RESERVE_BYTES.to_string())
            }))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        // A cluster is bootstrapped once, by one member, in an empty directory.
        if self.name == "placement-1" && !self.data_dir.exists() {
            command.arg("--bootstrap");
        }
        if self.role != MemberRole::Router {
            command
                .env("LD_PRELOAD", faketime_library()?)
                .env("FAKETIME_TIMESTAMP_FILE", &self.clock_file)
                .env("FAKETIME_CACHE_DURATION", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
                .env("DONT_FAKE_MONOTONIC", "1")
                .env("NO_FAKE_STAT", "1");
        }
        self.child = Some(command.spawn()?);
        self.starts += 1;
        Ok(())
    }

    /// Returns the binary for the next start. Every second member begins with the other version,
    /// and each member switches at every start.
    fn next_program(&self) -> &Path {
        match &self.other_version {
            Some(other_version) if (self.member + self.starts) % 2 == 1 => other_version,
            _ => &self.program,
        }
    }

    /// Requests a graceful shutdown without waiting for it.
    pub(super) fn stop(&mut self) -> anyhow::Result<()> {
        self.send_signal(Signal::TERM)?;
        self.stopping = self.child.is_some();
        Ok(())
    }

    fn wait_for_exit(&mut self) -> anyhow::Result<()> {
        self.resume()?;
        let started = Instant::now();
        while !self.is_terminated() {
            ensure!(
                started.elapsed() < SHUTDOWN_TIMEOUT,
                "{} did not shut down in time",
                self.name
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        self.kill()
    }

    fn is_terminated(&mut self) -> bool {
        let child = self.child.as_mut();
        child.is_none_or(|child| !matches!(child.try_wait(), Ok(None)))
    }

    pub(super) fn kill(&mut self) -> anyhow::Result<()> {
        self.stopping = false;
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    pub(super) fn pause(&self) -> anyhow::Result<()> {
        self.send_signal(Signal::STOP)
    }

    /// Waits until all threads have stopped after [`Self::pause`].
    pub(super) fn wait_until_paused(&self) -> anyhow::Result<()> {
        let child = self.child.as_ref().context("the process is not running")?;
        waitpid(Some(Pid::from_child(child)), WaitOptions::UNTRACED)?;
        Ok(())
    }

    pub(super) fn resume(&self) -> anyhow::Result<()> {
        self.send_signal(Signal::CONT)
    }

    fn send_signal(&self, signal: Signal) -> anyhow::Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        let pid = Pid::from_raw(i32::try_from(pid)?).context("invalid pid")?;
        Ok(kill_process(pid, signal)?)
    }

    pub(super) fn set_clock_offset(&self, seconds: i64) -> anyhow::Result<()> {
        let temp_path = self.clock_file.with_extension("next");
        std::fs::write(&temp_path, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(temp_path, &self.clock_file)?)
    }

    /// Returns true if the process was started and has exited on its own.
    pub(super) fn has_exited(&mut self) -> bool {
        self.child.is_some() && !self.stopping && self.is_terminated()
    }

    pub(super) fn log_errors(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        text.lines()
            .filter(|line| {
                line.contains("panicked at") || line.contains("damaged") || line.contains("corrupt")
            })
            .map(|line| format!("{}: {line}", self.name))
            .collect()
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        let _ = self.kill();
        if self.has_role(MemberRole::Store) {
            let _ = network::run("umount", &[&self.data_dir.display().to_string()]);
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
