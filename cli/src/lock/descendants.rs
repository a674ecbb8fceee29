//! Stops all processes that a command has started. A process group would miss those that create
//! their own, and would take the terminal away from the command.

use std::collections::HashMap;
use std::time::Duration;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use tokio::time::{Instant, sleep};

use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Makes this process the parent of every descendant whose own parent exits.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Sends SIGTERM to all descendants, and SIGKILL after `grace`. Returns when all have exited.
pub(super) async fn stop(grace: Duration) {
    let deadline = Instant::now() + grace;
    let signal = if grace.is_zero() {
        Signal::KILL
    } else {
        Signal::TERM
    };
    for pid in signal_all(signal) {
        output::note(format!(
            "warning: no permission to stop process {pid}, which may be running without the lock"
        ));
    }
    // The call fails once there are no children.
    while let Ok(exited) = wait(WaitOptions::NOHANG) {
        if exited.is_none() {
            sleep(POLL_INTERVAL).await;
            if Instant::now() >= deadline {
                signal_all(Signal::KILL);
            }
        }
    }
}

/// Signals all descendants. Returns those that belong to another user.
fn signal_all(signal: Signal) -> Vec<Pid> {
    let mut denied = Vec::new();
    let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let stat = fs::read(entry.path().join("stat")).unwrap_or_default();
        if let Some((pid, parent)) = parse_stat(&String::from_utf8_lossy(&stat)) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let mut pending = children.remove(&getpid()).unwrap_or_default();
    while let Some(pid) = pending.pop() {
        if kill_process(pid, signal) == Err(Errno::PERM) {
            denied.push(pid);
        }
        pending.extend(children.remove(&pid).unwrap_or_default());
    }
    denied
}

/// Returns the two IDs in `PID (NAME) STATE PARENT …`. The name can contain any character.
fn parse_stat(stat: &str) -> Option<(Pid, Pid)> {
    let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
    let parent = stat.rsplit_once(") ")?.1.split(' ').nth(1)?;
    Some((parse(stat.split(' ').next()?)?, parse(parent)?))
}
