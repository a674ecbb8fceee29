//! Splits fuzz input into fields. Every input is valid, however short, so that no mutation is
//! wasted.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tempfile::TempDir;

/// The unread part of an input.
pub(crate) struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    pub(crate) fn new(data: &'a [u8]) -> Self {
        Self(data)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads one byte, or zero past the end.
    pub(crate) fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or(0)
    }

    /// Reads a little-endian `u64`, padded with zeroes past the end.
    pub(crate) fn number(&mut self) -> u64 {
        let mut bytes = [0; 8];
        let head = self.take(8);
        bytes[..head.len()].copy_from_slice(head);
        u64::from_le_bytes(bytes)
    }

    /// Reads bytes with a 16-bit length prefix, truncated at the end of the input.
    pub(crate) fn section(&mut self) -> Bytes {
        let length = usize::from(u16::from_le_bytes([self.byte(), self.byte()]));
        Bytes::copy_from_slice(self.take(length))
    }

    /// Reads all remaining bytes.
    pub(crate) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        let (head, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        head
    }
}

/// Builds an input in the format that [`Input`] reads.
#[derive(Default)]
pub(crate) struct InputBuilder(Vec<u8>);

impl InputBuilder {
    pub(crate) fn new(first: u8) -> Self {
        Self(vec![first])
    }

    pub(crate) fn byte(mut self, byte: u8) -> Self {
        self.0.push(byte);
        self
    }

    pub(crate) fn number(mut self, number: u64) -> Self {
        self.0.extend(number.to_le_bytes());
        self
    }

    pub(crate) fn section(mut self, bytes: &[u8]) -> Self {
        let length = u16::try_from(bytes.len()).expect("section length fits in 16 bits");
        self.0.extend(length.to_le_bytes());
        self.0.extend(bytes);
        self
    }

    pub(crate) fn rest(mut self, bytes: &[u8]) -> Vec<u8> {
        self.0.extend(bytes);
        self.0
    }
}

/// Calls `f` with this thread's temporary directory, on tmpfs if available. Files left there
/// persist across calls.
pub(crate) fn with_temp_dir<T>(f: impl FnOnce(&Path) -> T) -> T {
    thread_local!(static DIRECTORY: RefCell<Option<TempDir>> = const { RefCell::new(None) });
    let path = DIRECTORY.with_borrow_mut(|directory| -> PathBuf {
        let directory = directory.get_or_insert_with(|| {
            tempfile::tempdir_in("/dev/shm")
                .or_else(|_| tempfile::tempdir())
                .expect("create temp dir")
        });
        directory.path().to_owned()
    });
    f(&path)
}
