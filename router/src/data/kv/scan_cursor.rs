//! Scan cursors: opaque, self-contained resume positions.
//!
//! A cursor is the base64url encoding of a version byte followed by the postcard-encoded direction,
//! remaining span and snapshot revision. It refers to keys, not to ranges or routers, so it
//! survives splits, merges, moves and restarts. A client can forge one, so its span is authorized
//! and its revision validated like those in a query.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use holdfast_common::types::key::{MAX_BOUND_BYTES, Span};
use holdfast_common::types::revision::Revision;

/// Format version that this build writes and reads.
const VERSION: u8 = 1;

/// Maximum length of an encoded cursor.
const MAX_TEXT_BYTES: usize = (2 * MAX_BOUND_BYTES + 32).div_ceil(3) * 4;

/// Resume position of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScanCursor {
    /// Keys that have not been read yet.
    pub remaining: Span,
    /// True for a reverse scan.
    pub reverse: bool,
    /// The snapshot, or `None` for a stale scan or a range delete.
    pub revision: Option<Revision>,
}

/// The text is not a cursor that this build can decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid scan cursor")]
pub(crate) struct InvalidScanCursor;

impl ScanCursor {
    /// Encodes the cursor for the client.
    pub(crate) fn encode(&self) -> String {
        let fields = (
            self.reverse,
            self.remaining.start(),
            self.remaining.end(),
            self.revision,
        );
        // Serializing bytes and numbers cannot fail.
        let encoded = postcard::to_extend(&fields, vec![VERSION]).unwrap_or_default();
        URL_SAFE_NO_PAD.encode(encoded)
    }

    /// Decodes a cursor sent by a client.
    pub(crate) fn decode(text: &[u8]) -> Result<Self, InvalidScanCursor> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(InvalidScanCursor);
        }
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|_| InvalidScanCursor)?;
        let Some((&VERSION, fields)) = bytes.split_first() else {
            return Err(InvalidScanCursor);
        };
        let ((reverse, start, end, revision), trailing): ((bool, Bytes, Bytes, _), _) =
            postcard::take_from_bytes(fields).map_err(|_| InvalidScanCursor)?;
        if !trailing.is_empty() || start.len() > MAX_BOUND_BYTES || end.len() > MAX_BOUND_BYTES {
            return Err(InvalidScanCursor);
        }
        let remaining = Span::new(start, end).map_err(|_| InvalidScanCursor)?;
        Ok(Self {
            remaining,
            reverse,
            revision,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn cursor_round_trips(start: Vec<u8>, end: Vec<u8>, reverse: bool, at: Option<u64>) {
            if let Ok(remaining) = Span::new(start, end) {
                let cursor = ScanCursor { remaining, reverse, revision: at.map(Revision) };
                prop_assert_eq!(ScanCursor::decode(cursor.encode().as_bytes()), Ok(cursor));
            }
        }

        #[test]
        fn decoding_arbitrary_input_does_not_panic(text: Vec<u8>) {
            let _ = ScanCursor::decode(&text);
        }
    }

    #[test]
    fn longest_bounds_fit() {
        let remaining =
            Span::new(vec![1; MAX_BOUND_BYTES], vec![2; MAX_BOUND_BYTES]).expect("valid span");
        let cursor = ScanCursor {
            remaining,
            reverse: true,
            revision: Some(Revision::MAX),
        };
        assert_eq!(ScanCursor::decode(cursor.encode().as_bytes()), Ok(cursor));
    }

    #[test]
    fn unknown_version_and_corruption_are_rejected() {
        let text = ScanCursor {
            remaining: Span::everything(),
            reverse: false,
            revision: None,
        }
        .encode();
        assert!(ScanCursor::decode(text.as_bytes()).is_ok());
        assert_eq!(
            ScanCursor::decode(&text.as_bytes()[1..]),
            Err(InvalidScanCursor)
        );
        assert_eq!(ScanCursor::decode(b""), Err(InvalidScanCursor));
        let mut bytes = URL_SAFE_NO_PAD.decode(&text).expect("base64");
        bytes.push(0);
        assert_eq!(
            ScanCursor::decode(URL_SAFE_NO_PAD.encode(&bytes).as_bytes()),
            Err(InvalidScanCursor),
            "trailing bytes"
        );
        bytes.pop();
        bytes[0] = 2;
        assert_eq!(
            ScanCursor::decode(URL_SAFE_NO_PAD.encode(&bytes).as_bytes()),
            Err(InvalidScanCursor),
            "newer version"
        );
    }
}
