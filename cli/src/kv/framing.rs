//! The header and trailer that make an export self-verifying. Performs no I/O.
//!
//! The trailer holds the number of rows and the CRC-32 of their lines. The header distinguishes an
//! export that has lost its trailer from a hand-written file, which has neither. No row can be
//! mistaken for either line: in NDJSON they have no key, and in TSV they have no tab.

use flate2::Crc;

use super::rows::LineFormat;

/// Returns the first line of an export, without its newline.
pub(super) fn header(format: LineFormat, revision: u64) -> String {
    let prefix = header_prefix(format);
    match format {
        LineFormat::Ndjson => format!(r#"{prefix},"revision":"{revision}"}}"#),
        LineFormat::Tsv => format!("{prefix} revision={revision}"),
    }
}

/// Returns true if the line is a header, with or without a revision.
pub(super) fn is_header(format: LineFormat, line: &[u8]) -> bool {
    line.starts_with(header_prefix(format).as_bytes()) && !line.contains(&b'\t')
}

fn header_prefix(format: LineFormat) -> &'static str {
    match format {
        LineFormat::Ndjson => r#"{"holdfast_export":"begin""#,
        LineFormat::Tsv => "# holdfast export begin",
    }
}

fn trailer_prefix(format: LineFormat) -> &'static str {
    match format {
        LineFormat::Ndjson => r#"{"holdfast_export":"end""#,
        LineFormat::Tsv => "# holdfast export end",
    }
}

/// The running row count and checksum of an export.
#[derive(Default)]
pub(super) struct Digest {
    rows: u64,
    crc: Crc,
}

impl Digest {
    /// Adds the line of one row.
    pub(super) fn add(&mut self, line: &[u8]) {
        self.rows += 1;
        self.crc.update(strip_line_ending(line));
        self.crc.update(b"\n");
    }

    /// Returns the last line of the export, without its newline.
    pub(super) fn trailer(&self, format: LineFormat) -> String {
        let prefix = trailer_prefix(format);
        let rows = self.rows;
        let crc = self.crc.sum();
        match format {
            LineFormat::Ndjson => format!(r#"{prefix},"rows":{rows},"crc32":"{crc:08x}"}}"#),
            LineFormat::Tsv => format!("{prefix} rows={rows} crc32={crc:08x}"),
        }
    }
}

/// Reason why the input is not an intact export.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("the file is incomplete: it is empty")]
    Empty,
    #[error("the file is incomplete: the export is truncated, so copy or export it again")]
    Truncated,
    #[error("the file is incomplete: the start of the export is missing")]
    NoHeader,
    #[error(
        "the file is incomplete or modified: its row count or checksum does not match (to import \
         an edited export, remove its first and last lines)"
    )]
    Mismatch,
}

/// Checks the lines of a file, which may hold plain rows and any number of exports.
pub(super) struct Verifier {
    format: LineFormat,
    /// Present between a header and its trailer.
    digest: Option<Digest>,
    is_empty: bool,
    /// Number of rows outside any export, which no checksum covers.
    pub(super) unverified_rows: u64,
}

impl Verifier {
    pub(super) fn new(format: LineFormat) -> Self {
        Self {
            format,
            digest: None,
            is_empty: true,
            unverified_rows: 0,
        }
    }

    /// Checks a line, given with its line ending if it has one. Returns its text if it is a row.
    pub(super) fn check<'a>(&mut self, line: &'a [u8]) -> Result<Option<&'a [u8]>, Error> {
        let text = strip_line_ending(line);
        let header = header_prefix(self.format).as_bytes();
        if text.is_empty() {
            return Ok(None);
        }
        self.is_empty = false;

        // A truncated TSV row still parses, but with the wrong value.
        if !line.ends_with(b"\n") && (self.digest.is_some() || header.starts_with(text)) {
            return Err(Error::Truncated);
        }

        if is_header(self.format, text) {
            return match self.digest.replace(Digest::default()) {
                Some(_) => Err(Error::Truncated),
                None => Ok(None),
            };
        }
        if text.starts_with(trailer_prefix(self.format).as_bytes()) && !text.contains(&b'\t') {
            let expected = self
                .digest
                .take()
                .ok_or(Error::NoHeader)?
                .trailer(self.format);
            return if text == expected.as_bytes() {
                Ok(None)
            } else {
                Err(Error::Mismatch)
            };
        }

        match &mut self.digest {
            Some(digest) => digest.add(line),
            None => self.unverified_rows += 1,
        }
        Ok(Some(text))
    }

    /// Checks that the input may end here.
    pub(super) fn finish(&self) -> Result<(), Error> {
        match self.digest {
            Some(_) => Err(Error::Truncated),
            None if self.is_empty => Err(Error::Empty),
            None => Ok(()),
        }
    }
}

/// Removes LF or CRLF. A carriage return that belongs to a value is always escaped.
fn strip_line_ending(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: [&str; 2] = ["a\tfirst", "# holdfast export end\tsecond"];

    fn export(format: LineFormat, rows: &[&str]) -> String {
        let mut digest = Digest::default();
        rows.iter().for_each(|row| digest.add(row.as_bytes()));
        [
            &[header(format, 7).as_str()],
            rows,
            &[&digest.trailer(format), ""],
        ]
        .concat()
        .join("\n")
    }

    /// Returns the rows that an import from a pipe would write, and its result.
    fn verify(format: LineFormat, text: &str) -> (Vec<&str>, Result<(), Error>) {
        let mut verifier = Verifier::new(format);
        let mut rows = Vec::new();
        let result = text.split_inclusive('\n').try_for_each(|line| {
            let row = verifier.check(line.as_bytes())?;
            rows.extend(row.map(|row| str::from_utf8(row).unwrap()));
            Ok(())
        });
        (rows, result.and_then(|()| verifier.finish()))
    }

    #[test]
    fn truncation_at_any_byte_is_detected_and_yields_no_partial_row() {
        for format in [LineFormat::Ndjson, LineFormat::Tsv] {
            let text = export(format, &ROWS);
            assert_eq!(verify(format, &text), (ROWS.to_vec(), Ok(())));
            for length in 0..text.len() {
                let (rows, result) = verify(format, &text[..length]);
                assert!(result.is_err() && ROWS.starts_with(&rows), "{length}");
            }
        }
    }

    #[test]
    fn modified_exports_are_rejected() {
        let text = export(LineFormat::Tsv, &ROWS);
        for (text, error) in [
            (text.replace("first", "other"), Error::Mismatch),
            (text.replace("a\tfirst\n", ""), Error::Mismatch),
            (
                text.replace(&header(LineFormat::Tsv, 7), ""),
                Error::NoHeader,
            ),
            (
                format!("{}\n{text}", header(LineFormat::Tsv, 7)),
                Error::Truncated,
            ),
        ] {
            assert_eq!(verify(LineFormat::Tsv, &text).1, Err(error));
        }
    }

    #[test]
    fn plain_rows_and_concatenated_exports_are_accepted() {
        let format = LineFormat::Tsv;
        for text in [
            ROWS.join("\r\n"),
            export(format, &ROWS).replace(" revision=7", ""),
            export(format, &[]) + &export(format, &ROWS),
        ] {
            assert_eq!(verify(format, &text), (ROWS.to_vec(), Ok(())));
        }
    }
}
