//! `holdfast router`: runs a router.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use super::ProcessArgs;
use super::process::{self, ThreadModel};
use crate::exit::CliResult;

#[derive(Debug, Args, Serialize)]
pub(crate) struct RouterRoleArgs {
    /// Listen address for client requests, such as 127.0.0.1:7400 (no default)
    #[arg(long, value_name = "ADDR")]
    http: Option<String>,
    /// RPC addresses of the placement driver members
    #[arg(long, value_name = "RPC,RPC…", value_delimiter = ',')]
    placement: Vec<String>,
    /// Unique address at which the placement driver reaches this router, if different from --http
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    clients: ClientFlags,
    #[command(flatten)]
    #[serde(flatten)]
    process: ProcessArgs,
}

// The flags that a server also has.
#[derive(Debug, Args, Serialize)]
pub(super) struct ClientFlags {
    /// Require credentials even while authentication is off; always on if the listen address
    /// is reachable from other hosts
    #[arg(long)]
    auth: bool,
    /// CA certificates (PEM) for clients, whose common name is their user name; defaults to
    /// --tls-ca. Revoked certificates are read from crl.pem in the same directory
    #[arg(long, value_name = "FILE")]
    client_ca: Option<PathBuf>,
    /// Accept a password or a token without a certificate, although --client-ca is set
    #[arg(long)]
    client_cert_optional: bool,
    /// Certificate chain (PEM) that clients receive; defaults to --tls-cert
    #[arg(long, value_name = "FILE")]
    client_tls_cert: Option<PathBuf>,
    /// Private key of --client-tls-cert (PEM)
    #[arg(long, value_name = "FILE")]
    client_tls_key: Option<PathBuf>,
    /// Origins of the web pages that may use the client port (CORS)
    #[arg(long, value_name = "URL,…", value_delimiter = ',')]
    cors_origins: Vec<String>,
    /// URL of an OTLP/gRPC collector, usually on port 4317; enables tracing
    #[arg(long, value_name = "URL")]
    otlp_endpoint: Option<String>,
}

/// Runs a router.
pub(crate) fn run(args: RouterRoleArgs) -> CliResult {
    process::run(
        "router",
        &args.process,
        &args,
        ThreadModel::ThreadPerCore,
        |config: holdfast_router::Config, context| async move {
            let threads = ThreadModel::ThreadPerCore.count(context.threads);
            Ok(holdfast_router::run(config, threads, context.process, context.shutdown).await?)
        },
    )
}
