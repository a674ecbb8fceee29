//! Lines, as they arrive; and answers that are lines of JSON: a scan's rows, a removal's progress.

use std::time::Duration;

use bytes::{Buf, BytesMut};
use reqwest::Method;
use serde_json::Value;

use crate::body_stream::{Incoming, cut};
use crate::client::Client;
use crate::error::Error;

/// Bytes after which a line is given up. A value of 8 MiB takes 48 when each of its bytes is escaped.
pub(crate) const MAX_LINE_BYTES: usize = 64 << 20;

/// An answer in lines of JSON that is still coming.
pub(crate) struct Lines {
    incoming: Incoming,
    arrived: LineBuffer,
    /// How long nothing may come.
    silence: Duration,
}

impl Client {
    /// Sends a request that may be repeated, and whose answer comes as lines; see [`Client::open`].
    pub(crate) async fn lines(&self, method: Method, path: &str) -> Result<Lines, Error> {
        let opened = self.open(&self.http, method, path, "application/x-ndjson");
        Ok(Lines {
            incoming: opened.await?,
            arrived: LineBuffer::default(),
            silence: self.options.timeout,
        })
    }
}

impl Lines {
    /// The next line. The last one says that it is the last, so that an answer which ends without it was cut short; one that
    /// names an error is that error.
    pub(crate) async fn next(&mut self) -> Result<Value, Error> {
        loop {
            if let Some(line) = self.arrived.line()? {
                let line: Value =
                    serde_json::from_slice(&line).map_err(|error| Error::Nonsense(error.to_string()))?;
                return match line.get("error") {
                    None => Ok(line),
                    Some(error) => Err(cut(error["detail"]
                        .as_str()
                        .unwrap_or("the router gave no reason"))),
                };
            }
            let chunk = self.incoming.chunk(self.silence).await?;
            self.arrived.push(&chunk);
        }
    }
}

/// What has arrived, cut anywhere, and was not taken as a line yet.
#[derive(Default)]
pub(crate) struct LineBuffer {
    buffer: BytesMut,
    /// So much of the buffer is known to have no end of a line.
    searched: usize,
}

impl LineBuffer {
    /// Adds what comes next.
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Whether everything was taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Takes the next line, without its end, if all of it is there.
    ///
    /// # Errors
    /// It has more than [`MAX_LINE_BYTES`] and no end.
    pub(crate) fn line(&mut self) -> Result<Option<BytesMut>, Error> {
        let unseen = &self.buffer[self.searched..];
        if let Some(end) = unseen.iter().position(|byte| *byte == b'\n') {
            let line = self.buffer.split_to(self.searched + end);
            self.buffer.advance(1);
            self.searched = 0;
            return Ok(Some(line));
        }
        self.searched = self.buffer.len();
        if self.searched > MAX_LINE_BYTES {
            return Err(Error::Nonsense("a line without an end".to_owned()));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_without_an_end_is_given_up() {
        let mut endless = LineBuffer {
            buffer: BytesMut::zeroed(MAX_LINE_BYTES),
            searched: MAX_LINE_BYTES,
        };
        assert!(matches!(endless.line(), Ok(None)));
        endless.push(b"x");
        assert!(endless.line().is_err());
    }
}
