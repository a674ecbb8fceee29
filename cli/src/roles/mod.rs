//! The three roles, and the server that combines them: builds the configuration from flags,
//! environment and file, and runs the process.

pub(crate) mod placement;
mod process;
pub(crate) mod router;
pub(crate) mod server;
mod server_config;
pub(crate) mod server_dir;
mod settings;
pub(crate) mod store;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use holdfast_common::telemetry::LogFormat;
use serde::Serialize;

/// Flags shared by all roles. Settings without a flag can be set in the config file or the
/// environment.
#[derive(Debug, Default, Args, Serialize)]
pub(crate) struct ProcessArgs {
    /// TOML config file, with the same names as the flags; flags override environment variables,
    /// which override the file
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) config: Option<PathBuf>,
    /// Log format: text or json [default: text]
    #[arg(long, value_name = "FORMAT", value_parser = parse_log_format)]
    pub(crate) log_format: Option<LogFormat>,
    /// Number of worker threads per role [default: one per CPU for a router, or half that in a
    /// server; for other roles, 1 with up to 4 CPUs, otherwise half the CPUs]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<usize>,
    /// Allow listening on non-loopback addresses without encryption or authentication
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Trusted CA certificates (PEM); enables TLS together with --tls-cert and --tls-key. Revoked
    /// certificates are read from crl.pem in the same directory
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Certificate of this process (PEM); reloaded without a restart
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Terminate when the parent process exits
    #[arg(long, hide = true)]
    #[serde(skip)]
    pub(crate) die_with_parent: bool,
}

fn parse_log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected text or json".into()),
    }
}
