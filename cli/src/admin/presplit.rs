//! Pre-splitting (`holdfast range split` at many keys) and `holdfast range scatter`.

use std::ffi::OsString;
use std::io::BufRead as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::Args;
use futures::{StreamExt, stream};
use holdfast_client::admin::PresplitOptions;
use holdfast_client::admin::key::{self, Span};
use holdfast_client::admin::operator::OperatorState;
use serde_json::json;

use super::print::{self, optional};
use super::wait::run_operator;
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Number of ranges scattered concurrently.
const SCATTER_CONCURRENCY: usize = 8;

/// Arguments for splitting at many keys.
#[derive(Debug, Args)]
pub(crate) struct PresplitArgs {
    /// Split key (repeatable)
    #[arg(long = "key", conflicts_with_all = ["at", "id"])]
    keys: Vec<OsString>,
    /// File with one split key per line
    #[arg(long, value_name = "FILE", conflicts_with_all = ["at", "id"])]
    file: Option<PathBuf>,
    /// Scatter the new ranges randomly across the least loaded stores
    #[arg(long, conflicts_with_all = ["at", "id"])]
    scatter: bool,
    /// Let the new ranges be merged once they are small and idle, as after an import
    #[arg(long, conflicts_with_all = ["at", "id"])]
    temporary: bool,
}

/// Splits at every key. With `--no-wait`, returns once the last operators have started.
pub(super) async fn split(args: &PresplitArgs, change: &ChangeArgs) -> CliResult {
    let mut keys = Vec::from_iter(args.keys.iter().map(|key| key.as_bytes().to_vec()));
    if let Some(file) = &args.file {
        keys.extend(read_keys(file)?);
    }
    if keys.is_empty() {
        return Err(CliError::usage(
            "--file has no keys: list one split key per line",
        ));
    }
    keys.sort_unstable();
    keys.dedup();

    let api = change.admin.api()?;
    let bar = output::progress_bar(keys.len() as u64 * if args.scatter { 2 } else { 1 });
    let progress = move |done| bar.set_position(done);
    let options = PresplitOptions {
        scatter: args.scatter,
        temporary: args.temporary,
        no_wait: change.no_wait,
    };
    let failed = api.presplit(&keys, options, progress).await?;

    let summary = json!({"keys": keys.len(), "failed": failed});
    let text = format!("{} keys, {} failures", keys.len(), failed.len());
    print::line(&change.admin, &summary, text)?;
    match failed.first() {
        None => Ok(()),
        Some(first) => Err(CliError::new(ExitKind::Other, first)),
    }
}

fn read_keys(file: &Path) -> CliResult<Vec<Vec<u8>>> {
    let reader = std::fs::File::open(file).map_err(|error| CliError::file(file, error))?;
    let lines = std::io::BufReader::new(reader).split(b'\n');
    let keys = lines.filter(|line| !matches!(line, Ok(line) if line.is_empty()));
    Ok(keys.collect::<Result<_, _>>()?)
}

#[derive(Debug, Args)]
pub(crate) struct ScatterArgs {
    /// Range ID
    #[arg(
        required_unless_present_any = ["prefix", "start", "end"],
        conflicts_with_all = ["prefix", "start", "end"],
    )]
    id: Option<u64>,
    /// Scatter all ranges that overlap this key prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Scatter all ranges from this key (inclusive)
    #[arg(long)]
    start: Option<String>,
    /// Scatter all ranges up to this key (exclusive)
    #[arg(long)]
    end: Option<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Scatters one range, or every range in a key span.
pub(super) async fn scatter(args: ScatterArgs) -> CliResult {
    if let Some(id) = args.id {
        return run_operator(&args.change, async |api| api.scatter(id).await).await;
    }
    if args.end.is_some() && args.start >= args.end {
        return Err(CliError::usage("--start must be less than --end"));
    }

    let api = args.change.admin.api()?;
    let mut ranges = api.ranges(false).await?;
    ranges.retain(|range| overlaps_span(&range.span, &args));

    let progress = output::progress_bar(ranges.len() as u64);
    let scatter = async |id| match api.scatter(id).await {
        Ok(operator) if !args.change.no_wait => api.wait(operator).await,
        result => result,
    };
    let scattered: Vec<_> = stream::iter(ranges)
        .map(|range| scatter(range.id))
        .buffer_unordered(SCATTER_CONCURRENCY)
        .inspect(|_| progress.inc(1))
        .collect()
        .await;
    progress.finish_and_clear();

    let count = scattered.len();
    for operator in scattered {
        let operator = operator?;
        if !matches!(operator.state, OperatorState::Done | OperatorState::Running) {
            let message = format!("range {}: {}", operator.range_id, optional(operator.reason));
            return Err(CliError::new(ExitKind::Other, message));
        }
    }
    let text = format!("{count} ranges scattered");
    print::line(&args.change.admin, &json!({"scattered": count}), text)
}

/// Returns true if the range overlaps the requested key span.
fn overlaps_span(span: &Span, args: &ScatterArgs) -> bool {
    let range_start = range_bound(&span.start, &span.start_base64);
    let range_end = range_bound(&span.end, &span.end_base64);
    if let Some(prefix) = args.prefix.as_deref().map(str::as_bytes) {
        let ends_before = !range_end.is_empty() && range_end.as_slice() <= prefix;
        let starts_after = range_start.as_slice() > prefix && !range_start.starts_with(prefix);
        return !ends_before && !starts_after;
    }
    let after = |start: &String| range_end.is_empty() || range_end.as_slice() > start.as_bytes();
    let before = |end: &String| range_start.as_slice() < end.as_bytes();
    args.start.as_ref().is_none_or(after) && args.end.as_ref().is_none_or(before)
}

/// Decodes a range boundary from its text or base64 field.
fn range_bound(text: &Option<String>, base64: &Option<String>) -> Vec<u8> {
    key::decode(text.as_deref().unwrap_or_default(), base64.as_deref()).unwrap_or_default()
}
