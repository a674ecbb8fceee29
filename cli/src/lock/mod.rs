//! `holdfast lock`: runs a command while holding a lock.
//!
//! This process keeps the lease alive. A second process, the [`supervisor`], runs the command and
//! receives the lease's deadline through a pipe. It therefore stops the command in time even if
//! this process is killed or paused.

mod descendants;
pub(crate) mod supervisor;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::Args;
use holdfast_client::{Lock, Session};
use rustix::process::{Signal, getpgrp};
use rustix::termios::tcgetpgrp;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::{interval, timeout};

use self::supervisor::{Message, monotonic_now};
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::signals::StopSignals;
use crate::{lease, output};

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// Lock name, as in `etcdctl lock`
    name: OsString,
    /// Command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// Lease TTL: the time for which the lock stays held after a crash
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = lease::parse_ttl)]
    ttl: u64,
    /// Exit with code 4 if the lock is held, instead of waiting
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    conn: ConnectionArgs,
}

/// Acquires the lock, runs the command, releases the lock and exits with the command's code.
pub(crate) async fn run(args: LockArgs) -> CliResult {
    let session = args.conn.client()?.session(args.ttl).await?;
    let mut signals = StopSignals::install()?;
    let result = tokio::select! {
        signal = signals.next() => Ok(128 + signal.as_raw()),
        lock = acquire(&args, &session) => match lock {
            Ok(lock) => run_command(&args, &session, &lock, &mut signals).await,
            Err(error) => Err(error),
        },
    };
    let limit = session.remaining().max(Duration::from_secs(1));
    let is_closed = tokio::select! {
        closed = timeout(limit, session.close()) => matches!(closed, Ok(Ok(()))),
        _ = signals.next() => false,
    };
    if !is_closed {
        output::note("holdfast: cannot revoke the lease; the lock is released when it expires");
    }
    std::process::exit(result?)
}

async fn acquire(args: &LockArgs, session: &Session) -> CliResult<Lock> {
    if !args.no_wait {
        return Ok(session.lock(args.name.as_bytes()).await?);
    }
    let lock = session.try_lock(args.name.as_bytes()).await?;
    lock.ok_or_else(|| CliError::new(ExitKind::PreconditionFailed, "the lock is held"))
}

/// Returns the exit code once the command and all its descendants have exited.
async fn run_command(
    args: &LockArgs,
    session: &Session,
    lock: &Lock,
    signals: &mut StopSignals,
) -> CliResult<i32> {
    descendants::adopt_orphans()?;
    // The command needs the standard streams, so the supervisor opens the pipe by its path.
    let (mut sender, receiver) = pipe::pipe()?;
    let pipe = format!("/proc/{}/fd/{}", std::process::id(), receiver.as_raw_fd());

    // The supervisor has another name, so that it survives `killall -9 holdfast`.
    let mut supervisor = Command::new("/proc/self/exe")
        .arg0("lock")
        .args(["supervise", &pipe, &args.ttl.to_string(), "--"])
        .args(&args.command)
        .env("HOLDFAST_LOCK_TOKEN", lock.token().to_string())
        .env("HOLDFAST_LOCK_KEY", OsStr::from_bytes(lock.key()))
        .env("HOLDFAST_LOCK_LEASE", session.lease().to_string())
        .spawn()?;

    let mut updates = interval(Duration::from_secs(args.ttl) / 20);
    let mut lost = std::pin::pin!(lock.lost());
    let mut is_lost = false;
    let status = loop {
        let message = tokio::select! {
            status = supervisor.wait() => break status?,
            () = &mut lost, if !is_lost => {
                is_lost = true;
                Message::Deadline(Duration::ZERO)
            }
            // The clock is read first, so a pause in between makes the deadline earlier.
            _ = updates.tick(), if !is_lost => {
                Message::Deadline(monotonic_now() + session.remaining())
            }
            signal = signals.next() => match signal {
                // The terminal has already sent Ctrl-C to the command.
                Signal::INT if is_in_foreground() => continue,
                signal => Message::Signal(signal.as_raw()),
            },
        };
        let line = format!("{}\n", serde_json::json!(message));
        sender.write_all(line.as_bytes()).await?;
    };

    if let Some(code) = status.code() {
        return Ok(code);
    }

    // The supervisor was killed. The command must not outlive the lock, which is released next.
    descendants::stop(Duration::ZERO).await;
    let message = format!("the supervisor process failed ({status}); the command was killed");
    Err(CliError::new(ExitKind::Other, message))
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}
