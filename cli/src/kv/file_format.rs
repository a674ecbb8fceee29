//! File formats for import and export, and their detection.

use std::path::Path;

use super::framing::is_header;
use super::rows::LineFormat;

/// Format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum FileFormat {
    /// One JSON object per line
    #[value(alias = "jsonl")]
    Ndjson,
    /// A JSON array of objects
    Json,
    /// Tab-separated values
    Tsv,
    /// Comma-separated values (RFC 4180)
    Csv,
}

impl FileFormat {
    /// Infers the format from the extension before any `.gz`. Returns `default` if there is no
    /// extension, and `None` if it is unknown.
    pub(super) fn from_name(file: &Path, default: Option<Self>) -> Option<Self> {
        let plain = if is_gzip(file) {
            &file.with_extension("")
        } else {
            file
        };
        match plain.extension() {
            None => default,
            Some(extension) => clap::ValueEnum::from_str(extension.to_str()?, true).ok(),
        }
    }

    /// Determines the format from the first line that is not blank. The content decides between
    /// JSON and NDJSON even if one is `expected`, because `.json` files commonly hold either.
    pub(super) fn detect(expected: Option<Self>, line: &[u8]) -> Self {
        match (expected, line.trim_ascii_start().first()) {
            // The first line of a TSV export is a marker without a tab, which would look like CSV.
            _ if is_header(LineFormat::Tsv, line) => Self::Tsv,
            (Some(format @ (Self::Tsv | Self::Csv)), _) => format,
            (_, Some(b'[')) => Self::Json,
            (Some(_), _) | (_, Some(b'{')) => Self::Ndjson,
            _ if line.contains(&b'\t') => Self::Tsv,
            _ => Self::Csv,
        }
    }
}

/// Returns true if the file name ends in `.gz`.
pub(super) fn is_gzip(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "gz")
}

#[cfg(test)]
mod tests {
    use super::FileFormat::{Csv, Json, Ndjson, Tsv};
    use super::*;

    #[test]
    fn format_is_inferred_from_extension() {
        for (file, format) in [
            ("a/unicode.tsv.gz", Some(Tsv)),
            ("rows.tsv", Some(Tsv)),
            ("rows.ndjson.gz", Some(Ndjson)),
            ("rows.jsonl", Some(Ndjson)),
            ("-", Some(Ndjson)),
            ("ROWS.CSV", Some(Csv)),
            ("rows.json", Some(Json)),
            ("rows.tsv.zst", None),
        ] {
            assert_eq!(
                FileFormat::from_name(Path::new(file), Some(Ndjson)),
                format,
                "{file}"
            );
        }
    }

    #[test]
    fn format_is_detected_from_content() {
        for (expected, line, format) in [
            (Some(Ndjson), "# holdfast export begin\n", Tsv),
            (Some(Ndjson), " [", Json),
            (Some(Json), "{}", Ndjson),
            (Some(Json), "a\tb", Ndjson),
            (Some(Tsv), "[a]\tb", Tsv),
            (None, "a,b\tc", Tsv),
            (None, "a,b", Csv),
        ] {
            assert_eq!(
                FileFormat::detect(expected, line.as_bytes()),
                format,
                "{line}"
            );
        }
    }
}
