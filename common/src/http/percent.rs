//! Strict percent-decoding for keys of arbitrary bytes. Every `%` must be followed by two
//! hexadecimal digits, and all other bytes are literal. Nothing is normalized: not `..`, not `//`,
//! not the case of escapes.

use std::borrow::Cow;

/// A percent escape is truncated or contains a non-hexadecimal character.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid percent-encoding: % must be followed by two hexadecimal digits")]
pub struct InvalidEscape;

/// Meaning of `+` in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlusSign {
    /// A literal plus, as in a path.
    Literal,
    /// A space, as in the query strings of browsers and most libraries.
    Space,
}

/// Percent-decodes `raw`. Borrows the input if it contains nothing to decode.
///
/// # Errors
/// An escape is malformed.
pub fn decode(raw: &[u8], plus: PlusSign) -> Result<Cow<'_, [u8]>, InvalidEscape> {
    let needs_decoding = |byte: &u8| *byte == b'%' || (*byte == b'+' && plus == PlusSign::Space);
    let Some(first) = raw.iter().position(needs_decoding) else {
        return Ok(Cow::Borrowed(raw));
    };
    let mut decoded = Vec::with_capacity(raw.len());
    decoded.extend_from_slice(&raw[..first]);
    let mut rest = raw[first..].iter();
    while let Some(&byte) = rest.next() {
        decoded.push(match byte {
            b'%' => hex_digit(rest.next())? << 4 | hex_digit(rest.next())?,
            b'+' if plus == PlusSign::Space => b' ',
            byte => byte,
        });
    }
    Ok(Cow::Owned(decoded))
}

fn hex_digit(character: Option<&u8>) -> Result<u8, InvalidEscape> {
    let digit = character.and_then(|&byte| char::from(byte).to_digit(16));
    digit.map(|digit| digit as u8).ok_or(InvalidEscape)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_byte_can_be_escaped_in_either_case() {
        for byte in 0..=255u8 {
            for escape in [format!("%{byte:02x}"), format!("%{byte:02X}")] {
                assert_eq!(
                    decode(escape.as_bytes(), PlusSign::Literal).as_deref(),
                    Ok(&[byte][..]),
                    "{escape}"
                );
                assert_eq!(
                    decode(escape.as_bytes(), PlusSign::Space).as_deref(),
                    Ok(&[byte][..]),
                    "{escape}"
                );
            }
        }
    }

    #[test]
    fn bytes_other_than_percent_are_literal_in_a_path() {
        for byte in (0..=255u8).filter(|byte| *byte != b'%') {
            assert_eq!(
                decode(&[b'a', byte, b'z'], PlusSign::Literal).as_deref(),
                Ok(&[b'a', byte, b'z'][..])
            );
        }
    }

    #[test]
    fn plus_is_a_space_only_in_a_query() {
        assert_eq!(
            decode(b"a+b%2B", PlusSign::Space).as_deref(),
            Ok(&b"a b+"[..])
        );
        assert_eq!(
            decode(b"a+b%2B", PlusSign::Literal).as_deref(),
            Ok(&b"a+b+"[..])
        );
    }

    #[test]
    fn nothing_is_normalized() {
        for path in ["../..", "a//b", ".", "a/", "%2e%2e", "%252F"] {
            let decoded_once = path.replace("%2e", ".").replace("%25", "%");
            assert_eq!(
                decode(path.as_bytes(), PlusSign::Literal).as_deref(),
                Ok(decoded_once.as_bytes())
            );
        }
    }

    #[test]
    fn malformed_escapes_are_rejected() {
        for malformed in [
            "%", "%4", "a%", "%zz", "%4g", "%g4", "%%41", "% 41", "%+4", "%-1", "%u0041",
        ] {
            assert_eq!(
                decode(malformed.as_bytes(), PlusSign::Literal),
                Err(InvalidEscape),
                "{malformed}"
            );
            assert_eq!(
                decode(malformed.as_bytes(), PlusSign::Space),
                Err(InvalidEscape),
                "{malformed}"
            );
        }
    }

    proptest! {
        #[test]
        fn encoding_round_trips(key: Vec<u8>) {
            let encoded =
                percent_encoding::percent_encode(&key, percent_encoding::NON_ALPHANUMERIC)
                    .to_string();
            let decoded = decode(encoded.as_bytes(), PlusSign::Literal);
            prop_assert_eq!(decoded.as_deref(), Ok(&key[..]));
        }

        #[test]
        fn arbitrary_bytes_never_panic(raw: Vec<u8>) {
            let _ = decode(&raw, PlusSign::Space);
        }
    }
}
