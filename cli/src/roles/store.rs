//! `holdfast store`: runs a store.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use super::ProcessArgs;
use super::process::{self, ThreadModel};
use crate::args::{check_unique, parse_pair};
use crate::exit::CliResult;

#[derive(Debug, Args, Serialize)]
pub(crate) struct StoreRoleArgs {
    /// Store name; must be unique in the cluster
    #[arg(long)]
    name: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for the health, metrics and debug endpoints [default: 127.0.0.1:7420]
    #[arg(long, value_name = "ADDR")]
    http: Option<String>,
    /// Listen address for internal RPC [default: 127.0.0.1:7460]
    #[arg(long, value_name = "ADDR")]
    rpc: Option<String>,
    /// RPC address to advertise to other nodes, if different from --rpc
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    /// RPC addresses of the placement driver members
    #[arg(long, value_name = "RPC,RPC…", value_delimiter = ',')]
    placement: Vec<String>,
    #[command(flatten)]
    #[serde(flatten)]
    storage: StorageFlags,
    #[command(flatten)]
    #[serde(flatten)]
    process: ProcessArgs,
}

// The flags that a server also has.
#[derive(Debug, Args, Serialize)]
pub(super) struct StorageFlags {
    /// If the data is corrupt, set it aside and rejoin as a new store, provided that other stores
    /// hold all of it
    #[arg(long)]
    rebuild_corrupt: bool,
    /// Keep using a data directory that was restored from an older copy; can lose acknowledged
    /// writes
    #[arg(long)]
    accept_rollback: bool,
    /// Store label, such as zone=a (repeatable)
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = parse_pair)]
    #[serde(
        rename = "labels",
        skip_serializing_if = "Vec::is_empty",
        serialize_with = "as_table"
    )]
    pub(super) label: Vec<(String, String)>,
}

fn as_table<S: serde::Serializer>(
    pairs: &[(String, String)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().cloned())
}

/// Runs a store.
pub(crate) fn run(args: StoreRoleArgs) -> CliResult {
    check_unique(&args.storage.label)?;
    process::run(
        "store",
        &args.process,
        &args,
        ThreadModel::WorkStealing,
        |mut config: holdfast_store::Config, context| async move {
            drop_empty_labels(&mut config);
            Ok(holdfast_store::run(config, context.process, context.shutdown).await?)
        },
    )
}

/// Removes the labels that have no value. Kubernetes expands a pod label that does not exist to an
/// empty string.
pub(super) fn drop_empty_labels(config: &mut holdfast_store::Config) {
    config.labels.retain(|label, value| {
        if value.is_empty() {
            tracing::warn!(label, "ignoring a label that has no value");
        }
        !value.is_empty()
    });
}
