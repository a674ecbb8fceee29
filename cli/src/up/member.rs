//! One member's process.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::sync::mpsc::Sender;

use super::plan::{Role, Spec};

/// Where a router is told how many threads to have.
const ROUTER_THREADS: &str = "HOLDFAST_ROUTER_THREADS";

/// Most of a log that is read for an error message, bytes: logs grow for as long as the cluster lives.
const TAIL_BYTES: u64 = 16 << 10;

/// Tells the launcher that a process has ended.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) name: String,
    pub(super) pid: u32,
    pub(super) status: io::Result<ExitStatus>,
}

/// Starts a member's process, its log appended to `logs/NAME.log`, and returns its pid. Its end is told through `ended`.
///
/// # Errors
/// There is no such program, or the log can't be written.
pub(super) fn start(program: &Path, spec: &Spec, dir: &Path, ended: &Sender<Ended>) -> io::Result<u32> {
    let logs = dir.join("logs");
    std::fs::create_dir_all(&logs)?;
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(logs.join(format!("{}.log", spec.name)))?;
    let mut child = Command::new(program)
        .args(&spec.command)
        .arg("--die-with-parent")
        .envs(threads(spec.role))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // A group of its own: Ctrl-C reaches the launcher alone, which stops members in order.
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", program.display())))?;
    let pid = child
        .id()
        .ok_or_else(|| io::Error::other("the process ended as it began"))?;
    let (name, ended) = (spec.name.clone(), ended.clone());
    tokio::spawn(async move {
        let status = child.wait().await;
        // Nobody listens any more only when the launcher itself ends.
        let _ = ended.send(Ended { name, pid, status }).await;
    });
    Ok(pid)
}

/// What to add to a member's environment. By itself a router has a thread for each processor. Here the stores need half of those, and more threads
/// would only send them smaller batches (docs/measurements.md). Whoever has said how many has the last word.
fn threads(role: Role) -> Option<(&'static str, String)> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let is_open = role == Role::Router && std::env::var_os(ROUTER_THREADS).is_none();
    is_open.then(|| (ROUTER_THREADS, processors.div_ceil(2).to_string()))
}

/// Sends a signal to a process that may be gone already.
pub(super) fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// The end of a member's log, for an error message.
pub(super) fn log_tail(dir: &Path, name: &str) -> String {
    let end = end_of(&dir.join("logs").join(format!("{name}.log"))).unwrap_or_default();
    let text = String::from_utf8_lossy(&end);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn end_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut end = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut end)?;
    Ok(end)
}
