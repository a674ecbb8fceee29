//! `holdfast kv`: data commands, which go through a router.

mod delete;
mod du;
mod etcd;
mod export;
mod file_format;
mod framing;
mod get;
mod history;
pub(crate) mod import;
mod put;
pub(crate) mod rows;
mod scan;
mod selection;
mod watch;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Subcommand;

pub(crate) use self::delete::DeleteArgs;
pub(crate) use self::get::GetArgs;
pub(crate) use self::put::PutArgs;
use crate::args::DataArgs;
use crate::exit::CliResult;

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Get the value of a key
    Get(GetArgs),
    /// Set the value of a key
    #[command(alias = "set")]
    Put(PutArgs),
    /// Delete a key, a prefix or a key range
    #[command(visible_alias = "del", alias = "rm")]
    Delete(DeleteArgs),
    /// List keys and values in key order
    #[command(visible_alias = "ls")]
    Scan(scan::ScanArgs),
    /// Count keys
    Count(scan::CountArgs),
    /// List keys and bytes by child prefix, largest first
    Du(du::DuArgs),
    /// List the retained changes to a key, newest first
    History(history::HistoryArgs),
    /// Print the current revision; JSON output adds the compact revision
    Revision(DataArgs),
    /// Stream changes to keys until interrupted
    Watch(watch::WatchArgs),
    /// Import rows from a CSV, TSV, JSON or NDJSON file, or from a running etcd cluster
    ///
    /// Also reads the output of `consul kv export` and of `etcdctl get -w json`.
    Import(Box<import::ImportArgs>),
    /// Export a snapshot to an NDJSON, JSON, TSV or CSV file
    Export(export::ExportArgs),
}

/// Runs a data command.
pub(crate) async fn run(command: KvCommand) -> CliResult {
    match command {
        KvCommand::Get(args) => get::run(args).await,
        KvCommand::Put(args) => put::run(args).await,
        KvCommand::Delete(args) => delete::run(args).await,
        KvCommand::Scan(args) => scan::run(args).await,
        KvCommand::Count(args) => scan::count(args).await,
        KvCommand::Du(args) => du::run(args).await,
        KvCommand::History(args) => history::run(args).await,
        KvCommand::Revision(args) => history::revision(args).await,
        KvCommand::Watch(args) => watch::run(args).await,
        KvCommand::Import(args) => import::run(*args).await,
        KvCommand::Export(args) => export::run(args).await,
    }
}

/// Returns the raw bytes of an argument, which need not be UTF-8.
fn arg_bytes(text: &OsString) -> &[u8] {
    text.as_bytes()
}
