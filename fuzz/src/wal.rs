//! Fuzzes the WAL verification that runs before a database is opened.
//!
//! Random mutations of a WAL rarely have valid checksums. An input is therefore either a raw WAL
//! file or a list of batches from which a well-formed WAL is built.

use std::path::Path;
use std::{fs, io};

use holdfast_lsm::wal;
use holdfast_lsm::wal::{MARKER_KEY, OpenError, SequenceMarker, WalCheckResult};
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{Input, with_temp_dir};

/// Values of the first input byte, which selects the kind of input.
pub(crate) const RAW: u8 = 0;
pub(crate) const BATCHES: u8 = 1;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let wal = match input.byte() % 2 {
        RAW => input.rest().to_vec(),
        _ => batches(input),
    };
    with_temp_dir(|dir| check(dir, &wal).expect("temp file I/O"));
}

/// Checks that verification changes the file only to cut off a torn tail, which is a last batch
/// that a crash left incomplete, and that the file is clean afterwards.
fn check(dir: &Path, wal: &[u8]) -> io::Result<()> {
    let file = dir.join("0.jnl");
    fs::write(&file, wal)?;
    let first = wal::check_wal_files(dir);
    let remaining = fs::read(&file)?;
    match first {
        Ok(WalCheckResult::Clean) | Err(OpenError::Corrupt { .. }) => {
            assert_eq!(remaining, wal, "the file must not be modified")
        }
        Err(error) => return Err(io::Error::other(error)),
        Ok(WalCheckResult::TornTail { offset, .. }) => {
            assert_eq!(
                Some(&remaining[..]),
                wal.get(..usize::try_from(offset).unwrap_or(usize::MAX))
            );
            let second = wal::check_wal_files(dir).map_err(io::Error::other)?;
            assert_eq!(
                second,
                WalCheckResult::Clean,
                "the WAL must be clean after truncating the torn tail"
            );
        }
    }
    fs::remove_file(&file)
}

/// Flags in the first byte of a batch: it has a sequence marker (the row that ties a batch to its
/// position in the WAL), its checksum is wrong, it is truncated halfway. The low three bits are its
/// number of other items.
const HAS_MARKER: u8 = 0x10;
const BAD_CHECKSUM: u8 = 0x20;
const TRUNCATED: u8 = 0x40;

/// Builds a WAL file from a list of batches.
pub(crate) fn build_wal(list: &[u8]) -> Vec<u8> {
    batches(Input::new(list))
}

fn batches(mut input: Input<'_>) -> Vec<u8> {
    let mut wal = Vec::new();
    let mut seqno = input.number();
    while !input.is_empty() {
        let flags = input.byte();
        seqno = seqno.wrapping_add(u64::from(input.byte()));
        let mut items = Vec::new();
        let mut count = 0u32;
        if flags & HAS_MARKER != 0 {
            let marker = SequenceMarker {
                batch_number: input.number(),
                masked_durable: input.number(),
                min_seqno: seqno.wrapping_sub(u64::from(input.byte())),
            };
            item(&mut items, MARKER_KEY, &marker.encode());
            count += 1;
        }
        for _ in 0..flags & 0x07 {
            item(&mut items, &input.section(), &input.section());
            count += 1;
        }
        let checksum = xxh3_64(&items) ^ u64::from(flags & BAD_CHECKSUM);

        // Frame the items as fjall does (see `holdfast_lsm::wal`): tag 1 starts a batch, and tag 3
        // ends it.
        let batch_start = wal.len();
        wal.push(1);
        wal.extend(count.to_le_bytes());
        wal.extend(seqno.to_le_bytes());
        wal.extend(items);
        wal.push(3);
        wal.extend(checksum.to_le_bytes());
        wal.extend(b"FJL\x03");
        if flags & TRUNCATED != 0 {
            wal.truncate(batch_start + (wal.len() - batch_start) / 2);
        }
    }
    wal
}

/// Appends an item in fjall's format: tag 2, the value type, no compression, an arbitrary keyspace
/// ID, the key length, the value length before and after compression, the key and the value.
fn item(items: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    items.extend([2, 0, 0]);
    items.extend(7u64.to_le_bytes());
    items.extend((key.len() as u16).to_le_bytes());
    items.extend((value.len() as u32).to_le_bytes());
    items.extend((value.len() as u32).to_le_bytes());
    items.extend(key);
    items.extend(value);
}
