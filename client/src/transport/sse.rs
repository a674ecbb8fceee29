//! Parser for the server-sent events (SSE) that `GET /v1/watch` returns. Lines end with LF or CRLF.
//! The standard also allows a bare CR, but routers never send it.

use super::lines::{LineBuffer, MAX_LINE_BYTES};
use crate::error::Error;

/// An SSE event, or an ID without data.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SseMessage {
    /// Event name, or empty if there is none.
    pub(crate) name: String,
    /// Event data, or `None` if the message has only an ID.
    pub(crate) data: Option<Vec<u8>>,
    /// The revision that this event completes, if any.
    pub(crate) id: Option<String>,
}

/// Incremental SSE parser. Input may be split at any byte.
#[derive(Default)]
pub(crate) struct SseParser {
    buffer: LineBuffer,
    /// Fields of the event being parsed.
    partial: SseMessage,
}

impl SseParser {
    /// Appends a chunk of input.
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.buffer.push(chunk);
    }

    /// Returns the next complete event, if there is one.
    ///
    /// # Errors
    /// Fails if the event is larger than any that a router sends.
    pub(crate) fn next(&mut self) -> Result<Option<SseMessage>, Error> {
        while let Some(line) = self.buffer.next_line()? {
            let line = line.strip_suffix(b"\r").unwrap_or(&line);
            if !line.is_empty() {
                self.partial.add_line(line)?;
                continue;
            }
            let event = std::mem::take(&mut self.partial);
            if event.data.is_some() || event.id.is_some() {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }
}

impl SseMessage {
    /// Adds a `FIELD: VALUE` line.
    fn add_line(&mut self, line: &[u8]) -> Result<(), Error> {
        let colon = line.iter().position(|byte| *byte == b':');
        let (field, value) = line.split_at(colon.unwrap_or(line.len()));
        let value = value.strip_prefix(b":").unwrap_or(value);
        let value = value.strip_prefix(b" ").unwrap_or(value);
        match field {
            b"event" => self.name = String::from_utf8_lossy(value).into_owned(),
            b"id" => self.id = Some(String::from_utf8_lossy(value).into_owned()),
            b"data" => self.add_data(value)?,
            // A comment (empty field name), or an unknown field, which the standard says to ignore.
            _ => {}
        }
        Ok(())
    }

    fn add_data(&mut self, value: &[u8]) -> Result<(), Error> {
        let Some(data) = &mut self.data else {
            self.data = Some(value.to_vec());
            return Ok(());
        };
        if data.len() + value.len() > MAX_LINE_BYTES {
            return Err(Error::InvalidResponse(
                "event exceeds the size limit".to_owned(),
            ));
        }
        data.push(b'\n');
        data.extend_from_slice(value);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &str, data: Option<&str>, id: Option<&str>) -> SseMessage {
        SseMessage {
            name: name.to_owned(),
            data: data.map(|data| data.as_bytes().to_vec()),
            id: id.map(str::to_owned),
        }
    }

    #[test]
    fn parsing_is_independent_of_chunk_boundaries() {
        let text = concat!(
            ": a sign of life\r\n\r\nretry: 5\n",
            "event: put\r\ndata: {\"a\":\r\ndata:1}\r\nid: t:1\r\n\r\n",
            "event: without data\n\n",
            "id: t2\n\n:\n",
            "data\nevent: end\n\n",
            "event: put\ndata: {}\nid: t3\n",
        );
        let expected = [
            event("put", Some("{\"a\":\n1}"), Some("t:1")),
            event("", None, Some("t2")),
            event("end", Some(""), None),
        ];
        for size in 1..=text.len() {
            let mut parser = SseParser::default();
            let mut parsed = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                parser.push(chunk);
                while let Some(event) = parser.next().expect("parse an event") {
                    parsed.push(event);
                }
            }
            assert_eq!(parsed, expected, "in chunks of {size}");
        }
    }

    #[test]
    fn oversized_event_is_rejected() {
        let line = [b"data: ".to_vec(), b"x".repeat(MAX_LINE_BYTES / 2 + 1)].concat();
        let mut oversized = SseMessage::default();
        assert!(oversized.add_line(&line).is_ok());
        assert!(oversized.add_line(&line).is_err());
    }
}
