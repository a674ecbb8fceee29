//! Finds the rows whose key occurs again later, by sorting hashes of all keys. Above a million
//! rows, the sort uses temporary files, so that its memory is bounded.
//!
//! A retried write can take effect late and overwrite a later row with the same key. So an import
//! of a file first finds these *superseded* rows, and skips them in its second pass.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use anyhow::{Context, Result};

/// Number of entries that are sorted in memory, and of files from which they are merged into one.
const RUN_ENTRIES: usize = if cfg!(test) { 100 } else { 1 << 20 };
const MAX_RUNS: usize = if cfg!(test) { 4 } else { 128 };

/// The keys of the rows that were read so far.
#[derive(Default)]
pub(super) struct SeenKeys {
    hashers: [RandomState; 2],
    /// A 128-bit hash of the key, and the row's index.
    entries: Sorter<3>,
    rows: u64,
}

/// The numbers of rows and of distinct keys in the input.
#[derive(Clone, Copy)]
pub(super) struct Totals {
    pub(super) rows: u64,
    pub(super) keys: u64,
}

impl SeenKeys {
    pub(super) fn add(&mut self, key: &[u8]) -> Result<()> {
        let [high, low] = self.hashers.each_ref().map(|it| it.hash_one(key));
        self.entries.push([high, low, self.rows])?;
        self.rows += 1;
        Ok(())
    }

    /// Returns the totals, and the rows that are not the last for their key.
    pub(super) fn finish(self) -> Result<(Totals, Superseded)> {
        let rows = self.rows;
        let mut keys = 0;
        let mut entries = self.entries.finish()?;
        let mut superseded = Sorter::default();
        // The entries of a key are now adjacent and in row order, so all but the last are
        // superseded.
        while let Some([hash @ .., row]) = entries.pop()? {
            if entries.peek().is_some_and(|next| next.starts_with(&hash)) {
                superseded.push([row])?
            } else {
                keys += 1;
            }
        }
        let indexes = superseded.finish()?;
        Ok((Totals { rows, keys }, Superseded { indexes, row: 0 }))
    }
}

/// A cursor for a second pass over the rows.
pub(super) struct Superseded {
    indexes: Merge<1>,
    row: u64,
}

impl Superseded {
    /// Advances by one row. Returns true if a later row has its key.
    pub(super) fn next_row(&mut self) -> Result<bool> {
        let is_listed = self.indexes.peek() == Some([self.row]);
        self.row += 1;
        Ok(is_listed && self.indexes.pop()?.is_some())
    }
}

/// Entries in ascending order.
type Run<const N: usize> = Box<dyn Iterator<Item = io::Result<[u64; N]>> + Send>;

/// An external merge sort.
#[derive(Default)]
struct Sorter<const N: usize> {
    buffer: Vec<[u64; N]>,
    runs: Vec<Run<N>>,
}

impl<const N: usize> Sorter<N> {
    fn push(&mut self, entry: [u64; N]) -> Result<()> {
        if self.buffer.len() == RUN_ENTRIES {
            // Write the buffer to a file as a new run. If there are too many runs, leave them in
            // `full`, so that they are merged into that file too.
            let mut full = std::mem::take(self);
            if full.runs.len() < MAX_RUNS {
                self.runs.append(&mut full.runs);
            }
            let run = full.finish()?.into_file();
            let advice = "cannot write a temporary file: set TMPDIR to a directory with free space";
            self.runs.push(run.context(advice)?);
        }
        self.buffer.push(entry);
        Ok(())
    }

    fn finish(self) -> io::Result<Merge<N>> {
        let Self {
            mut buffer,
            mut runs,
        } = self;
        buffer.sort_unstable();
        runs.push(Box::new(buffer.into_iter().map(Ok)));

        let heads = BinaryHeap::new();
        let mut merge = Merge { runs, heads };
        (0..merge.runs.len()).try_for_each(|run| merge.advance(run))?;
        Ok(merge)
    }
}

/// Reads the entries of several runs in ascending order.
struct Merge<const N: usize> {
    runs: Vec<Run<N>>,
    /// The next entry of each run, with the run's index.
    heads: BinaryHeap<Reverse<([u64; N], usize)>>,
}

impl<const N: usize> Merge<N> {
    fn peek(&self) -> Option<[u64; N]> {
        self.heads.peek().map(|Reverse((entry, _))| *entry)
    }

    fn pop(&mut self) -> io::Result<Option<[u64; N]>> {
        let Some(Reverse((entry, run))) = self.heads.pop() else {
            return Ok(None);
        };
        self.advance(run)?;
        Ok(Some(entry))
    }

    fn advance(&mut self, run: usize) -> io::Result<()> {
        let next = self.runs[run].next().transpose()?;
        self.heads.extend(next.map(|entry| Reverse((entry, run))));
        Ok(())
    }

    fn into_file(mut self) -> io::Result<Run<N>> {
        let mut file = BufWriter::new(tempfile::tempfile()?);
        let mut count = 0_u64;
        while let Some(entry) = self.pop()? {
            file.write_all(entry.map(u64::to_ne_bytes).as_flattened())?;
            count += 1;
        }

        file.rewind()?;
        let mut file = BufReader::new(file.into_inner()?);
        Ok(Box::new((0..count).map(move |_| {
            let mut words = [[0; 8]; N];
            file.read_exact(words.as_flattened_mut())?;
            Ok(words.map(u64::from_ne_bytes))
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_found_at_any_distance_in_bounded_memory() {
        for keys in [1, 3, 1_999, 2_000_u64] {
            let mut seen = SeenKeys::default();
            for row in 0..2_000 {
                seen.add(&(row % keys).to_be_bytes()).unwrap();
                let Sorter { buffer, runs } = &seen.entries;
                assert!(buffer.len() <= RUN_ENTRIES && runs.len() <= MAX_RUNS);
            }

            let (totals, mut superseded) = seen.finish().unwrap();
            assert_eq!((totals.rows, totals.keys), (2_000, keys));
            for row in 0..2_000 {
                assert_eq!(superseded.next_row().unwrap(), row + keys < 2_000);
            }
        }
    }
}
