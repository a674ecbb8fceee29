//! Pre-splitting (`holdfast range split` at many keys) and `holdfast range scatter`.

use std::ffi::OsString;
use std::io::BufRead as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use super::wait::{get_with_retry, run_operator, wait_for_operator};
use crate::api::ApiClient;
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Maximum number of keys, and of key bytes, in one split request.
const CHUNK_KEYS: usize = 500;
const CHUNK_BYTES: usize = 24 << 10;

/// Interval between polls of a pre-split job.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
}

impl PresplitArgs {
    /// Returns true if `--key` or `--file` was given.
    pub(super) fn has_keys(&self) -> bool {
        !self.keys.is_empty() || self.file.is_some()
    }
}

/// Splits at every key and waits for completion, unless `--no-wait` is set.
pub(super) async fn split(args: &PresplitArgs, change: &ChangeArgs) -> CliResult {
    let mut keys: Vec<Vec<u8>> = args
        .keys
        .iter()
        .map(|key| key.as_bytes().to_vec())
        .collect();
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
    let failed = split_at(&api, &keys, args.scatter, change.no_wait).await?;
    let summary = json!({"keys": keys.len(), "failed": failed});
    match change.admin.output {
        OutputFormat::Json => output::json(&summary)?,
        OutputFormat::Table => {
            output::line(format!("{} keys, {} failures", keys.len(), failed.len()))?
        }
    }
    match failed.first() {
        None => Ok(()),
        Some(first) => Err(CliError::new(ExitKind::Other, cell(first))),
    }
}

/// Splits at the sorted `keys`. Returns the messages of the splits and scatters that failed.
pub(crate) async fn split_at(
    api: &ApiClient,
    keys: &[Vec<u8>],
    scatter: bool,
    no_wait: bool,
) -> CliResult<Vec<Value>> {
    let progress = progress_bar(2 * keys.len() as u64, scatter)?;
    let (mut done, mut failed) = (0, Vec::new());
    for chunk in chunks(keys) {
        let body = json!({
            "keys_base64": chunk.iter().map(|key| BASE64.encode(key)).collect::<Vec<_>>(),
            "scatter": scatter,
        });
        let mut job = api
            .send_json(Method::POST, "/v1/ranges/split", &body)
            .await?;
        while !no_wait && job["state"] == "running" {
            progress.set_position(done + completed_steps(&job));
            clock::sleep(POLL_INTERVAL).await;
            job = match get_with_retry(api, &format!("/v1/presplits/{}", cell(&job["id"]))).await {
                // The placement leader changed, and the new leader does not know the job.
                // Resubmitting is safe because completed splits are skipped.
                Err(error) if error.kind() == ExitKind::NotFound => {
                    api.send_json(Method::POST, "/v1/ranges/split", &body)
                        .await?
                }
                result => result?,
            };
        }
        done += completed_steps(&job);
        failed.extend(job["failed"].as_array().cloned().unwrap_or_default());
    }
    progress.finish_and_clear();
    Ok(failed)
}

/// Returns the number of splits and scatters that the job has completed.
fn completed_steps(job: &Value) -> u64 {
    let count = |field: &str| job[field].as_u64().unwrap_or(0);
    count("split") + count("scattered")
}

fn progress_bar(length: u64, scatter: bool) -> CliResult<ProgressBar> {
    let template = "{spinner} {wide_bar} {pos}/{len} {msg} {elapsed}";
    let length = if scatter { length } else { length / 2 };
    let style = ProgressStyle::with_template(template).map_err(anyhow::Error::from)?;
    Ok(ProgressBar::new(length).with_style(style))
}

fn read_keys(file: &Path) -> CliResult<Vec<Vec<u8>>> {
    let reader = std::fs::File::open(file)
        .map_err(|error| CliError::usage(format!("{}: {error}", file.display())))?;
    let lines = std::io::BufReader::new(reader).split(b'\n');
    let keys = lines.filter(|line| !matches!(line, Ok(line) if line.is_empty()));
    Ok(keys.collect::<Result<_, _>>()?)
}

/// Divides the keys into chunks that fit the request limits.
fn chunks(keys: &[Vec<u8>]) -> Vec<&[Vec<u8>]> {
    let (mut chunks, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (i, key) in keys.iter().enumerate() {
        bytes += key.len();
        if i > start && (bytes > CHUNK_BYTES || i - start >= CHUNK_KEYS) {
            chunks.push(&keys[start..i]);
            (start, bytes) = (i, key.len());
        }
    }
    if start < keys.len() {
        chunks.push(&keys[start..]);
    }
    chunks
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
        return run_operator(
            &args.change,
            &format!("/v1/ranges/{id}/scatter"),
            &json!({}),
        )
        .await;
    }
    if args.end.is_some() && args.start >= args.end {
        return Err(CliError::usage("--start must be less than --end"));
    }
    let api = args.change.admin.api()?;
    let ranges = api.list("/v1/ranges").await?;
    let range_ids: Vec<u64> = ranges
        .iter()
        .filter(|range| overlaps_span(range, &args))
        .filter_map(|range| range["id"].as_u64())
        .collect();
    let progress = progress_bar(range_ids.len() as u64, true)?;
    let (api, shared_progress, no_wait) = (&api, &progress, args.change.no_wait);
    let scattered: Vec<CliResult<Value>> = stream::iter(range_ids)
        .map(|id| async move {
            let path = format!("/v1/ranges/{id}/scatter");
            let operator = match api.send_json(Method::POST, &path, &json!({})).await {
                Ok(operator) if !no_wait => wait_for_operator(api, operator).await,
                result => result,
            };
            shared_progress.inc(1);
            operator
        })
        .buffer_unordered(SCATTER_CONCURRENCY)
        .collect()
        .await;
    progress.finish_and_clear();
    let count = scattered.len();
    for operator in scattered {
        let operator = operator?;
        if !matches!(operator["state"].as_str(), Some("done" | "running")) {
            return Err(CliError::new(
                ExitKind::Other,
                format!(
                    "range {}: {}",
                    cell(&operator["range_id"]),
                    cell(&operator["reason"])
                ),
            ));
        }
    }
    match args.change.admin.output {
        OutputFormat::Json => output::json(&json!({"scattered": count})),
        OutputFormat::Table => output::line(format!("{count} ranges scattered")),
    }
}

/// Returns true if the range overlaps the requested key span.
fn overlaps_span(range: &Value, args: &ScatterArgs) -> bool {
    let (range_start, range_end) = (range_bound(range, "start"), range_bound(range, "end"));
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
fn range_bound(range: &Value, field: &str) -> Vec<u8> {
    let base64 = range[format!("{field}_base64")].as_str();
    match base64.and_then(|text| BASE64.decode(text).ok()) {
        Some(bytes) => bytes,
        None => range[field]
            .as_str()
            .unwrap_or_default()
            .as_bytes()
            .to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_respect_key_and_byte_limits() {
        let small: Vec<Vec<u8>> = (0..1_201u32).map(|n| n.to_be_bytes().to_vec()).collect();
        let sizes: Vec<usize> = chunks(&small).iter().map(|chunk| chunk.len()).collect();
        assert_eq!(sizes, [500, 500, 201]);
        let large: Vec<Vec<u8>> = (0..10u8).map(|n| vec![n; 4_096]).collect();
        let sizes: Vec<usize> = chunks(&large).iter().map(|chunk| chunk.len()).collect();
        assert_eq!(sizes, [6, 4]);
        assert!(chunks(&[]).is_empty());
    }
}
