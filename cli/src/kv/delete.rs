//! `holdfast kv delete`: deletes one key, a prefix or a key range.

use std::ffi::OsString;

use clap::Args;
use futures::TryStreamExt;
use holdfast_client::{Client, Error};
use indicatif::ProgressBar;
use serde_json::json;

use super::arg_bytes;
use super::selection::KeySpanArgs;
use crate::args::DataArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

#[derive(Debug, Args)]
#[command(
    group = clap::ArgGroup::new("target")
        .required(true)
        .multiple(true)
        .args(["key", "prefix", "start", "end", "all"]),
)]
pub(crate) struct DeleteArgs {
    /// Key to delete
    #[arg(conflicts_with_all = ["start", "end", "all"])]
    key: Option<OsString>,
    /// Delete only if the key has this revision
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["prefix", "start", "end", "all"])]
    if_revision: Option<u64>,
    /// Delete all keys with this prefix, or without a value, all keys that start with KEY
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<Option<OsString>>,
    /// Start of the key range to delete (inclusive)
    #[arg(long)]
    start: Option<OsString>,
    /// End of the key range to delete (exclusive)
    #[arg(long)]
    end: Option<OsString>,
    /// Delete every key in the cluster
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    data: DataArgs,
}

impl DeleteArgs {
    /// Removes the prefix from the arguments. It is the value of `--prefix`, or the key in
    /// etcdctl's form `KEY --prefix`.
    fn take_prefix(&mut self) -> CliResult<Option<OsString>> {
        let Some(value) = self.prefix.take() else {
            return Ok(None);
        };
        match (value, self.key.take()) {
            (Some(prefix), None) | (None, Some(prefix)) => Ok(Some(prefix)),
            _ => Err(CliError::usage(
                "give exactly one prefix, as in `--prefix tmp/` or `tmp/ --prefix`",
            )),
        }
    }

    /// Rejects an empty prefix or bound without `--all`, because the API treats it as unbounded.
    fn check_bounds(&self, prefix: &Option<OsString>) -> CliResult {
        for (flag, bound) in [
            ("--prefix", prefix),
            ("--start", &self.start),
            ("--end", &self.end),
        ] {
            let problem = match (bound.as_ref().map(|key| key.is_empty()), self.all) {
                (Some(true), false) => "must not be empty: to delete every key, use --all",
                (Some(false), true) => "cannot be combined with --all, which deletes every key",
                _ => continue,
            };
            return Err(CliError::usage(format!("{flag} {problem}")));
        }
        Ok(())
    }
}

/// Deletes the selected keys. Deleting a key that does not exist succeeds.
pub(crate) async fn run(mut args: DeleteArgs) -> CliResult {
    let prefix = args.take_prefix()?;
    args.check_bounds(&prefix)?;
    let client = args.data.conn.client()?;
    let Some(key) = &args.key else {
        return delete_range(&client, prefix, args).await;
    };
    match args.if_revision {
        Some(revision) => client.delete_if_revision(arg_bytes(key), revision).await?,
        None => client.delete(arg_bytes(key)).await?,
    }
    Ok(())
}

/// Runs a range delete and updates the progress display after each page.
async fn delete_range(client: &Client, prefix: Option<OsString>, args: DeleteArgs) -> CliResult {
    let output = args.data.output;
    let span = KeySpanArgs {
        prefix,
        start: args.start,
        end: args.end,
    };

    let progress = ProgressBar::new_spinner();
    let mut counts = std::pin::pin!(client.delete_range(span.to_scan()));
    let mut deleted = 0;
    let result = loop {
        match counts.try_next().await {
            Ok(Some(total)) => {
                deleted = total;
                progress.set_message(format!("{deleted} keys deleted"));
            }
            Ok(None) => break Ok(()),
            Err(error @ Error::OutcomeUnknown(_)) => {
                let message = format!(
                    "stopped after deleting {deleted} keys: {error}; rerun the command to continue"
                );
                break Err(CliError::new(ExitKind::OutcomeUnknown, message));
            }
            // Any other error means that no key was deleted.
            Err(error) => break Err(error.into()),
        }
    };

    progress.finish_and_clear();
    result?;
    let text = format!("{deleted} keys deleted");
    output::summary(output, &json!({"deleted": deleted}), text)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::http::{StatusCode, header};
    use axum::routing::delete;
    use clap::FromArgMatches;

    use super::*;
    use crate::args::ConnectionArgs;
    use crate::auth::{AuthArgs, DEFAULT_TIMEOUT};
    use crate::output::OutputFormat;

    /// Returns the exit code against a mock router that sends `responses` in order and then repeats
    /// the last one.
    async fn exit_with_responses(responses: Vec<(StatusCode, &'static str)>) -> ExitKind {
        let request_count = Arc::new(AtomicUsize::new(0));
        let handler = move || {
            let index = request_count
                .fetch_add(1, Ordering::Relaxed)
                .min(responses.len() - 1);
            let (status, body) = responses[index];
            // `Retry-After` exceeds the client's timeout, so the client fails immediately.
            async move { (status, [(header::RETRY_AFTER, "60")], body) }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = axum::Router::new().route("/v1/kv", delete(handler));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let args = DeleteArgs {
            key: None,
            if_revision: None,
            prefix: Some(Some("tmp/".into())),
            start: None,
            end: None,
            all: false,
            data: DataArgs {
                output: OutputFormat::Table,
                conn: ConnectionArgs {
                    url,
                    timeout: DEFAULT_TIMEOUT,
                    auth: AuthArgs::default(),
                },
            },
        };
        run(args).await.unwrap_err().kind()
    }

    #[test]
    fn prefix_is_accepted_in_either_position_but_only_once() {
        let prefix_of = |line: &str| {
            let command = DeleteArgs::augment_args(clap::Command::new("del"));
            let matches = command.try_get_matches_from(line.split(' ')).unwrap();
            let mut args = DeleteArgs::from_arg_matches(&matches).unwrap();
            args.take_prefix().ok()
        };
        assert_eq!(prefix_of("del a"), Some(None));
        assert_eq!(prefix_of("del --prefix a"), Some(Some("a".into())));
        assert_eq!(prefix_of("del a --prefix"), Some(Some("a".into())));
        assert_eq!(prefix_of("del --prefix"), None);
        assert_eq!(prefix_of("del a --prefix b"), None);
    }

    #[tokio::test]
    async fn partial_delete_exits_with_outcome_unknown() {
        let started = (StatusCode::OK, "{\"deleted\":3}\n");
        let unavailable = (StatusCode::SERVICE_UNAVAILABLE, "");
        let forbidden = (StatusCode::FORBIDDEN, "");
        assert_eq!(
            exit_with_responses(vec![unavailable]).await,
            ExitKind::Unavailable
        );
        assert_eq!(exit_with_responses(vec![forbidden]).await, ExitKind::Usage);
        assert_eq!(
            exit_with_responses(vec![started, unavailable]).await,
            ExitKind::OutcomeUnknown
        );
        assert_eq!(
            exit_with_responses(vec![started, forbidden]).await,
            ExitKind::OutcomeUnknown
        );
    }
}
