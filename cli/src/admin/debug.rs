//! `holdfast debug bundle`: collects the state of a cluster in one archive.
//!
//! The command reads only the endpoints listed here, none of which returns values or credentials.
//! It is needed most when parts of the cluster are down, so it records failures and continues.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join_all;
use futures::{StreamExt, stream};
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::Cluster;
use holdfast_client::admin::store::{Store, StoreState};
use holdfast_common::env::clock;
use holdfast_common::security::redact::without_secrets;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Resources of the admin API that are single documents.
const DOCUMENTS: [&str; 6] = ["cluster", "config", "auth", "heatmap", "stats", "upgrade"];

/// Resources of the admin API that are paged lists.
const LISTS: [&str; 6] = [
    "stores",
    "ranges",
    "operators",
    "decisions",
    "rules",
    "slow-requests",
];

/// File names and paths of the endpoints of a process. The last one exists only on stores.
const PROCESS_FILES: [(&str, &str); 3] = [
    ("metrics.txt", "/metrics"),
    ("ready.json", "/ready"),
    ("ranges.json", "/debug/ranges"),
];

/// Timeout for fetching one file.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of concurrent requests to processes.
const CONCURRENCY: usize = 16;

/// Number of bytes read from the end of a log.
const LOG_TAIL_BYTES: u64 = 8 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Write the cluster's state, settings and metrics to a .tar.gz file
    ///
    /// The bundle contains no values, tokens or private keys. It does contain some keys: range
    /// bounds, hot keys and the prefixes of placement rules.
    Bundle(BundleArgs),
}

#[derive(Debug, Args)]
pub(crate) struct BundleArgs {
    /// Archive to create, such as bundle.tar.gz
    file: PathBuf,
    /// Include the last 8 MiB of each *.log file in this directory
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// HTTP addresses of further processes, for use when the placement driver cannot list them
    #[arg(long, value_name = "ADDR,ADDR…", value_delimiter = ',')]
    process: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs a `holdfast debug` command.
pub(crate) async fn run(DebugCommand::Bundle(args): DebugCommand) -> CliResult {
    let name = || args.file.display().to_string();
    if args.file.exists() {
        return Err(CliError::usage(format!("{} already exists", name())));
    }

    // The bundle quotes errors, which must not contain a password from a URL.
    let mut bases = Vec::new();
    let mut members = BTreeMap::new();
    let mut scheme = String::new();
    for url in args.admin.auth.urls(args.admin.url.split(',')) {
        let url = Url::parse(&url)
            .map_err(|error| CliError::usage(format!("invalid --placement: {error}")))?;
        let address = url.authority().rsplit('@').next().unwrap_or_default();
        scheme = url.scheme().to_owned();
        bases.push(format!("{scheme}://{address}{}", url.path()));
        members.insert(address.to_owned(), "placement");
    }
    let api = args.admin.auth.admin_client(&bases.join(","))?;

    let mut bundle = Bundle::create(&args.file).with_context(name)?;
    if let Some(dir) = &args.logs {
        add_logs(&mut bundle, dir).with_context(|| dir.display().to_string())?;
    }

    let mut processes = add_cluster(&mut bundle, &api).await?;
    if processes.is_empty() {
        processes = members;
    }
    for address in &args.process {
        let address = address
            .split_once("://")
            .map_or(&**address, |(_, rest)| rest);
        // The address becomes a file name, which must not contain a password.
        let address = address.rsplit('@').next().unwrap_or_default();
        processes.entry(address.to_owned()).or_insert("process");
    }
    add_processes(&mut bundle, &processes, &scheme, &args.admin).await?;

    if bundle.files.is_empty()
        && let Some((_, error)) = bundle.errors.pop_first()
    {
        return Err(CliError::new(ExitKind::Unavailable, error));
    }
    for (file, error) in &bundle.errors {
        output::note(format!("warning: skipped {file}: {error}"));
    }

    let summary = format!(
        "wrote {}: {} files, {} skipped",
        name(),
        bundle.files.len(),
        bundle.errors.len()
    );
    let manifest = bundle.finish(&args.file).with_context(name)?;
    output::summary(args.admin.output, &manifest, summary)
}

/// Adds the resources of the admin API. Returns the role of each process, by HTTP address.
async fn add_cluster(
    bundle: &mut Bundle,
    api: &AdminClient,
) -> CliResult<BTreeMap<String, &'static str>> {
    // The documents are saved without a type, so that they keep fields that this version lacks.
    let fetch = async |name| {
        Ok(match LISTS.contains(&name) {
            true if name == "ranges" => {
                Value::Array(api.list("/v1/ranges?limit=1000&system=true").await?)
            }
            true => Value::Array(api.list(&format!("/v1/{name}?limit=1000")).await?),
            false => api.get(&format!("/v1/{name}")).await?,
        })
    };
    let names = DOCUMENTS.into_iter().chain(LISTS);
    let results = join_all(names.clone().map(|name| with_timeout(fetch(name)))).await;

    let mut processes = BTreeMap::new();
    for (name, mut result) in names.zip(results) {
        match (name, &mut result) {
            // With a wrong address or credential, the bundle would be empty.
            ("cluster", Err(error)) if error.kind() == ExitKind::Usage => {
                return Err(CliError::usage(error));
            }
            ("cluster", Ok(cluster)) => {
                let cluster = Cluster::deserialize(&*cluster).unwrap_or_default();
                let members = cluster.members.into_iter();
                let routers = cluster.routers.into_iter();
                processes.extend(members.map(|member| (member.http, "placement")));
                processes.extend(routers.map(|router| (router.address, "router")));
            }
            ("stores", Ok(Value::Array(stores))) => {
                let stores = stores.iter().flat_map(Store::deserialize);
                let active = stores.filter(|store| store.state != StoreState::Removed);
                processes.extend(active.map(|store| (store.http, "store")));
            }
            // Omit the keys of these requests from the bundle.
            ("slow-requests", Ok(Value::Array(requests))) => {
                for request in requests.iter_mut().filter_map(Value::as_object_mut) {
                    request.retain(|field, _| !field.starts_with("key"));
                }
            }
            _ => {}
        }
        bundle.add(
            format!("{name}.json"),
            result.map(|json| format!("{json:#}")),
        )?;
    }
    processes.remove("");
    Ok(processes)
}

async fn add_processes(
    bundle: &mut Bundle,
    processes: &BTreeMap<String, &str>,
    scheme: &str,
    admin: &AdminArgs,
) -> CliResult {
    // These endpoints need no token. Do not send it, because a malicious process could advertise
    // its own address to capture it.
    let auth = &admin.auth.without_token();
    let requests = processes.iter().flat_map(|(address, &role)| {
        let dir = address.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        // The last file lists the ranges of a store.
        let count = if matches!(role, "placement" | "router") {
            PROCESS_FILES.len() - 1
        } else {
            PROCESS_FILES.len()
        };
        PROCESS_FILES
            .into_iter()
            .take(count)
            .map(move |(file, path)| {
                (
                    format!("processes/{role}-{dir}/{file}"),
                    format!("{scheme}://{address}"),
                    path,
                )
            })
    });

    let fetches = stream::iter(requests).map(|(file, base, path)| async move {
        let fetch = async {
            let body = auth.admin_client(&base)?.get_bytes(path).await?;
            Ok(String::from_utf8_lossy(&body).into_owned())
        };
        (file, with_timeout(fetch).await)
    });
    let mut fetches = fetches.buffer_unordered(CONCURRENCY);
    while let Some((file, result)) = fetches.next().await {
        bundle.add(file, result)?;
    }
    Ok(())
}

async fn with_timeout<T>(fetch: impl Future<Output = CliResult<T>>) -> CliResult<T> {
    let timed_out = |_| CliError::new(ExitKind::Unavailable, format!("no response in {TIMEOUT:?}"));
    clock::timeout(TIMEOUT, fetch).await.map_err(timed_out)?
}

fn add_logs(bundle: &mut Bundle, dir: &Path) -> io::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        let path = entry.path();
        let name = format!("logs/{}", entry.file_name().display());
        if name.ends_with(".log") && path.is_file() {
            bundle.add(name, tail(&path, LOG_TAIL_BYTES).map_err(CliError::from))?;
        }
    }
    Ok(())
}

/// Reads the end of a file. Skips a partial first line, in which a secret might not be recognized.
pub(crate) fn tail(path: &Path, max_bytes: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    let start = file.metadata()?.len().saturating_sub(max_bytes);
    file.seek(SeekFrom::Start(start))?;
    file.take(max_bytes).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);

    let mut lines = text.split_inclusive('\n');
    if start > 0 {
        // The first line is probably incomplete.
        lines.next();
    }
    Ok(lines.collect())
}

/// Removes tokens, private keys in PEM format, and lines that set the OTLP headers.
fn redact(text: &str) -> String {
    let mut redacted = String::new();
    let mut is_in_key = false;
    for line in text.lines() {
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        // A log collector can add a prefix to each line.
        let last_word = line.split_whitespace().next_back().unwrap_or_default();
        if is_in_key && last_word.chars().all(is_base64) {
            continue;
        }
        if line.to_ascii_lowercase().contains("otlp_headers=") {
            continue;
        }
        is_in_key = line.contains("PRIVATE KEY") && !line.contains("-END ");
        // Redacting each string separately keeps JSON valid.
        redacted += &line
            .split('"')
            .map(without_secrets)
            .collect::<Vec<_>>()
            .join("\"");
        redacted.push('\n');
    }
    redacted
}

/// An archive in a temporary file, which is renamed when complete. Only its owner can read it.
struct Bundle {
    archive: tar::Builder<GzEncoder<NamedTempFile>>,
    files: Vec<String>,
    /// The reason for each missing file.
    errors: BTreeMap<String, String>,
}

impl Bundle {
    fn create(path: &Path) -> io::Result<Self> {
        let file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        Ok(Self {
            archive: tar::Builder::new(GzEncoder::new(file, Compression::default())),
            files: Vec::new(),
            errors: BTreeMap::new(),
        })
    }

    /// Adds a file without its secrets, or records why it is missing.
    fn add(&mut self, name: String, content: CliResult<String>) -> io::Result<()> {
        match content {
            Ok(text) => {
                let text = redact(&text);
                let mut header = tar::Header::new_gnu();
                header.set_size(text.len() as u64);
                header.set_mode(0o600);
                header.set_mtime(clock::wall_ms() / 1_000);
                self.archive.append_data(
                    &mut header,
                    format!("holdfast-debug/{name}"),
                    text.as_bytes(),
                )?;
                self.files.push(name);
            }
            Err(error) => drop(self.errors.insert(name, error.to_string())),
        }
        Ok(())
    }

    /// Adds the manifest, moves the archive to `path` and returns the manifest.
    fn finish(mut self, path: &Path) -> io::Result<Value> {
        let manifest = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "created_ms": clock::wall_ms(),
            "files": self.files,
            "errors": self.errors,
        });
        self.add("manifest.json".to_owned(), Ok(format!("{manifest:#}")))?;
        self.archive
            .into_inner()?
            .finish()?
            .persist_noclobber(path)?;
        Ok(manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_from_lines_with_a_prefix() {
        let lines = [
            "-----BEGIN PRIVATE KEY-----",
            "s3cret",
            "-----END PRIVATE KEY-----",
            "HOLDFAST_ROUTER_OTLP_HEADERS=key=s3cret",
            "started",
        ];
        let text = redact(
            &lines
                .map(|line| format!("host holdfast[1]: {line}\n"))
                .concat(),
        );
        assert!(
            !text.contains("s3cret") && text.contains("started"),
            "{text}"
        );
    }

    #[test]
    fn secrets_are_removed_even_where_a_log_is_cut() {
        let token = format!("hf_{}", "x".repeat(43));
        let key = "-----BEGIN PRIVATE KEY-----\nMIG+\n-----END PRIVATE KEY-----";
        let log = format!("{token}\nid=\"{token}\" ok\n{key}\nlast\n");
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, &log).unwrap();
        assert_eq!(tail(file.path(), 1_000).unwrap(), log);
        assert_eq!(
            redact(&tail(file.path(), log.len() as u64 - 2).unwrap()),
            "id=\"[redacted]\" ok\n[redacted]\n[redacted]\nlast\n"
        );
    }
}
