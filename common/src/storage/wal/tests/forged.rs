//! Batches that a client made up: a journal holds values as they are.

use std::fs;

use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::storage::wal::*;

/// Further than any database gets.
const FAR: u64 = 1 << 61;

/// A batch of one row, as fjall writes it.
fn batch(seqno: u64, key: &[u8], value: &[u8]) -> Vec<u8> {
    let key_bytes = u16::try_from(key.len()).expect("short").to_le_bytes();
    let value_bytes = u32::try_from(value.len()).expect("short").to_le_bytes();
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

fn sealed(commit: u64, durable: u64) -> Vec<u8> {
    let seal = Seal {
        commit,
        durable,
        floor: commit,
    };
    batch(commit, SEAL_KEY, &seal.encode())
}

/// A directory with its secret, and the two batches that its journal begins with.
fn begun() -> (TempDir, Acknowledged, Vec<u8>) {
    let dir = tempfile::tempdir().expect("a directory");
    let acknowledged = Acknowledged::open(dir.path(), 0).expect("opened");
    let begun = [1, 2].map(|commit| sealed(commit, acknowledged.attest(commit - 1)));
    (dir, acknowledged, begun.concat())
}

/// What is found when these bytes follow.
fn found(dir: &TempDir, begun: &[u8], behind: &[u8]) -> Outcome {
    fs::write(dir.path().join("0.jnl"), [begun, behind].concat()).expect("written");
    check_journals(dir.path()).expect("checked")
}

/// The journal ends where its own batches do.
fn ends(dir: &TempDir, begun: &[u8]) -> Outcome {
    Outcome::TornTail {
        file: dir.path().join("0.jnl"),
        offset: begun.len() as u64,
    }
}

#[test]
fn a_batch_in_a_value_proves_nothing() {
    let (dir, _, begun) = begun();
    for forged in [batch(FAR, b"key", b"value"), sealed(FAR, FAR - 1)] {
        let behind = [b"the rest of a torn value", &forged[..]].concat();
        assert_eq!(found(&dir, &begun, &behind), ends(&dir, &begun), "{behind:?}");
    }
}

#[test]
fn a_batch_of_the_databases_own_proves_what_was_on_disk_before_it() {
    let (dir, acknowledged, begun) = begun();
    let broken = vec![b'?'; 100];
    let later = |durable| [broken.clone(), sealed(4, acknowledged.attest(durable))].concat();
    assert_eq!(found(&dir, &begun, &later(2)), ends(&dir, &begun));
    let lost = found(&dir, &begun, &later(3));
    assert!(matches!(lost, Outcome::Damaged { offset, .. } if offset == begun.len() as u64));
}

#[test]
fn many_batch_lookalikes_are_damage_only_if_acknowledged_batches_are_missing() {
    let (dir, acknowledged, begun) = begun();
    let mut behind = b"torn".to_vec();
    for _ in 0..20 {
        // The start of a batch whose only item spans almost all of the remaining file.
        behind.extend([1, 1, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0]);
        behind.extend([0; 10]);
        behind.extend([100_000_u32.to_le_bytes(); 2].concat());
    }
    behind.resize(behind.len() + 101_000, b'.');
    acknowledged.record(3).expect("recorded");
    let outcome = found(&dir, &begun, &behind);
    assert!(matches!(&outcome, Outcome::Damaged { why, .. } if why.contains("too much")));
    acknowledged.record(2).expect("recorded");
    assert_eq!(found(&dir, &begun, &behind), ends(&dir, &begun));
}
