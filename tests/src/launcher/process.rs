//! A child process of a test.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// Maximum duration of a graceful shutdown, even on a slowed disk.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A child process that is killed on drop.
pub struct Process(Mutex<Child>);

impl Process {
    /// Starts `command` and appends its output to `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(log.parent().context("the log has no directory")?)?;
        let log = File::options().create(true).append(true).open(log)?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(Self(Mutex::new(command.spawn()?)))
    }

    /// Returns the process ID, unless the process has exited.
    pub fn pid(&self) -> Option<u32> {
        let mut child = self.0.lock();
        matches!(child.try_wait(), Ok(None)).then(|| child.id())
    }

    /// Returns the exit status, if the process has exited.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.0.lock().try_wait().ok().flatten()
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let mut child = self.0.lock();
        if child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&child), signal)?;
        }
        Ok(())
    }

    /// Blocks until all threads have stopped after SIGSTOP.
    pub(crate) fn wait_until_paused(&self) -> anyhow::Result<()> {
        waitpid(Some(Pid::from_child(&self.0.lock())), WaitOptions::UNTRACED)?;
        Ok(())
    }

    /// Blocks until the process exits. Fails after a minute.
    pub fn wait(&self) -> anyhow::Result<ExitStatus> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.pid().is_some() {
            ensure!(Instant::now() < deadline, "the process did not exit");
            std::thread::sleep(Duration::from_millis(10));
        }
        self.exit_status().context("the exit status is unknown")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let child = self.0.get_mut();
        let _ = child.kill();
        let _ = child.wait();
    }
}
