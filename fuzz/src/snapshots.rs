//! Fuzzes the range snapshot files that replicas receive.
//!
//! Random mutations of a file rarely have valid checksums. An input is therefore either a raw file
//! or a list of blocks from which a well-formed file is built.

use std::fs;
use std::path::Path;

use holdfast_store::fsm::snapshot;
use holdfast_store::fsm::snapshot::{SnapshotReader, SnapshotWriter};
use xxhash_rust::xxh3::xxh3_64_with_seed;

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

fn check_round_trip(path: &Path, copy_path: &Path) {
    let Ok((header, totals)) = snapshot::verify(path) else {
        return;
    };
    let (_, rows) = SnapshotReader::open(path).expect("verified snapshot opens");
    let mut writer = SnapshotWriter::create(
        copy_path,
        header.range,
        header.gc_revision,
        &header.row.encode(),
    )
    .expect("temp file I/O");
    for row in rows {
        let (key, value) = row.expect("verified snapshot has readable rows");
        writer.append_row(&key, &value).expect("temp file I/O");
    }
    writer.finish().expect("temp file I/O");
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
    let mut file = b"HOLDSNAP\x01\0\0\0".to_vec();
    let mut block_index = 0u64;
    while !input.is_empty() {
        let kind = input.byte();
        let payload = input.section();
        file.extend((payload.len() as u32).to_le_bytes());
        file.push(kind);
        file.extend(
            xxh3_64_with_seed(&payload, (block_index << 8) | u64::from(kind)).to_le_bytes(),
        );
        file.extend(&payload);
        block_index += 1;
    }
    file
}
