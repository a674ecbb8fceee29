//! Incremental JSON and NDJSON encoding of scan results. A listing always ends with a trailer, so
//! that a truncated one cannot pass for complete. Performs no I/O.

use holdfast_common::proto::kv::Row;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};

use crate::http::codec::json;
use crate::http::transport::body::Body;

/// Media type of [`ListingFormat::Ndjson`].
pub(crate) const NDJSON: &str = "application/x-ndjson";

/// Output format of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListingFormat {
    /// `{"items":[…],"next_cursor":…}`, or with `"error"` instead of the cursor.
    Json,
    /// One row per line, followed by a line with `{"next_cursor":…}` or `{"error":…}`.
    Ndjson,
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

    /// Returns the media type of the format.
    fn media_type(&self) -> &'static str {
        match self.format {
            ListingFormat::Json => "application/json",
            ListingFormat::Ndjson => NDJSON,
        }
    }

    /// Returns a response with `body` and the listing's content type.
    pub(crate) fn response(&self, body: Body) -> Response<Body> {
        let mut response = Response::new(body);
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(self.media_type()));
        response
    }

    /// Appends rows.
    pub(crate) fn write_rows(&mut self, out: &mut Vec<u8>, rows: &[Row]) {
        self.write_start(out);
        for row in rows {
            if self.format == ListingFormat::Json && self.row_count > 0 {
                out.push(b',');
            }
            json::write_row(out, row, self.keys_only);
            if self.format == ListingFormat::Ndjson {
                out.push(b'\n');
            }
            self.row_count += 1;
        }
    }

    /// Appends the trailer of a successful listing, with the cursor for the next page.
    pub(crate) fn write_end(&mut self, out: &mut Vec<u8>, next_cursor: Option<&str>) {
        // Cursors contain no characters that need escaping.
        let cursor =
            next_cursor.map_or_else(|| "null".to_owned(), |cursor| format!("\"{cursor}\""));
        self.write_trailer(out, "next_cursor", cursor.as_bytes());
    }

    /// Appends the trailer of a failed listing.
    pub(crate) fn write_error(&mut self, out: &mut Vec<u8>, error: &[u8]) {
        self.write_trailer(out, "error", error);
    }

    fn write_start(&mut self, out: &mut Vec<u8>) {
        if self.format == ListingFormat::Json && !self.is_started {
            out.extend_from_slice(b"{\"items\":[");
        }
        self.is_started = true;
    }

    fn write_trailer(&mut self, out: &mut Vec<u8>, member: &str, json: &[u8]) {
        self.write_start(out);
        out.extend_from_slice(if self.format == ListingFormat::Json {
            b"],\""
        } else {
            b"{\""
        });
        out.extend_from_slice(member.as_bytes());
        out.extend_from_slice(b"\":");
        out.extend_from_slice(json);
        out.extend_from_slice(b"}\n");
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::kv::Record;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn row(key: &'static str) -> Row {
        let record = Record {
            revision: Revision(1),
            expires_ms: 0,
            value: Bytes::from_static(b"v"),
        };
        Row {
            key: Key::new(key).expect("valid key"),
            record,
        }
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
            listing.write_end(out, Some("abc-_"));
        });
        let items =
            r#"{"key":"a","revision":"1"},{"key":"b","revision":"1"},{"key":"c","revision":"1"}"#;
        assert_eq!(
            output,
            format!("{{\"items\":[{items}],\"next_cursor\":\"abc-_\"}}\n")
        );
        assert_eq!(
            render(ListingFormat::Json, |listing, out| listing
                .write_end(out, None)),
            "{\"items\":[],\"next_cursor\":null}\n"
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
            listing.write_end(out, None);
        });
        assert_eq!(
            lines,
            "{\"key\":\"a\",\"revision\":\"1\"}\n{\"key\":\"b\",\"revision\":\"1\"}\n\
                {\"next_cursor\":null}\n"
        );
        assert_eq!(
            render(ListingFormat::Ndjson, |listing, out| listing
                .write_error(out, b"{}")),
            "{\"error\":{}}\n"
        );
    }
}
