//! Escaping of data that may reach a terminal.
//!
//! A terminal interprets C0 and C1 control characters as commands, and bidirectional controls
//! reorder the text around them. This module writes both as `\t`, `\n`, `\r` or one `\xHH` per
//! UTF-8 byte, and as `\uHHHH` in JSON.

/// Returns true for control characters, bidirectional controls, and line and paragraph separators.
fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Escapes invalid UTF-8 and the characters that `must_escape` selects.
fn escape(data: &[u8], must_escape: impl Fn(char) -> bool) -> String {
    let mut out = String::with_capacity(data.len());
    for chunk in data.utf8_chunks() {
        for character in chunk.valid().chars() {
            if must_escape(character) {
                let mut buffer = [0; 4];
                let bytes = character.encode_utf8(&mut buffer).as_bytes();
                out.extend(bytes.escape_ascii().map(char::from));
            } else {
                out.push(character);
            }
        }
        out.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    out
}

/// Escapes a key or value reversibly: like [`single_line`], but also doubles backslashes.
pub fn field(data: impl AsRef<[u8]>) -> String {
    escape(data.as_ref(), |c| is_control(c) || c == '\\')
}

/// Escapes invalid UTF-8 and all controls. Text that is already escaped is unchanged.
pub fn single_line(text: impl AsRef<[u8]>) -> String {
    escape(text.as_ref(), is_control)
}

/// Escapes like [`single_line`], but keeps newlines and tabs.
pub fn multiline(text: impl AsRef<[u8]>) -> String {
    escape(text.as_ref(), |c| {
        is_control(c) && !matches!(c, '\n' | '\t')
    })
}

/// Escapes the controls that JSON allows in strings. The document keeps its meaning.
pub fn json(document: &str) -> String {
    let mut out = String::with_capacity(document.len());
    for character in document.chars() {
        // In valid JSON, a C0 character can only be whitespace between values.
        if character > ' ' && is_control(character) {
            out += &format!("\\u{:04x}", u32::from(character));
        } else {
            out.push(character);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_and_invalid_utf8_are_escaped() {
        for escape in [field, single_line, multiline] {
            assert_eq!(
                escape("\u{1b}[2J\r\u{7f}\u{9b}\u{202e}'ü\"".as_bytes()),
                r#"\x1b[2J\r\x7f\xc2\x9b\xe2\x80\xae'ü""#
            );
            assert_eq!(escape(b"a\x9b"), r"a\x9b");
        }
        assert_eq!(field("\t\n\\"), r"\t\n\\");
        assert_eq!(single_line("\t\n\\"), r"\t\n\");
        assert_eq!(multiline("\t\n\\"), "\t\n\\");
    }

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let value = serde_json::json!({"\u{2066}": "\u{1b}\u{7f}\\\u{9b}"});
        let text = json(&format!("{value:#}"));
        assert!(text.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~')));
        assert_eq!(text.parse::<serde_json::Value>().unwrap(), value);
    }
}
