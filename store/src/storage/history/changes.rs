//! Lists the changes to a span in revision order, through the revision index.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::feed::{FeedChange, Projection};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::format::{self, BUCKET_REVISIONS, INDEX_PREFIX_BYTES};
use super::read::{self, ReadError};
use crate::storage::corruption::Corruption;
use crate::storage::engine::{self, EngineSnapshot};
use crate::storage::{keys, record};

/// Maximum number of buckets that one call visits.
const MAX_BUCKETS: usize = 1024;

/// Maximum bytes of undo keys that are sorted at once, unless one revision has more.
const MAX_SORT_BYTES: usize = 1 << 20;

/// Returns the changes to `span` after revision `after`, in revision and key order, and the
/// revision through which the list is complete. If the list reaches `max_bytes` or a work limit,
/// that revision may be less than `through`, but it exceeds `after`. A revision is never divided:
/// its changes beyond `max_bytes` are returned without values. Blocks on I/O.
pub(crate) fn changes(
    view: &EngineSnapshot,
    span: &Span,
    mut after: Revision,
    through: Revision,
    max_bytes: usize,
    projection: Projection,
) -> Result<(Vec<FeedChange>, Revision), ReadError> {
    read::check_retained(view, after.next())?;

    let (mut changes, mut bytes) = (Vec::new(), 0);
    // Returns true if the list is full.
    let mut add = |undo_key: &[u8], value: Bytes| -> Result<bool, ReadError> {
        let mut change = read::read_change(view, undo_key)?;
        if projection.previous
            && let Some(stored) = read::previous(undo_key, value)?
        {
            change.previous = Some(read::detach(record::decode(&stored)?));
        }
        let size = change.size();
        let mut item = FeedChange::new(change, projection);
        if bytes > max_bytes {
            item.omit_values();
        }
        bytes += size;
        changes.push(item);
        Ok(bytes >= max_bytes)
    };

    if *span.end() == keys::successor(span.start()) {
        // The undo rows of a single key are already in revision order.
        for row in view.rows(&format::versions(span.start(), after.next(), through)) {
            let (undo_key, value) = row?;
            if add(&undo_key, value)? {
                return Ok((changes, row_revision(&undo_key)?));
            }
        }
        return Ok((changes, through));
    }

    // Index entries are in key order within a bucket, so each bucket is sorted by revision.
    for _ in 0..MAX_BUCKETS {
        let Some(mut last) = next_bucket(view, after, through)? else {
            return Ok((changes, through));
        };
        for (revision, undo_keys) in sort_bucket(view, span, after, &mut last)? {
            let mut is_full = false;
            for undo_key in undo_keys {
                // An ingestion leaves the index entries of the undo rows that it removes.
                if let Some(value) = view.get(&undo_key)? {
                    is_full = add(&undo_key, value)?;
                }
            }

            // Stop only between revisions, because the caller resumes after a whole revision.
            if is_full {
                return Ok((changes, revision));
            }
        }
        after = last;
    }
    Ok((changes, after))
}

/// Finds the first bucket that may have entries after `after` and up to `through`. Returns its last
/// revision, or `through` if that is less. One seek skips a gap of any size. Blocks.
pub(crate) fn next_bucket(
    view: &EngineSnapshot,
    after: Revision,
    through: Revision,
) -> Result<Option<Revision>, engine::Error> {
    if after >= through {
        return Ok(None);
    }
    let end = format::index_entries(&Span::everything(), through).end;
    let Some(entry) = view.range(&format::index_prefix(after.next()), &end).next() else {
        return Ok(None);
    };
    let found = row_revision(&entry?.0)?.max(after.next());
    Ok(Some(
        Revision(found.0 | (BUCKET_REVISIONS - 1)).min(through),
    ))
}

/// Returns the undo keys of `span` in the bucket of `last`, for the revisions after `after` and up
/// to `last`. Lowers `last` if they exceed [`MAX_SORT_BYTES`].
fn sort_bucket(
    view: &EngineSnapshot,
    span: &Span,
    after: Revision,
    last: &mut Revision,
) -> Result<BTreeMap<Revision, Vec<Vec<u8>>>, engine::Error> {
    let (mut sorted, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
    for entry in view.rows(&format::index_entries(span, *last)) {
        let (key, _) = entry?;
        let (revision, undo_key) = (row_revision(&key)?, &key[INDEX_PREFIX_BYTES..]);
        if revision <= after || revision > *last {
            continue;
        }
        bytes += undo_key.len();
        sorted.entry(revision).or_default().push(undo_key.to_vec());
        while bytes > MAX_SORT_BYTES
            && sorted.len() > 1
            && let Some((highest, undo_keys)) = sorted.pop_last()
        {
            bytes -= undo_keys.iter().map(Vec::len).sum::<usize>();
            *last = highest.previous();
        }
    }
    Ok(sorted)
}

fn row_revision(key: &[u8]) -> Result<Revision, Corruption> {
    format::revision_of(key).ok_or_else(|| Corruption::truncated("history key"))
}
