//! Incremental JSON and NDJSON encoding of scan results. Except for an export, a listing ends with
//! a trailer, so that a truncated one cannot pass for complete. Performs no I/O.

use holdfast_common::proto::kv::Row;
use holdfast_common::types::revision::Revision;
use http::Response;

use crate::api::http::codec::json;
use crate::api::transport::body::{Body, JSON};

/// Media type of [`ListingFormat::Ndjson`].
pub(crate) const NDJSON: &str = "application/x-ndjson";

/// Output format of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListingFormat {
    /// `{"items":[…],"next_cursor":…,"revision":…}`, or `{"items":[…],"error":…}`.
    Json,
    /// One row per line, followed by a line with `{"next_cursor":…,"revision":…}` or `{"error":…}`.
    Ndjson,
    /// One row per line, without revisions and without a trailer.
    Export,
}

/// Encoder state of one listing.
#[derive(Debug)]
pub(crate) struct ListingWriter {
    format: ListingFormat,
    keys_only: bool,
    row_count: u64,
    is_started: bool,
}

impl ListingWriter {
    /// Creates an encoder that has written nothing yet.
    pub(crate) fn new(format: ListingFormat, keys_only: bool) -> Self {
        Self {
            format,
            keys_only,
            row_count: 0,
            is_started: false,
        }
    }

    /// Returns true if the format has no trailer.
    pub(crate) fn is_export(&self) -> bool {
        self.format == ListingFormat::Export
    }

    /// Returns a response with `body` and the listing's content type.
    pub(crate) fn response(&self, body: Body) -> Response<Body> {
        body.respond(match self.format {
            ListingFormat::Json => JSON,
            ListingFormat::Ndjson | ListingFormat::Export => NDJSON,
        })
    }

    /// Appends rows.
    pub(crate) fn write_rows(&mut self, out: &mut Vec<u8>, rows: &[Row]) {
        self.write_start(out);
        for row in rows {
            if self.format == ListingFormat::Json && self.row_count > 0 {
                out.push(b',');
            }
            match self.format {
                ListingFormat::Export => json::write_export_row(out, row),
                _ => json::write_row(out, row, self.keys_only),
            }
            if self.format != ListingFormat::Json {
                out.push(b'\n');
            }
            self.row_count += 1;
        }
    }

    /// Appends the trailer of a successful listing, with the next page's cursor and the snapshot.
    pub(crate) fn write_end(
        &mut self,
        out: &mut Vec<u8>,
        next_cursor: Option<&str>,
        revision: Option<Revision>,
    ) {
        self.open_trailer(out);
        json::write_plain(out, "next_cursor", next_cursor);
        out.push(b',');
        json::write_revision(out, "revision", revision);
        out.extend_from_slice(b"}\n");
    }

    /// Appends the trailer of a failed listing.
    pub(crate) fn write_error(&mut self, out: &mut Vec<u8>, error: &[u8]) {
        self.open_trailer(out);
        out.extend_from_slice(b"\"error\":");
        out.extend_from_slice(error);
        out.extend_from_slice(b"}\n");
    }

    fn write_start(&mut self, out: &mut Vec<u8>) {
        if self.format == ListingFormat::Json && !self.is_started {
            out.extend_from_slice(b"{\"items\":[");
        }
        self.is_started = true;
    }

    fn open_trailer(&mut self, out: &mut Vec<u8>) {
        self.write_start(out);
        out.extend_from_slice(match self.format {
            ListingFormat::Json => b"],",
            ListingFormat::Ndjson | ListingFormat::Export => b"{",
        });
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::kv::Record;
    use holdfast_common::types::key::Key;

    use super::*;

    fn row(key: &'static str) -> Row {
        let record = Record {
            revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            lease: Default::default(),
            expires_ms: 0,
            value: Bytes::from_static(b"v"),
        };
        Row {
            key: Key::new(key).expect("valid key"),
            record,
        }
    }

    fn item(key: &str) -> String {
        format!(r#"{{"key":"{key}","revision":"1","create_revision":"1","version":1}}"#)
    }

    fn render(
        format: ListingFormat,
        write: impl FnOnce(&mut ListingWriter, &mut Vec<u8>),
    ) -> String {
        let mut out = Vec::new();
        write(&mut ListingWriter::new(format, true), &mut out);
        String::from_utf8(out).expect("valid UTF-8")
    }

    #[test]
    fn json_is_valid_however_rows_are_chunked() {
        let output = render(ListingFormat::Json, |listing, out| {
            listing.write_rows(out, &[]);
            listing.write_rows(out, &[row("a"), row("b")]);
            listing.write_rows(out, &[row("c")]);
            listing.write_end(out, Some("abc-_"), Some(Revision(7)));
        });
        let items = ["a", "b", "c"].map(item).join(",");
        assert_eq!(
            output,
            format!("{{\"items\":[{items}],\"next_cursor\":\"abc-_\",\"revision\":\"7\"}}\n")
        );
        assert_eq!(
            render(ListingFormat::Json, |listing, out| listing
                .write_end(out, None, None)),
            "{\"items\":[],\"next_cursor\":null,\"revision\":null}\n"
        );
        let failed = render(ListingFormat::Json, |listing, out| {
            listing.write_error(out, b"{}")
        });
        assert_eq!(failed, "{\"items\":[],\"error\":{}}\n");
    }

    #[test]
    fn ndjson_ends_with_a_trailer_line() {
        let lines = render(ListingFormat::Ndjson, |listing, out| {
            listing.write_rows(out, &[row("a"), row("b")]);
            listing.write_end(out, None, None);
        });
        let trailer = r#"{"next_cursor":null,"revision":null}"#;
        assert_eq!(lines, format!("{}\n{}\n{trailer}\n", item("a"), item("b")));
        assert_eq!(
            render(ListingFormat::Ndjson, |listing, out| listing
                .write_error(out, b"{}")),
            "{\"error\":{}}\n"
        );
    }
}
