//! What keys had come to that were locked at the moment of a cut by transactions that had committed. Pure.

use holdfast_common::proto::kv::{Act, Action, Record, Row};
use holdfast_common::types::revision::Revision;

/// Does with some rows, which are in order, what was left to do there at `at_ms`, milliseconds since the Unix epoch: one action for each key,
/// in their order. A row that this makes has no revision: its range had not given it one yet.
pub(super) fn settle(rows: Vec<Row>, left: Vec<Action>, at_ms: u64) -> Vec<Row> {
    let mut settled = Vec::with_capacity(rows.len() + left.len());
    let mut rows = rows.into_iter().peekable();
    for Action { key, act } in left {
        while let Some(before) = rows.next_if(|row| row.key < key) {
            settled.push(before);
        }
        let present = rows.next_if(|row| row.key == key);
        settled.extend(match act {
            Act::Get => present,
            Act::Delete => None,
            Act::Put { value, ttl_ms } => {
                let expires_ms = match ttl_ms {
                    0 => 0,
                    ttl_ms => at_ms.saturating_add(ttl_ms),
                };
                let record = Record {
                    revision: Revision::ZERO,
                    expires_ms,
                    value,
                };
                Some(Row { key, record })
            }
        });
    }
    settled.extend(rows);
    settled
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Key;

    use super::*;

    fn put(value: &'static str, ttl_ms: u64) -> Act {
        Act::Put {
            value: value.into(),
            ttl_ms,
        }
    }

    /// Keys, values and when they expire, once this was done with "b", "d" and "f" at the moment 1,000.
    fn settled(left: Vec<(&'static str, Act)>) -> Vec<(String, String, u64)> {
        let key = |name: &'static str| Key::new(name).expect("a key");
        let row = |name| Row {
            key: key(name),
            record: Record {
                revision: Revision(7),
                expires_ms: 5_000,
                value: "old".into(),
            },
        };
        let action = |(name, act)| Action { key: key(name), act };
        let rows = settle(
            ["b", "d", "f"].map(row).into(),
            left.into_iter().map(action).collect(),
            1_000,
        );
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let told = |row: Row| {
            (
                text(row.key.as_bytes()),
                text(&row.record.value),
                row.record.expires_ms,
            )
        };
        rows.into_iter().map(told).collect()
    }

    fn expected(rows: &[(&str, &str, u64)]) -> Vec<(String, String, u64)> {
        let owned = |(key, value, expires_ms): &(&str, &str, u64)| {
            ((*key).to_owned(), (*value).to_owned(), *expires_ms)
        };
        rows.iter().map(owned).collect()
    }

    #[test]
    fn what_was_left_to_do_is_done() {
        let left = vec![("b", put("new", 0)), ("d", Act::Delete), ("f", Act::Get)];
        assert_eq!(settled(left), expected(&[("b", "new", 0), ("f", "old", 5_000)]));
    }

    #[test]
    fn new_keys_come_in_their_order() {
        let left = vec![
            ("a", put("1", 0)),
            ("c", put("2", 500)),
            ("e", Act::Delete),
            ("g", put("3", u64::MAX)),
        ];
        let rows = [
            ("a", "1", 0),
            ("b", "old", 5_000),
            ("c", "2", 1_500),
            ("d", "old", 5_000),
            ("f", "old", 5_000),
            ("g", "3", u64::MAX),
        ];
        assert_eq!(settled(left), expected(&rows));
    }
}
