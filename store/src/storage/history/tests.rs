//! Tests of history on a real engine, against a model that keeps every change.
//!
//! The terms are those of the parent module (`docs/internals/history.md`):
//!
//! * A *record* is a key's newest version, and an *undo row* has the record that a change replaced.
//!   A value of 1 KiB or more is in a separate *value row*.
//! * The *revision index* lists the changes in *buckets* of 1,024 revisions.
//! * A change's *position* is the index of its action in its transaction.
//! * A *run* is 64 or more deletes in one batch with the same revision and position. The index
//!   stores it apart from the rest of its bucket.
//! * History below the *GC revision* may be dropped.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use holdfast_common::proto::feed::{FeedChange, FeedCursor, Projection};
use holdfast_common::proto::history::{Change, ChangeKind, HistoryRequest};
use holdfast_common::proto::kv::{Record, TargetRange};
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;
use holdfast_lsm::ReclaimMode;
use holdfast_lsm::SEEK_COST;
use rand::prelude::*;
use tempfile::TempDir;

use super::recent_deletes::RecentDeletes;
use super::*;
use crate::storage::disk_budget::Limits;
use crate::storage::engine::{Engine, EngineSnapshot, IngestRequest, Options, ValueReader};
use crate::storage::keys;
use crate::storage::record;

const PREVIOUS: Projection = Projection {
    keys_only: false,
    previous: true,
};

/// An engine and all changes that were written to it.
struct Model {
    engine: Engine,
    changes: BTreeMap<(Revision, Key), Change>,
    dir: TempDir,
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

fn between(after: u64, through: u64) -> Range<FeedCursor> {
    FeedCursor::after(Revision(after))..FeedCursor::after(Revision(through))
}

impl Model {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        Self {
            engine,
            changes: BTreeMap::new(),
            dir,
        }
    }

    /// Writes one change to the engine, as apply would, and to the model. Deleting an absent key
    /// changes neither.
    fn write(&mut self, name: &str, revision: u64, kind: UndoKind, value: &[u8]) {
        let key = key(name);
        let row = keys::record(name.as_bytes());
        let revision = Revision(revision);
        let previous = self.engine.get(&row).unwrap();
        let mut batch = WriteBatch::default();
        let previous = previous.map(|stored| StoredRecord::decode(stored).unwrap());

        // Positions decrease, so that the order within a revision is not the order of writing.
        let position = u32::MAX - self.changes.len() as u32;
        record_change(
            &mut batch,
            &key,
            revision,
            position,
            kind,
            previous.as_ref(),
        );
        let stored = StoredRecord::created_at(revision.0, value);
        if let (UndoKind::Put, Some(value_key)) = (kind, stored.value_key(key.as_bytes())) {
            batch.put(value_key, Bytes::copy_from_slice(value));
        }
        let stored = stored.into_bytes();
        let kind = match kind {
            UndoKind::Put => ChangeKind::Put(record::decode(&stored).unwrap()),
            _ if previous.is_none() => return,
            UndoKind::Delete => ChangeKind::Deleted,
            UndoKind::Expire => ChangeKind::Expired,
        };
        match kind {
            ChangeKind::Put(_) => batch.put(row, stored),
            _ => batch.delete(row),
        }
        self.engine.write(batch);
        let previous = previous.map(|stored| {
            stored
                .load(key.as_bytes(), |row| self.engine.get(row))
                .unwrap()
        });
        self.changes.insert(
            (revision, key.clone()),
            Change {
                key,
                revision,
                position,
                kind,
                previous,
            },
        );
    }

    /// Records deletes in one batch, like a chunk of a span delete. Writes only their history.
    fn delete_chunk(&mut self, numbers: impl Iterator<Item = u32>, revision: u64, position: u32) {
        let mut batch = WriteBatch::default();
        let revision = Revision(revision);
        for key in numbers.map(|n| key(&format!("{n:03}"))) {
            record_change(&mut batch, &key, revision, position, UndoKind::Delete, None);
            let change = Change {
                key: key.clone(),
                revision,
                position,
                kind: ChangeKind::Deleted,
                previous: None,
            };
            self.changes.insert((revision, key), change);
        }
        mark_runs(&mut batch);
        self.engine.write(batch);
    }

    async fn view(&self) -> EngineSnapshot {
        self.engine.snapshot().await.unwrap()
    }

    async fn collect_garbage(&self, below: u64) {
        self.engine
            .advance_gc_revision(Revision(below))
            .await
            .unwrap();
        assert!(self.engine.collect_values().await.unwrap());
        assert!(self.engine.reclaim_space(ReclaimMode::Manual).await);
    }

    async fn value_rows(&self) -> usize {
        let all = keys::value_rows(&Span::everything());
        self.view().await.rows(&all).count()
    }

    fn records_at(&self, revision: Revision) -> BTreeMap<Bytes, Record> {
        let mut records = BTreeMap::new();
        for change in self
            .changes
            .values()
            .filter(|change| change.revision <= revision)
        {
            match &change.kind {
                ChangeKind::Put(record) => {
                    records.insert(change.key.as_bytes().clone(), record.clone())
                }
                _ => records.remove(change.key.as_bytes()),
            };
        }
        records
    }

    /// Checks scans at `revision` in both directions, with and without the list of recently deleted
    /// keys.
    fn check_scans(&self, view: &EngineSnapshot, span: &Span, revision: Revision) {
        let mut expected = Vec::from_iter(self.records_at(revision));
        expected.retain(|(key, _)| span.contains(key));
        for reverse in [false, true] {
            let listed = self.engine.recent_deletes().after(revision, span).unwrap();
            for deleted in [DeletedKeys::Listed(listed), DeletedKeys::Unknown] {
                let rows = RevisionCursor::new(view, span, reverse, revision, deleted).unwrap();
                let mut values = ValueReader::new(view.clone(), span, reverse);
                let rows = rows.map(Result::unwrap).filter_map(|row| {
                    let stored = StoredRecord::decode(row.value?).unwrap();
                    let record = stored.load(&row.key, |key| values.get(key)).unwrap();
                    Some((row.key, record))
                });
                assert_eq!(Vec::from_iter(rows), expected, "{span} at {revision}");
            }
            expected.reverse();
        }
    }

    /// Checks each page of the changes between two revisions. Returns the number of pages.
    fn check_changes(
        &self,
        view: &EngineSnapshot,
        span: &Span,
        after: Revision,
        through: Revision,
        max_bytes: usize,
    ) -> usize {
        let mut unread = between(after.0, through.0);
        let mut pages = 0;
        while !unread.is_empty() {
            let page = changes(view, span, unread.clone(), max_bytes, PREVIOUS).unwrap();
            assert!(unread.start < page.end && page.end <= unread.end);
            let sizes = page.changes.iter().map(|item| item.change.size());
            assert!(sizes.rev().skip(1).sum::<usize>() <= max_bytes);

            let covered = unread.start..page.end;
            let mut expected: Vec<_> = self
                .changes
                .values()
                .filter(|it| span.contains(it.key.as_bytes()) && covered.contains(&it.cursor()))
                .map(|change| FeedChange::new(change.clone(), PREVIOUS))
                .collect();
            expected.sort_by_key(|item| item.change.cursor());
            assert_eq!(page.changes, expected, "{span} in {covered:?}");
            (unread.start, pages) = (covered.end, pages + 1);
        }
        pages
    }

    /// Checks a read of `key` at `compact`, and its history from that version up to `through`.
    fn check_key(&self, view: &EngineSnapshot, key: Key, compact: Revision, through: Revision) {
        let oldest = self.records_at(compact).remove(key.as_bytes());
        assert_eq!(
            record_at(view, key.as_bytes(), compact, false).unwrap(),
            oldest
        );
        let revisions = oldest.map_or(compact, |record| record.revision)..=through;
        let all = self.changes.values().rev().cloned();
        let expected: Vec<_> = all
            .filter(|change| change.key == key && revisions.contains(&change.revision))
            .map(|change| Change {
                // A put is read from its record, which has no position.
                position: change.position * u32::from(!matches!(change.kind, ChangeKind::Put(_))),
                previous: None,
                ..change
            })
            .collect();
        let target = TargetRange {
            range: RangeId(1),
            bounds: 1,
        };
        let mut request = HistoryRequest {
            target,
            key,
            through,
            compact,
            limit: 2,
            max_bytes: 1 << 20,
        };
        let mut found = Vec::new();
        loop {
            let page = key_history(view, &request).unwrap();
            assert!(page.changes.len() <= 2);
            found.extend(page.changes);
            let Some(resume) = page.resume else { break };
            assert!(resume < request.through);
            request.through = resume;
        }
        assert_eq!(found, expected);
    }
}

#[tokio::test]
async fn reads_match_the_model() {
    use UndoKind::{Delete, Expire, Put};
    const KEYS: [&str; 8] = ["\0", "\0\0", "a", "a\0", "a\0\x01", "a\x01", "b", "c"];
    for seed in 0..4 {
        let mut model = Model::new();
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut revision = 1;
        let mut readable = vec![1];
        for round in 0..4 {
            let mut writes = Vec::new();
            for _ in 0..80 {
                // The steps include one to the start of the next bucket, and one over many empty
                // buckets.
                revision += [1, 1, 1, 2, 300, 1024 - revision % 1024, 1 << 40]
                    .choose(rng)
                    .unwrap();
                readable.extend([revision - 1, revision]);
                let count = rng.random_range(1..4);
                writes.extend(
                    KEYS.choose_multiple(rng, count)
                        .map(|name| (*name, revision)),
                );
            }
            if round % 2 == 1 {
                // A cross-range transaction writes its locked keys late, so changes are in revision
                // order only for each key. Imitate that.
                writes.sort_unstable();
            }
            for (name, revision) in writes {
                let kind = *[Put, Put, Put, Delete, Expire].choose(rng).unwrap();
                model.write(
                    name,
                    revision,
                    kind,
                    &vec![rng.random(); *[0, 2, 1_100].choose(rng).unwrap()],
                );
            }
            if round == 2 {
                // Drop the history of the first 100 revisions that have changes.
                readable.drain(..201);
                model.collect_garbage(readable[0]).await;
            }
            let view = model.view().await;
            let before_gc = Revision(readable[0] - 1);
            model.check_changes(
                &view,
                &Span::everything(),
                before_gc,
                Revision::MAX,
                1 << 20,
            );
            for _ in 0..30 {
                let [start, end] = [(); 2].map(|()| *KEYS.choose(rng).unwrap());
                let span = Span::new(start, end).or(Span::new(end, "")).unwrap();
                let [a, b] = [(); 2].map(|()| Revision(*readable.choose(rng).unwrap()));
                model.check_scans(&view, &span, a);
                model.check_changes(&view, &span, a.min(b), a.max(b), rng.random_range(0..3_000));
                model.check_key(&view, key(start), a.min(b), a.max(b));
            }
        }
    }
}

#[tokio::test]
async fn gc_is_durable_and_keeps_rows_at_its_revision() {
    let mut model = Model::new();
    let all = Span::everything();
    for revision in 1..=5 {
        model.write("a", revision, UndoKind::Put, &vec![7; 200_000]);
    }
    let earlier = model.view().await;
    model.collect_garbage(5).await;
    model.collect_garbage(2).await;
    model.check_scans(&earlier, &all, Revision(1));
    drop(earlier);
    model.engine.close().await;
    model.engine = Engine::open(model.dir.path(), Options::default()).unwrap();
    assert!(model.engine.reclaim_space(ReclaimMode::Manual).await);

    let view = model.view().await;
    for tag in [keys::UNDO, keys::SIZE_SAMPLE, keys::REVISION_INDEX] {
        assert_eq!(view.rows(&keys::Interval::of_tag(tag)).count(), 1);
    }
    model.check_changes(&view, &all, Revision(4), Revision(9), 1);
    assert!(
        record_at(&view, b"a", Revision(4), false)
            .unwrap()
            .is_some()
    );
    for error in [
        record_at(&view, b"a", Revision(3), false).err(),
        changes(&view, &all, between(3, 9), 1, PREVIOUS).err(),
        RevisionCursor::new(&view, &all, false, Revision(4), DeletedKeys::Unknown).err(),
    ] {
        assert!(
            matches!(error, Some(ReadError::Compacted(Revision(5)))),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn large_value_is_stored_once_and_apart_from_its_record() {
    let mut model = Model::new();
    let all = Span::everything();
    for revision in 1..=100 {
        // One key has too many versions for the value reader to skip.
        let number = if revision < 60 { revision } else { 30 };
        model.write(
            &format!("{number:02}"),
            revision,
            UndoKind::Put,
            &[revision as u8; 4_000],
        );
    }
    let view = model.view().await;
    let bytes = |rows| {
        view.rows(&rows)
            .map(|row| row.unwrap().1.len())
            .sum::<usize>()
    };
    assert_eq!(bytes(keys::value_rows(&all)), 400_000);
    assert!(bytes(keys::records(&all)) + bytes(keys::undo_rows(&all)) < 4_000);
    for revision in [40, 80, 100] {
        model.check_scans(&view, &all, Revision(revision));
    }
}

#[tokio::test]
async fn value_is_deleted_once_its_replacement_is_below_the_gc_revision() {
    let mut model = Model::new();
    let all = Span::everything();
    for (name, revision) in [("a", 1), ("b", 2), ("c", 3), ("a", 4), ("b", 9_000)] {
        model.write(name, revision, UndoKind::Put, &[revision as u8; 2_000]);
    }
    model.collect_garbage(9_000).await;
    assert_eq!(model.value_rows().await, 4);
    model.check_changes(
        &model.view().await,
        &all,
        Revision(8_999),
        Revision(9_000),
        1,
    );

    // A replica that catches up applies changes below the GC revision.
    model.write("c", 5, UndoKind::Delete, b"");
    let late = model.view().await;
    model.collect_garbage(9_000).await;
    assert_eq!(model.value_rows().await, 3);

    // A Raft snapshot can contain such changes too.
    let request = IngestRequest {
        intervals: keys::SPAN_INTERVALS.map(|rows| rows(&all)).into(),
        rows: Box::new(
            (keys::RECORD..=keys::REVISION_INDEX)
                .flat_map(move |tag| late.rows(&keys::Interval::of_tag(tag))),
        ),
    };
    model.engine.ingest(request).await.unwrap();
    assert_eq!(model.value_rows().await, 4);
    model.collect_garbage(9_000).await;
    assert_eq!(model.value_rows().await, 3);
    model.check_scans(&model.view().await, &all, Revision(9_000));
}

#[tokio::test]
async fn deletion_of_values_stops_at_its_budget_and_resumes() {
    let mut model = Model::new();
    for revision in 1..=4_500 {
        model.write("a", revision, UndoKind::Put, &[7; 1_024]);
    }
    let engine = &model.engine;
    engine.advance_gc_revision(Revision(4_501)).await.unwrap();
    let limits = Limits {
        puts: 1 << 30,
        deletes: 1 << 30,
    };

    // Without free space, nothing is deleted. With little, each call deletes one page of about
    // 4,096 values, so it takes two calls until only the current value is left.
    for (free, is_done, rows) in [
        (0, false, 4_500..4_501),
        (1 << 29, false, 2..4_500),
        (1 << 29, true, 1..2),
    ] {
        engine.disk_budget().update(free, limits, Duration::ZERO);
        assert_eq!(engine.collect_values().await.unwrap(), is_done);
        assert!(rows.contains(&model.value_rows().await));
    }
}

#[tokio::test]
async fn scan_seeks_past_the_versions_of_a_hot_key() {
    let mut model = Model::new();
    let all = Span::everything();
    for revision in 1..3_000 {
        model.write("hot", revision, UndoKind::Put, b"v");
    }
    let view = model.view().await;
    for reverse in [false, true] {
        let rows = RevisionCursor::new(&view, &all, reverse, Revision(1_500), DeletedKeys::Unknown);
        assert!(rows.unwrap().map(|row| row.unwrap().cost).sum::<usize>() < 6 * SEEK_COST);
    }
}

/// A call stops after about 1,024 buckets. Here, one bucket has many large keys and 1,099 others
/// have one change each, so the changes take two pages.
#[tokio::test]
async fn change_list_is_complete_beyond_its_work_limits() {
    let mut model = Model::new();
    let all = Span::everything();
    for n in 0..600 {
        model.write(
            &format!("{:04000}", n * 7 % 600),
            1 + n / 3,
            UndoKind::Put,
            b"",
        );
    }
    for n in 1..1_100 {
        model.write("sparse", n << 20, UndoKind::Put, b"");
    }
    let view = model.view().await;
    assert_eq!(
        model.check_changes(&view, &all, Revision::ZERO, Revision::MAX, usize::MAX),
        2
    );
}

#[tokio::test]
async fn runs_are_merged_with_the_other_changes() {
    let mut model = Model::new();
    let all = Span::everything();
    model.delete_chunk(0..100, 5, 2);
    model.delete_chunk(100..110, 5, 2);
    model.delete_chunk(110..200, 5, 2);
    model.delete_chunk(200..201, 5, 1);
    model.delete_chunk(300..400, 5, 0);
    model.delete_chunk(150..151, 6, 0);
    model.delete_chunk(0..100, 5_000, 0);
    let view = model.view().await;
    for span in [all.clone(), Span::prefix("1"), Span::single(&key("150"))] {
        for (after, through, max_bytes) in [(0, 5_000, 0), (4, 5, 3_000), (5, 9_000, 1 << 20)] {
            model.check_changes(&view, &span, Revision(after), Revision(through), max_bytes);
        }
    }

    // The first bucket has 12 ordinary entries, and runs of 100 and 190. Readers of other revisions
    // visit only the ordinary entries, but a Raft snapshot has all three intervals.
    let intervals = bucket_intervals(&view, &all, Revision(1_023));
    let entries = intervals.map(|interval| view.rows(&interval.unwrap()).count());
    assert_eq!(Vec::from_iter(entries), [12, 100, 190]);
}

#[tokio::test]
async fn page_inside_a_run_reads_only_the_entries_of_its_keys() {
    let mut model = Model::new();
    let all = Span::everything();
    model.delete_chunk(0..100, 5, 0);

    // A read fails if it visits one of these entries, whose kinds are invalid.
    let mut batch = WriteBatch::default();
    for name in [b"010", b"090"] {
        for kind in [0, format::IN_RUN] {
            let mut undo_key =
                format::undo_key(name, Revision(5), 0, UndoKind::Delete, None).to_vec();
            *undo_key.last_mut().unwrap() = kind;
            batch.put(format::index_key(&undo_key, Revision(5)), Bytes::new());
        }
    }
    model.engine.write(batch);

    let view = model.view().await;
    let mut interval = between(4, 9);
    assert!(changes(&view, &all, interval.clone(), 1 << 20, PREVIOUS).is_err());
    interval.start.key = "050".into();
    assert!(changes(&view, &all, interval, 3_000, PREVIOUS).is_ok());
}

/// On an almost full disk, a delete discards the previous record instead of keeping it as history.
/// That happens to `b` here, but not to `a`.
#[tokio::test]
async fn discarded_value_fails_only_the_reads_that_need_it() {
    let mut model = Model::new();
    let all = Span::everything();
    for (name, deleted) in [("a", 2), ("b", 3)] {
        model.engine.set_discards_records(name == "b");
        model.write(name, 1, UndoKind::Put, &[7; 1_000]);
        model.write(name, deleted, UndoKind::Delete, b"");
        model.engine.persist().await.unwrap();
    }
    let view = model.view().await;
    model.check_scans(&view, &Span::prefix("a"), Revision(1));
    model.check_scans(&view, &all, Revision(3));
    assert!(changes(&view, &all, between(2, 3), 1, Projection::default()).is_ok());
    let scan = RevisionCursor::new(&view, &all, false, Revision(1), DeletedKeys::Unknown);
    for error in [
        record_at(&view, b"b", Revision(2), false).err(),
        changes(&view, &all, between(2, 3), 1, PREVIOUS).err(),
        scan.unwrap().find_map(Result::err),
    ] {
        assert!(matches!(error, Some(ReadError::Compacted(_))), "{error:?}");
    }
}

#[tokio::test]
async fn samples_estimate_the_retained_bytes_of_each_span() {
    let mut model = Model::new();
    for revision in 1..=2_000 {
        model.write("b", revision, UndoKind::Put, &[7; 10_000]);
    }
    for (gc_revision, expected) in [(0, 20_000_000), (1_000, 10_000_000), (2_001, 0)] {
        model
            .engine
            .advance_gc_revision(Revision(gc_revision))
            .await
            .unwrap();
        let sizes = HistorySize::measure(&model.view().await, &["a", "b"].map(Span::prefix))
            .unwrap()
            .by_span;
        assert!(
            sizes[0] == 0 && sizes[1].abs_diff(expected) <= expected / 4,
            "{sizes:?}"
        );
    }
}

#[test]
fn recent_deletes_do_not_cover_evicted_revisions() {
    let mut deletes = RecentDeletes::default();
    let all = Span::everything();
    for revision in 1..=1_000 {
        deletes.push(vec![7; 4_000].into(), Revision(revision));
    }
    assert_eq!(deletes.after(Revision(500), &all), None);
    assert_eq!(deletes.after(Revision(990), &all).unwrap().len(), 10);
}

/// Destroying a replica, or replacing it with a snapshot, leaves the index entries of creations.
#[tokio::test]
async fn stale_index_entry_of_a_creation_is_skipped() {
    let mut model = Model::new();
    model.write("a", 5, UndoKind::Put, b"1");
    model.write("b", 6, UndoKind::Put, b"1");
    let mut batch = WriteBatch::default();
    batch.delete(keys::record(b"a"));
    model.engine.write(batch);

    let page = changes(
        &model.view().await,
        &Span::everything(),
        between(0, 9),
        1 << 20,
        PREVIOUS,
    );
    assert_eq!(page.map(|page| page.changes.len()).ok(), Some(1));
}
