//! Splits the input of `holdfast kv import` into records, in bounded memory.
//!
//! The input is NDJSON, a JSON array, CSV, TSV or the output of `etcdctl get -w json` (a *dump*).
//! Unless flags select other fields, a record must have the *layout of an export*: the key and
//! value as `holdfast kv export` writes them.

use std::io::{self, BufRead, Read};

use anyhow::{Result, anyhow, bail, ensure};
use clap::Args;
use csv::ByteRecord;
use holdfast_common::types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::fields::{Columns, Fields};
use super::input::{Input, Position};
use crate::exit::{CliError, CliResult};
use crate::kv::file_format::FileFormat;
use crate::kv::framing::{self, Verifier};
use crate::kv::rows::{self, LineFormat, RawRow};

const JSON_WHITESPACE: &[u8] = b" \t\r\n";

/// Maximum number of columns in CSV or TSV, which bounds the memory for a line of delimiters.
const MAX_COLUMNS: usize = 65_536;

/// Maximum number of rows before the first value in a dump of etcd.
const MAX_LEADING_EMPTY_VALUES: usize = 10_000;

/// Receives the rows in input order. An error stops the parser.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Position, RawRow) -> Result<()>;

#[derive(Debug, Args)]
pub(super) struct ParseArgs {
    /// File format [default: from the file extension, otherwise from the content]
    #[arg(long, value_enum, conflicts_with = "from_etcd")]
    pub(super) format: Option<FileFormat>,
    /// Column or JSON field that holds the key; `a.b` selects a nested field [default: key]
    #[arg(long, value_name = "FIELD", conflicts_with = "from_etcd")]
    key_field: Option<String>,
    /// Column or JSON field that holds the value [default: with --key-field, the whole record as
    /// JSON, otherwise value]
    #[arg(long, value_name = "FIELD", conflicts_with = "from_etcd")]
    value_field: Option<String>,
    /// The CSV or TSV file has no header row; its columns are named 1, 2 and so on
    #[arg(long, conflicts_with = "from_etcd")]
    no_header: bool,
    /// Treat double quotes in CSV or TSV as ordinary characters
    #[arg(long, conflicts_with = "from_etcd")]
    no_quoting: bool,
    /// Column separator [default: a comma for CSV, a tab for TSV]
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter, conflicts_with = "from_etcd")]
    delimiter: Option<u8>,
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote or a line ending"),
    }
}

impl ParseArgs {
    /// Passes every row to `sink`, with `prefix` prepended to its key. Returns true if the input
    /// has the layout of an export, but no checksum or end marker that would reveal truncation.
    ///
    /// # Errors
    /// Returns a usage error with the position of the first invalid record.
    pub(super) fn read(
        &self,
        source: impl Read + 'static,
        prefix: &[u8],
        sink: Sink<'_>,
    ) -> CliResult<bool> {
        let mut input = Input::new(source).map_err(CliError::usage)?;
        let sink: Sink<'_> = &mut |position, row| sink(position, with_prefix(prefix, row)?);
        let has_end_marker = match FileFormat::detect(self.format, &input.head) {
            FileFormat::Ndjson if self.fields().is_none() && is_etcd_dump(&input.head) => {
                let read = self.read_etcd_dump(&mut input, sink);
                read.and_then(|()| expect_end(&mut input)).map(|()| true)
            }
            FileFormat::Ndjson => self.read_lines(&mut input, LineFormat::Ndjson, sink),
            FileFormat::Json => {
                let read = self.read_array(&mut input, sink);
                read.and_then(|()| expect_end(&mut input)).map(|()| true)
            }
            FileFormat::Tsv if self.fields().is_none() && self.delimiter.is_none() => {
                // This line is ambiguous: it can be a header, or a row that `kv scan` printed.
                if !self.no_header && input.head.trim_ascii() == b"key\tvalue" {
                    return Err(input.position.invalid(
                        "set --value-field value if this line is a header, or else --no-header",
                    ));
                }
                self.read_lines(&mut input, LineFormat::Tsv, sink)
            }
            FileFormat::Tsv => self.read_table(&mut input, b'\t', sink).map(|()| false),
            FileFormat::Csv => self.read_table(&mut input, b',', sink).map(|()| false),
        };
        let has_end_marker = has_end_marker.map_err(|error| input.position.invalid(error))?;
        // gzip has a checksum of its own, which reveals truncation.
        Ok(!has_end_marker && !input.is_gzip && self.fields().is_none())
    }

    /// Returns the selected fields, or `None` for the layout of an export.
    fn fields(&self) -> Option<Fields<'_>> {
        let (key, value) = (self.key_field.as_deref(), self.value_field.as_deref());
        key.or(value).map(|_| Fields {
            key: key.unwrap_or(Fields::EXPORT.key),
            value,
        })
    }

    fn decode(&self, format: LineFormat, text: &[u8]) -> Result<RawRow> {
        if let Some(fields) = self.fields() {
            return fields.select_json(text);
        }
        rows::parse(format, text).map_err(|error| match error {
            rows::Error::Json(_)
            | rows::Error::Field(_)
            | rows::Error::Dump(..)
            | rows::Error::ExtraColumn => {
                anyhow!("{error} (for other fields or types, set --key-field or --value-field)")
            }
            error => error.into(),
        })
    }

    /// Reads NDJSON or two-column TSV. Returns true if checksums covered all rows.
    fn read_lines(&self, input: &mut Input, format: LineFormat, sink: Sink<'_>) -> Result<bool> {
        let mut verifier = Verifier::new(format);
        let mut line = Vec::new();
        let blank = match format {
            LineFormat::Ndjson => JSON_WHITESPACE,
            LineFormat::Tsv => &[],
        };
        while input.start_record(blank)?.is_some() {
            line.clear();
            input.read_until(b'\n', &mut line)?;
            if let Some(text) = verifier.check(&line)? {
                sink(input.position, self.decode(format, text)?)?;
            }
        }
        verifier.finish()?;
        Ok(verifier.unverified_rows == 0)
    }

    /// Reads a JSON array, one element at a time.
    fn read_array(&self, input: &mut Input, sink: Sink<'_>) -> Result<()> {
        const UNCLOSED: &str = "the file is incomplete: the array has no closing bracket";
        input.skip_until(b'[')?;
        while input.peek_after(JSON_WHITESPACE)? != Some(b']') {
            match input.start_record(&[])? {
                Some(b'{') => {}
                Some(_) => bail!("the array element is not a JSON object"),
                None => bail!(UNCLOSED),
            }
            let record = read_object(input)?;
            sink(
                input.position,
                self.decode(LineFormat::Ndjson, record.get().as_bytes())?,
            )?;
            match input.peek_after(JSON_WHITESPACE)? {
                Some(b',') => input.consume(1),
                Some(b']') => {}
                Some(_) => bail!("expected `,` or `]` after the record"),
                None => bail!(UNCLOSED),
            }
        }
        input.consume(1);
        Ok(())
    }

    /// Reads the output of `etcdctl get -w json`, which is one object with the rows in `kvs`.
    fn read_etcd_dump(&self, input: &mut Input, sink: Sink<'_>) -> Result<()> {
        const NOT_A_DUMP: &str = "expected one JSON object per line, a JSON array, or the complete \
                                  output of `etcdctl get -w json`";
        const KEYS_ONLY: &str = "the dump has no values: create it without --keys-only, or pass it \
                                 through `jq .kvs` if they are really empty";
        let mut delimiter = b'{';
        let mut has_values = false;
        // A dump that was made with `--keys-only` looks like one of empty values, and would erase
        // the existing ones. So rows are held back until the first value.
        let mut held = Vec::new();
        // Read one field of the object at a time. `peek_after` skips any of the given bytes, so it
        // also serves to skip the values of `more` and `count`.
        while input.peek_after(JSON_WHITESPACE)? == Some(delimiter) {
            input.consume(1);
            delimiter = b',';
            let mut name = Vec::new();
            input.read_until(b':', &mut name)?;
            let name = name.strip_suffix(b":").unwrap_or_default().trim_ascii();

            match (name, input.peek_after(JSON_WHITESPACE)?) {
                (br#""header""#, Some(b'{')) => drop(read_object(input)?),
                (br#""kvs""#, Some(b'[')) => {
                    self.read_array(input, &mut |position, row| {
                        has_values |= !row.value.is_empty();
                        held.push((position, row));
                        ensure!(held.len() <= MAX_LEADING_EMPTY_VALUES, KEYS_ONLY);
                        let ready = if has_values { held.len() } else { 0 };
                        held.drain(..ready)
                            .try_for_each(|(position, row)| sink(position, row))
                    })?;
                    ensure!(held.is_empty(), KEYS_ONLY);
                }
                (br#""more""#, Some(b't')) => {
                    bail!("the dump has only some of the keys: create it without --limit")
                }
                (br#""more""#, _) => drop(input.peek_after(b"false")?),
                (br#""count""#, _) => {
                    input.peek_after(b"\"0123456789")?;
                    ensure!(has_values, "the dump has a count but no keys");
                }
                _ => bail!(NOT_A_DUMP),
            }
        }
        ensure!(input.peek_after(&[])? == Some(b'}'), NOT_A_DUMP);
        input.consume(1);
        Ok(())
    }

    /// Reads CSV, or TSV with named columns.
    fn read_table(&self, input: &mut Input, delimiter: u8, sink: Sink<'_>) -> Result<()> {
        let delimiter = self.delimiter.unwrap_or(delimiter);
        let mut reader = csv::ReaderBuilder::new()
            .delimiter(delimiter)
            .quoting(!self.no_quoting)
            .has_headers(false)
            .flexible(true)
            .from_reader(RecordChecker {
                input,
                delimiter,
                quoting: !self.no_quoting,
                state: FieldState::Start,
                columns: 1,
            });

        let mut next = |record: &mut ByteRecord| -> Result<Option<Position>> {
            let input = &mut *reader.get_mut().input;
            let position = input.start_record(b"\r\n")?.map(|_| input.position);
            if position.is_some() {
                reader.read_byte_record(record)?;
            }
            Ok(position)
        };

        let mut record = ByteRecord::new();
        let first = next(&mut record)?.ok_or(framing::Error::Empty)?;
        let fields = self.fields().unwrap_or(Fields::EXPORT);
        let columns = Columns::new(fields, &record, !self.no_header)?;
        ensure!(
            self.fields().is_some() || record.len() == 2,
            "the file has columns other than key and value: set --value-field value to ignore \
             them, or --key-field key to store whole records"
        );

        if self.no_header {
            sink(first, columns.select(&record)?)?;
        }
        while let Some(position) = next(&mut record)? {
            sink(position, columns.select(&record)?)?;
        }
        Ok(())
    }
}

/// Returns true if the first `line` begins the output of `etcdctl get -w json`, as it is or after
/// `jq` has indented it.
fn is_etcd_dump(line: &[u8]) -> bool {
    let compact = line.iter().filter(|byte| !JSON_WHITESPACE.contains(byte));
    let start = Vec::from_iter(compact.copied().take(32));
    let starts: [&[u8]; 2] = [br#"{"header":{"cluster_id":"#, br#"{"header":{"revision":"#];
    start == b"{" || starts.iter().any(|it| start.starts_with(it))
}

/// Fails if anything follows the JSON document.
fn expect_end(input: &mut Input) -> Result<()> {
    let rest = input.start_record(JSON_WHITESPACE)?;
    ensure!(rest.is_none(), "unexpected text after the array");
    Ok(())
}

/// Reads one JSON object, and nothing after its closing brace.
fn read_object(input: &mut Input) -> Result<Box<RawValue>> {
    // Most objects end within the buffer, and parsing a slice is several times as fast.
    let mut buffered = serde_json::Deserializer::from_slice(input.fill_buf()?);
    if let Ok(object) = Box::<RawValue>::deserialize(&mut buffered) {
        input.consume(object.get().len());
        return Ok(object);
    }
    let mut json = serde_json::Deserializer::from_reader(input);
    Ok(Box::deserialize(&mut json).map_err(rows::Error::from)?)
}

/// Rejects a quoted field that does not end with a quote. The `csv` crate would accept it, drop its
/// quotes and append the following records to it. Also enforces [`MAX_COLUMNS`].
struct RecordChecker<'a> {
    input: &'a mut Input,
    delimiter: u8,
    /// False if quotes are ordinary characters.
    quoting: bool,
    state: FieldState,
    /// Number of columns that the current record has so far.
    columns: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldState {
    Start,
    Unquoted,
    Quoted,
    /// After a quote that either ends the field or escapes another quote.
    AfterQuote,
}

impl Read for RecordChecker<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        use FieldState::{AfterQuote, Quoted, Start, Unquoted};
        const UNCLOSED: &str = "a quoted field has no closing quote at its end: the file is \
                                incomplete, has an unescaped quote or needs --no-quoting";

        let length = self.input.read(out)?;
        if length == 0 && self.state == Quoted {
            return Err(io::Error::other(UNCLOSED));
        }

        for &byte in &out[..length] {
            self.state = match (self.state, byte) {
                (Quoted, b'"') => AfterQuote,
                (Quoted, _) | (Start | AfterQuote, b'"') if self.quoting => Quoted,
                (_, b'\r' | b'\n') => {
                    self.columns = 1;
                    Start
                }
                _ if byte == self.delimiter => {
                    self.columns += 1;
                    if self.columns > MAX_COLUMNS {
                        let message = format!("the record has more than {MAX_COLUMNS} columns");
                        return Err(io::Error::other(message));
                    }
                    Start
                }
                (AfterQuote, _) => return Err(io::Error::other(UNCLOSED)),
                _ => Unquoted,
            };
        }
        Ok(length)
    }
}

/// Prepends `prefix` to the key, and checks the size limits.
fn with_prefix(prefix: &[u8], mut row: RawRow) -> Result<RawRow> {
    ensure!(!row.key.is_empty(), "the key is empty");
    if !prefix.is_empty() {
        row.key = [prefix, &row.key].concat();
    }
    for (name, bytes, limit) in [
        ("key", row.key.len(), MAX_KEY_BYTES),
        ("value", row.value.len(), MAX_VALUE_BYTES),
    ] {
        ensure!(
            bytes <= limit,
            "the {name} has {bytes} bytes, but the limit is {limit}"
        );
    }
    Ok(row)
}
