//! Encoding of watch events as server-sent events (HTML standard, section 9.2). Performs no I/O.
//!
//! An event consists of its name, an optional ID, one line of JSON, and an empty line. The ID is a
//! revision that has been delivered completely. A line that starts with a colon is a comment.

use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::history::ChangeKind;
use holdfast_common::proto::kv::Record;
use holdfast_common::types::revision::Revision;

use crate::api::http::codec::json;
use crate::data::watch::{Encoding, Event, Output, Side};

/// Keepalive comment. The server's idle timeout ignores HTTP/2 writes that are no longer than a
/// PING frame. So the frame with this comment must be longer, or a quiet watch would be closed.
pub(crate) const KEEPALIVE: &[u8] = b": keepalive\n\n";

/// Media type of the response.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// Example of the start of a response: a progress event and a transaction with two changes.
#[cfg(test)]
pub(crate) const EXAMPLE: &str = "event: progress\nid: 41\ndata: {\"revision\":\"41\"}\n\n\
    event: put\ndata: {\"key\":\"user/1\",\"value\":\"Ada\",\"revision\":\"42\",\
    \"create_revision\":\"42\",\"version\":1}\n\n\
    event: delete\nid: 42\ndata: {\"key\":\"user/2\",\"revision\":\"42\"}\n\n";

/// Appends a change event. A client resumes after the last ID that it has received, so only the
/// event that ends a revision has one.
pub(crate) fn write_change(
    out: &mut Output,
    event: &Event,
    ends_revision: bool,
    projection: Projection,
) {
    let change = &event.change;
    let write_item = |out: &mut Output, side, record: &Record| {
        json::write_member(out.end(), "key", change.key.as_bytes());
        out.end().push(b',');
        if !projection.keys_only {
            out.value(event, side, &record.value, Encoding::JsonMember);
            out.end().extend_from_slice(b"\",");
        }
        json::write_record_members(out.end(), record, true);
    };

    let id = ends_revision.then_some(change.revision);
    write_head(out.end(), json::change_type(&change.kind), id);
    out.end().push(b'{');
    match &change.kind {
        ChangeKind::Put(record) => write_item(out, Side::New, record),
        _ => json::write_change_members(out.end(), change, true),
    }
    if let Some(record) = &change.previous {
        out.end().extend_from_slice(b",\"prev\":{");
        write_item(out, Side::Previous, record);
        out.end().push(b'}');
    } else if projection.previous {
        out.end().extend_from_slice(b",\"prev\":null");
    }
    out.end().extend_from_slice(b"}\n\n");
}

/// Appends a progress event.
pub(crate) fn write_progress(out: &mut Vec<u8>, revision: Revision) {
    write_head(out, "progress", Some(revision));
    out.push(b'{');
    json::write_revision(out, "revision", revision);
    out.extend_from_slice(b"}\n\n");
}

/// Appends the final `end` event, whose data is the JSON problem that ended the watch.
pub(crate) fn write_end(out: &mut Vec<u8>, problem: &[u8]) {
    write_head(out, "end", None);
    out.extend_from_slice(problem);
    out.extend_from_slice(b"\n\n");
}

/// Appends everything that precedes an event's data.
fn write_head(out: &mut Vec<u8>, name: &str, id: Option<Revision>) {
    out.extend_from_slice(b"event: ");
    out.extend_from_slice(name.as_bytes());
    if let Some(id) = id {
        out.extend_from_slice(format!("\nid: {id}").as_bytes());
    }
    out.extend_from_slice(b"\ndata: ");
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::history::Change;
    use holdfast_common::types::key::Key;

    use super::*;

    fn change(key: &'static str, value: Option<&'static [u8]>, expires_ms: u64) -> Event {
        let revision = Revision(42);
        let record = value.map(|value| Record {
            revision,
            create_revision: revision,
            version: 1,
            lease: Default::default(),
            expires_ms,
            value: value.into(),
        });
        Change {
            key: Key::new(key).expect("valid key"),
            revision,
            kind: record.map_or(ChangeKind::Deleted, ChangeKind::Put),
            previous: None,
            position: 0,
        }
        .into()
    }

    #[test]
    fn example_matches_the_encoder_output() {
        let mut out = Output::default();
        let projection = Projection::default();
        write_progress(out.end(), Revision(41));
        write_change(
            &mut out,
            &change("user/1", Some(b"Ada"), 0),
            false,
            projection,
        );
        write_change(&mut out, &change("user/2", None, 0), true, projection);
        assert_eq!(str::from_utf8(&out.take()), Ok(EXAMPLE));
    }

    #[test]
    fn every_change_is_one_json_line() {
        let mut out = Output::default();
        let put = change("a\r\nb", Some(b"\xff\n"), 1_700);
        write_change(&mut out, &put, false, Projection::default());
        let expected = concat!(
            "event: put\n",
            r#"data: {"key":"a\r\nb","value_base64":"/wo=","revision":"42","#,
            r#""create_revision":"42","version":1,"expires_ms":1700}"#,
            "\n\n"
        );
        assert_eq!(str::from_utf8(&out.take()), Ok(expected));
    }
}
