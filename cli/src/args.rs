//! Arguments shared by several commands.

use std::collections::HashSet;
use std::time::Duration;

use clap::Args;
use holdfast_client::admin::AdminClient;
use holdfast_client::{Client, ClientOptions};
use holdfast_common::text::units;

use crate::auth::AuthArgs;
use crate::exit::{CliError, CliResult};
use crate::output::OutputFormat;

/// Fails if a name occurs twice, because one of its values would be ignored.
pub(crate) fn check_unique<T>(pairs: &[(String, T)]) -> CliResult {
    let mut seen = HashSet::new();
    match pairs.iter().find(|(name, _)| !seen.insert(name)) {
        Some((name, _)) => Err(CliError::usage(format!("{name} is set more than once"))),
        None => Ok(()),
    }
}

/// Parses `NAME=VALUE`, as in `--label zone=a`.
pub(crate) fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        None => Err("expected NAME=VALUE"),
        Some(("", _) | (_, "")) => Err("name and value must not be empty"),
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
    }
}

/// Parses a timeout. A bare number is in seconds.
fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let bare = text.parse().ok().map(Duration::from_secs);
    bare.or_else(|| units::parse_duration(text))
        .filter(|timeout| (1..=86_400_000).contains(&timeout.as_millis()))
        .ok_or("expected a duration from 1ms to 24h, such as 10s")
}

/// Arguments shared by data commands.
#[derive(Debug, Args)]
pub(crate) struct DataArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) conn: ConnectionArgs,
}

/// Router connection arguments.
#[derive(Debug, Args)]
pub(crate) struct ConnectionArgs {
    /// Router URL, or a comma-separated list of routers to fail over between
    #[arg(
        long = "router",
        visible_alias = "endpoints",
        value_name = "URL",
        env = "HOLDFAST_ROUTER",
        default_value = "http://127.0.0.1:7400"
    )]
    pub(crate) url: String,
    /// Request timeout, including retries; idle timeout for commands that stream many keys
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) auth: AuthArgs,
}

impl ConnectionArgs {
    /// Builds a client for the router.
    pub(crate) fn client(&self) -> CliResult<Client> {
        Ok(Client::with_routers(
            self.auth.urls(self.url.split(',')),
            self.options()?,
        )?)
    }

    fn options(&self) -> CliResult<ClientOptions> {
        Ok(ClientOptions {
            timeout: self.timeout,
            ..self.auth.client_options()?
        })
    }
}

/// Arguments shared by admin commands.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: OutputFormat,
    /// Admin API URL, or a comma-separated list of servers or members to fail over between
    #[arg(
        long = "placement",
        alias = "endpoints",
        value_name = "URL",
        env = "HOLDFAST_PLACEMENT",
        default_value = "http://127.0.0.1:7410"
    )]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) auth: AuthArgs,
}

impl AdminArgs {
    /// Builds a client for the admin API.
    pub(crate) fn api(&self) -> CliResult<AdminClient> {
        self.auth.admin_client(&self.url)
    }
}

/// Arguments shared by admin commands that start a long-running operation.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Return once the operation is accepted, without waiting for it to finish
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::auth::DEFAULT_TIMEOUT;

    #[test]
    fn timeout_flag_sets_client_timeout() {
        #[derive(Parser)]
        struct TestCli {
            #[command(flatten)]
            conn: ConnectionArgs,
        }
        let timeout = |argv: &[&str]| {
            let cli = TestCli::try_parse_from(argv).ok()?;
            Some(cli.conn.options().ok()?.timeout)
        };
        assert_eq!(timeout(&["kv"]), Some(DEFAULT_TIMEOUT));
        assert_eq!(
            timeout(&["kv", "--timeout", "3"]),
            Some(Duration::from_secs(3))
        );
        assert_eq!(timeout(&["kv", "--timeout", "0"]), None);
    }
}
