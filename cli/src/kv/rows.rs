//! Row formats for import and export: NDJSON, as in the HTTP API, and TSV.
//!
//! A TSV line is `key TAB value`. Backslashes, control characters and invalid UTF-8 are escaped as
//! `\t`, `\n`, `\r`, `\\` or `\xHH`, so arbitrary bytes round-trip and other text is unchanged.
//! Only NDJSON preserves expiry times and leases.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use holdfast_client::{Change, ChangeKind, Record};
use holdfast_common::text::escape;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A format with one row per line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineFormat {
    Ndjson,
    Tsv,
}

/// Error from parsing a line.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("invalid JSON row: {0}")]
    Json(String),
    #[error("row must have exactly one of {0} and {0}_base64")]
    Field(&'static str),
    #[error("{0}_base64 is not valid base64")]
    Base64(&'static str),
    #[error("lease must be a positive decimal number, and cannot be combined with expires_ms")]
    Lease,
    #[error(
        "the key has a lease, whose TTL the dump lacks, so it would never expire: import with \
         --from-etcd, or remove such keys with jq '.kvs | map(select(.lease | not))'"
    )]
    EtcdLease,
    #[error("the {0} is not base64, although the row has the fields of a dump of {1}")]
    Dump(&'static str, &'static str),
    #[error("missing tab between key and value")]
    NoTab,
    #[error("more than two columns: write a tab in a value as \\t")]
    ExtraColumn,
    #[error("invalid escape sequence: expected \\t, \\n, \\r, \\\\ or \\xHH")]
    Escape,
}

impl From<serde_json::Error> for Error {
    /// Removes the error's position, which is relative to the row and not to the file.
    fn from(error: serde_json::Error) -> Self {
        let position = format!(" at line {} column {}", error.line(), error.column());
        Self::Json(error.to_string().trim_end_matches(&position).to_owned())
    }
}

/// A decoded row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RawRow {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    /// Expiry time in milliseconds since the Unix epoch, or `None` if the row has no TTL.
    pub(crate) expires_ms: Option<u64>,
    /// ID of the lease that the key is attached to.
    pub(crate) lease: Option<u64>,
}

/// JSON form of a row. Keys and values are strings if they are UTF-8, and base64 otherwise.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct JsonRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<Value>,
    /// Present in the rows of `etcdctl get -w json`, whose key and value are in base64.
    #[serde(skip_serializing)]
    mod_revision: Option<IgnoredAny>,
    /// Present in the rows of `consul kv export`, whose value is in base64.
    #[serde(skip_serializing)]
    flags: Option<IgnoredAny>,
}

impl JsonRow {
    /// Encodes a key and a value.
    pub(crate) fn new(key: Vec<u8>, value: Vec<u8>) -> Self {
        let (value, value_base64) = text_or_base64(value);
        Self {
            value,
            value_base64,
            ..Self::key(key)
        }
    }

    /// Encodes a key without a value.
    pub(crate) fn key(key: Vec<u8>) -> Self {
        let (key, key_base64) = text_or_base64(key);
        Self {
            key,
            key_base64,
            ..Self::default()
        }
    }

    /// Sets the expiry time and the lease.
    fn with_lifetime(self, expires_ms: Option<u64>, lease: Option<u64>) -> Self {
        Self {
            expires_ms,
            lease: lease.map(|id| id.to_string().into()),
            ..self
        }
    }

    /// Decodes a row of an export, or of a dump of etcd or Consul.
    fn into_raw(self) -> Result<RawRow, Error> {
        let is_text = self.key_base64.is_none() && self.value_base64.is_none();
        if is_text && (self.mod_revision.is_some() || self.flags.is_some()) {
            return self.decode_dump();
        }

        let parse_lease = |id: &Value| id.as_str()?.parse::<u64>().ok();
        let lease = match self.lease.as_ref().map(parse_lease) {
            None => None,
            Some(Some(id @ 1..)) if self.expires_ms.is_none() => Some(id),
            Some(_) => return Err(Error::Lease),
        };
        Ok(RawRow {
            key: decode_field("key", self.key, self.key_base64)?,
            value: decode_field("value", self.value, self.value_base64)?,
            expires_ms: self.expires_ms,
            lease,
        })
    }

    fn decode_dump(self) -> Result<RawRow, Error> {
        let is_etcd = self.mod_revision.is_some();
        let system = if is_etcd { "etcd" } else { "Consul" };
        let decode = |name, text| BASE64.decode(text).map_err(|_| Error::Dump(name, system));
        if self.lease.is_some_and(|id| id != 0 && id != "0") {
            return Err(Error::EtcdLease);
        }

        let key = self.key.ok_or(Error::Field("key"))?;
        Ok(RawRow {
            key: if is_etcd {
                decode("key", key)?
            } else {
                key.into_bytes()
            },
            // etcd omits an empty value.
            value: decode("value", self.value.unwrap_or_default())?,
            ..RawRow::default()
        })
    }
}

/// Encodes a record as a scan item of the API.
pub(super) fn record_json(key: &[u8], record: &Record, keys_only: bool) -> Value {
    let row = if keys_only {
        JsonRow::key(key.to_vec())
    } else {
        JsonRow::new(key.to_vec(), record.value.to_vec())
    };
    let mut item = json!(row.with_lifetime(record.expires_ms, record.lease));
    item["revision"] = record.revision.to_string().into();
    item["create_revision"] = record.create_revision.to_string().into();
    item["version"] = record.version.into();
    item
}

/// Returns the API's name for the kind of a change.
pub(super) fn change_name(change: &Change) -> &'static str {
    match change.kind {
        ChangeKind::Put(_) => "put",
        ChangeKind::Deleted => "delete",
        ChangeKind::Expired => "expire",
    }
}

/// Encodes a change as the API does, without its kind and previous record.
pub(super) fn change_json(change: &Change, keys_only: bool) -> Value {
    if let ChangeKind::Put(record) = &change.kind {
        return record_json(&change.key, record, keys_only);
    }
    let mut item = json!(JsonRow::key(change.key.to_vec()));
    item["revision"] = change.revision.to_string().into();
    item
}

/// Parses one line, given without its newline.
pub(crate) fn parse(format: LineFormat, line: &[u8]) -> Result<RawRow, Error> {
    match format {
        LineFormat::Ndjson => serde_json::from_slice::<JsonRow>(line)?.into_raw(),
        LineFormat::Tsv => {
            let tab = line
                .iter()
                .position(|&byte| byte == b'\t')
                .ok_or(Error::NoTab)?;
            if line[tab + 1..].contains(&b'\t') {
                return Err(Error::ExtraColumn);
            }
            Ok(RawRow {
                key: unescape(&line[..tab])?,
                value: unescape(&line[tab + 1..])?,
                ..RawRow::default()
            })
        }
    }
}

/// Appends one line, including its newline, to `out`.
pub(crate) fn format(format: LineFormat, raw: RawRow, out: &mut Vec<u8>) {
    match format {
        LineFormat::Ndjson => {
            let row = JsonRow::new(raw.key, raw.value).with_lifetime(raw.expires_ms, raw.lease);
            // Strings, base64 and numbers always serialize.
            let row = serde_json::to_string(&row).unwrap_or_default();
            out.extend_from_slice(escape::json(&row).as_bytes());
        }
        LineFormat::Tsv => {
            out.extend_from_slice(escape::field(raw.key).as_bytes());
            out.push(b'\t');
            out.extend_from_slice(escape::field(raw.value).as_bytes());
        }
    }
    out.push(b'\n');
}

fn text_or_base64(bytes: Vec<u8>) -> (Option<String>, Option<String>) {
    match String::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(error) => (None, Some(BASE64.encode(error.as_bytes()))),
    }
}

fn decode_field(
    name: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Vec<u8>, Error> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => BASE64.decode(base64).map_err(|_| Error::Base64(name)),
        _ => Err(Error::Field(name)),
    }
}

/// Decodes `\t`, `\n`, `\r`, `\\` and `\xHH`.
pub(crate) fn unescape(text: &[u8]) -> Result<Vec<u8>, Error> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }

        let mut next = || bytes.next().ok_or(Error::Escape);
        out.push(match next()? {
            b't' => b'\t',
            b'n' => b'\n',
            b'r' => b'\r',
            b'\\' => b'\\',
            b'x' => {
                let digits = [next()?, next()?];
                let digits = str::from_utf8(&digits).map_err(|_| Error::Escape)?;
                u8::from_str_radix(digits, 16).map_err(|_| Error::Escape)?
            }
            _ => return Err(Error::Escape),
        });
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw_row(key: &[u8], value: &[u8], expires_ms: Option<u64>) -> RawRow {
        RawRow {
            key: key.to_vec(),
            value: value.to_vec(),
            expires_ms,
            lease: None,
        }
    }

    #[test]
    fn arbitrary_bytes_round_trip_in_both_formats() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        for line_format in [LineFormat::Ndjson, LineFormat::Tsv] {
            for row in [
                raw_row(&all_bytes, &all_bytes, None),
                raw_row(b"k", b"", None),
                raw_row("ü\t".as_bytes(), b"\\x\n", None),
                raw_row(b"\x1b[2J", "\u{9b}2J\0".as_bytes(), None),
            ] {
                let mut line = Vec::new();
                format(line_format, row.clone(), &mut line);
                assert_eq!(line.pop(), Some(b'\n'));
                assert!(!line.contains(&b'\n'));
                assert_eq!(parse(line_format, &line), Ok(row));
            }
        }
    }

    #[test]
    fn ndjson_preserves_expiry() {
        let row = raw_row(b"k", b"v", Some(1_700));
        let mut line = Vec::new();
        format(LineFormat::Ndjson, row.clone(), &mut line);
        assert_eq!(
            line,
            b"{\"key\":\"k\",\"value\":\"v\",\"expires_ms\":1700}\n"
        );
        assert_eq!(parse(LineFormat::Ndjson, &line), Ok(row));
        // A row without a TTL, as an export writes it and as `GET /v1/kv` returns it.
        for line in [
            r#"{"key":"k","value":"v"}"#,
            r#"{"key":"k","value":"v","revision":"7"}"#,
        ] {
            let expected = raw_row(b"k", b"v", None);
            assert_eq!(parse(LineFormat::Ndjson, line.as_bytes()), Ok(expected));
        }
    }

    #[test]
    fn tsv_leaves_plain_text_unescaped() {
        let mut line = Vec::new();
        let row = raw_row(b"U+0041", "LATIN;Lu; ü".as_bytes(), Some(1_700));
        format(LineFormat::Tsv, row, &mut line);
        assert_eq!(line, "U+0041\tLATIN;Lu; ü\n".as_bytes());
    }

    #[test]
    fn malformed_lines_are_rejected() {
        assert_eq!(parse(LineFormat::Tsv, b"no tab"), Err(Error::NoTab));
        assert_eq!(parse(LineFormat::Tsv, b"a\tb\tc"), Err(Error::ExtraColumn));
        assert_eq!(parse(LineFormat::Tsv, b"a\\\tb"), Err(Error::Escape));
        assert_eq!(parse(LineFormat::Tsv, b"a\tb\\x1"), Err(Error::Escape));
        assert_eq!(
            parse(LineFormat::Ndjson, br#"{"key":"a"}"#),
            Err(Error::Field("value"))
        );
        assert_eq!(
            parse(
                LineFormat::Ndjson,
                br#"{"key":"a","key_base64":"YQ==","value":""}"#
            ),
            Err(Error::Field("key"))
        );
        assert!(matches!(
            parse(LineFormat::Ndjson, b"{"),
            Err(Error::Json(_))
        ));
    }
}
