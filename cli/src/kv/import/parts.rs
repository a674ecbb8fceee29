//! Reads several parts of a sorted file at once.
//!
//! Consecutive rows of a sorted file belong to one range, and splitting that range does not divide
//! the load. Parts that are far apart keep several ranges busy. Gzip and quoted CSV cannot be read
//! from an offset, so each reader parses the file from its start. That needs no temporary copy.

use std::panic::resume_unwind;
use std::thread;

use anyhow::ensure;

use super::parse::Sink;
use super::repeats::Totals;
use super::writer::SharedSink;
use crate::exit::CliResult;
use crate::kv::rows::RawRow;

/// Maximum number of parts. Each reader first parses all rows before its part, which is half of the
/// file on average.
const MAX_PARTS: u64 = 8;

/// Minimum size of the keys and values in a part.
const PART_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 16 << 20 };

/// Measures the size of a file, and how well it is sorted.
#[derive(Default)]
pub(super) struct KeyOrder {
    previous: Vec<u8>,
    /// Number of keys that are greater than the previous one.
    ascending: u64,
    bytes: u64,
}

impl KeyOrder {
    pub(super) fn add(&mut self, row: RawRow) {
        self.ascending += u64::from(row.key > self.previous);
        self.bytes += (row.key.len() + row.value.len()) as u64;
        self.previous = row.key;
    }

    /// Returns the number of parts to read. A file that repeats keys gets one part, because the
    /// order of its rows decides which value a key ends up with.
    pub(super) fn parts(&self, Totals { rows, keys }: Totals) -> u64 {
        // In a random order, half of the keys ascend. A file counts as sorted, in either direction,
        // if over three quarters or under one quarter do.
        let is_sorted = self.ascending.abs_diff(rows / 2) > rows / 4;
        if is_sorted && rows == keys {
            (self.bytes / PART_BYTES).clamp(1, MAX_PARTS.min(rows))
        } else {
            1
        }
    }
}

/// Divides the file's `rows` rows into `parts` parts, and passes each part to `sink` from its own
/// thread.
///
/// `read` parses the file from its start, and returns true if the file lacks a checksum that would
/// reveal a truncation. Only the reader of the last part reaches the end, so its result is
/// returned.
pub(super) fn read_all(
    rows: u64,
    parts: u64,
    read: impl Fn(Sink<'_>) -> CliResult<bool> + Sync,
    sink: SharedSink<'_>,
) -> CliResult<bool> {
    let read_part = |part: u64| {
        let start = rows * part / parts;
        let end = if part + 1 < parts {
            rows * (part + 1) / parts
        } else {
            u64::MAX
        };
        let mut count = 0;
        let result = read(&mut |position, row| {
            // Only an error stops the parser, so raise one at the end of the part. It is ignored
            // below.
            count += 1;
            ensure!(count <= end, "the part has ended");
            if count > start {
                sink(position, row)
            } else {
                Ok(())
            }
        });
        if count > end { Ok(false) } else { result }
    };

    thread::scope(|threads| {
        let read_part = &read_part;
        let readers = Vec::from_iter((0..parts).map(|part| threads.spawn(move || read_part(part))));
        readers.into_iter().try_fold(false, |_, reader| {
            reader.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    })
}
