//! Server-sent events, by which `GET /v1/watch` answers. Lines end with LF or CRLF; a CR alone, which the standard allows, too, no router
//! sends.

use crate::error::Error;
use crate::lines::{LineBuffer, MAX_LINE_BYTES};

/// An event, or an id alone.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Event {
    /// What it is called; empty if it has no name.
    pub(crate) name: String,
    /// None if there is only an id.
    pub(crate) data: Option<Vec<u8>>,
    /// What tells a router, when the connection has broken, that everything up to here was heard.
    pub(crate) id: Option<String>,
}

/// Makes events of what arrives, cut anywhere.
#[derive(Default)]
pub(crate) struct Events {
    arrived: LineBuffer,
    /// What is known of the next event.
    begun: Event,
}

impl Events {
    /// Adds what comes next.
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.arrived.push(chunk);
    }

    /// Takes the next event, if all of it is there.
    ///
    /// # Errors
    /// It is longer than any that a router sends.
    pub(crate) fn next(&mut self) -> Result<Option<Event>, Error> {
        while let Some(line) = self.arrived.line()? {
            let line = line.strip_suffix(b"\r").unwrap_or(&line);
            if !line.is_empty() {
                self.begun.add(line)?;
                continue;
            }
            let event = std::mem::take(&mut self.begun);
            if event.data.is_some() || event.id.is_some() {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }
}

impl Event {
    /// Adds a line: `FIELD: VALUE`.
    fn add(&mut self, line: &[u8]) -> Result<(), Error> {
        let colon = line.iter().position(|byte| *byte == b':');
        let (field, value) = line.split_at(colon.unwrap_or(line.len()));
        let value = value.strip_prefix(b":").unwrap_or(value);
        let value = value.strip_prefix(b" ").unwrap_or(value);
        match field {
            b"event" => self.name = String::from_utf8_lossy(value).into_owned(),
            b"id" => self.id = Some(String::from_utf8_lossy(value).into_owned()),
            b"data" => self.add_data(value)?,
            // A comment, which is a field without a name; or one that the standard has ignored.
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
            return Err(Error::Nonsense("an event without an end".to_owned()));
        }
        data.push(b'\n');
        data.extend_from_slice(value);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &str, data: Option<&str>, id: Option<&str>) -> Event {
        Event {
            name: name.to_owned(),
            data: data.map(|data| data.as_bytes().to_vec()),
            id: id.map(str::to_owned),
        }
    }

    #[test]
    fn events_are_the_same_wherever_they_are_cut() {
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
            let (mut events, mut told) = (Events::default(), Vec::new());
            for chunk in text.as_bytes().chunks(size) {
                events.push(chunk);
                while let Some(event) = events.next().expect("events") {
                    told.push(event);
                }
            }
            assert_eq!(told, expected, "in chunks of {size}");
        }
    }

    #[test]
    fn an_event_without_an_end_is_given_up() {
        let line = [b"data: ".to_vec(), b"x".repeat(MAX_LINE_BYTES / 2 + 1)].concat();
        let mut endless = Event::default();
        assert!(endless.add(&line).is_ok());
        assert!(endless.add(&line).is_err());
    }
}
