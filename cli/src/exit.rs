//! Command errors and process exit codes.

use std::fmt;
use std::process::ExitCode;

/// Result of a command.
pub(crate) type CliResult<T = ()> = Result<T, CliError>;

/// Summary of [`ExitKind`] printed by `holdfast --help`.
pub(crate) const EXIT_CODES_HELP: &str = "Exit codes: 0 success, 1 other error, 2 usage error, 3 \
    not found, 4 precondition failed, 5 unavailable, 6 outcome unknown, 7 data corrupt, 8 \
    cluster health critical, 9 lock lost";

/// Process exit codes. Scripts depend on these values, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ExitKind {
    /// Any error without a more specific code.
    Other = 1,
    /// Invalid command line, parameter or input. Clap uses the same code.
    Usage = 2,
    /// The key, lease, range, store or operator does not exist.
    NotFound = 3,
    /// A precondition of the request failed.
    PreconditionFailed = 4,
    /// The cluster is unavailable. The request was not applied.
    Unavailable = 5,
    /// The request may or may not have been applied.
    OutcomeUnknown = 6,
    /// A backup or a store's data is corrupt. A store must then be rebuilt, not just restarted.
    Corrupt = 7,
    /// Cluster health is critical: some data is unreadable, unwritable or inconsistent.
    Critical = 8,
    /// `holdfast lock` stopped its command because it could not keep the lock.
    LockLost = 9,
}

/// A command error: an exit code and a message for stderr.
#[derive(Debug)]
pub(crate) struct CliError {
    kind: ExitKind,
    message: String,
}

impl CliError {
    /// Creates an error with the given exit code.
    pub(crate) fn new(kind: ExitKind, message: impl fmt::Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
        }
    }

    /// Creates a usage error.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(ExitKind::Usage, message)
    }

    /// Creates an error with no message, for a failure that the command has already printed.
    pub(crate) fn silent(kind: ExitKind) -> Self {
        Self::new(kind, "")
    }

    /// Returns true if there is no message to print.
    pub(crate) fn is_silent(&self) -> bool {
        self.message.is_empty()
    }

    /// Returns the kind of error.
    pub(crate) fn kind(&self) -> ExitKind {
        self.kind
    }

    /// Returns the process exit code.
    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.kind as u8)
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        Self::new(ExitKind::Other, format!("{error:#}"))
    }
}

impl From<std::io::Error> for CliError {
    fn from(error: std::io::Error) -> Self {
        Self::new(ExitKind::Other, error)
    }
}
