//! Spawns and signals the process of one *member* of the local cluster that `holdfast up` runs. The
//! *launcher* is the `holdfast up` process itself.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::sync::mpsc::Sender;

use super::plan::{MemberRole, MemberSpec};

/// Environment variable that sets a router's thread count.
const ROUTER_THREADS_ENV: &str = "HOLDFAST_ROUTER_THREADS";

/// Maximum number of log bytes to read for an error message. Logs grow for the lifetime of the
/// cluster.
const TAIL_BYTES: u64 = 16 << 10;

/// Notification that a member's process has exited.
#[derive(Debug)]
pub(super) struct MemberExit {
    pub(super) name: String,
    pub(super) pid: u32,
    pub(super) status: io::Result<ExitStatus>,
}

/// Spawns a member's process and returns its PID. Output is appended to `logs/NAME.log`, and the
/// exit is reported on `exit_tx`.
///
/// # Errors
/// Fails if the program cannot be run or the log cannot be opened.
pub(super) fn start(
    program: &Path,
    spec: &MemberSpec,
    dir: &Path,
    exit_tx: &Sender<MemberExit>,
) -> io::Result<u32> {
    let logs = dir.join("logs");
    std::fs::create_dir_all(&logs)?;
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(logs.join(format!("{}.log", spec.name)))?;
    let mut child = Command::new(program)
        .args(&spec.command)
        .arg("--die-with-parent")
        .envs(threads_env(spec.role))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Use a separate process group so that Ctrl-C reaches only the launcher, which stops the
        // members in order.
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", program.display())))?;
    let pid = child
        .id()
        .ok_or_else(|| io::Error::other("process exited immediately after starting"))?;
    let name = spec.name.clone();
    let exit_tx = exit_tx.clone();
    tokio::spawn(async move {
        let status = child.wait().await;
        // The receiver is dropped only when the launcher exits.
        let _ = exit_tx.send(MemberExit { name, pid, status }).await;
    });
    Ok(pid)
}

/// Returns the environment variable that limits a router to half the CPUs, unless the user has
/// already set it. A router defaults to one thread per CPU, but here the stores need the other
/// half, and more router threads would only send them smaller batches.
fn threads_env(role: MemberRole) -> Option<(&'static str, String)> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let needs_default =
        role == MemberRole::Router && std::env::var_os(ROUTER_THREADS_ENV).is_none();
    needs_default.then(|| (ROUTER_THREADS_ENV, cpus.div_ceil(2).to_string()))
}

/// Sends a signal to a process, ignoring the error if it has already exited.
pub(super) fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Returns the last lines of a member's log, for an error message.
pub(super) fn log_tail(dir: &Path, name: &str) -> String {
    let path = dir.join("logs").join(format!("{name}.log"));
    let text = crate::admin::debug::tail(&path, TAIL_BYTES).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}
