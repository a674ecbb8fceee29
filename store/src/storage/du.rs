//! Measures a span by [child prefix](holdfast_common::types::du), for `holdfast kv du`. A *child*
//! is a longer prefix that ends at the next separator, such as `a/b/` under the *parent* `a/`.
//!
//! It reads a bounded number of blocks, and none of the *value rows* in which large values are
//! stored apart from their records. No row outside the span is counted, because the client may lack
//! the right to read it.
//!
//! The span is divided into *parts* at the bounds of its SST blocks. If there are more parts than
//! the request's budget of blocks, only a sample of them is read, and the result is extrapolated.

use bytes::Bytes;
use holdfast_common::proto::kv::DuRequest;
use holdfast_common::types::du::{self, Breakdown, Parent, Tally, Usage};
use holdfast_common::types::key::Span;
use holdfast_lsm::BlockBounds;

use super::engine::{Cursor, EngineSnapshot, Error};
use super::keys::{self, Interval};
use super::record::StoredRecord;

/// Rows from which the size of a record's metadata is estimated.
const METADATA_SAMPLES: usize = 256;

/// Measures the requested span, given the block bounds of its records. Performs blocking I/O.
pub(crate) fn measure(
    view: &EngineSnapshot,
    request: &DuRequest,
    parent: &Parent,
    bounds: &BlockBounds,
) -> Result<Breakdown, Error> {
    let parts = parts(&request.span, bounds);

    // A part has about `stride` blocks, so this is the number of parts that may be read.
    let budget = (request.blocks as usize).min(du::MAX_BLOCKS) / bounds.stride;
    let required = if parts.len() > budget {
        parts_with_value_rows(view, &request.span, &parts, budget / 2)?
    } else {
        Vec::new()
    };

    let new_tally = || Tally::new(parent.clone(), request.limit);
    let mut tally = new_tally();
    for sample in du::choose_samples(parent, &parts, &required, budget) {
        let mut part = new_tally();
        for row in records(view, &sample.span) {
            if let Some((key, record)) = row? {
                let usage = Usage {
                    keys: 1,
                    bytes: (key.len() + record.value_len()) as u64,
                    estimated: false,
                };
                part.add(&key, usage);
            }
        }
        tally.extrapolate(&sample, part.finish());
    }
    Ok(tally.finish())
}

/// Estimates the children that fill whole parts, assuming that each part has an equal share of
/// `total`. Reads nothing. Parts that hold several children are skipped, so the result's `other`,
/// the usage outside the listed children, is too low.
pub(crate) fn apportion(
    request: &DuRequest,
    parent: &Parent,
    bounds: &BlockBounds,
    total: Usage,
) -> Breakdown {
    let parts = parts(&request.span, bounds);
    let share = Usage {
        keys: total.keys.div_ceil(parts.len() as u64),
        bytes: total.bytes / parts.len() as u64,
        estimated: true,
    };
    let mut tally = Tally::new(parent.clone(), request.limit);
    tally.mark_estimated(request.span.start());
    for part in &parts {
        if let Some(child) = parent.enclosing_child(part) {
            tally.add(&child, share);
        }
    }
    tally.mark_estimated(request.span.end());
    tally.finish()
}

/// Divides `span` at `bounds`.
fn parts(span: &Span, bounds: &BlockBounds) -> Vec<Span> {
    let mut parts = Vec::new();
    let mut rest = span.clone();
    for bound in bounds.keys.iter().filter_map(keys::user_key) {
        if let (Some(part), Some(after)) = (rest.before(&bound), rest.starting_at(&bound)) {
            parts.push(part);
            rest = after;
        }
    }
    parts.push(rest);
    parts
}

/// Estimates the usage of a whole range from its key count and size. That size includes each
/// record's metadata, so this subtracts the average of a sample. Performs blocking I/O.
pub(crate) fn from_statistics(
    view: &EngineSnapshot,
    range: &Span,
    keys: u64,
    size_bytes: u64,
) -> Result<Usage, Error> {
    let (mut sampled, mut metadata) = (0, 0);
    for row in records(view, range).take(METADATA_SAMPLES) {
        if let Some((key, record)) = row? {
            sampled += 1;
            metadata += (record.size(&key) - key.len() - record.value_len()) as u64;
        }
    }
    Ok(Usage {
        keys,
        bytes: size_bytes.saturating_sub(keys.saturating_mul(metadata) / sampled.max(1)),
        estimated: true,
    })
}

/// Returns the records of a span with their user keys, and `None` for each deleted key.
fn records(
    view: &EngineSnapshot,
    span: &Span,
) -> impl Iterator<Item = Result<Option<(Bytes, StoredRecord)>, Error>> + use<> {
    Cursor::new(view, keys::records(span), false).map(|row| {
        let row = row?;
        let record = row.value.map(StoredRecord::decode).transpose()?;
        Ok(keys::user_key(&row.key).zip(record))
    })
}

/// Returns the positions of the parts with large values, or none if there are over `max`. A few
/// such parts can hold most of the bytes, and a sample would miss them.
fn parts_with_value_rows(
    view: &EngineSnapshot,
    span: &Span,
    parts: &[Span],
    max: usize,
) -> Result<Vec<usize>, Error> {
    let mut found = Vec::new();
    let mut next = 0;
    while let Some(part) = parts.get(next) {
        // Seek to the next value row, record its part, and continue after that part.
        let rest = Interval {
            start: keys::value_rows(part).start,
            end: keys::value_rows(span).end,
        };
        let Some(row) = view.keys(&rest).next().transpose()? else {
            break;
        };
        if found.len() == max {
            return Ok(Vec::new());
        }
        next += parts[next..].partition_point(|part| keys::value_rows(part).end <= row);
        found.push(next);
        next += 1;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::TargetRange;
    use holdfast_common::types::ids::RangeId;

    use super::*;
    use crate::storage::engine::{Engine, Options, WriteBatch};

    fn put(batch: &mut WriteBatch, key: &str, value_len: usize) {
        let record = StoredRecord::created_at(1, &vec![0; value_len]);
        if let Some(row) = record.value_key(key.as_bytes()) {
            batch.put(row, Bytes::from(vec![0; value_len]));
        }
        batch.put(keys::record(key.as_bytes()), record.disk_form());
    }

    fn request(prefix: &'static str, blocks: u32) -> DuRequest {
        DuRequest {
            target: TargetRange {
                range: RangeId(1),
                bounds: 1,
            },
            revision: Default::default(),
            span: Span::prefix(prefix),
            prefix: prefix.into(),
            limit: 3,
            blocks,
        }
    }

    fn du(view: &EngineSnapshot, prefix: &'static str, blocks: u32) -> Breakdown {
        let request = request(prefix, blocks);
        let bounds = view.block_bounds(&keys::records(&request.span), 1).unwrap();
        let parent = Parent::new(prefix);
        let mut tally = Tally::new(parent.clone(), request.limit);
        tally.merge(measure(view, &request, &parent, &bounds).unwrap());
        tally.largest()
    }

    #[tokio::test]
    async fn samples_find_many_keys_and_large_values_among_tiny_children() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        for n in 0..10_000 {
            put(&mut batch, &format!("t/{n:04}/k"), 192);
            put(&mut batch, &format!("t/7000x/{n:04}"), 188);
        }
        put(&mut batch, "t/3000x/k", (3 << 20) - 9);
        put(&mut batch, "u/secret", 4 << 20);
        engine.write(batch);
        let view = engine.snapshot().await.unwrap();

        let exact = du(&view, "t/", 1_024);
        assert_eq!(exact.children[0].1.bytes, 3 << 20);
        assert_eq!(exact.children[1].1.bytes, 2_000_000);
        let total = exact.total();
        assert_eq!((total.keys, total.estimated), (20_001, false));

        let sampled = du(&view, "t/", 16);
        assert_eq!(sampled.children[0].0, "t/3000x/");
        assert_eq!(sampled.children[0].1.bytes, 3 << 20);
        let (name, many) = &sampled.children[1];
        assert!(name == "t/7000x/" && many.estimated, "{sampled:?}");
        assert!(many.keys.abs_diff(10_000) < 500, "{sampled:?}");
        assert!(sampled.total().bytes.abs_diff(total.bytes) < total.bytes / 5);

        // The index alone finds the child with half of the keys.
        let request = request("t/", 16);
        let bounds = view.block_bounds(&keys::records(&request.span), 8).unwrap();
        let coarse = apportion(
            &request,
            &Parent::new(request.prefix.clone()),
            &bounds,
            total,
        );
        assert_eq!(coarse.children[0].0, "t/7000x/");
        assert!(coarse.total().keys.abs_diff(10_000) < 2_000, "{coarse:?}");

        // A record of the first version of a key has 10 bytes of metadata.
        let usage = from_statistics(&view, &Span::prefix("t/7000x/"), 10_000, 2_100_000);
        assert_eq!(usage.unwrap().bytes, 2_000_000);
    }
}
