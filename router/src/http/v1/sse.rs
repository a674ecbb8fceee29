//! What a watch tells, as server-sent events (the HTML standard, 9.2). Pure.
//!
//! Each is a few lines and an empty one: what it is called, the id to go on from behind it, and a line of JSON. An id without an event is
//! taken note of, and a line that begins with a colon means nothing: a sign of life.

use holdfast_common::proto::feed::{Change, News};

use super::operations::write_revision;
use crate::http::codec::json;

/// A sign of life without news. Its frame of HTTP/2 is longer than a ping, which keeps no connection open (`guarded`).
const NOTHING: &[u8] = b": nothing new\n";

/// What such an answer is called.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// An answer as it begins: an id, and two changes.
pub(crate) const EXAMPLE: &str = "id: AaX9\n\n\
    event: put\nid: AaX-\ndata: {\"key\":\"user/1\",\"value\":\"Ada\",\"revision\":\"1847331\"}\n\n\
    event: delete\nid: AaYA\ndata: {\"key\":\"user/2\",\"revision\":\"1847340\"}\n\n";

/// Appends a change, and the id behind it if it has one.
pub(crate) fn write_change(out: &mut Vec<u8>, change: &Change, id: Option<&str>, keys_only: bool) {
    let name = match &change.news {
        News::Put { .. } => "put",
        News::Deleted => "delete",
        News::Expired => "expire",
    };
    write_line(out, "event", name);
    if let Some(id) = id {
        write_line(out, "id", id);
    }
    out.extend_from_slice(b"data: {");
    json::write_member(out, "key", change.key.as_bytes());
    out.push(b',');
    if let News::Put { value, .. } = &change.news
        && !keys_only
    {
        json::write_member(out, "value", value);
        out.push(b',');
    }
    write_revision(out, change.revision);
    if let News::Put { expires_ms, .. } = &change.news {
        json::write_expiry(out, *expires_ms);
    }
    out.extend_from_slice(b"}\n\n");
}

/// Appends a sign of life: a newer id, if there is one.
pub(crate) fn write_pulse(out: &mut Vec<u8>, id: Option<&str>) {
    match id {
        Some(id) => write_line(out, "id", id),
        None => out.extend_from_slice(NOTHING),
    }
    out.push(b'\n');
}

/// Appends the last event: why there are no more, as the JSON of a problem.
pub(crate) fn write_end(out: &mut Vec<u8>, problem: &[u8]) {
    write_line(out, "event", "end");
    out.extend_from_slice(b"data: ");
    out.extend_from_slice(problem);
    out.extend_from_slice(b"\n\n");
}

fn write_line(out: &mut Vec<u8>, field: &str, value: &str) {
    out.extend_from_slice(format!("{field}: {value}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn change(key: &'static [u8], revision: u64, news: News) -> Change {
        Change {
            key: Key::new(key).expect("a key"),
            revision: Revision(revision),
            news,
        }
    }

    fn put(value: &'static [u8], expires_ms: u64) -> News {
        let value = Bytes::from(value);
        News::Put { value, expires_ms }
    }

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn the_example_is_what_is_sent() {
        let example = written(|out| {
            write_pulse(out, Some("AaX9"));
            let user = change(b"user/1", 1_847_331, put(b"Ada", 0));
            write_change(out, &user, Some("AaX-"), false);
            let user = change(b"user/2", 1_847_340, News::Deleted);
            write_change(out, &user, Some("AaYA"), false);
        });
        assert_eq!(example, EXAMPLE);
    }

    #[test]
    fn every_change_is_one_line_of_json() {
        let data = |change: Change, keys_only| {
            let event = written(|out| write_change(out, &change, None, keys_only));
            let (name, data) = event.split_once('\n').expect("two lines");
            let data = data.strip_suffix("\n\n").expect("an empty line");
            let name = name.strip_prefix("event: ").expect("a name");
            let data = data.strip_prefix("data: ").expect("data");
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
                change(b"a", 8, News::Expired),
                false,
                "expire",
                r#"{"key":"a","revision":"8"}"#,
            ),
        ] {
            let told = data(change, keys_only);
            assert_eq!((&*told.0, &*told.1), (name, expected));
        }
    }

    #[test]
    fn an_end_says_why_and_a_sign_of_life_nothing() {
        let end = written(|out| write_end(out, b"{\"status\":410}"));
        assert_eq!(end, "event: end\ndata: {\"status\":410}\n\n");
        assert_eq!(written(|out| write_pulse(out, None)), ": nothing new\n\n");
    }
}
