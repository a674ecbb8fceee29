//! `holdfast kv import`: loads rows from an NDJSON or TSV file.

use std::collections::HashSet;
use std::fmt::Display;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use flate2::read::MultiGzDecoder;
use futures::stream::{FuturesUnordered, StreamExt};
use holdfast_client::Client;
use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};

use super::etcd::{self, EtcdArgs};
use super::framing::{Verifier, is_header};
use super::rows::{self, FileFormat, RawRow, is_gzip};
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Maximum TTL that a router accepts (100 years).
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Maximum line length. An 8 MiB value takes 48 MiB if every byte is escaped.
const MAX_LINE_BYTES: u64 = 64 << 20;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Input file, or `-` for stdin; decompressed with gzip if the name ends in .gz
    #[arg(required_unless_present = "from_etcd", conflicts_with = "EtcdArgs")]
    file: Option<PathBuf>,
    /// File format [default: from the file extension, otherwise ndjson]
    #[arg(long, value_enum, conflicts_with = "from_etcd")]
    format: Option<FileFormat>,
    /// Maximum number of concurrent writes from a file
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    concurrency: u16,
    #[command(flatten)]
    conn: ConnectionArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

/// Writes every unexpired row and stops at the first error. Importing the same file again is safe.
pub(crate) async fn run(args: ImportArgs) -> CliResult {
    let client = args.conn.client()?;
    let Some(file) = args.file else {
        return etcd::run(args.etcd, client, args.conn.timeout).await;
    };
    let format = args.format.or_else(|| FileFormat::of(&file));
    let format = format.unwrap_or(FileFormat::Ndjson);
    // A pipe can be read only once, so it is verified while its rows are written.
    if file != Path::new("-")
        && file.is_file()
        && let Err(error) = verify(&file, format)
    {
        return exit_result(0, vec![error]);
    }
    let (source, progress) = open(&file)?;
    let mut lines = RowParser::new(source, format);
    let (mut in_flight, mut in_flight_keys) = (FuturesUnordered::new(), HashSet::new());
    let (mut deferred, mut written, mut expired) = (None, 0u64, 0u64);
    let mut errors = Vec::new();
    loop {
        while errors.is_empty() && in_flight.len() < usize::from(args.concurrency) {
            let next = match deferred.take() {
                Some(line) => Ok(Some(line)),
                None => lines.read(),
            };
            match next {
                Ok(None) => break,
                Ok(Some(line)) if line.seconds_left(clock::wall_ms()) == Some(0) => expired += 1,
                // The later of two rows with the same key must win, so it waits for the earlier
                // write.
                Ok(Some(line)) if in_flight_keys.contains(&line.row.key) => {
                    deferred = Some(line);
                    break;
                }
                Ok(Some(line)) => {
                    in_flight_keys.insert(line.row.key.clone());
                    in_flight.push(put(&client, line));
                }
                Err(error) => errors.push(error),
            }
        }
        // Drain in-flight writes even after an error, to find out whether any row was written.
        match in_flight.next().await {
            None => break,
            Some(Ok(key)) => {
                in_flight_keys.remove(&key);
                written += 1;
                progress.set_message(format!("{written} rows"));
            }
            Some(Err(error)) => errors.push(error),
        }
    }
    progress.finish_and_clear();
    exit_result(written, errors)?;
    output::note(format!("imported {written} rows"));
    // gzip has a checksum of its own.
    if lines.verifier.unverified_rows > 0 && file.extension().is_none_or(|name| name != "gz") {
        output::note("the input has no export checksum, so it was not checked for truncation");
    }
    if expired > 0 {
        output::note(format!("skipped {expired} expired rows"));
    }
    Ok(())
}

/// Parses a whole file without writing any row.
fn verify(file: &Path, format: FileFormat) -> CliResult {
    let (source, progress) = open(file)?;
    progress.set_message("verifying");
    let mut lines = RowParser::new(source, format);
    while lines.read()?.is_some() {}
    progress.finish_and_clear();
    Ok(())
}

/// Derives the import's result from the row errors, given in order of occurrence. Once any row may
/// have been written, the import cannot report `Unavailable`, which means that nothing was applied.
fn exit_result(written: u64, errors: Vec<CliError>) -> CliResult {
    let Some(first) = errors.first() else {
        return Ok(());
    };
    let is_unknown = |error: &&CliError| error.kind() == ExitKind::OutcomeUnknown;
    let unknown = errors.iter().filter(is_unknown).count();
    let mut message = format!("import failed, {written} rows written");
    if unknown > 0 {
        message += &format!(" and possibly {unknown} more");
    }
    Err(match first.kind() {
        ExitKind::Unavailable | ExitKind::OutcomeUnknown if written > 0 || unknown > 0 => {
            let message = format!("{message}: {first}; rerun the command to continue");
            CliError::new(ExitKind::OutcomeUnknown, message)
        }
        kind => CliError::new(kind, format!("{message}: {first}")),
    })
}

/// A row and its line number.
struct NumberedRow {
    number: u64,
    row: RawRow,
}

impl NumberedRow {
    /// Returns the remaining TTL at `now_ms` in seconds, rounded up: 0 if the row has expired,
    /// `None` if it has no TTL.
    fn seconds_left(&self, now_ms: u64) -> Option<u64> {
        let left_ms = self.row.expires_ms?.saturating_sub(now_ms);
        Some(left_ms.div_ceil(1_000).min(MAX_TTL_SECONDS))
    }
}

/// Parses the rows of a file, one line at a time.
struct RowParser {
    source: Box<dyn BufRead>,
    format: FileFormat,
    verifier: Verifier,
    text: Vec<u8>,
    number: u64,
}

impl RowParser {
    fn new(source: Box<dyn BufRead>, format: FileFormat) -> Self {
        Self {
            source,
            format,
            verifier: Verifier::new(format),
            text: Vec::new(),
            number: 0,
        }
    }

    /// Returns the next row, skipping empty lines, or `None` at the end of the file.
    fn read(&mut self) -> CliResult<Option<NumberedRow>> {
        loop {
            self.text.clear();
            self.number += 1;
            let number = self.number;
            let invalid = |error: &dyn Display| CliError::usage(format!("line {number}: {error}"));
            let mut source = self.source.by_ref().take(MAX_LINE_BYTES);
            let length = source.read_until(b'\n', &mut self.text).map_err(|error| {
                invalid(&format!("the file is incomplete or unreadable: {error}"))
            })?;
            if length == 0 {
                self.verifier.finish().map_err(CliError::usage)?;
                return Ok(None);
            }
            if source.limit() == 0 {
                return Err(invalid(&"the line is too long: write one row per line"));
            }
            // Some editors start a file with a byte order mark, which is not part of the key.
            let line = match self.text.strip_prefix("\u{feff}".as_bytes()) {
                Some(rest) if number == 1 => rest,
                _ => &self.text,
            };
            // A pipe has no file extension, but an export's header gives its format.
            if number == 1 && is_header(FileFormat::Tsv, line) {
                self.format = FileFormat::Tsv;
                self.verifier = Verifier::new(self.format);
            }
            let Some(text) = self.verifier.check(line).map_err(|error| invalid(&error))? else {
                continue;
            };
            let row = rows::parse(self.format, text).map_err(|error| invalid(&error))?;
            return Ok(Some(NumberedRow { number, row }));
        }
    }
}

/// Writes one row and returns its key. The put is idempotent, so it needs no idempotency key.
async fn put(client: &Client, line: NumberedRow) -> CliResult<Vec<u8>> {
    let seconds_left = line.seconds_left(clock::wall_ms());
    let NumberedRow { number, row } = line;
    let RawRow { key, value, .. } = row;
    let mut write = client.write(&key, value).without_idempotency_key();
    if let Some(seconds) = seconds_left {
        // The row may have expired since it was read.
        write = write.ttl(seconds.max(1));
    }
    match write.send().await {
        Ok(_) => Ok(key),
        Err(error) => {
            let error = CliError::from(error);
            Err(CliError::new(
                error.kind(),
                format!("line {number}: {error}"),
            ))
        }
    }
}

/// Opens the input with a progress bar that counts bytes before decompression.
fn open(file: &Path) -> CliResult<(Box<dyn BufRead>, ProgressBar)> {
    if file == Path::new("-") {
        let progress = ProgressBar::new_spinner().with_style(spinner_style()?);
        return Ok((Box::new(BufReader::new(std::io::stdin())), progress));
    }
    let source = File::open(file)
        .map_err(|error| CliError::usage(format!("{}: {error}", file.display())))?;
    let style = ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes} {msg} {elapsed}")
        .map_err(anyhow::Error::from)?;
    let progress = ProgressBar::new(source.metadata()?.len()).with_style(style);
    let counted = progress.wrap_read(source);
    let plain: Box<dyn Read> = if is_gzip(file) {
        Box::new(MultiGzDecoder::new(counted))
    } else {
        Box::new(counted)
    };
    Ok((Box::new(BufReader::with_capacity(1 << 20, plain)), progress))
}

/// Returns the progress style for a transfer of unknown length.
pub(super) fn spinner_style() -> CliResult<ProgressStyle> {
    Ok(
        ProgressStyle::with_template("{spinner} {pos} rows {msg} {elapsed}")
            .map_err(anyhow::Error::from)?,
    )
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::Write;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use axum::extract::{Path as KeyPath, Query};
    use axum::http::{StatusCode, header};
    use axum::routing::put;
    use serde_json::json;

    use super::*;
    use crate::api::{AuthArgs, DEFAULT_TIMEOUT};

    #[test]
    fn header_determines_the_format_of_an_export() {
        let text = b"# holdfast export begin\na\t1\n";
        let mut lines = RowParser::new(Box::new(&text[..]), FileFormat::Ndjson);
        assert!(matches!(lines.read(), Ok(Some(_))));
        assert_eq!(lines.verifier.unverified_rows, 0);
    }

    /// Value and requested TTL of each key.
    type StoredRows = Arc<Mutex<HashMap<String, (String, Option<String>)>>>;

    /// Query parameters of a request.
    type QueryParams = Query<HashMap<String, String>>;

    /// Starts a mock router and returns its URL and stored rows. Writes of values that start with
    /// `slow` are delayed, and those that start with `never` are rejected.
    async fn mock_router() -> (String, StoredRows) {
        let stored = StoredRows::default();
        let records = stored.clone();
        let write = move |KeyPath(key): KeyPath<String>,
                          Query(mut params): QueryParams,
                          value: String| async move {
            if value.starts_with("never") {
                // `Retry-After` exceeds the client's timeout, so the client fails immediately.
                return (
                    StatusCode::SERVICE_UNAVAILABLE,
                    [(header::RETRY_AFTER, "60")],
                );
            }
            if value.starts_with("slow") {
                clock::sleep(Duration::from_millis(50)).await;
            }
            let ttl = params.remove("ttl");
            records.lock().unwrap().insert(key, (value, ttl));
            (StatusCode::CREATED, [(header::ETAG, "\"7\"")])
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = axum::Router::new().route("/v1/kv/{key}", put(write));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        (url, stored)
    }

    async fn import(format: FileFormat, rows: &str, url: String) -> CliResult {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(rows.as_bytes()).unwrap();
        let args = ImportArgs {
            file: Some(file.path().to_owned()),
            etcd: EtcdArgs::default(),
            format: Some(format),
            concurrency: 64,
            conn: ConnectionArgs {
                url,
                timeout: DEFAULT_TIMEOUT,
                auth: AuthArgs::default(),
            },
        };
        run(args).await
    }

    #[tokio::test]
    async fn last_row_wins_for_duplicate_keys() {
        let (url, stored) = mock_router().await;
        let rows = "a\tslow 1\nb\tslow 1\n\na\tslow 2\na\t3\nc\t1";
        import(FileFormat::Tsv, rows, url).await.unwrap();
        let stored = stored.lock().unwrap();
        let value = |key: &str| stored.get(key).map(|(value, _)| value.as_str());
        assert_eq!(
            (value("a"), value("b"), value("c")),
            (Some("3"), Some("slow 1"), Some("1"))
        );
    }

    #[tokio::test]
    async fn partial_import_exits_with_outcome_unknown() {
        let (url, _) = mock_router().await;
        let exit = async |rows: &str| {
            let result = import(FileFormat::Tsv, rows, url.clone()).await;
            result.unwrap_err().kind()
        };
        assert_eq!(exit("a\tnever\nb\tnever").await, ExitKind::Unavailable);
        assert_eq!(exit("a\tnever\nb\tslow").await, ExitKind::OutcomeUnknown);
        assert_eq!(exit("a\t1\nno tab").await, ExitKind::Usage);
    }

    #[tokio::test]
    async fn rows_keep_their_remaining_ttl() {
        let (url, stored) = mock_router().await;
        let in_an_hour = clock::wall_ms() + 3_600_000;
        let rows = [
            json!({"key": "passing", "value": "1", "expires_ms": in_an_hour}),
            json!({"key": "over", "value": "1", "expires_ms": 1_700}),
            json!({"key": "lasting", "value": "1"}),
        ];
        let rows = rows.map(|row| row.to_string()).join("\n");
        import(FileFormat::Ndjson, &rows, url).await.unwrap();
        let stored = stored.lock().unwrap();
        let ttl = |key: &str| stored.get(key).map(|(_, ttl)| ttl.as_deref());
        let seconds = ttl("passing").flatten().map(str::parse::<u64>);
        assert!(matches!(seconds, Some(Ok(1..=3_600))), "{seconds:?}");
        assert_eq!((ttl("over"), ttl("lasting")), (None, Some(None)));
    }

    #[test]
    fn remaining_ttl_is_rounded_up_and_capped() {
        let ttl_seconds = |expires_ms| {
            let row = RawRow {
                key: Vec::new(),
                value: Vec::new(),
                expires_ms,
            };
            NumberedRow { number: 1, row }.seconds_left(10_000)
        };
        for (expires_ms, seconds) in [
            (None, None),
            (Some(0), Some(0)),
            (Some(10_000), Some(0)),
            (Some(10_001), Some(1)),
            (Some(11_000), Some(1)),
            (Some(u64::MAX), Some(MAX_TTL_SECONDS)),
        ] {
            assert_eq!(ttl_seconds(expires_ms), seconds, "{expires_ms:?}");
        }
    }

    #[tokio::test]
    async fn byte_order_mark_and_crlf_are_not_data() {
        let (url, stored) = mock_router().await;
        import(FileFormat::Tsv, "\u{feff}a\t1\r\n", url)
            .await
            .unwrap();
        assert_eq!(stored.lock().unwrap()["a"].0, "1");
    }
}
