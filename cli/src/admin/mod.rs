//! Admin commands, which use the placement driver's HTTP API.

mod check;
mod compact;
pub(crate) mod config;
pub(crate) mod debug;
mod decommission;
mod heat;
pub(crate) mod operator;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod presplit;
pub(crate) mod range;
mod recover;
pub(crate) mod router;
pub(crate) mod rule;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod token;
mod verify;
mod wait;

use holdfast_common::text::escape;
use serde_json::Value;

/// Formats a JSON value as a table cell: strings without quotes, null as an empty cell.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats a key field, using its `_base64` variant if the key is not UTF-8.
fn key_cell(row: &Value, field: &str) -> String {
    match row[format!("{field}_base64")].as_str() {
        Some(base64) => format!("base64:{base64}"),
        None => escape::field(cell(&row[field])),
    }
}

/// Formats a range's replicas as store IDs, with the role of each that is not a voter.
fn replicas_cell(replicas: &Value) -> String {
    let replicas = replicas.as_array().into_iter().flatten();
    let stores = replicas.map(|replica| match replica["role"].as_str() {
        Some("voter") | None => cell(&replica["store_id"]),
        Some(role) => format!("{} ({role})", cell(&replica["store_id"])),
    });
    stores.collect::<Vec<_>>().join(" ")
}

/// Formats labels as comma-separated `name=value` pairs.
fn labels_cell(labels: &Value) -> String {
    let pairs = labels.as_object().map(|labels| {
        labels
            .iter()
            .map(|(name, value)| format!("{name}={}", cell(value)))
    });
    pairs
        .map(|pairs| pairs.collect::<Vec<_>>().join(","))
        .unwrap_or_default()
}
