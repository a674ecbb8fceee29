//! Buffered, seekable reader for files of any length.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Size of the read buffer, in bytes.
const BUFFER_BYTES: usize = 64 * 1024;

/// A read position in a file. Seeking within the buffered region performs no I/O.
pub(super) struct FileCursor<'a> {
    file: &'a File,
    len: u64,
    position: u64,
    buffer: Box<[u8]>,
    /// File offset and length of the buffered data.
    buffer_offset: u64,
    buffer_len: usize,
}

impl<'a> FileCursor<'a> {
    pub(super) fn new(file: &'a File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        let buffer = vec![0; BUFFER_BYTES].into_boxed_slice();
        Ok(Self {
            file,
            len,
            position: 0,
            buffer,
            buffer_offset: 0,
            buffer_len: 0,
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
            let chunk = buffered
                .len()
                .min(usize::try_from(remaining).unwrap_or(usize::MAX));
            if chunk == 0 {
                return Ok(false);
            }
            on_chunk(&buffered[..chunk]);
            self.position += chunk as u64;
            remaining -= chunk as u64;
        }
        Ok(true)
    }

    /// Advances to the next byte that satisfies `predicate`. Returns false at the end of the file.
    pub(super) fn find(&mut self, predicate: impl Fn(u8) -> bool) -> io::Result<bool> {
        loop {
            let buffered = self.fill_buffer()?;
            if buffered.is_empty() {
                return Ok(false);
            }
            let (is_match, skipped) = match buffered.iter().position(|&byte| predicate(byte)) {
                Some(offset) => (true, offset),
                None => (false, buffered.len()),
            };
            self.position += skipped as u64;
            if is_match {
                return Ok(true);
            }
        }
    }

    /// Returns the buffered bytes from the current position, refilling the buffer if needed. The
    /// slice is empty only at the end of the file.
    fn fill_buffer(&mut self) -> io::Result<&[u8]> {
        let end = self.buffer_offset + self.buffer_len as u64;
        if self.position < self.buffer_offset || self.position >= end {
            self.buffer_offset = self.position;
            self.buffer_len = read_at(self.file, &mut self.buffer, self.position)?;
        }
        let skip = usize::try_from(self.position - self.buffer_offset).unwrap_or(usize::MAX);
        Ok(&self.buffer[skip.min(self.buffer_len)..self.buffer_len])
    }
}

/// Performs one positional read, retrying on `EINTR`.
fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    loop {
        match file.read_at(buffer, offset) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
