//! Estimates the size of the retained history from its size samples.
//!
//! Reading all history would be too slow. So a few changes, chosen by hash and size, also write a
//! *size sample*, whose *weight* is the bytes of history that it represents. The sum of the weights
//! estimates the total.
//!
//! A sample's key is a tag byte followed by the key of the change's *undo row*, which names the
//! user key and the revision. History below the *GC revision* can no longer be read, but its
//! samples remain until a compaction drops them, so they are skipped.

use std::collections::BTreeMap;

use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::format::{self, UndoKey};
use crate::storage::engine::{EngineSnapshot, Error};
use crate::storage::keys;

/// The uncompressed size of the history from the GC revision on, in bytes.
#[derive(Default)]
pub(crate) struct HistorySize {
    /// The size of each measured span.
    pub(crate) by_span: Vec<u64>,
    /// The samples and their weights, in revision order.
    pub(crate) by_revision: Vec<(Revision, u64)>,
}

impl HistorySize {
    /// Measures the sorted, disjoint `spans`. Blocks.
    pub(crate) fn measure(view: &EngineSnapshot, spans: &[Span]) -> Result<Self, Error> {
        let mut by_span = vec![0; spans.len()];
        let mut by_revision = Vec::new();
        for row in view.rows(&keys::size_samples(&Span::everything())) {
            let (key, weight) = row?;
            if format::is_below(&key, view.gc_revision()) {
                continue;
            }

            let UndoKey { key, revision, .. } = UndoKey::decode(&key[1..])?;
            if let Some(index) = spans
                .partition_point(|span| span.start() <= key.as_bytes())
                .checked_sub(1)
                && spans[index].contains(key.as_bytes())
            {
                let bytes = format::decode_u64(&weight, "size sample")?;
                by_span[index] += bytes;
                by_revision.push((revision, bytes));
            }
        }
        by_revision.sort_unstable();
        Ok(Self {
            by_span,
            by_revision,
        })
    }

    /// Returns the sampled keys of `span`, with the bytes of history that each stands for. Blocks.
    pub(crate) fn by_key(view: &EngineSnapshot, span: &Span) -> Result<BTreeMap<Key, u64>, Error> {
        let mut sizes = BTreeMap::new();
        for row in view.rows(&keys::size_samples(span)) {
            let (key, weight) = row?;
            if !format::is_below(&key, view.gc_revision()) {
                let size = sizes.entry(UndoKey::decode(&key[1..])?.key).or_default();
                *size += format::decode_u64(&weight, "size sample")?;
            }
        }
        Ok(sizes)
    }

    /// Returns the size of all spans.
    pub(crate) fn total(&self) -> u64 {
        self.by_span.iter().sum()
    }

    /// Returns the oldest revision from which the history takes at most `bytes`.
    pub(crate) fn oldest_within(&self, bytes: u64) -> Revision {
        let mut newer = 0;
        let excess = self.by_revision.iter().rfind(|(_, weight)| {
            newer += weight;
            newer > bytes
        });
        excess.map_or(Revision::ZERO, |(revision, _)| revision.next())
    }
}
