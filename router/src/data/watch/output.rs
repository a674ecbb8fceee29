//! Encodes events in small pieces, so that a stalled client holds no copy of a large value.
//!
//! A watch response is sent in *pieces* of about `PIECE_BYTES`, and the next piece is encoded
//! only when it is needed. A large value is therefore *deferred*: it waits in a queue, together
//! with the output that follows it, until `Output::fill` reaches it.
//!
//! A value is either *inline*, in the change itself, or so large that the store has *omitted* it
//! from its response. An omitted value is taken from the router's shared cache again for each
//! piece.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::values::{Event, OmittedValue};
use crate::cluster::dispatch::sender::RequestError;

/// Usual size of a piece, in bytes.
pub(crate) const PIECE_BYTES: usize = 28 * 1024;

/// Bytes of a value that are encoded at a time. A multiple of 3, so that base64 adds no padding.
const STEP_BYTES: usize = 3 * 1024;

/// The form of a value in the output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// The bytes themselves.
    Raw,
    /// Base64, without quotes.
    Base64,
    /// The contents of a JSON string. The value must be UTF-8.
    Escaped,
    /// `"value":"…` for UTF-8 and otherwise `"value_base64":"…`, without the last quote.
    JsonMember,
}

/// One of the two values of an [`Event`].
#[derive(Clone, Copy)]
pub(crate) enum Side {
    /// The value that a put wrote.
    New = 0,
    /// The value before the change.
    Previous = 1,
}

/// The next piece of a response, followed by the values that have not been encoded yet.
#[derive(Default)]
pub(crate) struct Output {
    piece: Vec<u8>,
    deferred: VecDeque<Deferred>,
}

/// A value that is not completely encoded yet. It is `omitted` if that is set, and else `inline`.
struct Deferred {
    inline: Bytes,
    omitted: Option<Arc<OmittedValue>>,
    encoding: Encoding,
    /// Number of bytes of the value that are already encoded.
    offset: usize,
    /// The output that follows the value.
    suffix: Vec<u8>,
}

impl Output {
    /// Returns the buffer to which the next bytes are appended.
    pub(crate) fn end(&mut self) -> &mut Vec<u8> {
        self.deferred
            .back_mut()
            .map_or(&mut self.piece, |it| &mut it.suffix)
    }

    /// Appends a value of `event`, which is `inline` unless it was omitted.
    pub(crate) fn value(
        &mut self,
        event: &Event,
        side: Side,
        inline: &Bytes,
        mut encoding: Encoding,
    ) {
        match event.omitted[side as usize].clone() {
            None if inline.len() <= STEP_BYTES => {
                encode_step(self.end(), inline, &mut encoding);
            }
            omitted => self.deferred.push_back(Deferred {
                inline: inline.clone(),
                omitted,
                encoding,
                offset: 0,
                suffix: Vec::new(),
            }),
        }
    }

    /// Encodes values until the piece has about `max_bytes`. Returns true if it is full.
    ///
    /// # Errors
    /// An omitted value is no longer retained, or its range is unavailable for a minute.
    pub(crate) async fn fill(&mut self, max_bytes: usize) -> Result<bool, RequestError> {
        while self.piece.len() < max_bytes {
            let Some(next) = self.deferred.front_mut() else {
                return Ok(false);
            };
            let value = match &next.omitted {
                Some(omitted) => omitted.get().await?,
                None => next.inline.clone(),
            };
            while next.offset < value.len() && self.piece.len() < max_bytes {
                next.offset +=
                    encode_step(&mut self.piece, &value[next.offset..], &mut next.encoding);
            }
            if next.offset == value.len() {
                self.piece.append(&mut next.suffix);
                self.deferred.pop_front();
            }
        }
        Ok(true)
    }

    /// Returns true if the piece ends inside an event.
    pub(crate) fn is_partial(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Takes the piece.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        mem::take(&mut self.piece)
    }
}

/// Encodes the first bytes of the `rest` of a value, and returns their number.
fn encode_step(out: &mut Vec<u8>, rest: &[u8], encoding: &mut Encoding) -> usize {
    let mut step = &rest[..rest.len().min(STEP_BYTES)];
    match encoding {
        Encoding::Raw => out.extend_from_slice(step),
        Encoding::Base64 => out.extend_from_slice(STANDARD.encode(step).as_bytes()),
        Encoding::Escaped => {
            // The step may end inside a UTF-8 character, which is then left for the next step. The
            // pattern strips the quotes that `serde_json` adds.
            let text = step.utf8_chunks().next().map_or("", |it| it.valid());
            if let Ok([_, escaped @ .., _]) = serde_json::to_vec(text).as_deref() {
                out.extend_from_slice(escaped);
            }
            if !text.is_empty() {
                step = text.as_bytes();
            }
        }
        Encoding::JsonMember => {
            // This is the first step, so `rest` is the whole value. Write the name of the member,
            // and choose the encoding for all steps.
            let name;
            (name, *encoding) = match str::from_utf8(rest) {
                Ok(_) => (r#""value":""#, Encoding::Escaped),
                Err(_) => (r#""value_base64":""#, Encoding::Base64),
            };
            out.extend_from_slice(name.as_bytes());
            return encode_step(out, rest, encoding);
        }
    }
    step.len()
}

#[cfg(test)]
impl From<holdfast_common::proto::history::Change> for Event {
    fn from(change: holdfast_common::proto::history::Change) -> Self {
        Self {
            change,
            omitted: [None, None],
        }
    }
}
