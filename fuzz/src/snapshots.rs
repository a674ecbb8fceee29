//! Fuzzes the range snapshot files that replicas receive.
//!
//! Random mutations of a file rarely have valid checksums. An input is therefore either a raw file
//! or a list of blocks from which a well-formed file is built.

use std::fs;
use std::path::Path;

use holdfast_store::fsm::snapshot;
use holdfast_store::fsm::snapshot::SnapshotReader;

use crate::input::{Input, with_temp_dir};

pub(crate) const RAW: u8 = 0;
pub(crate) const BLOCKS: u8 = 1;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let file = match input.byte() % 2 {
        RAW => input.rest().to_vec(),
        _ => blocks(input),
    };
    with_temp_dir(|dir| {
        let path = dir.join("snapshot");
        fs::write(&path, file).expect("temp file I/O");
        check_round_trip(&path, &dir.join("again"));
    });
}

/// Panics unless `file` is a valid snapshot.
pub(crate) fn assert_valid(file: &[u8]) {
    with_temp_dir(|dir| {
        let path = dir.join("snapshot");
        fs::write(&path, file).expect("temp file I/O");
        snapshot::verify(&path).expect("a valid snapshot");
    });
}

fn check_round_trip(path: &Path, copy_path: &Path) {
    let Ok((header, totals)) = snapshot::verify(path) else {
        return;
    };
    let (_, rows) = SnapshotReader::open(path).expect("verified snapshot opens");
    let parts = snapshot::encode(&header, rows.map(|row| Ok(row?)));
    let parts: Vec<_> = parts
        .map(|part| part.expect("verified snapshot has readable rows"))
        .collect();
    fs::write(copy_path, parts.concat()).expect("temp file I/O");
    assert_eq!(
        snapshot::verify(copy_path).expect("rewritten snapshot verifies"),
        (header, totals)
    );
    fs::remove_file(copy_path).expect("temp file I/O");
}

/// Builds a snapshot file from a list of blocks.
pub(crate) fn build_file(list: &[u8]) -> Vec<u8> {
    blocks(Input::new(list))
}

fn blocks(mut input: Input<'_>) -> Vec<u8> {
    // The magic bytes and the format version.
    let mut file = b"HOLDSNAP\x03\0\0\0".to_vec();
    let mut block_index = 0u64;
    while !input.is_empty() {
        let kind = input.byte();
        let payload = input.section();
        file.extend(snapshot::encode_block(block_index, kind, &payload));
        block_index += 1;
    }
    file
}
