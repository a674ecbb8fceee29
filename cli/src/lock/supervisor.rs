//! The process that runs the command of `holdfast lock` and stops it before the lease can expire.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::{self, Command};
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, setpgid, wait};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::descendants;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;
use crate::signals::StopSignals;

#[derive(Debug, Args)]
pub(crate) struct SupervisorArgs {
    pipe: PathBuf,
    ttl: u64,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// A line of JSON from `holdfast lock`.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// The lock is held until [`monotonic_now`] reaches this value.
    Deadline(Duration),
    /// A signal for the command.
    Signal(i32),
}

/// Reads the monotonic clock. Unlike an `Instant`, the result can be sent to another process.
pub(super) fn monotonic_now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Runs the command and exits with its code.
pub(crate) async fn run(args: SupervisorArgs) -> CliResult {
    // `holdfast lock` forwards these signals, and they must not end this process.
    StopSignals::install()?;
    descendants::adopt_orphans()?;
    let mut exits = signal(SignalKind::child())?;
    let mut messages = BufReader::new(pipe::OpenOptions::new().open_receiver(&args.pipe)?).lines();
    let ttl = Duration::from_secs(args.ttl);
    let term_margin = ttl / 4;
    let kill_margin = ttl / 10;
    let until = |deadline: Duration, margin| deadline.saturating_sub(monotonic_now() + margin);

    // If the lease is close to its deadline, wait for a keep-alive before starting the command.
    let mut deadline = Duration::ZERO;
    while until(deadline, term_margin).is_zero() {
        match receive(&mut messages).await {
            Some(Message::Deadline(next)) if !next.is_zero() => deadline = next,
            Some(Message::Signal(number)) => process::exit(128 + number),
            _ => return Err(lock_lost("not started")),
        }
    }

    let command = spawn(&args.command);
    // `pkill` can send these to both processes, and this one must survive to stop the command. The
    // handlers are installed only now, so that the command inherits the effect of `nohup`.
    for fatal in [Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2] {
        let _ = signal(SignalKind::from_raw(fatal.as_raw()));
    }

    // Leave the terminal's foreground process group, so that Ctrl-Z stops the command but not this
    // process. The call fails only for a session leader.
    let _ = setpgid(None, None);

    let code = loop {
        tokio::select! {
            biased;
            _ = exits.recv() => if let Some(code) = reap(command) {
                break Some(code);
            },
            message = receive(&mut messages) => match message {
                Some(Message::Deadline(next)) => deadline = next,
                Some(Message::Signal(number)) => {
                    let signal = Signal::from_named_raw(number).unwrap_or(Signal::TERM);
                    let _ = kill_process(command, signal);
                }
                None => break None,
            },
            () = sleep(until(deadline, term_margin)) => break None,
        }
    };

    // Descendants must not outlive the lock either, even if the command has exited.
    descendants::stop(until(deadline, kill_margin).min(term_margin - kill_margin)).await;
    process::exit(code.ok_or_else(|| lock_lost("stopped"))?)
}

/// Returns the next message, or `None` if `holdfast lock` has exited.
async fn receive(messages: &mut Lines<BufReader<pipe::Receiver>>) -> Option<Message> {
    serde_json::from_str(&messages.next_line().await.ok()??).ok()
}

/// Starts the command, or exits with the code that a shell would return.
fn spawn(command: &[OsString]) -> Pid {
    match Command::new(&command[0]).args(&command[1..]).spawn() {
        Ok(child) => Pid::from_child(&child),
        Err(error) => {
            output::note(format!(
                "holdfast: cannot run {}: {error}",
                command[0].display()
            ));
            process::exit(if error.kind() == ErrorKind::NotFound {
                127
            } else {
                126
            })
        }
    }
}

/// Reaps all exited children. Returns the exit code of `command` if it is one of them.
fn reap(command: Pid) -> Option<i32> {
    let mut code = None;
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid == command {
            code = status
                .exit_status()
                .or(status.terminating_signal().map(|number| 128 + number));
        }
    }
    code
}

fn lock_lost(outcome: &str) -> CliError {
    let message = format!("the lock was lost or could not be renewed; the command was {outcome}");
    CliError::new(ExitKind::LockLost, message)
}
