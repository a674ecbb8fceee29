//! Tests with forged batches, which a client can embed in a value because the WAL stores values
//! verbatim.
//!
//! After an invalid batch, the WAL check searches the rest of the file for later batches. Each
//! batch has a *marker* row with its own number and that of the last durable batch. If a marker
//! shows that the invalid batch was durable, the WAL is corrupt. Otherwise it only has a torn tail.
//! A forged marker could thus make a healthy database look corrupt, so real markers *mask* the
//! durable number with a secret from the `acknowledged` file. That file also records the last
//! acknowledged batch.

use std::fs;

use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::wal::*;

/// A sequence number that no real database reaches.
const HUGE_SEQNO: u64 = 1 << 61;

/// Encodes a single-row batch in fjall's format, which the `wal` module describes.
fn encode_batch(seqno: u64, key: &[u8], value: &[u8]) -> Vec<u8> {
    let key_bytes = u16::try_from(key.len()).expect("length fits").to_le_bytes();
    let value_bytes = u32::try_from(value.len())
        .expect("length fits")
        .to_le_bytes();
    let mut row = vec![2_u8, 0, 0];
    row.extend(1_u64.to_le_bytes());
    row.extend(key_bytes);
    row.extend([value_bytes, value_bytes].concat());
    row.extend([key, value].concat());
    let mut batch = vec![1_u8, 1, 0, 0, 0];
    batch.extend(seqno.to_le_bytes());
    batch.extend(&row);
    batch.push(3);
    batch.extend(xxh3_64(&row).to_le_bytes());
    batch.extend(b"FJL\x03");
    batch
}

fn batch_with_marker(batch_number: u64, durable: u64) -> Vec<u8> {
    let marker = SequenceMarker {
        batch_number,
        masked_durable: durable,
        min_seqno: batch_number,
    };
    encode_batch(batch_number, MARKER_KEY, &marker.encode())
}

/// Returns a directory, its `acknowledged` file, and the first two batches of its WAL.
fn setup() -> (TempDir, AckFile, Vec<u8>) {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let ack_file = AckFile::open(dir.path(), 0).expect("open");
    let prefix =
        [1, 2].map(|batch_number| batch_with_marker(batch_number, ack_file.mask(batch_number - 1)));
    (dir, ack_file, prefix.concat())
}

/// Writes a WAL that consists of `prefix` and `tail`, and checks it.
fn check_with_tail(dir: &TempDir, prefix: &[u8], tail: &[u8]) -> Result<WalCheckResult, OpenError> {
    fs::write(dir.path().join("0.jnl"), [prefix, tail].concat()).expect("write");
    check_wal_files(dir.path())
}

/// Returns the result for a WAL that is truncated to `prefix`.
fn torn_after(dir: &TempDir, prefix: &[u8]) -> WalCheckResult {
    WalCheckResult::TornTail {
        file: dir.path().join("0.jnl"),
        offset: prefix.len() as u64,
    }
}

#[test]
fn forged_batch_in_value_is_not_trusted() {
    let (dir, _, prefix) = setup();
    for forged in [
        encode_batch(HUGE_SEQNO, b"key", b"value"),
        batch_with_marker(HUGE_SEQNO, HUGE_SEQNO - 1),
    ] {
        let tail = [b"the rest of a torn value", &forged[..]].concat();
        assert_eq!(
            check_with_tail(&dir, &prefix, &tail).expect("check the WAL"),
            torn_after(&dir, &prefix),
            "{tail:?}"
        );
    }
}

/// Batch 3 is garbage, and batch 4 follows it. The WAL is corrupt only if the marker of batch 4
/// shows that batch 3 was durable.
#[test]
fn authentic_marker_proves_earlier_batch_was_durable() {
    let (dir, ack_file, prefix) = setup();
    let garbage = vec![b'?'; 100];
    let tail_with_durable = |durable| {
        [
            garbage.clone(),
            batch_with_marker(4, ack_file.mask(durable)),
        ]
        .concat()
    };
    assert_eq!(
        check_with_tail(&dir, &prefix, &tail_with_durable(2)).expect("check the WAL"),
        torn_after(&dir, &prefix)
    );
    let result = check_with_tail(&dir, &prefix, &tail_with_durable(3));
    assert!(
        matches!(result, Err(OpenError::Corrupt { offset, .. }) if offset == prefix.len() as u64)
    );
}

/// The search has a limit on the bytes that it reads, which crafted values can exhaust. Batches 1
/// and 2 are intact, so that counts as corruption only if batch 3 was acknowledged.
#[test]
fn search_limit_is_corruption_only_if_acked_batch_missing() {
    let (dir, ack_file, prefix) = setup();
    let mut tail = b"torn".to_vec();
    for _ in 0..20 {
        // The start of a batch whose only item spans almost all of the remaining file.
        tail.extend([1, 1, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0]);
        tail.extend([0; 10]);
        tail.extend([100_000_u32.to_le_bytes(); 2].concat());
    }
    tail.resize(tail.len() + 101_000, b'.');
    ack_file.record(3).expect("record the batch number");
    let result = check_with_tail(&dir, &prefix, &tail);
    assert!(
        matches!(&result, Err(OpenError::Corrupt { reason, .. }) if reason.contains("search limit"))
    );
    ack_file.record(2).expect("record the batch number");
    assert_eq!(
        check_with_tail(&dir, &prefix, &tail).expect("check the WAL"),
        torn_after(&dir, &prefix)
    );
}
