//! Split key finder: scans a range for the key that divides its bytes in half.

use bytes::Bytes;
use holdfast_common::types::key::{Key, Span};

use super::corruption::Corruption;
use super::engine::{EngineSnapshot, Error};
use super::history::HistorySize;
use super::keys;
use super::record::StoredRecord;
use super::record_index;

/// Maximum number of candidate split keys held during the scan.
const MAX_SAMPLES: usize = 2048;

/// Length in bytes above which an automatically chosen split key is shortened.
///
/// A split may have to write idempotency state for tens of thousands of clients, each row prefixed
/// with the new range's full start key
/// ([`IdempotencyTable::split_off`](crate::fsm::idempotency::IdempotencyTable::split_off)). With 4
/// KiB keys that would exceed 100 MB in one entry.
pub(crate) const MAX_AUTO_SPLIT_KEY_BYTES: usize = 256;

/// A split key and the amount of data on each side. Sizes are key plus record bytes, as in
/// [`crate::fsm::state::RangeState`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SplitPoint {
    /// First key of the right range.
    pub at: Key,
    /// Bytes left of the split key.
    pub left_size: u64,
    /// Number of keys left of the split key.
    pub left_keys: u64,
    /// Bytes at or right of the split key.
    pub right_size: u64,
    /// Number of keys at or right of the split key.
    pub right_keys: u64,
}

impl SplitPoint {
    /// Estimates the right range's `(bytes, keys)`, given the current totals of the whole range.
    ///
    /// Writes continue during the scan and their side is unknown, so they are attributed in
    /// proportion to the scanned data. If the left range got all of them, its size could exceed the
    /// split threshold regardless of its contents until `worker::recount` corrects it.
    pub(crate) fn estimate_right(&self, size_bytes: u64, keys: u64) -> (u64, u64) {
        (
            share(size_bytes, self.left_size, self.right_size),
            share(keys, self.left_keys, self.right_keys),
        )
    }
}

/// Returns the fraction `right / (left + right)` of `current`.
fn share(current: u64, left: u64, right: u64) -> u64 {
    let scanned = u128::from(left) + u128::from(right);
    let share = u128::from(current) * u128::from(right) / scanned.max(1);
    u64::try_from(share).unwrap_or(current)
}

/// Finds the key that best halves the bytes of `span` and its history. Returns `None` if the span
/// has fewer than two keys. Scans the whole span, so call it on a blocking thread.
pub(crate) fn find_middle(view: &EngineSnapshot, span: &Span) -> Result<Option<SplitPoint>, Error> {
    // Walk the records and the sampled sizes of their MVCC history together, in key order. A key
    // that has history but no record was deleted. History counts toward the choice of the middle,
    // but not toward `size` and `keys`.
    let mut samples = SplitKeySampler::default();
    let mut history = HistorySize::by_key(view, span)?.into_iter().peekable();
    let mut size = 0;
    let mut keys = 0;
    for row in view.rows(&keys::records(span)) {
        let (user_key, length) = key_and_size(row?)?;
        while let Some((deleted, bytes)) = history.next_if(|(key, _)| *key < user_key) {
            samples.offer(&deleted, bytes, size, keys);
        }
        let history_bytes = history
            .next_if(|(key, _)| *key == user_key)
            .map_or(0, |it| it.1);
        samples.offer(&user_key, length + history_bytes, size, keys);
        size += length;
        keys += 1;
    }
    history.for_each(|(deleted, bytes)| samples.offer(&deleted, bytes, size, keys));

    let best = samples
        .candidates
        .into_iter()
        .min_by_key(|sample| sample.offset.abs_diff(samples.total / 2));
    Ok(best.map(|best| SplitPoint {
        at: best.at,
        left_size: best.left_size,
        left_keys: best.left_keys,
        right_size: size - best.left_size,
        right_keys: keys - best.left_keys,
    }))
}

/// Measures the data on each side of `at`. Returns `None` unless `at` is strictly inside the span.
/// Scans the whole span.
pub(crate) fn sizes_at(
    view: &EngineSnapshot,
    span: &Span,
    at: &Key,
) -> Result<Option<SplitPoint>, Error> {
    let Some((left, right)) = span.split_at(at) else {
        return Ok(None);
    };
    let (left_size, left_keys) = span_size(view, &left)?;
    let (right_size, right_keys) = span_size(view, &right)?;
    Ok(Some(SplitPoint {
        at: at.clone(),
        left_size,
        left_keys,
        right_size,
        right_keys,
    }))
}

/// Returns the `(bytes, keys)` in `span`. Scans the whole span.
pub(crate) fn span_size(view: &EngineSnapshot, span: &Span) -> Result<(u64, u64), Error> {
    span_totals(view, span).map(|totals| (totals.bytes, totals.keys))
}

/// The amount of data in a span.
#[derive(Default)]
pub(crate) struct SpanTotals {
    /// Size of the keys and records.
    pub bytes: u64,
    /// Number of records.
    pub keys: u64,
    /// Number of their rows in the [indexes](record_index).
    pub indexed_keys: u64,
}

/// Measures `span`. Scans the whole span.
pub(crate) fn span_totals(view: &EngineSnapshot, span: &Span) -> Result<SpanTotals, Error> {
    let mut totals = SpanTotals::default();
    for row in view.rows(&keys::records(span)) {
        let row = row?;
        totals.indexed_keys += record_index::keys_for_row(&row.0, &row.1).count() as u64;
        totals.bytes += key_and_size(row)?.1;
        totals.keys += 1;
    }
    Ok(totals)
}

/// Returns the user key and the size of a stored row.
fn key_and_size((stored, value): (Bytes, Bytes)) -> Result<(Key, u64), Error> {
    let user_key = keys::user_key(&stored).and_then(|key| Key::new(key).ok());
    let user_key = user_key.ok_or_else(|| Corruption::new("record", "invalid key"))?;
    let size = StoredRecord::decode(value)?.size(user_key.as_bytes()) as u64;
    Ok((user_key, size))
}

/// Candidate split keys, evenly spaced in bytes. When the buffer fills, every other candidate is
/// dropped and the spacing doubles.
#[derive(Default)]
struct SplitKeySampler {
    candidates: Vec<SplitKeySample>,
    /// The bytes so far, including history.
    total: u64,
    spacing: u64,
    next_offset: u64,
}

struct SplitKeySample {
    at: Key,
    /// The bytes before `at`, including history.
    offset: u64,
    left_size: u64,
    left_keys: u64,
}

impl SplitKeySampler {
    /// Counts the next key, which takes `bytes` with its history, and keeps it as a candidate if it
    /// is far enough from the previous one. `left_size` and `left_keys` cover the earlier records.
    fn offer(&mut self, key: &Key, bytes: u64, left_size: u64, left_keys: u64) {
        let offset = self.total;
        self.total += bytes;
        // Splitting at the first key would leave the left range empty.
        if offset == 0 || offset < self.next_offset {
            return;
        }
        self.candidates.push(SplitKeySample {
            // The key is a slice of an SST block, which would otherwise stay in memory.
            at: key.copied(),
            offset,
            left_size,
            left_keys,
        });
        if self.candidates.len() == MAX_SAMPLES {
            let mut keep = false;
            self.candidates.retain(|_| {
                keep = !keep;
                keep
            });
            self.spacing = (2 * self.spacing).max(2 * offset / MAX_SAMPLES as u64);
        }
        self.next_offset = offset + self.spacing;
    }
}

/// Returns the shortest prefix of `key` that is greater than `before`. `before` must be less than
/// `key`.
pub(crate) fn shortest_separator(before: &[u8], key: &Key) -> Key {
    let bytes = key.as_bytes();
    let shared = before
        .iter()
        .zip(bytes)
        .take_while(|(one, other)| one == other);
    let length = bytes.len().min(shared.count() + 1);
    Key::new(bytes.slice(..length)).unwrap_or_else(|_| key.clone())
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::revision::Revision;

    use super::*;
    use crate::storage::engine::{Engine, Options, WriteBatch};
    use crate::storage::history::{UndoKind, record_change};

    #[tokio::test]
    async fn history_moves_the_split_key() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let record = StoredRecord::created_at(1, &[0; 1_000]);
        let mut batch = WriteBatch::default();
        for name in ["a", "b", "c", "d", "e", "f"] {
            batch.put(keys::record(name.as_bytes()), record.disk_form());
        }
        let large = StoredRecord::created_at(1, &vec![0; 1 << 20]);
        for name in ["a", "b"] {
            let key = Key::new(name).unwrap();
            record_change(
                &mut batch,
                &key,
                Revision(2),
                0,
                UndoKind::Put,
                Some(&large),
            );
        }
        engine.write(batch);

        let middle = find_middle(&engine.snapshot().await.unwrap(), &Span::everything());
        assert_eq!(middle.unwrap().unwrap().at, Key::new("b").unwrap());
    }

    #[test]
    fn writes_during_scan_are_shared_proportionally() {
        let split = |left_size, right_size| SplitPoint {
            at: Key::new("m").unwrap(),
            left_size,
            left_keys: 1,
            right_size,
            right_keys: 3,
        };
        assert_eq!(
            split(40, 60).estimate_right(100, 4),
            (60, 3),
            "no concurrent writes"
        );
        assert_eq!(split(40, 60).estimate_right(200, 8), (120, 6));
        assert_eq!(
            split(40, 60).estimate_right(50, 2),
            (30, 1),
            "concurrent deletes"
        );
        assert_eq!(split(0, 0).estimate_right(100, 4), (0, 3));
        assert_eq!(
            split(0, u64::MAX).estimate_right(u64::MAX, 4),
            (u64::MAX, 3)
        );
    }

    #[test]
    fn separator_is_greater_than_previous_key() {
        for (before, key, short) in [("", "k", "k"), ("k", "kkk", "kk"), ("k1", "k2x", "k2")] {
            let separator = shortest_separator(before.as_bytes(), &Key::new(key).unwrap());
            assert_eq!(separator, Key::new(short).unwrap());
            assert!(separator.as_bytes()[..] > *before.as_bytes());
        }
    }

    #[test]
    fn samples_do_not_pin_their_block() {
        let block = Bytes::from(vec![b'k'; 4096]);
        let mut samples = SplitKeySampler::default();
        samples.offer(&Key::new("a").unwrap(), 1, 0, 0);
        samples.offer(&Key::new(block.slice(..1)).unwrap(), 1, 1, 1);
        assert!(block.is_unique());
        assert_eq!(samples.candidates[0].at, Key::new("k").unwrap());
    }
}
