//! `holdfast backup restore`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use holdfast_backup::Error;
use holdfast_backup::catalog::{Catalog, Target};
use holdfast_backup::restore::{AccessSource, OnConflict, Restore, RestoreSummary};

use super::{ClusterArgs, parse_rate, parse_time};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};
use crate::signals::StopSignals;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// `file:///PATH`, `s3://BUCKET/PREFIX`, or a file from `etcdctl snapshot save`
    #[arg(value_name = "URL")]
    location: String,
    /// Restore the state at this revision instead of the newest one
    #[arg(long, value_name = "REVISION", conflicts_with = "to_time")]
    to_revision: Option<u64>,
    /// Restore the state at this time (RFC 3339)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<u64>,
    /// Restore only the keys with this prefix, into a live cluster and with new revisions
    #[arg(long)]
    prefix: Option<OsString>,
    /// Replace existing keys that differ from the backup
    #[arg(long, requires = "prefix")]
    overwrite: bool,
    /// Restore only the keys that are missing
    #[arg(long, requires = "prefix", conflicts_with = "overwrite")]
    if_absent: bool,
    /// Users, roles and tokens to restore: those at the chosen point, those in the newest backup,
    /// or only what was valid in both
    #[arg(long, default_value = "both", value_parser = ["both", "point", "newest"])]
    #[arg(conflicts_with = "prefix")]
    access: String,
    /// Maximum size of the keys and values restored per second, or 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_rate)]
    rate_limit: u64,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(super) async fn run(args: RestoreArgs) -> CliResult {
    let revision = args.to_revision.map(Target::Revision);
    let restore = Restore {
        catalog: Catalog::open(&args.location).await?,
        cluster: args.cluster.connect()?,
        target: revision.or(args.to_time.map(Target::Time)),
        rate_limit: args.rate_limit,
    };
    let access = match &*args.access {
        "point" => AccessSource::Point,
        "newest" => AccessSource::Newest,
        _ => AccessSource::Both,
    };
    let on_conflict = match (args.overwrite, args.if_absent) {
        (true, _) => OnConflict::Overwrite,
        (_, true) => OnConflict::Keep,
        _ => OnConflict::Fail,
    };

    // Handle the signals, so that the restore is dropped and removes its temporary files.
    let mut signals = StopSignals::install()?;
    let work = async {
        match &args.prefix {
            Some(prefix) => restore.prefix(prefix.as_bytes(), on_conflict).await,
            None => restore.whole(access).await,
        }
    };
    let summary = tokio::select! {
        summary = Box::pin(work) => summary?,
        () = signals.next() => return Err(Error::Interrupted.into()),
    };

    output::summary(args.output, &summary, describe(&summary))?;
    if summary.keys.conflicts > 0 && !args.if_absent {
        let message = "the restore has finished, except for keys that a client wrote meanwhile: \
                       to replace them, restore them with --prefix and --overwrite";
        return Err(CliError::new(ExitKind::PreconditionFailed, message));
    }
    Ok(())
}

fn describe(summary: &RestoreSummary) -> String {
    let RestoreSummary { revision, keys, .. } = summary;
    let mut text = format!("restored {} keys from revision {revision}", keys.restored);
    for (count, outcome) in [
        (keys.existing, "already matched the backup"),
        (keys.expired, "expired"),
        (keys.lease_ended, "skipped because their lease has ended"),
        (keys.conflicts, "skipped because a client wrote them first"),
    ] {
        if count > 0 {
            text += &format!("; {count} {outcome}");
        }
    }
    if summary.partial {
        text += &format!("; the restore is partial: the backup has {}", summary.scope);
    }
    text
}
