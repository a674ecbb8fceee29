//! Corruption tests: corrupt a directory in many ways and open it. Either all acknowledged data is
//! present, or opening or reading fails. Silent data loss is never acceptable.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use openraft::storage::RaftLogStorage;

use super::*;
use crate::types::Vote;

/// Acknowledged bounds of each group's log before the corruption.
const LAST: u64 = 119;
const PURGED: u64 = 19;

/// Returns a *crash copy* of a log: a copy of its directory while it is open, as a crash would
/// leave it. The log has two groups, with votes, truncations, purges and large entries. Part of the
/// data has been flushed to SSTs.
async fn populated_dir() -> TempDir {
    let dir = temp_dir();
    let engine = open(dir.path());
    for n in [1, 2] {
        let mut log = group(&engine, n);
        append_range(&mut log, 1, 0..=39).await;
        log.save_vote(&Vote::new(2, ReplicaId(n)))
            .await
            .expect("save the vote");
        log.truncate_after(Some(id(1, 29))).await.expect("truncate");
        append_range(&mut log, 2, 30..=59).await;
        log.purge(id(1, PURGED)).await.expect("purge");
        if n == 1 {
            engine.shared.database.lsm.flush().expect("flush");
        }
        for index in 60..=LAST {
            append(
                &mut log,
                vec![padded_entry(2, index, (index % 5 * 3000) as usize)],
            )
            .await;
        }
    }
    crash_copy(dir.path())
}

#[derive(Debug, PartialEq, Eq)]
enum OpenResult {
    /// Opening failed because of the corruption.
    Rejected,
    /// Opening succeeded, but a read failed.
    Unreadable,
    /// Opening succeeded, and all acknowledged data is present.
    Intact,
}

/// Opens a corrupted directory. Panics if acknowledged data is missing and no error was reported.
async fn open_and_verify(dir: &Path, case: &str) -> OpenResult {
    let engine = match try_open(dir) {
        Ok(engine) => engine,
        Err(OpenError::Corrupt { .. } | OpenError::UnsupportedFormat { .. }) => {
            return OpenResult::Rejected;
        }
        Err(other) => panic!("{case}: {other}"),
    };
    for n in [1, 2] {
        let mut log = group(&engine, n);
        let Ok(state) = log.get_log_state().await else {
            return OpenResult::Unreadable;
        };
        assert_eq!(
            state.last_log_id,
            Some(id(2, LAST)),
            "{case}: group {n} lost its tail"
        );
        assert_eq!(
            state.last_purged_log_id,
            Some(id(1, PURGED)),
            "{case}: group {n} lost its bounds"
        );
        let vote = log.read_vote().await.expect("read the vote");
        assert_eq!(
            vote,
            Some(Vote::new(2, ReplicaId(n))),
            "{case}: group {n} lost its vote"
        );
        let Ok(entries) = log.try_get_log_entries(0..u64::MAX).await else {
            return OpenResult::Unreadable;
        };
        assert_eq!(
            entries.len() as u64,
            LAST - PURGED,
            "{case}: group {n} lost entries"
        );
        let expected = [term_index_pairs(1, 20..=29), term_index_pairs(2, 30..=LAST)].concat();
        assert_eq!(
            read(&log, 0..u64::MAX).await,
            expected,
            "{case}: group {n} has wrong entries"
        );
    }
    OpenResult::Intact
}

fn active_wal(dir: &Path) -> PathBuf {
    let mut wal_files: Vec<_> = list_files(dir)
        .into_iter()
        .filter(|path| path.extension().is_some_and(|e| e == "jnl"))
        .collect();
    wal_files.sort();
    wal_files.pop().expect("find a WAL file")
}

/// Recursively lists all non-empty files, which excludes lock files.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for item in fs::read_dir(dir)
        .expect("list the directory")
        .map(|item| item.expect("read a directory entry").path())
    {
        if item.is_dir() {
            files.extend(list_files(&item));
        } else if item.metadata().expect("read metadata").len() > 0 {
            files.push(item);
        }
    }
    files.sort();
    files
}

fn open_read_write(path: &Path) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .expect("open")
}

/// Returns the offset at which a WAL file's zero padding starts.
fn content_end(path: &Path) -> u64 {
    let content = fs::read(path).expect("read");
    content
        .iter()
        .rposition(|&byte| byte != 0)
        .map_or(0, |last| last as u64 + 1)
}

fn flip_bit(path: &Path, offset: u64, bit: u64) {
    let file = open_read_write(path);
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read");
    byte[0] ^= 1 << (bit % 8);
    file.write_all_at(&byte, offset).expect("write");
}

/// Returns the start offsets of a WAL file's batches, found through their trailers.
fn batch_offsets(path: &Path) -> Vec<u64> {
    let content = fs::read(path).expect("read");
    let ends = content
        .windows(4)
        .enumerate()
        .filter(|(_, window)| window == b"FJL\x03")
        .map(|(offset, _)| offset as u64 + 4);
    let mut starts: Vec<_> = std::iter::once(0).chain(ends).collect();
    starts.pop();
    starts
}

#[tokio::test]
async fn unmodified_directory_is_intact() {
    let dir = populated_dir().await;
    assert_eq!(
        open_and_verify(dir.path(), "original").await,
        OpenResult::Intact
    );
    assert_eq!(
        open_and_verify(dir.path(), "original, again").await,
        OpenResult::Intact
    );
}

#[tokio::test]
async fn wal_bit_flips_are_detected() {
    let original = populated_dir().await;
    let end = content_end(&active_wal(original.path()));
    for step in 0..40_u64 {
        let copy = crash_copy(original.path());
        let offset = end * step / 40 + step % 13;
        flip_bit(&active_wal(copy.path()), offset.min(end - 1), step);
        let result = open_and_verify(
            copy.path(),
            &format!("bit {} of byte {offset} flipped", step % 8),
        )
        .await;
        assert_eq!(result, OpenResult::Rejected, "byte {offset} of {end}");
    }
}

/// The `acknowledged` file holds the number of the last synced batch, but may be stale after a
/// power failure. The test erases that number, so only the later batches show that the damaged one
/// had been synced.
#[tokio::test]
async fn later_batches_reveal_corruption_without_ack_record() {
    let copy = populated_dir().await;
    let wal = active_wal(copy.path());
    let starts = batch_offsets(&wal);
    flip_bit(&wal, starts[starts.len() / 2] + 20, 0);
    open_read_write(&copy.path().join("acknowledged"))
        .write_all_at(&[0; 16], 0)
        .expect("write");
    assert_eq!(
        open_and_verify(copy.path(), "bit flipped").await,
        OpenResult::Rejected
    );
}

#[tokio::test]
async fn batch_header_bit_flips_cause_no_silent_loss() {
    let original = populated_dir().await;
    let starts = batch_offsets(&active_wal(original.path()));
    let [first, .., last] = starts[..] else {
        panic!("expected at least two batches")
    };
    // fjall's checksum does not cover the first 13 bytes of a batch: the tag, the item count and
    // the sequence number. So flip bits in each of those bytes.
    for start in [first, starts[starts.len() / 2], last] {
        for bit in (0..13 * 8).step_by(3) {
            let copy = crash_copy(original.path());
            flip_bit(&active_wal(copy.path()), start + bit / 8, bit);
            open_and_verify(
                copy.path(),
                &format!("bit {bit} of the batch at {start} flipped"),
            )
            .await;
        }
    }
}

#[tokio::test]
async fn zeroed_wal_pages_are_detected() {
    let original = populated_dir().await;
    let pages = content_end(&active_wal(original.path())).div_ceil(4096);
    for page in (0..pages)
        .step_by((pages / 16).max(1) as usize)
        .chain([pages - 1])
    {
        let copy = crash_copy(original.path());
        open_read_write(&active_wal(copy.path()))
            .write_all_at(&[0; 4096], page * 4096)
            .expect("write");
        let result = open_and_verify(copy.path(), &format!("page {page} of {pages} zeroed")).await;
        assert_eq!(result, OpenResult::Rejected, "page {page} of {pages}");
    }
}

#[tokio::test]
async fn truncated_wal_is_detected() {
    let original = populated_dir().await;
    let end = content_end(&active_wal(original.path()));
    for step in 0..12_u64 {
        let copy = crash_copy(original.path());
        let wal = active_wal(copy.path());
        open_read_write(&wal)
            .set_len(end * step / 12)
            .expect("truncate");
        let result = open_and_verify(
            copy.path(),
            &format!("WAL truncated to {}", end * step / 12),
        )
        .await;
        assert_eq!(result, OpenResult::Rejected);
        let result = open_and_verify(copy.path(), "truncated WAL, reopened").await;
        assert_eq!(result, OpenResult::Rejected, "a second open must fail too");
    }
}

#[tokio::test]
async fn missing_wal_is_detected() {
    let copy = populated_dir().await;
    fs::remove_file(active_wal(copy.path())).expect("remove");
    assert_eq!(
        open_and_verify(copy.path(), "WAL removed").await,
        OpenResult::Rejected
    );
}

#[tokio::test]
async fn unacknowledged_tail_is_truncated_and_log_is_usable() {
    let original = populated_dir().await;
    let end = content_end(&active_wal(original.path()));
    let torn_tails: [&[u8]; 5] = [
        b"\x01",
        b"\x01\x02\0\0\0",
        b"garbage that is no batch",
        &[0, 0, 0, 7],
        &[2; 3000],
    ];
    for tail in torn_tails {
        let copy = crash_copy(original.path());
        open_read_write(&active_wal(copy.path()))
            .write_all_at(tail, end)
            .expect("write");
        assert_eq!(
            open_and_verify(copy.path(), "torn tail").await,
            OpenResult::Intact,
            "{tail:?}"
        );
        let engine = open(copy.path());
        append_range(&mut group(&engine, 1), 3, LAST + 1..=LAST + 5).await;
        drop(engine);
        let (_, last) = bounds(&group(&open(copy.path()), 1)).await;
        assert_eq!(last, Some(id(3, LAST + 5)));
    }
}

/// Before an fsync, the disk may write the pages of several batches in any order. A valid batch
/// after an invalid one is therefore not corruption if neither was acknowledged.
#[tokio::test]
async fn unacknowledged_batches_may_be_torn_out_of_order() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    let before = crash_copy(dir.path());
    let end = content_end(&active_wal(before.path()));
    // Commit three batches without an fsync, one per purge.
    for index in 0..3 {
        log.purge(id(1, index)).await.expect("purge");
        let rows = vec![super::super::database::LogRow::raft(b"\x10none", None)];
        engine
            .shared
            .write(rows, false, None)
            .await
            .expect("commit");
    }
    let after = crash_copy(dir.path());
    let wal = active_wal(after.path());
    assert!(
        batch_offsets(&wal)
            .iter()
            .filter(|&&start| start > end)
            .count()
            >= 2
    );
    // Damage the first of them. Recovery must drop all three, so nothing is purged.
    flip_bit(&wal, end + 20, 3);
    let recovered = open(after.path());
    assert_eq!(bounds(&group(&recovered, 1)).await, (None, Some(id(1, 9))));
}

#[tokio::test]
async fn corruption_outside_wal_causes_no_silent_loss() {
    let original = populated_dir().await;
    let mut results = Vec::new();
    for (number, path) in list_files(original.path()).into_iter().enumerate() {
        if path.extension().is_some_and(|extension| extension == "jnl") {
            continue;
        }
        let file = path
            .strip_prefix(original.path())
            .expect("file is inside the directory");
        let len = path.metadata().expect("read metadata").len();
        for step in 0..4 {
            let copy = crash_copy(original.path());
            flip_bit(
                &copy.path().join(file),
                len * step / 4,
                step + number as u64,
            );
            results.push(
                open_and_verify(
                    copy.path(),
                    &format!("{} flipped at {}", file.display(), len * step / 4),
                )
                .await,
            );
        }
        let copy = crash_copy(original.path());
        open_read_write(&copy.path().join(file))
            .set_len(len / 2)
            .expect("truncate");
        results.push(
            open_and_verify(
                copy.path(),
                &format!("{} truncated to half", file.display()),
            )
            .await,
        );
    }
    assert!(
        results.iter().any(|result| *result != OpenResult::Intact),
        "at least one corruption must be detected"
    );
}
