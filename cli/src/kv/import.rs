//! `holdfast kv import`.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use flate2::read::MultiGzDecoder;
use futures::stream::{FuturesUnordered, StreamExt};
use holdfast_client::Client;
use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};

use super::rows::{self, Entry, FileFormat};
use crate::args::ReachArgs;
use crate::exit::{Exit, Failure, Outcome};

/// The longest time to live that a router takes: a hundred years.
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// What to read; `-` for standard input. Gzip is recognised by the name's .gz
    file: PathBuf,
    /// The file's format [default: by its name, else ndjson]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Rows in flight at once
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    concurrency: u16,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Writes every row but those whose time to live is over; stops at the first that can't be written. Importing the same file again is
/// harmless.
pub(crate) async fn run(args: ImportArgs) -> Outcome {
    let client = args.reach.client()?;
    let format = args.format.unwrap_or_else(|| format_of(&args.file));
    let (source, progress) = open(&args.file)?;
    let mut lines = Lines::of(source, format);
    let (mut in_flight, mut keys) = (FuturesUnordered::new(), HashSet::new());
    let (mut waiting, mut written, mut expired) = (None, 0u64, 0u64);
    let mut failures = Vec::new();
    loop {
        while failures.is_empty() && in_flight.len() < usize::from(args.concurrency) {
            let next = match waiting.take() {
                Some(line) => Ok(Some(line)),
                None => lines.read(),
            };
            match next {
                Ok(None) => break,
                Ok(Some(line)) if line.seconds_left(clock::wall_ms()) == Some(0) => expired += 1,
                // Of two rows with one key the later one is to stay, so it waits for the other.
                Ok(Some(line)) if keys.contains(&line.row.key) => {
                    waiting = Some(line);
                    break;
                }
                Ok(Some(line)) => {
                    keys.insert(line.row.key.clone());
                    in_flight.push(put(&client, line));
                }
                Err(failure) => failures.push(failure),
            }
        }
        // After a failure, too: only when all have ended is it known whether any was written.
        match in_flight.next().await {
            None => break,
            Some(Ok(key)) => {
                keys.remove(&key);
                written += 1;
                progress.set_message(format!("{written} rows"));
            }
            Some(Err(failure)) => failures.push(failure),
        }
    }
    progress.finish_and_clear();
    conclude(written, failures)?;
    eprintln!("imported {written} rows");
    if expired > 0 {
        eprintln!("{expired} more had expired, and were left out");
    }
    Ok(())
}

/// What the failures of rows, in the order in which they came, mean for the import. Once a row may have been written, it can't be said that
/// nothing was done.
fn conclude(written: u64, failures: Vec<Failure>) -> Outcome {
    let is_unknown = |failure: &Failure| failure.exit() == Exit::OutcomeUnknown;
    let has_begun = written > 0 || failures.iter().any(is_unknown);
    match failures.into_iter().next() {
        None => Ok(()),
        Some(first) if has_begun && matches!(first.exit(), Exit::Unavailable | Exit::OutcomeUnknown) => {
            let message = format!("stopped after {written} rows: {first}; run it again to go on");
            Err(Failure::new(Exit::OutcomeUnknown, message))
        }
        Some(first) => Err(first),
    }
}

/// A row, with the number of its line.
struct Line {
    number: u64,
    row: Entry,
}

impl Line {
    /// What is left at `now_ms` of its time to live, rounded up; 0 if that is over, and none if it has no end.
    fn seconds_left(&self, now_ms: u64) -> Option<u64> {
        let left_ms = self.row.expires_ms?.saturating_sub(now_ms);
        Some(left_ms.div_ceil(1_000).min(MAX_TTL_SECONDS))
    }
}

/// The rows of a file.
struct Lines {
    source: Box<dyn BufRead>,
    format: FileFormat,
    text: Vec<u8>,
    number: u64,
}

impl Lines {
    fn of(source: Box<dyn BufRead>, format: FileFormat) -> Self {
        Self {
            source,
            format,
            text: Vec::new(),
            number: 0,
        }
    }

    /// The next row, if there is one. Empty lines are none.
    fn read(&mut self) -> Outcome<Option<Line>> {
        loop {
            self.text.clear();
            if self.source.read_until(b'\n', &mut self.text)? == 0 {
                return Ok(None);
            }
            self.number += 1;
            let (text, number) = (self.text.strip_suffix(b"\n").unwrap_or(&self.text), self.number);
            if text.is_empty() {
                continue;
            }
            let row = rows::parse(self.format, text);
            let row = row.map_err(|error| Failure::usage(format!("line {number}: {error}")))?;
            return Ok(Some(Line { number, row }));
        }
    }
}

/// Puts one row, and returns its key. A put is the same however often it is done, so it needs no name.
async fn put(client: &Client, line: Line) -> Outcome<Vec<u8>> {
    let seconds_left = line.seconds_left(clock::wall_ms());
    let Line { number, row } = line;
    let Entry { key, value, .. } = row;
    let mut write = client.write(&key, value).repeatable();
    if let Some(seconds) = seconds_left {
        // Its last moment may have passed since it was read.
        write = write.ttl(seconds.max(1));
    }
    match write.send().await {
        Ok(_) => Ok(key),
        Err(error) => {
            let failure = Failure::from(error);
            Err(Failure::new(failure.exit(), format!("line {number}: {failure}")))
        }
    }
}

/// Opens the source behind a progress bar that counts its bytes as they lie on disk.
fn open(file: &Path) -> Outcome<(Box<dyn BufRead>, ProgressBar)> {
    if file == Path::new("-") {
        let progress = ProgressBar::new_spinner().with_style(spinner_style()?);
        return Ok((Box::new(BufReader::new(std::io::stdin())), progress));
    }
    let source = File::open(file).map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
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

/// How a transfer of unknown length shows itself.
pub(super) fn spinner_style() -> Outcome<ProgressStyle> {
    Ok(ProgressStyle::with_template("{spinner} {pos} rows {msg} {elapsed}").map_err(anyhow::Error::from)?)
}

/// Whether a file's name says that it is compressed.
pub(super) fn is_gzip(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "gz")
}

/// The format that a file's name says.
pub(super) fn format_of(file: &Path) -> FileFormat {
    let plain = if is_gzip(file) {
        file.with_extension("")
    } else {
        file.to_owned()
    };
    match plain.extension() {
        Some(extension) if extension == "tsv" => FileFormat::Tsv,
        _ => FileFormat::Ndjson,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::Write;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use axum::extract::{Path as Key, Query};
    use axum::http::{StatusCode, header};
    use axum::routing::put;
    use serde_json::json;

    use super::*;
    use crate::api::{Login, PATIENCE};

    /// Values under their keys, with their times to live as they were asked for.
    type Held = Arc<Mutex<HashMap<String, (String, Option<String>)>>>;

    /// What a request has behind its `?`.
    type Parameters = Query<HashMap<String, String>>;

    /// A router at which values that begin with `slow` take their time and those that begin with `never` are not taken; and what it holds.
    async fn router() -> (String, Held) {
        let held = Held::default();
        let records = held.clone();
        let write = move |Key(key): Key<String>, Query(mut asked): Parameters, value: String| async move {
            if value.starts_with("never") {
                // Later than the client has time for: it gives up at once.
                return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "60")]);
            }
            if value.starts_with("slow") {
                clock::sleep(Duration::from_millis(50)).await;
            }
            let ttl = asked.remove("ttl");
            records.lock().unwrap().insert(key, (value, ttl));
            (StatusCode::CREATED, [(header::ETAG, "\"7\"")])
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = axum::Router::new().route("/v1/kv/{key}", put(write));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        (url, held)
    }

    async fn import(format: FileFormat, rows: &str, url: String) -> Outcome {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(rows.as_bytes()).unwrap();
        let args = ImportArgs {
            file: file.path().to_owned(),
            format: Some(format),
            concurrency: 64,
            reach: ReachArgs {
                url,
                timeout: PATIENCE.as_secs(),
                login: Login::default(),
            },
        };
        run(args).await
    }

    #[tokio::test]
    async fn of_two_rows_with_one_key_the_later_one_stays() {
        let (url, held) = router().await;
        let rows = "a\tslow 1\nb\tslow 1\n\na\tslow 2\na\t3\nc\t1";
        import(FileFormat::Tsv, rows, url).await.unwrap();
        let held = held.lock().unwrap();
        let value = |key: &str| held.get(key).map(|(value, _)| value.as_str());
        assert_eq!(
            (value("a"), value("b"), value("c")),
            (Some("3"), Some("slow 1"), Some("1"))
        );
    }

    #[tokio::test]
    async fn the_exit_code_says_whether_rows_may_have_been_written() {
        let (url, _) = router().await;
        let exit = async |rows: &str| {
            let ended = import(FileFormat::Tsv, rows, url.clone()).await;
            ended.unwrap_err().exit()
        };
        assert_eq!(exit("a\tnever\nb\tnever").await, Exit::Unavailable);
        assert_eq!(exit("a\tnever\nb\tslow").await, Exit::OutcomeUnknown);
        assert_eq!(exit("a\t1\nno tab").await, Exit::Usage);
    }

    #[tokio::test]
    async fn a_row_lives_for_as_long_as_it_had_left() {
        let (url, held) = router().await;
        let in_an_hour = clock::wall_ms() + 3_600_000;
        let rows = [
            json!({"key": "passing", "value": "1", "expires_ms": in_an_hour}),
            json!({"key": "over", "value": "1", "expires_ms": 1_700}),
            json!({"key": "lasting", "value": "1"}),
        ];
        let rows = rows.map(|row| row.to_string()).join("\n");
        import(FileFormat::Ndjson, &rows, url).await.unwrap();
        let held = held.lock().unwrap();
        let ttl = |key: &str| held.get(key).map(|(_, ttl)| ttl.as_deref());
        let seconds = ttl("passing").flatten().map(str::parse::<u64>);
        assert!(matches!(seconds, Some(Ok(1..=3_600))), "{seconds:?}");
        assert_eq!((ttl("over"), ttl("lasting")), (None, Some(None)));
    }

    #[test]
    fn what_is_left_is_rounded_up_and_no_more_than_a_router_takes() {
        let left = |expires_ms| {
            let row = Entry {
                key: Vec::new(),
                value: Vec::new(),
                expires_ms,
            };
            Line { number: 1, row }.seconds_left(10_000)
        };
        for (expires_ms, seconds) in [
            (None, None),
            (Some(0), Some(0)),
            (Some(10_000), Some(0)),
            (Some(10_001), Some(1)),
            (Some(11_000), Some(1)),
            (Some(u64::MAX), Some(MAX_TTL_SECONDS)),
        ] {
            assert_eq!(left(expires_ms), seconds, "{expires_ms:?}");
        }
    }

    #[test]
    fn the_name_says_the_format() {
        assert_eq!(format_of(Path::new("a/unicode.tsv.gz")), FileFormat::Tsv);
        assert_eq!(format_of(Path::new("rows.tsv")), FileFormat::Tsv);
        assert_eq!(format_of(Path::new("rows.ndjson.gz")), FileFormat::Ndjson);
        assert_eq!(format_of(Path::new("-")), FileFormat::Ndjson);
    }
}
