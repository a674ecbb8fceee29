//! The input of an import: decompresses it, counts its lines and limits the size of a record.

use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::read::MultiGzDecoder;

use crate::exit::CliError;

/// Maximum size of a record. An 8 MiB value takes 48 MiB if every byte is escaped.
const MAX_RECORD_BYTES: usize = 64 << 20;

/// Maximum number of bytes that are read to detect the format.
const MAX_HEAD_BYTES: u64 = 64 << 10;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Location of a record in the input. Positions increase from each record to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The line on which the record starts, counted from 1.
    line: u64,
    /// Number of the record within that line, counted from 1. A JSON array is often a single line.
    record: u64,
}

impl Position {
    /// Returns the error for an invalid record at this position.
    pub(super) fn invalid(self, error: impl fmt::Display) -> CliError {
        CliError::usage(format!("{self}: {error}"))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.record {
            ..=1 => write!(f, "line {}", self.line),
            record => write!(f, "line {}, record {record}", self.line),
        }
    }
}

/// Uncompressed text without a byte order mark.
pub(super) struct Input {
    source: BufReader<Box<dyn Read>>,
    /// The text up to the end of the first line that is not blank.
    pub(super) head: Vec<u8>,
    pub(super) is_gzip: bool,
    /// Position of the current record.
    pub(super) position: Position,
    /// The line of the next byte.
    line: u64,
    record_bytes: usize,
}

impl Input {
    /// Reads the head of `source`.
    pub(super) fn new(mut source: impl Read + 'static) -> io::Result<Self> {
        let mut magic = Vec::new();
        source.by_ref().take(2).read_to_end(&mut magic)?;
        let is_gzip = magic == GZIP_MAGIC;
        let mut source: Box<dyn Read> = Box::new(Cursor::new(magic).chain(source));
        if is_gzip {
            source = Box::new(MultiGzDecoder::new(source));
        }

        let mut source = BufReader::new(source).take(MAX_HEAD_BYTES);
        let mut head = Vec::new();
        while head.trim_ascii().is_empty()
            && source.read_until(b'\n', &mut head).map_err(unreadable)? > 0
        {
            if let Some(rest) = head.strip_prefix("\u{feff}".as_bytes()) {
                head = rest.to_vec();
            }
        }
        if matches!(head[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            return Err(io::Error::other(
                "the file is encoded in UTF-16: convert it to UTF-8",
            ));
        }

        // The parser must read the head too, and a pipe cannot be rewound.
        let source = Cursor::new(head.clone()).chain(source.into_inner());
        Ok(Self {
            source: BufReader::with_capacity(256 << 10, Box::new(source)),
            head,
            is_gzip,
            position: Position { line: 1, record: 0 },
            line: 1,
            record_bytes: 0,
        })
    }

    /// Skips the bytes in `blank`. Returns the next byte, if any, without consuming it.
    pub(super) fn peek_after(&mut self, blank: &[u8]) -> io::Result<Option<u8>> {
        loop {
            match self.fill_buf()?.first().copied() {
                Some(byte) if blank.contains(&byte) => self.consume(1),
                next => return Ok(next),
            }
        }
    }

    /// Like [`Self::peek_after`], and starts a record at that byte.
    pub(super) fn start_record(&mut self, blank: &[u8]) -> io::Result<Option<u8>> {
        self.record_bytes = 0;
        let next = self.peek_after(blank);
        if self.position.line < self.line {
            self.position = Position {
                line: self.line,
                record: 0,
            };
        }
        self.position.record += 1;
        next
    }
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.record_bytes > MAX_RECORD_BYTES {
            return Err(io::Error::other(
                "the record exceeds 64 MiB: check for a missing newline or closing quote",
            ));
        }
        self.source.fill_buf().map_err(unreadable)
    }

    fn consume(&mut self, amount: usize) {
        let consumed = self.source.buffer().iter().take(amount);
        self.line += consumed.filter(|byte| **byte == b'\n').count() as u64;
        self.record_bytes += amount;
        self.source.consume(amount);
    }
}

impl Read for Input {
    /// Stops after each CR or LF, so that a parser with its own buffer cannot read past its record.
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        for (slot, &byte) in out.iter_mut().zip(self.fill_buf()?) {
            *slot = byte;
            length += 1;
            if matches!(byte, b'\r' | b'\n') {
                break;
            }
        }
        self.consume(length);
        Ok(length)
    }
}

fn unreadable(error: io::Error) -> io::Error {
    io::Error::other(format!("the file is incomplete or unreadable: {error}"))
}
