//! Removal of secrets from audit log lines and debug bundles.

use super::acl::{TOKEN_BYTES, TOKEN_PREFIX};

/// The text that replaces a secret.
pub const REDACTED: &str = "[redacted]";

/// Removes tokens and private keys that a client put in the wrong place, such as a token in place
/// of its ID.
pub fn without_secrets(text: &str) -> String {
    if text.contains("PRIVATE KEY") {
        return REDACTED.to_owned();
    }

    // A word is a token if enough characters follow the prefix to encode the random bytes. Shorter
    // ones, such as a name with the same prefix, are kept, and so is the separator after a token.
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_';
    let words = text.split_inclusive(is_separator);
    words
        .map(|word| match word.split_once(TOKEN_PREFIX) {
            Some((before, secret)) if secret.len() >= TOKEN_BYTES => {
                let separator = secret.trim_start_matches(|c| !is_separator(c));
                format!("{before}{REDACTED}{separator}")
            }
            _ => word.to_owned(),
        })
        .collect()
}
