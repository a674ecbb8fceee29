//! Command errors and process exit codes.

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use holdfast_client::Problem;
use holdfast_client::admin::NOT_ADMIN_API;
use holdfast_common::text::escape;

/// Result of a command.
pub(crate) type CliResult<T = ()> = Result<T, CliError>;

/// Summary of [`ExitKind`] printed by `holdfast --help`.
pub(crate) const EXIT_CODES_HELP: &str = "Exit codes: 0 success, 1 other error, 2 usage error, 3 \
    not found, 4 precondition failed, 5 unavailable, 6 outcome unknown, 7 data corrupt, 8 \
    cluster health critical";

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
}

/// A command error: an exit code and a message for stderr.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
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

    /// Creates a usage error about a file that the user named.
    pub(crate) fn file(path: &Path, reason: impl fmt::Display) -> Self {
        Self::usage(format!("{}: {reason}", path.display()))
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

impl From<rcgen::Error> for CliError {
    fn from(error: rcgen::Error) -> Self {
        Self::new(ExitKind::Other, error)
    }
}

impl From<holdfast_client::Error> for CliError {
    fn from(error: holdfast_client::Error) -> Self {
        use holdfast_client::Error;
        let text = error.to_string();
        match error {
            Error::InvalidAddress(_) | Error::InvalidCredentials(_) => Self::usage(text),
            Error::Rejected(problem) => rejection(
                &problem,
                match problem.code.as_str() {
                    NOT_ADMIN_API => {
                        "check that --placement is the HTTP address of a placement member (port \
                         7410 by default)"
                    }
                    _ => "check that --router is the HTTP address of a router",
                },
            ),
            Error::Unavailable(_) => Self::new(ExitKind::Unavailable, text),
            Error::OutcomeUnknown(_) => Self::new(ExitKind::OutcomeUnknown, text),
            Error::InvalidResponse(_) => Self::new(ExitKind::Other, text),
        }
    }
}

impl From<holdfast_backup::Error> for CliError {
    fn from(error: holdfast_backup::Error) -> Self {
        use holdfast_backup::Error;
        let kind = match error {
            Error::Client(error) => return error.into(),
            Error::Placement(cause) => {
                let cause = Self::from(cause);
                return Self::new(cause.kind, format!("--placement: {cause}"));
            }
            Error::Unfinished(revision, cause) => {
                let cause = Self::from(*cause);
                let state = format!("the restore of revision {revision} is unfinished");
                let message = format!("{cause}; {state}: run it again to resume");
                return Self::new(cause.kind, message);
            }
            Error::InvalidInput(_) => ExitKind::Usage,
            Error::NoBackup | Error::NotFound(_) => ExitKind::NotFound,
            Error::PreconditionFailed(_) => ExitKind::PreconditionFailed,
            Error::Unavailable(_) | Error::TimelineChanged => ExitKind::Unavailable,
            Error::Corrupt(_) => ExitKind::Corrupt,
            Error::Interrupted | Error::Io(_) | Error::Other(_) => ExitKind::Other,
        };
        Self::new(kind, error)
    }
}

/// Builds the error for a rejected request. Only a `not_found` problem code means that an object
/// does not exist. Any other 404 means that the server does not serve this API, and gets `hint`.
pub(crate) fn rejection(problem: &Problem, hint: &str) -> CliError {
    let status = problem.status;
    let detail = escape::single_line(&problem.detail);
    if matches!(status, 404 | 405) && !matches!(&*problem.code, "not_found" | "lease_not_found") {
        return CliError::usage(format!(
            "the server does not serve this API ({detail}): {hint}"
        ));
    }
    CliError::new(exit_for(status), detail)
}

/// Maps an HTTP error status to an exit code.
fn exit_for(status: u16) -> ExitKind {
    match status {
        404 => ExitKind::NotFound,
        409 | 410 | 412 | 428 => ExitKind::PreconditionFailed,
        429 | 502 | 503 | 507 => ExitKind::Unavailable,
        504 => ExitKind::OutcomeUnknown,
        400..500 => ExitKind::Usage,
        _ => ExitKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::auth::AuthArgs;

    fn exit<T>(result: Result<T, impl Into<CliError>>) -> Option<ExitKind> {
        result.err().map(|error| error.into().kind())
    }

    #[test]
    fn http_status_maps_to_exit_code() {
        assert_eq!(exit_for(503), ExitKind::Unavailable);
        assert_eq!(exit_for(504), ExitKind::OutcomeUnknown);
        assert_eq!(exit_for(412), ExitKind::PreconditionFailed);
        assert_eq!(exit_for(410), ExitKind::PreconditionFailed);
        assert_eq!(exit_for(404), ExitKind::NotFound);
        assert_eq!(exit_for(414), ExitKind::Usage);
        assert_eq!(exit_for(500), ExitKind::Other);
    }

    #[tokio::test]
    async fn stalled_server_times_out() {
        // The kernel completes the TCP handshake, but the listener never accepts.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let api = AuthArgs::default().admin_client(&url).unwrap();
        let api = api.with_timeout(Duration::from_millis(50));
        assert_eq!(
            exit(api.move_replica(1, 1, 2).await),
            Some(ExitKind::OutcomeUnknown)
        );
    }

    #[tokio::test]
    async fn redirects_are_not_followed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let redirect = || async { axum::response::Redirect::to("/elsewhere") };
        let routes = axum::Router::new()
            .route("/v1/tokens/1", axum::routing::delete(redirect))
            .route("/elsewhere", axum::routing::get(|| async { "{}" }));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let api = AuthArgs::default().admin_client(&url).unwrap();
        assert_eq!(exit(api.revoke_token(1).await), Some(ExitKind::Other));
    }

    #[tokio::test]
    async fn failed_read_is_unavailable_not_unknown() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // Close every connection immediately.
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let api = AuthArgs::default().admin_client(&url).unwrap();
        assert_eq!(exit(api.range(1).await), Some(ExitKind::Unavailable));
        assert_eq!(exit(api.merge(1).await), Some(ExitKind::OutcomeUnknown));
        assert_eq!(
            exit(AuthArgs::default().admin_client("http://a b")),
            Some(ExitKind::Usage)
        );
    }
}
