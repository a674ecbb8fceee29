//! JSON encoding of rows, written directly into the response buffer:
//! `{"key","value","revision","create_revision","version"}`, with `key_base64` and `value_base64`
//! for data that is not UTF-8, `expires_ms` for a record with a TTL, and `lease` for a leased one.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::proto::kv::{Record, Row};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

/// Appends a row.
pub(crate) fn write_row(out: &mut Vec<u8>, row: &Row, keys_only: bool) {
    out.push(b'{');
    write_item_members(out, &row.key, &row.record, keys_only);
    out.push(b'}');
}

/// Appends the members of a row, without braces.
pub(crate) fn write_item_members(out: &mut Vec<u8>, key: &Key, record: &Record, keys_only: bool) {
    write_member(out, "key", key.as_bytes());
    out.push(b',');
    write_record_members(out, record, keys_only);
}

/// Appends the members of a row other than its key.
pub(crate) fn write_record_members(out: &mut Vec<u8>, record: &Record, keys_only: bool) {
    if !keys_only {
        write_member(out, "value", &record.value);
        out.push(b',');
    }
    write_revision(out, "revision", record.revision);
    out.push(b',');
    write_revision(out, "create_revision", record.create_revision);
    out.extend_from_slice(b",\"version\":");
    out.extend_from_slice(itoa::Buffer::new().format(record.version).as_bytes());
    write_expiry(out, record.expires_ms);
    write_lease(out, record);
}

/// Appends `,"lease":"…"` after other members if the record is attached to a lease.
fn write_lease(out: &mut Vec<u8>, record: &Record) {
    if record.lease.is_some() {
        out.push(b',');
        write_plain(
            out,
            "lease",
            Some(itoa::Buffer::new().format(record.lease.0)),
        );
    }
}

/// Appends `"name":"…"` with a revision in decimal, or `"name":null`.
pub(crate) fn write_revision(out: &mut Vec<u8>, name: &str, revision: impl Into<Option<Revision>>) {
    let mut digits = itoa::Buffer::new();
    write_plain(
        out,
        name,
        revision.into().map(|revision| digits.format(revision.0)),
    );
}

/// Appends `"name":"…"` for a text that needs no escaping, such as a cursor, or `"name":null`.
pub(crate) fn write_plain(out: &mut Vec<u8>, name: &str, text: Option<&str>) {
    let (quote, text) = text.map_or(("", "null"), |text| ("\"", text));
    for part in ["\"", name, "\":", quote, text, quote] {
        out.extend_from_slice(part.as_bytes());
    }
}

/// Appends the members of a change: a row for a put, and otherwise the key and the revision.
pub(crate) fn write_change_members(out: &mut Vec<u8>, change: &Change, keys_only: bool) {
    if let ChangeKind::Put(record) = &change.kind {
        return write_item_members(out, &change.key, record, keys_only);
    }
    write_member(out, "key", change.key.as_bytes());
    out.push(b',');
    write_revision(out, "revision", change.revision);
}

/// Returns the name of a kind of change.
pub(crate) fn change_type(kind: &ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Put(_) => "put",
        ChangeKind::Deleted => "delete",
        ChangeKind::Expired => "expire",
    }
}

/// Appends a row in the export format, which omits the revision because an import cannot restore
/// it.
pub(crate) fn write_export_row(out: &mut Vec<u8>, row: &Row) {
    out.push(b'{');
    write_member(out, "key", row.key.as_bytes());
    out.push(b',');
    write_member(out, "value", &row.record.value);
    write_expiry(out, row.record.expires_ms);
    write_lease(out, &row.record);
    out.push(b'}');
}

/// Appends `,"expires_ms":…` after other members if the record has a TTL.
pub(crate) fn write_expiry(out: &mut Vec<u8>, expires_ms: u64) {
    if expires_ms != 0 {
        out.extend_from_slice(format!(",\"expires_ms\":{expires_ms}").as_bytes());
    }
}

/// Appends `"name":"…"` if the bytes are UTF-8, otherwise `"name_base64":"…"`.
pub(crate) fn write_member(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    match str::from_utf8(bytes) {
        Ok(text) => {
            out.extend_from_slice(b"\":");
            // Serializing a string into a vector cannot fail.
            let _ = serde_json::to_writer(out, text);
        }
        Err(_) => {
            out.extend_from_slice(b"_base64\":\"");
            let start = out.len();
            out.resize(start + bytes.len().div_ceil(3) * 4, 0);
            // The buffer has exactly the size of padded base64.
            let written = STANDARD.encode_slice(bytes, &mut out[start..]).unwrap_or(0);
            out.truncate(start + written);
            out.push(b'"');
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn encode(key: &[u8], value: &[u8], keys_only: bool) -> Value {
        encode_with_expiry(0, key, value, keys_only)
    }

    fn encode_with_expiry(expires_ms: u64, key: &[u8], value: &[u8], keys_only: bool) -> Value {
        let record = Record {
            revision: Revision(u64::MAX),
            create_revision: Revision(1),
            version: 1,
            lease: Default::default(),
            expires_ms,
            value: Bytes::copy_from_slice(value),
        };
        let row = Row {
            key: Key::new(Bytes::copy_from_slice(key)).expect("valid key"),
            record,
        };
        let mut out = Vec::new();
        write_row(&mut out, &row, keys_only);
        let mut row: serde_json::Map<_, _> = serde_json::from_slice(&out).expect("valid JSON");
        assert_eq!(row.remove("create_revision"), Some(json!("1")));
        assert_eq!(row.remove("version"), Some(json!(1)));
        row.into()
    }

    #[test]
    fn non_utf8_bytes_are_base64_encoded() {
        let revision = u64::MAX.to_string();
        assert_eq!(
            encode(b"k", b"v", false),
            json!({"key": "k", "value": "v", "revision": revision})
        );
        assert_eq!(
            encode(b"k", b"v", true),
            json!({"key": "k", "revision": revision})
        );
        assert_eq!(
            encode(b"\xff", b"", false),
            json!({"key_base64": "/w==", "value": "", "revision": revision})
        );
        let expected = json!({"key": "\0\"\n", "value_base64": "gIA=", "revision": revision});
        assert_eq!(encode(b"\0\"\n", b"\x80\x80", false), expected);
    }

    #[test]
    fn row_includes_its_expiry() {
        let revision = u64::MAX.to_string();
        assert_eq!(
            encode_with_expiry(1_700, b"k", b"v", false),
            json!({"key": "k", "value": "v", "revision": revision, "expires_ms": 1_700})
        );
        assert_eq!(
            encode_with_expiry(1_700, b"k", b"v", true),
            json!({"key": "k", "revision": revision, "expires_ms": 1_700})
        );
    }

    /// `holdfast kv export` writes the same format.
    #[test]
    fn export_rows_omit_the_revision() {
        let mut out = Vec::new();
        for (key, value, expires_ms) in [("k", &b"v\n"[..], 1_700), ("l", &b"\xff"[..], 0)] {
            let record = Record {
                revision: Revision(7),
                create_revision: Revision(1),
                version: 1,
                lease: Default::default(),
                expires_ms,
                value: Bytes::from_static(value),
            };
            let key = Key::new(key).expect("valid key");
            write_export_row(&mut out, &Row { key, record });
        }
        let expected =
            r#"{"key":"k","value":"v\n","expires_ms":1700}{"key":"l","value_base64":"/w=="}"#;
        assert_eq!(str::from_utf8(&out), Ok(expected));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_round_trip(
            key in prop::collection::vec(any::<u8>(), 1..50),
            value: Vec<u8>,
        ) {
            let row = encode(&key, &value, false);
            let bytes = |name: &str| match row.get(name) {
                Some(text) => text.as_str().expect("valid UTF-8").as_bytes().to_vec(),
                None => STANDARD
                    .decode(row[format!("{name}_base64")].as_str().expect("base64"))
                    .expect("base64"),
            };
            prop_assert_eq!(bytes("key"), key);
            prop_assert_eq!(bytes("value"), value);
        }
    }
}
