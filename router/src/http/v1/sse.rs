//! Encoding of watch events as server-sent events (HTML standard, section 9.2). Performs no I/O.
//!
//! An event consists of its name, the ID from which to resume after it, one line of JSON, and an
//! empty line. Clients also record an ID that comes without an event. A line that starts with a
//! colon is a comment and serves as a keepalive.

use holdfast_common::proto::feed::{Change, ChangeKind};

use super::operations::write_revision;
use crate::http::codec::json;

/// Keepalive comment. Its HTTP/2 frame must be longer than a PING frame, which does not reset the
/// connection's idle timeout.
const KEEPALIVE_COMMENT: &[u8] = b": nothing new\n";

/// Media type of the response.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// Example of the start of a response: an ID and two changes.
pub(crate) const EXAMPLE: &str = "id: AaX9\n\n\
    event: put\nid: AaX-\ndata: {\"key\":\"user/1\",\"value\":\"Ada\",\"revision\":\"1847331\"}\n\n\
    event: delete\nid: AaYA\ndata: {\"key\":\"user/2\",\"revision\":\"1847340\"}\n\n";

/// Appends a change event, with its resume ID if it has one.
pub(crate) fn write_change(out: &mut Vec<u8>, change: &Change, id: Option<&str>, keys_only: bool) {
    let name = match &change.kind {
        ChangeKind::Put { .. } => "put",
        ChangeKind::Deleted => "delete",
        ChangeKind::Expired => "expire",
    };
    write_field(out, "event", name);
    if let Some(id) = id {
        write_field(out, "id", id);
    }
    out.extend_from_slice(b"data: {");
    json::write_member(out, "key", change.key.as_bytes());
    out.push(b',');
    if let ChangeKind::Put { value, .. } = &change.kind
        && !keys_only
    {
        json::write_member(out, "value", value);
        out.push(b',');
    }
    write_revision(out, change.revision);
    if let ChangeKind::Put { expires_ms, .. } = &change.kind {
        json::write_expiry(out, *expires_ms);
    }
    out.extend_from_slice(b"}\n\n");
}

/// Appends a keepalive: the new resume ID if there is one, otherwise a comment.
pub(crate) fn write_keepalive(out: &mut Vec<u8>, id: Option<&str>) {
    match id {
        Some(id) => write_field(out, "id", id),
        None => out.extend_from_slice(KEEPALIVE_COMMENT),
    }
    out.push(b'\n');
}

/// Appends the final `end` event, whose data is the JSON problem that ended the watch.
pub(crate) fn write_end(out: &mut Vec<u8>, problem: &[u8]) {
    write_field(out, "event", "end");
    out.extend_from_slice(b"data: ");
    out.extend_from_slice(problem);
    out.extend_from_slice(b"\n\n");
}

fn write_field(out: &mut Vec<u8>, field: &str, value: &str) {
    out.extend_from_slice(format!("{field}: {value}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn change(key: &'static [u8], revision: u64, kind: ChangeKind) -> Change {
        Change {
            key: Key::new(key).expect("valid key"),
            revision: Revision(revision),
            kind,
        }
    }

    fn put(value: &'static [u8], expires_ms: u64) -> ChangeKind {
        let value = Bytes::from(value);
        ChangeKind::Put { value, expires_ms }
    }

    fn render(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).expect("valid UTF-8")
    }

    #[test]
    fn example_matches_the_encoder_output() {
        let example = render(|out| {
            write_keepalive(out, Some("AaX9"));
            let user = change(b"user/1", 1_847_331, put(b"Ada", 0));
            write_change(out, &user, Some("AaX-"), false);
            let user = change(b"user/2", 1_847_340, ChangeKind::Deleted);
            write_change(out, &user, Some("AaYA"), false);
        });
        assert_eq!(example, EXAMPLE);
    }

    #[test]
    fn every_change_is_one_json_line() {
        let data = |change: Change, keys_only| {
            let event = render(|out| write_change(out, &change, None, keys_only));
            let (name, data) = event.split_once('\n').expect("two lines");
            let data = data.strip_suffix("\n\n").expect("terminating empty line");
            let name = name.strip_prefix("event: ").expect("event field");
            let data = data.strip_prefix("data: ").expect("data field");
            (name.to_owned(), data.to_owned())
        };
        for (change, keys_only, name, expected) in [
            (
                change(b"a\r\nb", 7, put(b"\xff\n", 1_700)),
                false,
                "put",
                r#"{"key":"a\r\nb","value_base64":"/wo=","revision":"7","expires_ms":1700}"#,
            ),
            (
                change(b"\xff", 7, put(b"", 0)),
                true,
                "put",
                r#"{"key_base64":"/w==","revision":"7"}"#,
            ),
            (
                change(b"a", 8, ChangeKind::Expired),
                false,
                "expire",
                r#"{"key":"a","revision":"8"}"#,
            ),
        ] {
            let actual = data(change, keys_only);
            assert_eq!((&*actual.0, &*actual.1), (name, expected));
        }
    }

    #[test]
    fn end_event_and_keepalive_are_encoded() {
        let end = render(|out| write_end(out, b"{\"status\":410}"));
        assert_eq!(end, "event: end\ndata: {\"status\":410}\n\n");
        assert_eq!(
            render(|out| write_keepalive(out, None)),
            ": nothing new\n\n"
        );
    }
}
