//! Tests that the check of a WAL tells a *torn tail*, a last batch that a crash left incomplete,
//! from corruption of batches that were durable.
//!
//! fjall names its WAL files `N.jnl`, and ends each batch with the bytes `FJL\x03`. Holdfast adds a
//! *marker* row to each batch, with the numbers of that batch and of the last durable one. The file
//! `version` is fjall's own marker that the database has been created.

use std::os::unix::fs::FileExt;

use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use tempfile::TempDir;

use crate::wal::*;

/// Creates a synced, closed database with `batches` batches of up to three rows. A marker's durable
/// batch number is normally masked with a secret. Here that is 0, so the number is stored as it is.
fn create_database(batches: u64, with_markers: bool, value: &[u8]) -> TempDir {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let fjall = Database::builder(dir.path()).open().expect("open");
    let rows = fjall
        .keyspace("rows", KeyspaceCreateOptions::default)
        .expect("create");
    for batch_number in 1..=batches {
        let mut batch = fjall.batch();
        if with_markers {
            let marker = SequenceMarker {
                batch_number,
                masked_durable: batch_number - 1,
                min_seqno: fjall.seqno(),
            };
            batch.insert(&rows, MARKER_KEY, marker.encode());
        }
        batch.insert(&rows, batch_number.to_be_bytes(), value);
        batch.remove(&rows, [1, 2, 3]);
        batch.commit().expect("commit");
        fjall.persist(PersistMode::SyncData).expect("sync");
    }
    dir
}

fn open_wal(dir: &Path) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(dir.join("0.jnl"))
        .expect("open")
}

/// Returns the contents of the WAL without the zeros that fjall has preallocated.
fn read_wal(dir: &Path) -> Vec<u8> {
    let mut content = std::fs::read(dir.join("0.jnl")).expect("read");
    content.truncate(
        content
            .iter()
            .rposition(|&byte| byte != 0)
            .map_or(0, |last| last + 1),
    );
    content
}

/// Returns the end offsets of the last batch and of the one before it.
fn last_batch_ends(dir: &Path) -> (u64, u64) {
    let content = read_wal(dir);
    let mut ends = content
        .windows(4)
        .enumerate()
        .filter(|(_, window)| window == b"FJL\x03")
        .map(|(offset, _)| offset as u64 + 4);
    let last_end = ends.next_back().expect("find a batch");
    (last_end, ends.next_back().expect("find the previous batch"))
}

#[test]
fn directory_without_database_is_clean() {
    let dir = tempfile::tempdir().expect("create a temp directory");
    assert_eq!(
        check(dir.path(), 1).expect("check the WAL"),
        WalCheckResult::Clean
    );
    assert_eq!(
        check(&dir.path().join("none"), 1).expect("check the WAL"),
        WalCheckResult::Clean
    );
}

#[test]
fn wal_written_by_fjall_is_clean() {
    for with_markers in [true, false] {
        // Values: small and uncompressed, large and compressed, empty, larger than the read buffer.
        for value in [&b"v"[..], &[b'z'; 9000], b"", &[b'q'; 300_000]] {
            let dir = create_database(5, with_markers, value);
            assert_eq!(
                check(dir.path(), 1).expect("check the WAL"),
                WalCheckResult::Clean
            );
        }
    }
}

#[test]
fn reopened_database_is_clean() {
    let dir = create_database(3, true, b"v");
    let fjall = Database::builder(dir.path()).open().expect("open");
    let rows = fjall
        .keyspace("rows", KeyspaceCreateOptions::default)
        .expect("open");
    let mut batch = fjall.batch();
    batch.insert(
        &rows,
        MARKER_KEY,
        SequenceMarker {
            batch_number: 4,
            masked_durable: 3,
            min_seqno: fjall.seqno(),
        }
        .encode(),
    );
    batch.commit().expect("commit");
    drop((rows, fjall));
    assert_eq!(
        check(dir.path(), 1).expect("check the WAL"),
        WalCheckResult::Clean
    );
}

#[test]
fn open_database_is_not_checked() {
    let dir = create_database(2, true, b"v");
    let fjall = Database::builder(dir.path()).open().expect("open");
    assert!(matches!(
        check(dir.path(), 1),
        Err(OpenError::Locked { .. })
    ));
    drop(fjall);
}

#[test]
fn torn_tail_is_truncated_to_last_complete_batch() {
    let intact = create_database(4, true, b"value");
    let (last_end, previous_end) = last_batch_ends(intact.path());
    for len in previous_end + 1..last_end {
        let dir = create_database(4, true, b"value");
        open_wal(dir.path()).set_len(len).expect("truncate");
        let file = dir.path().join("0.jnl");
        assert_eq!(
            check(dir.path(), 1).expect("check the WAL"),
            WalCheckResult::TornTail {
                file: file.clone(),
                offset: previous_end
            }
        );
        assert_eq!(file.metadata().expect("read metadata").len(), previous_end);
        assert_eq!(
            check(dir.path(), 1).expect("check the WAL"),
            WalCheckResult::Clean
        );
    }
}

#[test]
fn bit_flip_before_last_batch_is_corruption() {
    let dir = create_database(4, true, b"value");
    let (_, previous_end) = last_batch_ends(dir.path());
    let original = read_wal(dir.path());
    for (offset, &byte) in original
        .iter()
        .enumerate()
        .take(usize::try_from(previous_end).expect("offset fits in usize"))
    {
        let file = open_wal(dir.path());
        file.write_all_at(&[byte ^ (1 << (offset % 8))], offset as u64)
            .expect("write");
        let result = check(dir.path(), 1);
        assert!(
            is_corrupt_or_harmless(&result, offset, &original),
            "byte {offset}: {result:?}"
        );
        file.write_all_at(&[byte], offset as u64).expect("write");
    }
    assert_eq!(
        check(dir.path(), 1).expect("check the WAL"),
        WalCheckResult::Clean
    );
}

/// A flipped sequence number that still lies between its neighbors is harmless, because fjall only
/// compares sequence numbers.
fn is_corrupt_or_harmless(
    result: &Result<WalCheckResult, OpenError>,
    offset: usize,
    original: &[u8],
) -> bool {
    // A batch starts with the tag 1 and a 4-byte item count. Bytes 5 to 12 are its sequence number.
    let in_seqno = (0..=offset).rev().take(13).any(|start| {
        original[start] == 1
            && (5..13).contains(&(offset - start))
            && (start == 0 || original[..start].ends_with(b"FJL\x03"))
    });
    matches!(result, Err(OpenError::Corrupt { .. }))
        || (in_seqno && matches!(result, Ok(WalCheckResult::Clean)))
}

#[test]
fn corruption_in_large_batch_is_detected() {
    let dir = create_database(2, true, &vec![b'x'; 20 << 20]);
    // By default the value compresses to almost nothing, so corrupt the header rather than the
    // body.
    let mut batch = read_wal(dir.path());
    batch[40] ^= 0xff;
    open_wal(dir.path()).write_all_at(&batch, 0).expect("write");
    assert!(matches!(
        check(dir.path(), 1),
        Err(OpenError::Corrupt { offset: 0, .. })
    ));
}

#[test]
fn missing_batch_is_corruption() {
    let dir = create_database(4, true, b"value");
    let content = read_wal(dir.path());
    let (_, previous_end) = last_batch_ends(dir.path());
    let first_end = content
        .windows(4)
        .position(|window| window == b"FJL\x03")
        .expect("find a batch")
        + 4;
    let mut spliced = content[..first_end].to_vec();
    spliced.extend_from_slice(
        &content[usize::try_from(previous_end).expect("offset fits in usize")..],
    );
    let file = open_wal(dir.path());
    file.set_len(0).expect("truncate");
    file.write_all_at(&spliced, 0).expect("write");
    let result = check(dir.path(), 1);
    assert!(
        matches!(&result, Err(OpenError::Corrupt { reason, .. }) if reason.contains("missing")),
        "{result:?}"
    );
}

#[test]
fn missing_wal_file_is_corruption() {
    let dir = create_database(2, true, b"v");
    std::fs::copy(dir.path().join("0.jnl"), dir.path().join("2.jnl")).expect("copy");
    let result = check(dir.path(), 1);
    assert!(
        matches!(&result, Err(OpenError::Corrupt { reason, .. }) if reason.contains("1.jnl")),
        "{result:?}"
    );
    std::fs::remove_file(dir.path().join("0.jnl")).expect("remove");
    std::fs::remove_file(dir.path().join("2.jnl")).expect("remove");
    assert!(matches!(
        check(dir.path(), 1),
        Err(OpenError::Corrupt { .. })
    ));
}

/// Only the newest WAL file can have a torn tail. An earlier one was synced before the next began.
#[test]
fn invalid_tail_of_synced_wal_file_is_corruption() {
    let dir = create_database(2, true, b"v");
    let (last_end, _) = last_batch_ends(dir.path());
    open_wal(dir.path())
        .write_all_at(b"\x01torn", last_end)
        .expect("write");
    std::fs::write(dir.path().join("1.jnl"), [0; 100]).expect("write");
    assert!(matches!(
        check(dir.path(), 1),
        Err(OpenError::Corrupt { offset, .. }) if offset == last_end
    ));
}

#[test]
fn interrupted_creation_is_cleaned_up() {
    for marker in [None, Some(&b""[..]), Some(b"FJ")] {
        let dir = tempfile::tempdir().expect("create a temp directory");
        std::fs::write(dir.path().join("0.jnl"), [0; 4096]).expect("write");
        if let Some(marker) = marker {
            std::fs::write(dir.path().join("version"), marker).expect("write");
        }
        assert_eq!(
            check(dir.path(), 1).expect("check the WAL"),
            WalCheckResult::Clean
        );
        drop(
            Database::builder(dir.path())
                .open()
                .expect("create the database after cleanup"),
        );
    }
}

#[test]
fn missing_version_marker_is_corruption() {
    let dir = create_database(2, true, b"v");
    std::fs::remove_file(dir.path().join("version")).expect("remove");
    assert!(matches!(
        check(dir.path(), 1),
        Err(OpenError::Corrupt { .. })
    ));
}
