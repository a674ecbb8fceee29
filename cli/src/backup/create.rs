//! `holdfast backup create`.

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use holdfast_backup::Error;
use holdfast_backup::create::{self, Options};
use holdfast_backup::format::{Manifest, Position};
use holdfast_backup::scope::Scope;
use holdfast_common::text::rfc3339::format_ms;
use holdfast_common::types::key::Span;
use tokio_util::sync::CancellationToken;

use super::{ClusterArgs, parse_duration, parse_rate};
use crate::exit::CliResult;
use crate::kv::rows::unescape;
use crate::output::{self, OutputFormat};
use crate::signals::StopSignals;

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Backup location: `file:///PATH` or `s3://BUCKET/PREFIX`
    #[arg(value_name = "URL")]
    location: String,
    /// Save only the keys with this prefix; can be repeated
    #[arg(long, value_name = "PREFIX", alias = "prefix")]
    include: Vec<OsString>,
    /// Omit the keys with this prefix; can be repeated
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<OsString>,
    /// Omit the keys from START to before END, such as those of a lost range; can be repeated. An
    /// empty bound is unlimited, and `\xHH` is a byte
    #[arg(long, num_args = 2, value_names = ["START", "END"], allow_hyphen_values = true)]
    exclude_span: Vec<String>,
    /// Take a full backup even if the location already has one
    #[arg(long)]
    full: bool,
    /// Keep saving changes until interrupted
    #[arg(long)]
    follow: bool,
    /// Time between the increments of --follow
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    #[arg(requires = "follow")]
    interval: Duration,
    /// Take a full backup if the last one is older than this [default: 24h with --follow]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    full_every: Option<Duration>,
    /// Bytes of keys and values to read per second, or 0 for no limit; does not apply to the
    /// increments of --follow
    #[arg(long, value_name = "BYTES", default_value = "32MiB", value_parser = parse_rate)]
    rate_limit: u64,
    /// Time for which the cluster keeps the history that an interrupted backup needs, up to 1h
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    resume_window: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(super) async fn run(args: CreateArgs) -> CliResult {
    let [include, exclude] = [args.include, args.exclude]
        .map(|prefixes| Vec::from_iter(prefixes.into_iter().map(|it| it.into_vec().into())));
    let spans = args.exclude_span.as_chunks().0.iter().map(parse_span);
    let scope = Scope::new(include, exclude, spans.collect::<Result<_, _>>()?)?;
    if scope.is_partial() {
        output::note(format!("the backup is partial: it has {scope}"));
    }

    let options = Options {
        scope,
        full: args.full,
        follow: args.follow,
        interval: args.interval,
        full_every: args.full_every,
        rate_limit: args.rate_limit,
        resume_window: args.resume_window,
        stop: CancellationToken::new(),
        on_saved: &|end, manifest| print(args.output, end, manifest).map_err(anyhow::Error::msg),
    };

    // With --follow, the first signal requests a last increment, and only the second one aborts.
    let abort = async {
        let mut signals = StopSignals::install()?;
        signals.next().await;
        if args.follow {
            options.stop.cancel();
            signals.next().await;
        }
        Ok(())
    };
    Ok(create::run(&args.cluster.connect()?, &args.location, &options, abort).await?)
}

fn parse_span([start, end]: &[String; 2]) -> Result<Span, Error> {
    let invalid = |error: &dyn Display| Error::InvalidInput(format!("--exclude-span: {error}"));
    let parse = |key: &str| {
        unescape(key.as_bytes())
            .map(Bytes::from)
            .map_err(|error| invalid(&error))
    };
    Span::new(parse(start)?, parse(end)?).map_err(|error| invalid(&error))
}

fn print(format: OutputFormat, end: Position, manifest: Option<&Manifest>) -> CliResult {
    let kind = manifest.map_or("unchanged", |manifest| manifest.kind.name());
    let rows = manifest.map_or(0, Manifest::rows);
    let bytes = manifest.map_or(0, Manifest::stored_bytes);
    let revision = end.revision;
    let size = output::bytes(bytes);

    match format {
        OutputFormat::Table => output::line(match manifest {
            Some(_) => format!("{kind} backup at revision {revision}: {rows} rows, {size}"),
            None => format!("the backup is up to date at revision {revision}"),
        }),
        OutputFormat::Json => output::json_line(&serde_json::json!({
            "kind": kind,
            "revision": revision.to_string(),
            "time": format_ms(end.time_ms),
            "rows": rows,
            "bytes": bytes,
        })),
    }
}
