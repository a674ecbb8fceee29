//! Tests of backup locations in memory. `tests/tests/cluster/backup.rs` covers `create`.
//!
//! A *location* holds the backups of one cluster (see `crate::format`). Each backup has a
//! *manifest*, numbered from 1, which names its data files (*chunks*). A full backup has all rows,
//! an incremental one (*increment*) has every change since the previous manifest, and a
//! differential one has the rows that differ from it. Full and differential backups come from a
//! *scan*, and the *checkpoint* is the manifest of an unfinished scan. A *snapshot* is a location
//! in one file.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use holdfast_client::{Record, ScanItem};
use holdfast_common::types::key::Span;
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::sync::{Barrier, Notify};
use tokio::time::Instant;

use self::Failure::{Corrupt, InvalidInput, PreconditionFailed};
use crate::catalog::{Catalog, RestorePoint, Target};
use crate::cluster::restore::{KeyCounts, for_each_batch};
use crate::cluster::source;
use crate::cluster::state::State;
use crate::error::{Error, Result};
use crate::format::{self, Entry, Kind, LATEST, Manifest, Metadata, Position, manifest_name};
use crate::inspect::Report;
use crate::progress::{Observer, Progress};
use crate::prune;
use crate::scope::Scope;
use crate::snapshot::SnapshotWriter;
use crate::storage::Storage;
use crate::writer::{CHUNK_BYTES, Writer};

/// An observer that ignores everything.
pub(crate) struct Silent;

impl Observer for Silent {
    fn note(&self, _: String) {}

    fn start_transfer(&self, _: &'static str, _: u64) -> Box<dyn FnMut(u64, u64)> {
        Box::new(|_, _| {})
    }

    fn start_presplit(&self, _: u64) -> Box<dyn FnMut(u64)> {
        Box::new(|_| {})
    }
}

/// An expected error, without its message.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
    Corrupt,
    InvalidInput,
    PreconditionFailed,
}

fn classify(error: Error) -> Failure {
    match error {
        Error::Corrupt(_) => Corrupt,
        Error::InvalidInput(_) => InvalidInput,
        Error::PreconditionFailed(_) => PreconditionFailed,
        other => panic!("unexpected error: {other}"),
    }
}

/// Revision N is current from second N on.
fn at(revision: u64) -> Position {
    Position {
        revision,
        time_ms: revision * 1_000,
    }
}

/// Returns the change at `revision`: to one of seven keys, and every third one a delete.
fn change(revision: u64) -> Entry {
    let key = Bytes::from(vec![0xff, (revision % 7) as u8]);
    if revision.is_multiple_of(3) {
        return Entry::delete(key, revision);
    }
    let record = Record {
        value: vec![0xfe; revision as usize % 4].into(),
        revision,
        create_revision: revision / 2,
        version: revision % 5,
        expires_ms: revision.checked_sub(20),
        lease: 20u64.checked_sub(revision),
    };
    Entry::put(key, record)
}

fn rows_at(revision: u64) -> Vec<(Bytes, Record)> {
    let rows: BTreeMap<_, _> = (1..=revision).map(change).map(Entry::into_row).collect();
    rows.into_iter()
        .filter_map(|(key, record)| Some((key, record?)))
        .collect()
}

/// Appends a backup with one chunk for each entry, and one lease whose ID is `end`.
async fn append(writer: &mut Writer, kind: Kind, end: u64) -> Result {
    let start = writer.latest.position.revision + 1;
    let metadata = Metadata {
        config: writer.write_documents(kind, &["true".to_owned()]).await?,
        leases: vec![
            writer
                .write_documents(kind, &[format!(r#"{{"id":"{end}","ttl":5}}"#)])
                .await?,
        ],
    };
    let mut manifest = writer.manifest(kind, at(end), metadata);
    manifest.timeline = (start..end).map(at).collect();
    let entries: Vec<_> = match kind {
        Kind::Full => rows_at(end)
            .into_iter()
            .map(|(key, record)| Entry::put(key, record))
            .collect(),
        _ => (start..=end).map(change).collect(),
    };
    for entry in entries {
        writer.push(entry).await?;
        writer.flush().await?;
    }
    writer.commit(manifest).await.map(drop)
}

/// Returns a location with manifests 1 to 6, of these kinds and end revisions. Most tests use it.
/// Revisions 21 to 24 cannot be restored, because a differential backup has only its end state.
async fn fill(store: impl ObjectStore) -> Result<Storage> {
    let storage = Storage::remote(store);
    for (kind, end) in [
        (Kind::Full, 10),
        (Kind::Incremental, 14),
        (Kind::Incremental, 20),
        (Kind::Differential, 25),
        (Kind::Full, 25),
        (Kind::Incremental, 30),
    ] {
        append(&mut open(&storage).await?, kind, end).await?;
    }
    Ok(storage)
}

async fn open(storage: &Storage) -> Result<Writer> {
    Writer::open(storage.clone(), "cluster", &Scope::default(), false).await
}

async fn resolve(storage: &Storage, target: Target) -> Result<RestorePoint> {
    let catalog = Catalog::load(storage.clone()).await?;
    catalog.resolve_verified(target).await
}

async fn revision(storage: &Storage, target: Target) -> Result<u64, Failure> {
    let point = resolve(storage, target).await;
    point.map(|point| point.revision).map_err(classify)
}

async fn verify(storage: &Storage) -> Result<Report> {
    Report::collect(&Catalog::load(storage.clone()).await?, true, &Silent).await
}

fn failure<T>(result: Result<T>) -> Option<Failure> {
    result.err().map(classify)
}

#[tokio::test]
async fn only_an_intact_snapshot_opens() -> Result {
    let mut writer = SnapshotWriter::new("cluster", at(7), "true".into()).await?;
    writer.commit().await?;
    let mut intact = Vec::from_iter(std::iter::from_fn(|| writer.read(100)).flatten());
    intact.extend(writer.trailer());

    // The archive consists of 512-byte blocks, followed by a 32-byte hash.
    assert_eq!(intact.len() % 512, 32);

    let file = tempfile::NamedTempFile::new()?;
    let open = |contents: &[u8]| {
        std::fs::write(&file, contents)?;
        Storage::open(file.path().to_str().unwrap(), false)
    };
    let storage = open(&intact)?;
    assert_eq!(revision(&storage, Target::Latest).await, Ok(7));
    assert!(verify(&storage).await?.problems.is_empty());
    assert_eq!(failure(storage.delete(LATEST).await), Some(InvalidInput));

    for offset in (0..intact.len()).step_by(32) {
        let mut flipped = intact.clone();
        flipped[offset] ^= 1;
        assert_eq!(failure(open(&flipped)), Some(Corrupt), "{offset}");
        assert_eq!(failure(open(&intact[..offset])), Some(Corrupt), "{offset}");
    }

    // A snapshot of etcd is recognized by the magic number of its bbolt file, and gets a hint.
    let bolt = open(&[&[0; 16][..], b"\xed\xda\x0c\xed"].concat());
    assert!(bolt.is_err_and(|error| error.to_string().contains("--from-etcd")));
    Ok(())
}

#[tokio::test]
async fn state_equals_the_rows_at_its_revision() -> Result {
    let storage = fill(InMemory::new()).await?;
    let part = Span::new(vec![0xff, 2], vec![0xff, 5]).unwrap();
    for revision in [10, 12, 14, 19, 25, 30] {
        let point = resolve(&storage, Target::Revision(revision)).await?;
        assert_eq!((point.config().await?, point.newest), (true.into(), at(30)));

        // Each manifest lists one lease. A revision between two manifests gets the leases of both.
        let is_between_lists = matches!(revision, 12 | 19);
        assert_eq!(
            point.leases().await?.len(),
            1 + usize::from(is_between_lists)
        );
        for span in [Span::everything(), part.clone()] {
            let mut expected = rows_at(revision);
            expected.retain(|(key, _)| span.contains(key));
            let state = State::read(&point, span.clone()).await?;
            let rows = state.rows(span).map_ok(|row| (row.key, row.record));
            assert_eq!(rows.try_collect::<Vec<_>>().await?, expected, "{revision}");
        }
    }
    Ok(())
}

/// Returns the state of four keys that fill a chunk each. Two are only in an increment.
async fn large_state() -> Result<State> {
    let storage = Storage::remote(InMemory::new());
    let mut writer = open(&storage).await?;
    for (kind, end, keys) in [
        (Kind::Full, 1, ["a", "c"]),
        (Kind::Incremental, 2, ["b", "d"]),
    ] {
        let metadata = Metadata {
            config: writer.write_documents(kind, &[]).await?,
            leases: Vec::new(),
        };
        for key in keys {
            let mut record = change(end).into_row().1.unwrap();
            record.value = vec![0; CHUNK_BYTES + 1_000].into();
            writer.push(Entry::put(key.into(), record)).await?;
        }
        let manifest = writer.manifest(kind, at(end), metadata);
        writer.commit(manifest).await?;
    }
    let point = resolve(&storage, Target::Latest).await?;
    State::read(&point, Span::everything()).await
}

fn restored(rows: &[ScanItem]) -> Result<KeyCounts> {
    Ok(KeyCounts {
        restored: rows.len() as u64,
        ..KeyCounts::default()
    })
}

#[tokio::test]
async fn restore_loads_all_spans_at_once() -> Result {
    let state = large_state().await?;
    assert_eq!(state.split_keys(32), ["b", "c", "d"]);
    assert_eq!(state.split_keys(2), ["c"]);
    assert_eq!((state.split_keys(1).len(), state.max_rows()), (0, 4));

    // No batch can finish until all have begun.
    let (barrier, keys) = (Barrier::new(4), RefCell::new(Vec::new()));
    let load = async |rows: Vec<ScanItem>| {
        barrier.wait().await;
        keys.borrow_mut().extend(rows.iter().map(|it| it.key[0]));
        restored(&rows)
    };
    let progress = Progress::new(Box::new(|_, _| {}), 0);
    assert_eq!(
        for_each_batch(&state, 32, progress, load).await?.restored,
        4
    );
    keys.borrow_mut().sort();
    assert_eq!(keys.into_inner(), b"abcd");
    Ok(())
}

/// The batch of key `a` is rejected once or nine times. Its first rejection is retried, because the
/// other batches have succeeded meanwhile. A second one is final, because none has since.
#[tokio::test]
async fn rejected_batch_is_repeated_only_while_others_succeed() -> Result {
    let state = large_state().await?;
    for rejections in [1, 9] {
        // The other three batches succeed during the first attempt of `a`.
        let (barrier, succeeded) = (Barrier::new(4), Notify::new());
        let (attempts, others) = (Cell::new(0), Cell::new(0));
        let load = async |rows: Vec<ScanItem>| {
            if rows[0].key != "a" {
                barrier.wait().await;
                others.set(others.get() + 1);
                succeeded.notify_one();
                return restored(&rows);
            }
            attempts.set(attempts.get() + 1);
            if attempts.get() == 1 {
                barrier.wait().await;
            }
            while others.get() < 3 {
                succeeded.notified().await;
            }
            if attempts.get() > rejections {
                restored(&rows)
            } else {
                Err(Error::Unavailable("overloaded".into()))
            }
        };
        let progress = Progress::new(Box::new(|_, _| {}), 0);
        let result = for_each_batch(&state, 32, progress, load).await;
        assert_eq!((result.is_ok(), attempts.get()), (rejections == 1, 2));
    }
    Ok(())
}

/// A full scan is interrupted at revision 30. An increment follows, and then a backup of `kind`.
/// The checkpoint is still returned unless that backup is full, but the scan can be completed only
/// if increments cover all revisions since.
#[tokio::test]
async fn checkpoint_outlasts_increments_but_no_other_backup() -> Result {
    for kind in [Kind::Incremental, Kind::Differential, Kind::Full] {
        let storage = fill(InMemory::new()).await?;
        let mut writer = open(&storage).await?;
        let metadata = writer.last.clone().unwrap().metadata;
        let scan = writer.manifest(Kind::Full, at(30), metadata);
        storage.write(format::CHECKPOINT, &scan).await?;
        append(&mut writer, Kind::Incremental, 33).await?;
        append(&mut writer, kind, 36).await?;

        let is_offered = writer.checkpoint(false).await?.is_some();
        assert_eq!(is_offered, kind != Kind::Full);
        let increments = writer.increments_since(&scan).await.ok();
        let expected = (kind == Kind::Incremental).then_some(2);
        assert_eq!(increments.map(|it| it.len()), expected);

        // Discarding the scan deletes its chunk, and nothing of the increment with its number.
        let chunk = storage.put_data(scan.sequence, "rows".into()).await?;
        writer.discard_checkpoint(scan.sequence).await?;
        assert!(storage.get(&chunk.name()).await?.is_none());
        verify(&storage).await?;
    }
    Ok(())
}

#[tokio::test]
async fn writer_removes_the_partial_files_of_a_killed_one() -> Result {
    let directory = tempfile::tempdir()?;
    let storage = Storage::open(directory.path().to_str().unwrap(), true)?;

    // `object_store` writes a file as `NAME#NUMBER` and then renames it. `notes` is not a file of
    // the location, so its partial file stays.
    let names = ["LATEST#1", "manifests/0000000001#2", "LATEST", "notes#1"];
    let paths = names.map(|name| directory.path().join(name));
    paths.iter().try_for_each(|path| std::fs::write(path, ""))?;
    storage.with_lock(async { Ok(()) }).await?;
    assert_eq!(paths.map(|path| path.exists()), [false, false, true, true]);
    Ok(())
}

#[tokio::test]
async fn only_listed_revisions_and_their_times_resolve() -> Result {
    let storage = fill(InMemory::new()).await?;
    let intervals = verify(&storage).await?.intervals;
    let listed: Vec<_> = intervals
        .iter()
        .map(|one| one.from_revision..=one.end.revision)
        .collect();
    assert_eq!(listed, [10..=10, 10..=20, 25..=25, 25..=25, 25..=30]);
    for number in 0..33 {
        let is_listed = listed.iter().any(|interval| interval.contains(&number));
        let expected = is_listed.then_some(number).ok_or(PreconditionFailed);
        for target in [Target::Revision(number), Target::Time(at(number).time_ms)] {
            assert_eq!(revision(&storage, target).await, expected, "{target:?}");
        }
    }
    assert_eq!(revision(&storage, Target::Time(14_999)).await, Ok(14));

    // A later run finds the cluster unchanged at second 99, so times up to then resolve too.
    let idle = Position {
        time_ms: 99_000,
        ..at(30)
    };
    open(&storage).await?.confirm(idle).await?;
    assert_eq!(revision(&storage, Target::Time(50_000)).await, Ok(30));
    Ok(())
}

#[tokio::test]
async fn damage_to_any_file_is_reported_and_fails_the_restores_that_need_it() -> Result {
    let store = Arc::new(InMemory::new());
    let storage = fill(store.clone()).await?;
    for file in store.list(None).try_collect::<Vec<_>>().await? {
        let name = file.location.as_ref();
        let intact = store.get(&file.location).await?.bytes().await?;
        let mut flipped = intact.to_vec();
        flipped[intact.len() / 2] ^= 1;
        for damaged in [
            None,
            Some(intact.slice(..intact.len() - 1)),
            Some(flipped.into()),
        ] {
            match damaged {
                Some(contents) => storage.put(name, contents).await?,
                None => storage.delete(name).await?,
            }
            let problems = verify(&storage).await?.problems;
            assert!(
                problems.len() == 1 && problems[0].contains(name),
                "{name}: {problems:?}"
            );

            // The results for revision 20, which needs manifests 1 to 3, and for the latest
            // revision, which needs 5, 6 and `LATEST`.
            let expected = match format::sequence_of(name) {
                Some(1..=3) => (Err(Corrupt), Ok(30)),
                Some(4) => (Ok(20), Ok(30)),
                _ => (Ok(20), Err(Corrupt)),
            };
            // Revision 25 ends the first four backups, and also has a full backup.
            assert_eq!(
                revision(&storage, Target::Revision(25)).await,
                Ok(25),
                "{name}"
            );
            let early = revision(&storage, Target::Revision(20)).await;
            assert_eq!(
                (early, revision(&storage, Target::Latest).await),
                expected,
                "{name}"
            );
        }
        storage.put(name, intact).await?;
    }
    Ok(())
}

#[tokio::test]
async fn damaged_full_backup_is_not_replaced_by_an_earlier_revision() -> Result {
    let storage = fill(InMemory::new()).await?;
    append(&mut open(&storage).await?, Kind::Full, 40).await?;
    let file = resolve(&storage, Target::Latest).await?.last.chunks[0].file;
    storage.delete(&file.name()).await?;
    assert_eq!(revision(&storage, Target::Revision(40)).await, Err(Corrupt));
    Ok(())
}

#[tokio::test]
async fn newest_config_is_found_beyond_damage() -> Result {
    let storage = fill(InMemory::new()).await?;
    let point = resolve(&storage, Target::Revision(10)).await?;
    let config = resolve(&storage, Target::Latest)
        .await?
        .last
        .metadata
        .config;

    // Without manifest 5, manifest 6 is still the newest. Once the configuration file that they
    // share is lost too, the newest intact one is that of manifest 4.
    for (lost, sequence) in [(manifest_name(5), 6), (config.name(), 4)] {
        storage.delete(&lost).await?;
        let catalog = Catalog::load(storage.clone()).await?;
        assert_eq!(point.newest_config(&catalog).await?.1, sequence);
    }
    Ok(())
}

#[tokio::test]
async fn full_backup_does_not_resume_a_differential_one() -> Result {
    let storage = fill(InMemory::new()).await?;
    let writer = open(&storage).await?;
    let metadata = writer.last.clone().unwrap().metadata;
    let manifest = writer.manifest(Kind::Differential, at(40), metadata);
    storage.write(format::CHECKPOINT, &manifest).await?;
    assert!(writer.checkpoint(false).await?.is_some());
    assert!(writer.checkpoint(true).await?.is_none());
    Ok(())
}

#[tokio::test]
async fn loss_of_the_manifest_that_prune_kept_is_damage() -> Result {
    for storage in [
        fill(InMemory::new()).await?,
        Storage::remote(InMemory::new()),
    ] {
        storage.write(format::OLDEST, &9u64).await?;
        assert!(
            verify(&storage)
                .await?
                .problems
                .concat()
                .contains(&manifest_name(9))
        );
        assert_eq!(failure(open(&storage).await), Some(Corrupt));
    }
    Ok(())
}

#[test]
fn data_in_an_existing_directory_is_private() -> Result {
    let directory = tempfile::tempdir()?;
    Storage::open(directory.path().to_str().unwrap(), true)?;
    for name in [format::DATA, format::MANIFESTS] {
        assert_eq!(
            directory.path().join(name).metadata()?.mode() & 0o777,
            0o700
        );
    }
    Ok(())
}

#[tokio::test]
async fn gap_blocks_increments_until_the_next_full_backup() -> Result {
    let storage = fill(InMemory::new()).await?;
    let mut manifest: Manifest = storage.read(&manifest_name(6)).await?.unwrap();

    // Manifest 5 ends at revision 25, so this leaves a gap.
    manifest.start = at(26);
    storage.write(&manifest_name(6), &manifest).await?;
    assert!(verify(&storage).await?.problems[0].contains("gap"));
    assert_eq!(failure(open(&storage).await), Some(Corrupt));
    append(
        &mut Writer::open(storage.clone(), "cluster", &Scope::default(), true).await?,
        Kind::Full,
        40,
    )
    .await?;
    assert_eq!(revision(&storage, Target::Latest).await, Ok(40));
    Ok(())
}

#[tokio::test]
async fn one_writer_of_one_cluster_commits_each_manifest() -> Result {
    let storage = fill(InMemory::new()).await?;
    let foreign = Writer::open(storage.clone(), "other", &Scope::default(), true).await;
    assert_eq!(failure(foreign), Some(PreconditionFailed));
    let (mut first, mut second) = (open(&storage).await?, open(&storage).await?);
    append(&mut first, Kind::Incremental, 33).await?;
    assert_eq!(
        failure(append(&mut second, Kind::Incremental, 35).await),
        Some(PreconditionFailed)
    );
    // As if the first writer had been killed right after its manifest.
    storage.write(LATEST, &second.latest).await?;
    assert_eq!(revision(&storage, Target::Latest).await, Ok(33));
    append(&mut open(&storage).await?, Kind::Incremental, 36).await?;
    assert!(verify(&storage).await?.problems.is_empty());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lock_is_held_only_while_its_writer_runs() -> Result {
    let directory = tempfile::tempdir()?;
    let local = Storage::open(directory.path().to_str().unwrap(), false)?;
    for storage in [local, Storage::remote(InMemory::new())] {
        let second = tokio::select! {
            biased;
            _ = storage.with_lock(pending()) => panic!("the first writer lost its lock"),
            second = storage.with_lock(async { Ok(()) }) => second,
        };
        assert_eq!(failure(second), Some(PreconditionFailed));
        storage.with_lock(async { Ok(()) }).await?;
    }
    Ok(())
}

#[tokio::test]
async fn prune_keeps_what_later_restores_need() -> Result {
    let storage = fill(InMemory::new()).await?;
    let catalog = Catalog::load(storage.clone()).await?;
    let (bases, _) = catalog.bases().await?;

    // The full backups are manifest 1, of second 10, and manifest 5, of second 25.
    for (keep, cutoff_ms, first) in [(1, 25_000, 5), (1, 24_999, 1), (1, 0, 1), (9, u64::MAX, 1)] {
        assert_eq!(
            prune::oldest_to_keep(&bases, keep, cutoff_ms)
                .unwrap()
                .sequence,
            first
        );
    }

    // Nothing is pruned while the full backup that would remain is damaged.
    let file = catalog.manifest(5).await?.chunks[0].file;
    let contents = storage.read_checked(file).await?;
    storage.delete(&file.name()).await?;
    assert_eq!(
        failure(prune::delete_before(&catalog, 5, false).await),
        Some(Corrupt)
    );
    storage.put(&file.name(), contents).await?;

    // A dry run (`true`) deletes nothing, and predicts the number and size of the files.
    let planned = prune::delete_before(&catalog, 5, true).await?;
    assert_eq!(revision(&storage, Target::Revision(20)).await, Ok(20));
    assert_eq!(prune::delete_before(&catalog, 5, false).await?, planned);
    assert_eq!(prune::delete_before(&catalog, 5, true).await?, (0, 0));
    assert_eq!(
        revision(&storage, Target::Revision(20)).await,
        Err(PreconditionFailed)
    );
    assert_eq!(
        resolve(&storage, Target::Latest).await?.config().await?,
        true
    );
    assert!(verify(&storage).await?.problems.is_empty());
    Ok(())
}

/// A manifest's *timeline* maps times to revisions. `bisect` must find revisions 4 to 9, each at
/// most 100 ms after it became current, although the interval lasts for decades.
#[tokio::test]
async fn timeline_has_each_revision_shortly_after_its_time() -> Result {
    let end = Position {
        time_ms: 1 << 40,
        ..at(9)
    };
    let mut timeline = source::bisect(at(3), end, async |time_ms| Ok(time_ms / 1_000)).await?;
    assert_eq!((timeline.pop(), timeline.len()), (Some(end), 6));
    for sample in timeline {
        assert!(sample.time_ms - at(sample.revision).time_ms <= 100);
    }
    Ok(())
}

/// The next increment covers the time that this one took. So a continuous backup falls further and
/// further behind unless it finds a timeline in less time than the timeline covers.
#[tokio::test(start_paused = true)]
async fn timeline_of_a_minute_takes_less_than_a_minute_on_a_slow_cluster() -> Result {
    let position = |time_ms| Position {
        revision: time_ms,
        time_ms,
    };
    let revision_at = async |time_ms| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(time_ms)
    };

    let started = Instant::now();
    let timeline = source::bisect(position(0), position(60_000), revision_at).await?;
    assert!(timeline.len() >= 600);
    assert!(started.elapsed().as_secs() < 60);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn rate_limit_paces_a_transfer() {
    let started = Instant::now();
    let progress = Progress::new(Box::new(|_, _| {}), 1_000);
    for _ in 0..550 {
        progress.advance(1, 10).await;
    }
    assert_eq!(started.elapsed().as_secs(), 5);
}

#[test]
fn malformed_file_with_a_valid_checksum_does_not_panic() {
    let file = format::encode(&[change(1), change(3)].as_slice()).unwrap();

    // The last 8 bytes are the checksum. Try every value of every other byte.
    let contents = &file[..file.len() - 8];
    for (index, byte) in
        (0..contents.len()).flat_map(|index| (0..=255).map(move |byte| (index, byte)))
    {
        let mut changed = contents.to_vec();
        changed[index] = byte;
        changed.extend(xxhash_rust::xxh3::xxh3_64(&changed).to_le_bytes());
        let is_valid = format::decode::<Vec<Entry>>("chunk", &changed).is_ok();
        assert!(is_valid || byte != contents[index]);
    }
}

#[test]
fn file_name_with_a_colon_is_not_a_url() -> Result {
    // Only a relative path is ambiguous.
    let file = tempfile::NamedTempFile::with_prefix_in("etcd-10:00", ".")?;
    let name = file.path().file_name().unwrap().to_str().unwrap();
    assert_eq!(failure(Storage::open(name, false)), Some(Corrupt));
    Ok(())
}

#[test]
fn unsupported_urls_are_rejected() {
    for url in [
        "gs://bucket",
        "file://relative/path",
        "s3://",
        "s3://id:secret@bucket",
        "s3://b?x",
    ] {
        assert_eq!(
            failure(Storage::open(url, false)),
            Some(InvalidInput),
            "{url}"
        );
    }
}
