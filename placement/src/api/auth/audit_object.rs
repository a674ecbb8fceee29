//! Describes the object of an admin request for the audit log.
//!
//! The description consists of the request's query parameters and JSON body, so a new endpoint is
//! covered without code of its own. Secrets are removed. A user key is replaced by its *tag*, a
//! short hash with which the log can be searched for a known key. Both are recognized by the words
//! in the field's name, and tokens and private keys also by their form.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::security::acl::key_tag;
use holdfast_common::security::redact::{REDACTED, without_secrets};
use holdfast_common::types::ids::StoreId;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};

use crate::api::state::AdminState;

/// Words that mark a field as secret.
const SECRET_WORDS: [&str; 6] = ["token", "passwd", "secret", "password", "private", "value"];

/// Words that mark a field as containing user keys.
const KEY_WORDS: [&str; 6] = ["key", "keys", "prefix", "start", "end", "cursor"];

/// Maximum length of one field, in characters. A long field therefore cannot displace the others.
const MAX_FIELD_CHARS: usize = 1_024;

/// Maximum length of the query or the body, in characters.
const MAX_PART_CHARS: usize = 8 * MAX_FIELD_CHARS;

/// Names the credential or store whose ID is in the path. The ID alone identifies nothing once the
/// request has removed its object.
pub(super) fn resolve_id(admin: &AdminState, path: &str) -> Option<Value> {
    let mut segments = path.strip_prefix("/v1/")?.split('/');
    let collection = segments.next()?;
    let id: u64 = decode(segments.next()?).trim().parse().ok()?;
    let state = admin.member.get()?.state();
    match collection {
        "tokens" => {
            let credentials = &state.access.rules.credentials;
            let credential = credentials.iter().find(|credential| credential.id == id)?;
            Some(json!({"name": credential.name, "user": credential.user}))
        }
        "stores" => Some(json!({"name": state.stores.get(&StoreId(id))?.name})),
        _ => None,
    }
}

fn decode(text: &str) -> String {
    let spaced = text.replace('+', " ");
    percent_decode_str(&spaced).decode_utf8_lossy().into_owned()
}

/// Describes the object of an admin action that does not arrive through the admin API.
pub(crate) fn describe_target(name: &str) -> String {
    describe(Some(json!({"name": name})), "", &[])
}

/// Returns a JSON object with those of `target`, `query` and `body` that the request has. It
/// contains no secrets or control characters.
pub(super) fn describe(target: Option<Value>, query: &str, body: &[u8]) -> String {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let query: Map<_, _> = pairs
        .map(|(name, value)| (decode(name), decode(value).into()))
        .collect();
    let parts = [
        ("target", target),
        ("query", (!query.is_empty()).then(|| query.into())),
        ("body", serde_json::from_slice(body).ok()),
    ];
    let parts = parts
        .into_iter()
        .filter_map(|(name, part)| Some((name, shorten(redact(name, part?), MAX_PART_CHARS))));
    let text = parts.collect::<Value>().to_string();
    text.replace(char::is_control, "\u{fffd}")
}

/// Returns the loggable form of the field `name`. The JSON parser bounds the recursion.
fn redact(name: &str, value: Value) -> Value {
    let has_word = |words: &[&str]| {
        name.to_lowercase()
            .split('_')
            .any(|word| words.contains(&word))
    };
    match value {
        Value::Null | Value::Bool(_) => value,
        _ if has_word(&SECRET_WORDS) => REDACTED.into(),
        Value::Number(_) => value,
        Value::String(text) if has_word(&KEY_WORDS) => {
            // A key must have the same tag whether it was sent as text or in base64.
            let decoded = STANDARD
                .decode(&text)
                .ok()
                .filter(|_| has_word(&["base64"]));
            format!("key_tag:{}", key_tag(&decoded.unwrap_or(text.into_bytes()))).into()
        }
        Value::String(text) => without_secrets(&text).into(),
        Value::Array(items) => items
            .into_iter()
            .map(|item| shorten(redact(name, item), MAX_FIELD_CHARS))
            .collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| {
                (
                    without_secrets(&name),
                    shorten(redact(&name, value), MAX_FIELD_CHARS),
                )
            })
            .collect(),
    }
}

/// Replaces a value whose JSON form exceeds `max_chars` with the start of that form.
fn shorten(value: Value, max_chars: usize) -> Value {
    let text = value.to_string();
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => value,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::security::acl::new_token;

    use super::*;

    fn described(query: &str, body: &Value) -> Value {
        let text = describe(None, query, body.to_string().as_bytes());
        assert!(!text.contains(char::is_control), "{text:?}");
        serde_json::from_str(&text).expect("valid JSON")
    }

    #[test]
    fn fields_of_any_endpoint_are_recorded() {
        let body = json!({"name": "hf_app", "future": {"stores": [1, 2], "max_keys": 3}});
        let expected = json!({"query": {"peer": "a:1"}, "body": body});
        assert_eq!(described("peer=a%3A1", &body), expected);
    }

    #[test]
    fn keys_are_replaced_by_their_tags() {
        let tag = format!("key_tag:{}", key_tag(b"abc"));
        let expected = json!({"query": {"start": tag}, "body": {"keys_base64": [tag]}});
        assert_eq!(
            described("start=abc", &json!({"keys_base64": ["YWJj"]})),
            expected
        );
    }

    #[test]
    fn secrets_are_removed_wherever_they_appear() {
        let token = new_token();
        let body = json!({
            "name": format!("Bearer {token}"),
            "Password": 314159,
            "nested": [{"secret_key": "hunter2", token.as_str(): 1}],
            "certificate": "-----BEGIN PRIVATE KEY-----\nhunter2",
        });
        let text = described(&format!("id={token}&password=hunter2"), &body).to_string();
        assert!(
            !text.contains(&token[..10]) && !text.contains("hunter2") && !text.contains("314159"),
            "{text}"
        );
    }

    #[test]
    fn long_field_does_not_displace_the_others() {
        let body = json!({"prefixes": vec!["\u{9b}\n"; 5_000], "role": "admin"});
        let object = described("", &body);
        assert_eq!(object["body"]["role"], "admin");
        assert!(object.to_string().len() < MAX_PART_CHARS);
    }
}
