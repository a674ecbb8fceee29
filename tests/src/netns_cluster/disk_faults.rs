//! Disk faults: slow fsync, failing fsync and a full disk.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::SyncFault;

/// Injects faults into a process's fsyncs with `strace`. Dropping it detaches.
pub struct SyncFaultInjector {
    strace: Child,
    log: tempfile::NamedTempFile,
}

impl SyncFaultInjector {
    /// Attaches to process `pid` and applies `fault` to all its later fsyncs.
    ///
    /// # Errors
    /// Fails if `strace` is missing or not permitted to trace.
    pub fn attach(pid: u32, fault: SyncFault) -> anyhow::Result<Self> {
        let injection = match fault {
            SyncFault::Delayed(ms) => format!("delay_enter={}", ms * 1_000),
            SyncFault::Fails => "error=EIO".to_owned(),
        };
        let log = tempfile::NamedTempFile::new()?;
        let mut strace = Command::new("strace")
            .args(["-f", "-e", "trace=fsync,fdatasync"])
            .args(["-e", &format!("inject=fsync,fdatasync:{injection}")])
            .arg("-o")
            .arg(log.path())
            .args(["-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("failed to run strace")?;
        let mut lines =
            BufReader::new(strace.stderr.take().context("strace has no stderr")?).lines();
        // The first line confirms that strace has attached. Later output must be drained.
        let first_line = lines.next().transpose()?;
        std::thread::spawn(move || lines.for_each(drop));
        ensure!(
            first_line
                .as_ref()
                .is_some_and(|first_line| first_line.contains("attached")),
            "strace failed to attach: {first_line:?}"
        );
        Ok(Self { strace, log })
    }

    /// Returns true if at least one fsync was made to fail.
    pub fn has_injected_error(&self) -> bool {
        std::fs::read_to_string(self.log.path()).is_ok_and(|log| log.contains("EIO"))
    }
}

impl Drop for SyncFaultInjector {
    fn drop(&mut self) {
        // On SIGINT, strace detaches and lets the process continue. After SIGKILL, it might not.
        let pid = i32::try_from(self.strace.id()).ok().and_then(Pid::from_raw);
        let _ = pid.map(|pid| kill_process(pid, Signal::INT));
        let _ = self.strace.wait();
    }
}

/// A file that fills a disk. Dropping it frees the space.
pub struct DiskFiller {
    path: PathBuf,
}

impl DiskFiller {
    pub(super) fn fill(dir: &Path, leave_bytes: u64) -> anyhow::Result<Self> {
        let disk = rustix::fs::statvfs(dir)?;
        let free = disk.f_bavail * disk.f_frsize;
        let path = dir.join("filler");
        let file = std::fs::File::create(&path)?;
        let filler = Self { path };
        if let Some(bytes) = free.checked_sub(leave_bytes).filter(|bytes| *bytes > 0) {
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
        }
        Ok(filler)
    }
}

impl Drop for DiskFiller {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
