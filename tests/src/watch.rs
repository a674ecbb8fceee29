//! Test client for `GET /v1/watch` (server-sent events).

use anyhow::Context;
use reqwest::header::HeaderMap;
use reqwest::{Method, StatusCode};

use crate::transport::StreamingResponse;
use crate::{Client, HttpResponse};

/// An open watch. Dropping it closes the connection.
pub struct WatchStream {
    response: StreamingResponse,
    parser: SseParser,
}

/// One SSE block, terminated by a blank line. Carries an event, a new event ID, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SseBlock {
    /// The event ID. A later watch can resume after it.
    pub id: Option<String>,
    /// The event type. Empty if the block has no event.
    pub event: String,
    /// The event data, as JSON.
    pub data: String,
}

impl Client {
    /// Opens a watch with `query`, starting now or after `last_event_id`. The inner `Err` is the
    /// router's response if it rejects the watch.
    ///
    /// # Errors
    /// Fails if the router is unreachable or the connection breaks.
    pub async fn watch(
        &self,
        query: &str,
        last_event_id: Option<&str>,
    ) -> anyhow::Result<Result<WatchStream, HttpResponse>> {
        let mut request = self.request(Method::GET, &format!("/v1/watch?{query}"));
        if let Some(id) = last_event_id {
            request = request.header("last-event-id", id);
        }
        let mut response = StreamingResponse::open(request).await?;
        if response.status == StatusCode::OK {
            let parser = SseParser::default();
            return Ok(Ok(WatchStream { response, parser }));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.next().await? {
            body.extend_from_slice(&chunk);
        }
        Ok(Err(HttpResponse {
            status: response.status.as_u16(),
            revision: None,
            headers: HeaderMap::new(),
            body,
        }))
    }
}

impl WatchStream {
    /// Returns the next block, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn next(&mut self) -> anyhow::Result<Option<SseBlock>> {
        loop {
            if let Some(block) = self.parser.next() {
                return Ok(Some(block));
            }
            match self.response.next().await? {
                Some(chunk) => self.parser.buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    }

    /// Returns the next block that has an event other than `progress`.
    ///
    /// # Errors
    /// Fails if the stream ends or the connection breaks first.
    pub async fn next_event(&mut self) -> anyhow::Result<SseBlock> {
        loop {
            let block = self.next().await?.context("the watch ended")?;
            if !matches!(&*block.event, "" | "progress") {
                return Ok(block);
            }
        }
    }
}

/// Incremental SSE parser. Input chunks may be split at any byte.
#[derive(Default)]
struct SseParser {
    buffer: Vec<u8>,
    /// The block being assembled.
    block: SseBlock,
}

impl SseParser {
    fn next(&mut self) -> Option<SseBlock> {
        while let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.buffer.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line[..end]);
            if line.is_empty() && self.block != SseBlock::default() {
                return Some(std::mem::take(&mut self.block));
            }
            let (field, value) = line.split_once(':').unwrap_or((&*line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "id" => self.block.id = Some(value.to_owned()),
                "event" => self.block.event = value.to_owned(),
                "data" => self.block.data.push_str(value),
                // An SSE comment, or the blank line after one.
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_blocks_split_at_any_byte() {
        let text = concat!(
            "id: 1\n\n: alive\n\nevent: put\ndata: {\"key\":\"a: b\"}\nid: 2\n\n:\n\n",
            "event:end\ndata:{}\n\nid: 3"
        );
        let block = |id: Option<&str>, event: &str, data: &str| SseBlock {
            id: id.map(str::to_owned),
            event: event.to_owned(),
            data: data.to_owned(),
        };
        let expected = [
            block(Some("1"), "", ""),
            block(Some("2"), "put", "{\"key\":\"a: b\"}"),
            block(None, "end", "{}"),
        ];
        for size in 1..=text.len() {
            let mut parser = SseParser::default();
            let mut parsed = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                parser.buffer.extend_from_slice(chunk);
                parsed.extend(std::iter::from_fn(|| parser.next()));
            }
            assert_eq!(parsed, expected, "in chunks of {size}");
        }
    }
}
