//! Incremental line splitting, and NDJSON response streams for scans, exports and range deletes.

use std::time::Duration;

use bytes::{Buf, BytesMut};
use reqwest::Method;
use serde_json::Value;

use super::body_stream::{BodyStream, truncated};
use super::encoding;
use crate::client::Client;
use crate::error::Error;

/// Maximum line length. A watch event has up to two 8 MiB values, each of which takes 48 MiB if
/// every byte is escaped.
pub(crate) const MAX_LINE_BYTES: usize = 100 << 20;

/// An NDJSON response that is being received.
pub(crate) struct NdjsonStream {
    pub(crate) body: BodyStream,
    buffer: LineBuffer,
    /// Maximum time to wait for the next chunk.
    idle_timeout: Duration,
}

impl Client {
    /// Sends an idempotent request that returns NDJSON. See [`Client::open_stream`].
    pub(crate) async fn open_ndjson(
        &self,
        http: &reqwest::Client,
        method: Method,
        path: &str,
    ) -> Result<NdjsonStream, Error> {
        let opened = self.open_stream(http, method, path, "application/x-ndjson");
        Ok(NdjsonStream {
            body: opened.await?,
            buffer: LineBuffer::default(),
            idle_timeout: self.options.timeout,
        })
    }
}

impl NdjsonStream {
    /// Returns the next line. The last line marks itself as such, so a body that ends without it is
    /// truncated. A line with an `error` field is returned as an error.
    pub(crate) async fn next(&mut self) -> Result<Value, Error> {
        let line = self.next_or_end().await?;
        line.ok_or_else(|| truncated("unexpected end of stream"))
    }

    /// Like [`Self::next`], but returns `None` if the body ends after a complete line.
    pub(crate) async fn next_or_end(&mut self) -> Result<Option<Value>, Error> {
        loop {
            if let Some(line) = self.buffer.next_line()? {
                let line: Value = encoding::json(&line)?;
                return match line.get("error") {
                    None => Ok(Some(line)),
                    Some(error) => Err(truncated(
                        error["detail"]
                            .as_str()
                            .unwrap_or("unspecified router error"),
                    )),
                };
            }

            match self.body.chunk_or_end(self.idle_timeout).await? {
                Some(chunk) => self.buffer.push(&chunk),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(truncated("stream ended in the middle of a row")),
            }
        }
    }
}

/// Buffers input, which may be split at any byte, and yields complete lines.
#[derive(Default)]
pub(crate) struct LineBuffer {
    buffer: BytesMut,
    /// Length of the buffer prefix that is known to contain no newline.
    searched: usize,
}

impl LineBuffer {
    /// Appends a chunk of input.
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns true if all input was consumed.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the next complete line, without its newline, if there is one.
    ///
    /// # Errors
    /// Fails if more than [`MAX_LINE_BYTES`] are buffered without a newline.
    pub(crate) fn next_line(&mut self) -> Result<Option<BytesMut>, Error> {
        let unsearched = &self.buffer[self.searched..];
        if let Some(end) = unsearched.iter().position(|byte| *byte == b'\n') {
            let line = self.buffer.split_to(self.searched + end);
            self.buffer.advance(1);
            self.searched = 0;
            return Ok(Some(line));
        }
        self.searched = self.buffer.len();
        if self.searched > MAX_LINE_BYTES {
            return Err(Error::InvalidResponse(
                "line exceeds the size limit".to_owned(),
            ));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_line_is_rejected() {
        let mut oversized = LineBuffer {
            buffer: BytesMut::zeroed(MAX_LINE_BYTES),
            searched: MAX_LINE_BYTES,
        };
        assert!(matches!(oversized.next_line(), Ok(None)));
        oversized.push(b"x");
        assert!(oversized.next_line().is_err());
    }
}
