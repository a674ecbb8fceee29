//! Encoding of history rows (`docs/internals/history.md`). Performs no I/O.
//!
//! * An *undo row* holds the record that one change to a key replaced.
//! * A change's *position* is the index of its action in its transaction. It orders the changes
//!   that share a revision.
//! * An *index entry* lists a change under its *bucket* of 1,024 revisions, so that a watch finds
//!   it without visiting unchanged keys.
//! * A *run* is many deletes with the same revision and position, as a span delete writes them.
//!   Their index entries are [stored apart](super::mark_runs) from the rest of the bucket.
//! * A *size sample* exists for a few undo rows. Its weight is the amount of history that it
//!   represents.
//! * A *value row* holds a large value outside its record.
//!
//! ```text
//! undo row:    0x10 | escaped user key | suffix        →  the previous record
//! size sample: 0x11 | undo key                         →  weight u64, in bytes
//! index entry: 0x12 | revision / 1024 u64 | undo key   →  nothing
//!   in a run:  0x12 | revision / 1024 u64 | 0x20 | revision u64 | position u32 | undo key
//!
//! suffix:      revision u64 | position u32 | kind u8
//! ```
//!
//! All keys end with the suffix, so the compaction filter can decide from the key alone. The kind
//! byte is an [`UndoKind`] with three flags:
//!
//! * `IN_RUN` (0x80): the change is part of a run.
//! * `OWNS_VALUE` (0x40): the previous record has a value row. The undo row now *owns* that row,
//!   and the two must be deleted together.
//! * `CREATES` (0x20): the change is the put of an absent key. There is no previous record, so the
//!   index entry is stored without an undo row.

use bytes::Bytes;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use xxhash_rust::xxh3::xxh3_64;

use crate::storage::corruption::Corruption;
use crate::storage::keys::{self, Interval, RECORD, REVISION_INDEX, SIZE_SAMPLE, UNDO};
use crate::storage::record::StoredRecord;

/// Revisions per bucket of the index. A reader seeks once per bucket and sorts its entries.
pub(super) const BUCKET_REVISIONS: u64 = 1024;

/// Length of the tag and the bucket in an index key.
pub(super) const INDEX_PREFIX_BYTES: usize = 9;

/// Follows the bucket in the index keys of runs. It sorts after the bucket's other entries.
const RUNS: u8 = 0x20;

/// The bit of the kind that marks a change in a run.
pub(super) const IN_RUN: u8 = 0x80;

/// The bit of the kind that marks an undo row that owns a value row.
const OWNS_VALUE: u8 = 0x40;

/// The bit of the kind that marks the put of an absent key.
const CREATES: u8 = 0x20;

const FLAGS: u8 = IN_RUN | OWNS_VALUE | CREATES;

/// Length of the revision, the position and the kind at the end of every key.
const SUFFIX_BYTES: usize = 13;

/// Average bytes of history per size sample.
const SAMPLE_BYTES: u64 = 128 << 10;

/// The value of an undo row whose previous record was not stored, because the disk was almost full,
/// or was erased by a manual compaction.
pub(crate) const DISCARDED: &[u8] = &[0];

/// The kind of change that an undo row reverts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndoKind {
    /// The record was created or replaced.
    Put = 1,
    /// The record was deleted.
    Delete = 2,
    /// The record was deleted because its TTL had expired.
    Expire = 3,
}

/// The decoded key of an undo row.
pub(crate) struct UndoKey {
    pub(crate) key: Key,
    pub(crate) revision: Revision,
    pub(crate) position: u32,
    pub(crate) kind: UndoKind,
}

impl UndoKey {
    pub(crate) fn decode(stored: &[u8]) -> Result<Self, Corruption> {
        let decoded = keys::unescape(UNDO, stored).and_then(|(key, suffix)| {
            let (revision, rest) = suffix.split_first_chunk()?;
            let (position, kind) = rest.split_first_chunk()?;
            Some(Self {
                key: Key::new(key).ok()?,
                revision: Revision(u64::from_be_bytes(*revision)),
                position: u32::from_be_bytes(*position),
                kind: match <[u8; 1]>::try_from(kind).ok()?[0] & !FLAGS {
                    1 => UndoKind::Put,
                    2 => UndoKind::Delete,
                    3 => UndoKind::Expire,
                    _ => return None,
                },
            })
        });
        decoded.ok_or_else(|| Corruption::new("undo row", "malformed key"))
    }
}

fn encode_key(user_key: &[u8], revision: Revision, position: u32, kind: u8) -> Bytes {
    let mut suffix = [kind; SUFFIX_BYTES];
    suffix[..8].copy_from_slice(&revision.0.to_be_bytes());
    suffix[8..12].copy_from_slice(&position.to_be_bytes());
    keys::escape_with_suffix(UNDO, user_key, &suffix)
}

/// Returns the key of the undo row for a change.
pub(crate) fn undo_key(
    user_key: &[u8],
    revision: Revision,
    position: u32,
    kind: UndoKind,
    previous: Option<&StoredRecord>,
) -> Bytes {
    let flags = match previous {
        Some(previous) if previous.is_separate() => OWNS_VALUE,
        None if kind == UndoKind::Put => CREATES,
        _ => 0,
    };
    encode_key(user_key, revision, position, kind as u8 | flags)
}

/// Returns true if the undo row with this key reverts a delete or an expiry.
pub(crate) fn is_delete(undo_key: &[u8]) -> bool {
    let kind = undo_key.last().map(|kind| kind & !FLAGS);
    kind != Some(UndoKind::Put as u8)
}

/// Returns true for the undo key and the index key of a change that creates its key.
pub(crate) fn is_creation(key: &[u8]) -> bool {
    matches!(key, [UNDO | REVISION_INDEX, .., kind] if kind & CREATES != 0)
}

/// Returns true for the key of an undo row that owns a value row, and for that of its index entry.
pub(crate) fn owns_value(key: &[u8]) -> bool {
    matches!(key, [UNDO | REVISION_INDEX, .., kind] if kind & OWNS_VALUE != 0)
}

/// Returns the key of the value row that a stored row owns, and the length of that value. Every
/// value row has exactly one owner: a record, or the undo row of the change that replaced it.
///
/// Returns `None` for any other row, and for one that is corrupt.
pub fn owned_value(key: &[u8], value: &Bytes) -> Option<(Bytes, usize)> {
    let owned = |user_key: &[u8]| {
        let record = StoredRecord::decode(value.clone()).ok()?;
        Some((record.value_key(user_key)?, record.value_len()))
    };
    match key {
        [RECORD, user_key @ ..] => owned(user_key),
        [UNDO, ..] if owns_value(key) => owned(&keys::unescape(UNDO, key)?.0),
        _ => None,
    }
}

/// Returns the interval of a key's undo rows from revision `first` to `last`, inclusive.
pub(super) fn versions(user_key: &[u8], first: Revision, last: Revision) -> Interval {
    Interval {
        start: encode_key(user_key, first, 0, 0),
        end: encode_key(user_key, last, u32::MAX, u8::MAX),
    }
}

/// Returns the revision in the key of a history row, or `None` for any other key.
pub(crate) fn revision_of(key: &[u8]) -> Option<Revision> {
    order_of(key).map(|(revision, _)| revision)
}

/// Like [`revision_of`], but also returns the position.
pub(super) fn order_of(key: &[u8]) -> Option<(Revision, u32)> {
    let [UNDO | SIZE_SAMPLE | REVISION_INDEX, rest @ ..] = key else {
        return None;
    };
    let (revision, rest) = rest.last_chunk::<SUFFIX_BYTES>()?.split_first_chunk()?;
    let position = u32::from_be_bytes(*rest.first_chunk()?);
    Some((Revision(u64::from_be_bytes(*revision)), position))
}

/// Returns true for the key of a history row whose revision is less than `revision`.
pub fn is_below(key: &[u8], revision: Revision) -> bool {
    revision_of(key).is_some_and(|own| own < revision)
}

/// Returns true for a row that a compaction may drop. One that owns a value row must stay until
/// both are deleted together.
pub(crate) fn is_garbage(key: &[u8], gc_revision: Revision) -> bool {
    is_below(key, gc_revision) && !owns_value(key)
}

/// Returns the start of the index keys in the bucket that contains `revision`.
pub(super) fn index_prefix(revision: Revision) -> [u8; INDEX_PREFIX_BYTES] {
    let mut prefix = [REVISION_INDEX; INDEX_PREFIX_BYTES];
    prefix[1..].copy_from_slice(&(revision.0 / BUCKET_REVISIONS).to_be_bytes());
    prefix
}

/// Returns the key of the index entry for an undo row at `revision`.
pub(crate) fn index_key(undo_key: &[u8], revision: Revision) -> Bytes {
    let is_in_run = undo_key.last().is_some_and(|kind| kind & IN_RUN != 0);
    match order_of(undo_key).filter(|_| is_in_run) {
        Some((_, position)) => [&run_prefix(revision, position), undo_key].concat().into(),
        None => [&index_prefix(revision), undo_key].concat().into(),
    }
}

/// Reverses [`index_key`].
pub(crate) fn indexed_undo_key(index_key: &[u8]) -> Option<&[u8]> {
    match index_key.get(INDEX_PREFIX_BYTES..)? {
        [RUNS, rest @ ..] => rest.get(size_of::<u64>() + size_of::<u32>()..),
        undo_key => Some(undo_key),
    }
}

/// Returns an interval that contains all index entries from revision `first` to `last`, inclusive.
pub(crate) fn index_interval(first: Revision, last: Revision) -> Interval {
    Interval {
        start: Bytes::copy_from_slice(&index_prefix(first)),
        end: run_end(last, u32::MAX).into(),
    }
}

/// Returns the start of the index keys of a run.
pub(super) fn run_prefix(revision: Revision, position: u32) -> Vec<u8> {
    let bucket = index_prefix(revision);
    let revision = revision.0.to_be_bytes();
    [&bucket[..], &[RUNS], &revision, &position.to_be_bytes()].concat()
}

/// Returns a key between the index keys of a run and those of the next.
pub(super) fn run_end(revision: Revision, position: u32) -> Vec<u8> {
    [&run_prefix(revision, position)[..], &[u8::MAX]].concat()
}

/// Returns the interval of the index entries for `span` in the bucket that contains `revision`,
/// without those in runs.
pub(super) fn index_entries(span: &Span, revision: Revision) -> Interval {
    keys::undo_rows(span).prefixed(&index_prefix(revision))
}

/// Returns the size sample of an undo row, if it has one. As in FoundationDB's byte sample, the
/// probability is proportional to the size, so the weights add up to an estimate of all rows.
pub(crate) fn size_sample(undo_key: &[u8], value: &Bytes) -> Option<(Bytes, Bytes)> {
    let owned = owned_value(undo_key, value).map_or(0, |(key, len)| key.len() + len);
    let rows = if is_creation(undo_key) { 1 } else { 2 };
    let bytes = (rows * undo_key.len() + INDEX_PREFIX_BYTES + value.len() + owned) as u64;
    (xxh3_64(undo_key) % SAMPLE_BYTES < bytes).then(|| {
        let key = [&[SIZE_SAMPLE], undo_key].concat();
        (key.into(), encode_u64(bytes.max(SAMPLE_BYTES)))
    })
}

/// Encodes the weight of a size sample, or the GC revision.
pub(crate) fn encode_u64(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_le_bytes())
}

/// Reverses [`encode_u64`]. `object` names the value in the error.
pub(crate) fn decode_u64(stored: &[u8], object: &'static str) -> Result<u64, Corruption> {
    let number = stored.try_into().map(u64::from_le_bytes);
    number.map_err(|_| Corruption::new(object, "not 8 bytes long"))
}
