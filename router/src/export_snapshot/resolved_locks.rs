//! Computes the values of keys that committed transactions still had locked at the time of an
//! export snapshot. Performs no I/O.

use holdfast_common::proto::kv::{Action, ActionKind, Record, Row};
use holdfast_common::types::revision::Revision;

/// Applies `pending` actions to `rows` as of `at_ms` (milliseconds since the Unix epoch). Both must
/// be sorted by key, with at most one action per key. A row written here has revision zero, because
/// its range had not assigned one yet.
pub(super) fn apply_pending_actions(rows: Vec<Row>, pending: Vec<Action>, at_ms: u64) -> Vec<Row> {
    let mut resolved = Vec::with_capacity(rows.len() + pending.len());
    let mut rows = rows.into_iter().peekable();
    for Action { key, kind: act } in pending {
        while let Some(before) = rows.next_if(|row| row.key < key) {
            resolved.push(before);
        }
        let existing = rows.next_if(|row| row.key == key);
        resolved.extend(match act {
            ActionKind::Get => existing,
            ActionKind::Delete => None,
            ActionKind::Put { value, ttl_ms } => {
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
    resolved.extend(rows);
    resolved
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Key;

    use super::*;

    fn put(value: &'static str, ttl_ms: u64) -> ActionKind {
        ActionKind::Put {
            value: value.into(),
            ttl_ms,
        }
    }

    /// Applies the actions to rows "b", "d" and "f" at time 1,000. Returns keys, values and expiry
    /// times.
    fn resolve(pending: Vec<(&'static str, ActionKind)>) -> Vec<(String, String, u64)> {
        let key = |name: &'static str| Key::new(name).expect("valid key");
        let row = |name| Row {
            key: key(name),
            record: Record {
                revision: Revision(7),
                expires_ms: 5_000,
                value: "old".into(),
            },
        };
        let action = |(name, act)| Action {
            key: key(name),
            kind: act,
        };
        let rows = apply_pending_actions(
            ["b", "d", "f"].map(row).into(),
            pending.into_iter().map(action).collect(),
            1_000,
        );
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let to_tuple = |row: Row| {
            (
                text(row.key.as_bytes()),
                text(&row.record.value),
                row.record.expires_ms,
            )
        };
        rows.into_iter().map(to_tuple).collect()
    }

    fn expected(rows: &[(&str, &str, u64)]) -> Vec<(String, String, u64)> {
        let owned = |(key, value, expires_ms): &(&str, &str, u64)| {
            ((*key).to_owned(), (*value).to_owned(), *expires_ms)
        };
        rows.iter().map(owned).collect()
    }

    #[test]
    fn pending_actions_are_applied() {
        let pending = vec![
            ("b", put("new", 0)),
            ("d", ActionKind::Delete),
            ("f", ActionKind::Get),
        ];
        assert_eq!(
            resolve(pending),
            expected(&[("b", "new", 0), ("f", "old", 5_000)])
        );
    }

    #[test]
    fn new_keys_are_inserted_in_order() {
        let pending = vec![
            ("a", put("1", 0)),
            ("c", put("2", 500)),
            ("e", ActionKind::Delete),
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
        assert_eq!(resolve(pending), expected(&rows));
    }
}
