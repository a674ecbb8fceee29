//! Copies the rows at one revision into chunks, with one stream for each of several ranges.
//!
//! A *chunk* is a data file with all entries between its first and last key. The scan saves its
//! progress in a *checkpoint*, which is the unfinished manifest. That needs only the list of
//! chunks: a resumed scan reads the keys between them, whatever the ranges are by then.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use holdfast_client::admin::key;
use holdfast_client::admin::range::Range;
use holdfast_client::{Scan, ScanItem};
use holdfast_common::types::key::Span;
use tokio::sync::Mutex;

use super::connection::Cluster;
use super::join::join;
use super::parallel::{cut, next_batch, spawn_request};
use super::source::Source;
use super::state::State;
use crate::error::{Error, Result};
use crate::format::{CHECKPOINT, Chunk, Entry, Manifest};
use crate::progress::Progress;
use crate::storage::Storage;
use crate::writer::ChunkBuffer;

/// Maximum number of spans that are read at once. Each buffers a chunk, and counts toward the
/// router's limit of 64 concurrent scans.
const STREAMS: usize = 8;

/// The scan of a full or differential backup.
pub(super) struct Scanner<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) source: &'a Source<'a>,
    pub(super) storage: &'a Storage,
    /// For a differential backup, the rows that need not be saved again.
    pub(super) saved: Option<State>,
    /// The manifest, with the chunks so far.
    pub(super) manifest: RefCell<Manifest>,
    /// Number of chunks in the last checkpoint that this scanner began to write.
    pub(super) checkpointed: Cell<usize>,
    /// Keeps an older checkpoint from replacing a newer one.
    pub(super) checkpoint_lock: Mutex<()>,
    pub(super) on_checkpoint: &'a dyn Fn(),
}

impl Scanner<'_> {
    /// Saves the keys that the manifest lacks, and returns it with its chunks in key order.
    pub(super) async fn run(self, rate_limit: u64) -> Result<Manifest> {
        let admin = self.cluster.admin.with_timeout(self.cluster.timeout);
        let (spans, rows) = plan(&admin.ranges(false).await?, &self.manifest.borrow());
        let progress = self.cluster.progress("scanning", rows, rate_limit);
        stream::iter(spans)
            .map(Ok)
            .try_for_each_concurrent(STREAMS, |span| self.copy(span, &progress))
            .await?;

        let mut manifest = self.manifest.into_inner();
        manifest.chunks.sort_by_key(|chunk| chunk.min_key.clone());
        Ok(manifest)
    }

    /// Saves the rows of `span`. A differential backup saves only those that differ from `saved`,
    /// and a delete for each saved key that no longer exists.
    async fn copy(&self, span: Span, progress: &Progress) -> Result {
        let revision = self.manifest.borrow().end.revision;
        let pair = |item: ScanItem| (item.key, item.record);
        let old = stream::iter(&self.saved).flat_map(|state| state.rows(span.clone()));
        let new = self.read(scan_of(&span).at(revision));
        let mut rows = pin!(join(old.map_ok(pair), new.map_ok(pair)));

        let mut buffer = ChunkBuffer::default();
        while let Some((key, old, new)) = rows.try_next().await? {
            let is_saved = old == new;
            let entry = match new {
                Some(record) => Entry::put(key, record),
                None => Entry::delete(key, revision),
            };
            let bytes = entry.size() as u64;
            if !is_saved && buffer.push(entry) {
                self.flush(&mut buffer).await?;
            }
            progress.advance(1, bytes).await;
        }
        self.flush(&mut buffer).await
    }

    /// Streams the rows of `scan`. Each batch is read in its own task, so that other threads do the
    /// parsing.
    fn read(&self, scan: Scan) -> impl Stream<Item = Result<ScanItem>> {
        let rows = self.cluster.client.scan(scan).fuse().boxed();
        let batches = stream::try_unfold(rows, |mut rows| {
            spawn_request(async move {
                let batch = next_batch(&mut rows).await?;
                Ok((!batch.is_empty()).then_some((batch, rows)))
            })
        });
        batches
            .map_ok(|batch| stream::iter(batch).map(Ok::<_, Error>))
            .try_flatten()
    }

    /// Writes the buffer as a chunk, and then a checkpoint if one is due.
    async fn flush(&self, buffer: &mut ChunkBuffer) -> Result {
        let sequence = self.manifest.borrow().sequence;
        let chunk = buffer.flush(self.storage, sequence).await?;

        // A checkpoint lists all chunks, so one per chunk would be too costly in a large backup.
        // Write one only when the list has grown by more than 1/64.
        let mut checkpoint = {
            let mut manifest = self.manifest.borrow_mut();
            manifest.chunks.extend(chunk);
            let previous = self.checkpointed.get();
            if manifest.chunks.len() <= previous + previous / 64 {
                return Ok(());
            }
            manifest.clone()
        };
        self.checkpointed.set(checkpoint.chunks.len());
        let _guard = self.checkpoint_lock.lock().await;

        // If the cluster's disks are rolled back to older copies, the chunks may have writes that
        // the cluster has lost. The *origin* is the evidence with which a resumed scan detects
        // that. It covers only the reads before this call, so the list of chunks was copied first.
        checkpoint.origin = Some(self.source.confirm_reads().await?);
        self.storage.write(CHECKPOINT, &checkpoint).await?;
        (self.on_checkpoint)();
        Ok(())
    }
}

/// Returns the spans that `manifest` lacks, split at the `ranges`, and an estimate of their rows.
fn plan(ranges: &[Range], manifest: &Manifest) -> (Vec<Span>, u64) {
    // The scope is the set of keys to back up. Cut a *hole* in it for each saved chunk, and an
    // empty hole, which only divides a span, at the start of each range.
    let parts = manifest.scope.spans();
    let saved = |chunk: &Chunk| {
        let end = Bytes::from([&chunk.max_key[..], &[0]].concat());
        (chunk.min_key.clone(), end)
    };
    let mut holes = Vec::from_iter(manifest.chunks.iter().map(saved));
    let mut rows = 0u64;
    for range in ranges {
        if let Some(span) = span_in_scope(range, &parts) {
            holes.push((span.start().clone(), span.start().clone()));
            rows = rows.saturating_add(range.keys);
        }
    }
    holes.sort();

    let spans = parts.into_iter().flat_map(|part| cut(part, &holes));
    (spans.collect(), rows.saturating_sub(manifest.rows()))
}

/// Returns the span of `range`, if it overlaps any of the `parts` of a scope.
pub(super) fn span_in_scope(range: &Range, parts: &[Span]) -> Option<Span> {
    let bounds = &range.span;
    let start = key::decode(bounds.start.as_deref()?, bounds.start_base64.as_deref()).ok()?;
    let end = key::decode(bounds.end.as_deref()?, bounds.end_base64.as_deref()).ok()?;
    let span = Span::new(start, end).ok()?;
    parts.iter().any(|it| it.overlaps(&span)).then_some(span)
}

pub(super) fn scan_of(span: &Span) -> Scan {
    let bound = |key: &Bytes| (!key.is_empty()).then(|| key.clone());
    Scan::all().bounds(bound(span.start()), bound(span.end()))
}
