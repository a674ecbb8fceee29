//! `holdfast kv export`: writes a snapshot to an NDJSON, JSON, TSV or CSV file.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::TryStreamExt;
use holdfast_client::Export;
use holdfast_common::text::escape;
use tempfile::NamedTempFile;

use super::file_format::{FileFormat, is_gzip};
use super::framing::{self, Digest};
use super::rows::{self, LineFormat, RawRow};
use super::selection::SelectionArgs;
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Output file, or `-` for stdout; gzip-compressed if the name ends in .gz
    file: PathBuf,
    /// File format [default: from the file extension, or ndjson if there is none]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    conn: ConnectionArgs,
}

/// Writes the selected rows in order. The file is renamed to its final name only once it is
/// complete and synced.
pub(crate) async fn run(args: ExportArgs) -> CliResult {
    let client = args.conn.client()?;
    let from_name = FileFormat::from_name(&args.file, Some(FileFormat::Ndjson));
    let unknown = "unsupported file extension: use .ndjson, .json, .tsv or .csv, or set --format";
    let format = args.format.or(from_name);
    let format = format.ok_or_else(|| CliError::file(&args.file, unknown))?;

    // Write to a temporary file, unless the output is stdout.
    let progress = indicatif::ProgressBar::new_spinner().with_style(super::import::spinner_style());
    let file = Some(args.file.as_path()).filter(|file| *file != Path::new("-"));
    let partial = file.map(create_partial).transpose();
    let partial = partial.map_err(|error| CliError::file(&args.file, error))?;
    let mut out = match &partial {
        None if io::stdout().is_terminal() => ExportWriter::Terminal(io::stdout()),
        None => ExportWriter::Stdout(BufWriter::new(std::io::stdout())),
        Some(partial) => ExportWriter::create(partial.path(), is_gzip(&args.file))?,
    };

    // Stream the rows. TSV and CSV have only a key and a value, so count what they cannot keep.
    let Export { revision, mut rows } = client.export(args.selection.to_scan()).await?;
    let (mut encoder, header) = Encoder::start(format, revision);
    out.write(header.as_bytes())?;
    let has_two_columns = matches!(format, FileFormat::Tsv | FileFormat::Csv);
    let mut text = Vec::new();
    let mut lost_ttls = 0u64;
    let mut omitted = 0u64;
    while let Some(entry) = rows.try_next().await? {
        // A leased key, such as a lock or a service registration, would be imported without its
        // lease and never be deleted. So omit it.
        if has_two_columns && entry.lease.is_some() {
            omitted += 1;
            continue;
        }
        lost_ttls += u64::from(has_two_columns && entry.expires_ms.is_some());
        let row = RawRow {
            key: entry.key.into(),
            value: entry.value.into(),
            expires_ms: entry.expires_ms,
            lease: entry.lease,
        };
        encoder.encode(row, &mut text)?;
        out.write(&text)?;
        progress.inc(1);
    }

    // Sync before the rename, so that a crash cannot leave an incomplete file under the final name.
    // Syncing the directory makes the rename durable.
    out.write(encoder.trailer().as_bytes())?;
    out.finish()?;
    if let Some((file, partial)) = file.zip(partial) {
        partial.persist(file).map_err(io::Error::from)?;
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()?;
    }

    progress.finish_and_clear();
    output::note(format!(
        "exported {} rows at revision {revision}",
        progress.position()
    ));
    if lost_ttls > 0 {
        output::note(format!(
            "warning: {lost_ttls} rows have a TTL, which TSV and CSV do not preserve; use NDJSON \
             to keep it"
        ));
    }
    if omitted > 0 {
        output::note(format!(
            "warning: omitted {omitted} leased keys, because TSV and CSV do not preserve leases; \
             use NDJSON to include them"
        ));
    }
    Ok(())
}

/// Produces the text of an export.
enum Encoder {
    /// NDJSON or TSV. The trailer has the number of rows and their checksum, which `Digest` counts.
    Lines(LineFormat, Digest),
    /// One JSON array.
    Array {
        is_empty: bool,
    },
    Csv,
}

impl Encoder {
    /// Returns an encoder and the text before the first row.
    fn start(format: FileFormat, revision: u64) -> (Self, String) {
        let lines = match format {
            FileFormat::Ndjson => LineFormat::Ndjson,
            FileFormat::Tsv => LineFormat::Tsv,
            FileFormat::Json => return (Self::Array { is_empty: true }, "[".to_owned()),
            FileFormat::Csv => return (Self::Csv, "key,value\n".to_owned()),
        };
        let header = framing::header(lines, revision) + "\n";
        (Self::Lines(lines, Digest::default()), header)
    }

    /// Replaces `text` with the next row.
    fn encode(&mut self, row: RawRow, text: &mut Vec<u8>) -> io::Result<()> {
        text.clear();
        match self {
            Self::Lines(format, digest) => {
                rows::format(*format, row, text);
                digest.add(text);
            }
            Self::Array { is_empty } => {
                if !std::mem::take(is_empty) {
                    text.push(b',');
                }
                text.push(b'\n');
                rows::format(LineFormat::Ndjson, row, text);
                // Remove the newline, because a comma may follow.
                text.pop();
            }
            Self::Csv => {
                let mut writer = csv::Writer::from_writer(text);
                writer.write_record([row.key, row.value])?;
                writer.flush()?;
            }
        }
        Ok(())
    }

    /// Returns the text after the last row.
    fn trailer(self) -> String {
        match self {
            Self::Lines(format, digest) => digest.trailer(format) + "\n",
            Self::Array { .. } => "\n]\n".to_owned(),
            Self::Csv => String::new(),
        }
    }
}

/// Destination of an export.
enum ExportWriter {
    /// Escapes control characters, which CSV leaves as they are.
    Terminal(Stdout),
    Stdout(BufWriter<Stdout>),
    Plain(BufWriter<File>),
    Gzip(Box<GzEncoder<BufWriter<File>>>),
}

impl ExportWriter {
    fn create(file: &Path, gzip: bool) -> io::Result<Self> {
        let file = BufWriter::new(File::create(file)?);
        Ok(if gzip {
            Self::Gzip(GzEncoder::new(file, Compression::default()).into())
        } else {
            Self::Plain(file)
        })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Terminal(out) => out.write_all(escape::multiline(bytes).as_bytes()),
            Self::Stdout(out) => out.write_all(bytes),
            Self::Plain(out) => out.write_all(bytes),
            Self::Gzip(out) => out.write_all(bytes),
        }
    }

    /// Flushes buffered data and the gzip trailer, and fsyncs the file.
    fn finish(self) -> io::Result<()> {
        let file = match self {
            Self::Terminal(mut out) => return out.flush(),
            Self::Stdout(mut out) => return out.flush(),
            Self::Plain(out) => out,
            Self::Gzip(out) => out.finish()?,
        };
        let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()
    }
}

/// Creates the temporary file that will replace `file`. Its name is unique, so that concurrent
/// exports cannot mix their rows, and it is deleted if the export fails.
fn create_partial(file: &Path) -> io::Result<NamedTempFile> {
    let permissions = match file.symlink_metadata() {
        Ok(existing) if existing.is_file() => existing.permissions(),
        // The rename would replace the device, pipe or link instead of writing to it.
        Ok(_) => {
            return Err(io::Error::other(
                "not a regular file: export to `-` and redirect the output",
            ));
        }
        Err(_) => Permissions::from_mode(0o666),
    };
    tempfile::Builder::new()
        .prefix("holdfast-export-")
        .suffix(".partial")
        .permissions(permissions)
        .tempfile_in(file.parent().unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn failed_final_flush_is_an_error() {
        for gzip in [true, false] {
            let mut out = ExportWriter::create(Path::new("/dev/full"), gzip).unwrap();
            out.write(b"a row").unwrap();
            assert!(out.finish().is_err(), "gzip: {gzip}");
        }
    }

    #[test]
    fn gzip_output_round_trips() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut out = ExportWriter::create(file.path(), true).unwrap();
        out.write(b"a row").unwrap();
        out.finish().unwrap();
        let mut text = String::new();
        let mut decoder = flate2::read::GzDecoder::new(File::open(file.path()).unwrap());
        decoder.read_to_string(&mut text).unwrap();
        assert_eq!(text, "a row");
    }
}
