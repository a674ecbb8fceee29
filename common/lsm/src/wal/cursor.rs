//! Buffered, seekable reader for files of any length.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Size of the read buffer, in bytes.
const BUFFER_BYTES: u64 = 64 * 1024;

/// A read position in a file. Seeking within the buffered region performs no I/O.
pub(super) struct FileCursor<'a> {
    file: &'a File,
    len: u64,
    position: u64,
    buffer: Vec<u8>,
    /// File offset of the buffered data.
    buffer_offset: u64,
}

impl<'a> FileCursor<'a> {
    pub(super) fn new(file: &'a File) -> io::Result<Self> {
        Ok(Self {
            file,
            len: file.metadata()?.len(),
            position: 0,
            buffer: Vec::new(),
            buffer_offset: 0,
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn seek(&mut self, position: u64) {
        self.position = position;
    }

    pub(super) fn remaining(&self) -> u64 {
        self.len.saturating_sub(self.position)
    }

    /// Returns the next `N` bytes, or `None` if fewer remain.
    pub(super) fn take<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        let mut bytes = [0; N];
        let mut filled = 0;
        let is_complete = self.stream(N as u64, |chunk| {
            bytes[filled..filled + chunk.len()].copy_from_slice(chunk);
            filled += chunk.len();
        })?;
        Ok(is_complete.then_some(bytes))
    }

    /// Passes the next `count` bytes to `on_chunk` in chunks. Returns false if fewer remain.
    pub(super) fn stream(
        &mut self,
        count: u64,
        mut on_chunk: impl FnMut(&[u8]),
    ) -> io::Result<bool> {
        if count > self.remaining() {
            return Ok(false);
        }
        let mut remaining = count;
        while remaining > 0 {
            let buffered = self.fill_buffer()?;
            let chunk = remaining.min(buffered.len() as u64);
            on_chunk(&buffered[..chunk as usize]);
            self.position += chunk;
            remaining -= chunk;
        }
        Ok(true)
    }

    /// Advances to the next byte that satisfies `predicate`. Returns false at the end of the file.
    pub(super) fn find(&mut self, predicate: impl Fn(u8) -> bool) -> io::Result<bool> {
        while self.remaining() > 0 {
            let buffered = self.fill_buffer()?;
            let found = buffered.iter().position(|&byte| predicate(byte));
            self.position += found.unwrap_or(buffered.len()) as u64;
            if found.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the buffered bytes from the current position, refilling the buffer if needed. The
    /// slice is empty only at the end of the file.
    fn fill_buffer(&mut self) -> io::Result<&[u8]> {
        let end = self.buffer_offset + self.buffer.len() as u64;
        if !(self.buffer_offset..end).contains(&self.position) {
            let len = self.remaining().min(BUFFER_BYTES);
            self.buffer.resize(len as usize, 0);
            self.buffer_offset = self.position;
            self.file.read_exact_at(&mut self.buffer, self.position)?;
        }
        Ok(&self.buffer[(self.position - self.buffer_offset) as usize..])
    }
}
