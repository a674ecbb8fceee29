//! Starts and stops the child processes of a comparison.
//!
//! Each child leads its own process group, so Ctrl-C reaches only this program, which then shuts
//! them down cleanly. Children are stopped when the comparison finishes or fails, on SIGINT and
//! SIGTERM, and on a panic: first with SIGTERM, then with SIGKILL. Orphaned grandchildren (for
//! example of a launcher that had to be killed) are identified by the scratch directory in their
//! environment, which no other process has.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

/// Time that children get to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks for their exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for each condition that a starting cluster must reach, and the interval between checks.
pub(crate) const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const SETUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of log lines shown for a child that exited unexpectedly.
const LOG_TAIL_LINES: usize = 15;

/// Owns the child processes and their scratch directory. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Supervisor {
    scratch: Arc<Path>,
    state: Arc<Mutex<SupervisorState>>,
}

struct SupervisorState {
    directory: Option<tempfile::TempDir>,
    running: Vec<ChildProcess>,
}

struct ChildProcess {
    name: String,
    child: Child,
}

impl Supervisor {
    /// Creates a supervisor with a new scratch directory in `parent`.
    pub(crate) fn new(parent: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("holdfast-compare-")
            .tempdir_in(std::path::absolute(parent)?);
        let directory = directory.with_context(|| {
            format!("cannot create a scratch directory in {}", parent.display())
        })?;
        let scratch = directory.path().into();
        fs::create_dir(directory.path().join("tmp"))?;
        Ok(Self {
            scratch,
            state: Arc::new(Mutex::new(SupervisorState {
                directory: Some(directory),
                running: Vec::new(),
            })),
        })
    }

    /// Returns the scratch directory.
    pub(crate) fn scratch(&self) -> &Path {
        &self.scratch
    }

    /// Starts a child and returns its PID. Its output goes to `NAME.log` in the scratch directory.
    pub(crate) fn spawn(&self, name: &str, command: &mut Command) -> anyhow::Result<u32> {
        use std::os::unix::process::CommandExt;

        let mut state = self.state.lock();
        if state.directory.is_none() {
            bail!("cannot start a process after shutdown");
        }
        let log = File::create(self.log_path(name))?;
        command
            .process_group(0)
            .current_dir(&self.scratch)
            .env("TMPDIR", self.marker_dir());
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        let pid = child.id();
        state.running.push(ChildProcess {
            name: name.to_owned(),
            child,
        });
        Ok(pid)
    }

    /// Returns an error with the tail of the log if any child has exited.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        for process in &mut self.state.lock().running {
            if let Some(status) = process.child.try_wait()? {
                let log = fs::read_to_string(self.log_path(&process.name)).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
                bail!(
                    "{} exited ({status}); last log lines:\n{tail}",
                    process.name
                );
            }
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds. Fails if a child exits, or with the last error after
    /// [`SETUP_TIMEOUT`].
    pub(crate) async fn retry<T>(
        &self,
        attempt: impl AsyncFn() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + SETUP_TIMEOUT;
        loop {
            self.check()?;
            let result = attempt().await;
            if result.is_ok() || Instant::now() > deadline {
                return result.context("cluster setup timed out");
            }
            tokio::time::sleep(SETUP_POLL_INTERVAL).await;
        }
    }

    /// Stops every child and removes the scratch directory. Idempotent.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state
            .running
            .iter()
            .for_each(|process| send_signal(process.child.id(), Signal::TERM));
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline && state.running.iter_mut().any(ChildProcess::is_running) {
            thread::sleep(POLL_INTERVAL);
        }
        for process in &mut state.running {
            if process.is_running() {
                eprintln!("{} did not stop in time, killing it", process.name);
                // Ignore errors: the child may have exited in the meantime.
                let _ = process.child.kill();
                let _ = process.child.wait();
            }
        }
        state.running.clear();
        self.orphans()
            .into_iter()
            .for_each(|pid| send_signal(pid, Signal::KILL));
        if let Some(Err(error)) = state.directory.take().map(tempfile::TempDir::close) {
            eprintln!("cannot remove {}: {error}", self.scratch.display());
        }
    }

    /// Installs handlers that stop all children on SIGINT, SIGTERM, SIGHUP or a panic. After a
    /// signal, the program exits.
    pub(crate) fn stop_on_signal(&self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let supervisor = self.clone();
        thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || {
                let code = runtime.block_on(wait_for_signal());
                supervisor.stop();
                std::process::exit(code);
            })?;
        // Release builds abort on panic without running destructors, so stop the children from the
        // panic hook.
        let supervisor = self.clone();
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous_hook(panic);
            supervisor.stop();
        }));
        Ok(())
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.scratch.join(format!("{name}.log"))
    }

    /// Returns the `TMPDIR` value that distinguishes this supervisor's processes from all others.
    fn marker_dir(&self) -> PathBuf {
        self.scratch.join("tmp")
    }

    fn orphans(&self) -> Vec<u32> {
        let marker = format!("TMPDIR={}", self.marker_dir().display());
        let Ok(processes) = fs::read_dir("/proc") else {
            return Vec::new();
        };
        let pids = processes
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let has_marker = |pid: &u32| {
            // Other users' processes are unreadable, and cannot have been started here.
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment
                .split(|byte| *byte == 0)
                .any(|variable| variable == marker.as_bytes())
        };
        pids.filter(has_marker).collect()
    }
}

impl ChildProcess {
    fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // Ignore errors: the process may have exited already.
        let _ = kill_process(pid, signal);
    }
}

/// Waits for a termination signal and returns the conventional exit code (128 + signal number).
async fn wait_for_signal() -> i32 {
    let listen = |kind| signal(kind).expect("signal handlers can be installed inside a runtime");
    let mut interrupt = listen(SignalKind::interrupt());
    let mut terminate = listen(SignalKind::terminate());
    let mut hang_up = listen(SignalKind::hangup());
    tokio::select! {
        _ = interrupt.recv() => 130,
        _ = terminate.recv() => 143,
        _ = hang_up.recv() => 129,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    /// Time that a killed process may take to exit on a busy machine.
    const STOP_TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns true if the process exists and is not a zombie.
    fn is_alive(pid: u32) -> bool {
        let state = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        !state.is_empty() && !state.contains(") Z ")
    }

    #[test]
    fn stop_removes_all_processes_and_files() {
        let supervisor = Supervisor::new(&std::env::temp_dir()).expect("create scratch dir");
        let orphan = "sleep 1000 & echo $! > orphan; wait";
        let pid = supervisor
            .spawn("parent", &mut shell(orphan))
            .expect("spawn sh");
        let pid_file = supervisor.scratch().join("orphan");
        while fs::read_to_string(&pid_file)
            .unwrap_or_default()
            .trim()
            .is_empty()
        {
            thread::yield_now();
        }
        let orphan: u32 = fs::read_to_string(pid_file)
            .expect("read pid file")
            .trim()
            .parse()
            .expect("parse pid");
        supervisor.check().expect("all children are running");

        supervisor.stop();
        supervisor.stop();
        assert!(!supervisor.scratch().exists());
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
        // The orphan was also killed, and exits when it is next scheduled.
        let killed_at = Instant::now();
        while is_alive(orphan) {
            assert!(
                killed_at.elapsed() < STOP_TIMEOUT,
                "grandchild is still running"
            );
            thread::yield_now();
        }
        assert!(
            supervisor.spawn("late", &mut shell("true")).is_err(),
            "spawn must fail after stop"
        );
    }

    #[test]
    fn exited_child_is_reported_with_its_log() {
        let supervisor = Supervisor::new(&std::env::temp_dir()).expect("create scratch dir");
        supervisor
            .spawn("victim", &mut shell("echo last-line; exit 3"))
            .expect("spawn sh");
        let error = loop {
            if let Err(error) = supervisor.check() {
                break error.to_string();
            }
            thread::yield_now();
        };
        assert!(
            error.contains("victim exited") && error.contains("last-line"),
            "{error}"
        );
        supervisor.stop();
    }
}
