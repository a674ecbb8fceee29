//! Parsers for the router's responses. Each returns `None` if the response is malformed.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use crate::HttpResponse;
use crate::history::{Change, ChangeKind, Record};

pub(crate) fn json(response: &HttpResponse) -> Option<Value> {
    (response.status == 200).then(|| serde_json::from_slice(&response.body).ok())?
}

pub(crate) fn revision(field: &Value) -> Option<u64> {
    field.as_str()?.parse().ok()
}

pub(super) fn record(item: &Value) -> Option<Record> {
    Some(Record {
        revision: revision(&item["revision"])?,
        create_revision: revision(&item["create_revision"])?,
        version: item["version"].as_u64()?,
        value: item["value"].as_str()?.to_owned(),
    })
}

/// Parses the response to a GET of one key. The inner `None` means that the key is absent.
pub(super) fn get(response: &HttpResponse) -> Option<Option<Record>> {
    match response.status {
        404 => Some(None),
        200 => Some(Some(Record {
            revision: response.revision?,
            create_revision: response.number("holdfast-create-revision")?,
            version: response.number("holdfast-version")?,
            value: String::from_utf8_lossy(&response.body).into_owned(),
        })),
        _ => None,
    }
}

/// Parses a watch event or an item of a key's history. `with_previous` is true if the client asked
/// for the previous record, so that a missing one means that the key was absent.
pub(super) fn change(kind: &str, item: &Value, with_previous: bool) -> Option<Change> {
    Some(Change {
        key: item["key"].as_str()?.to_owned(),
        revision: revision(&item["revision"])?,
        kind: match kind {
            "put" => ChangeKind::Put(record(item)?),
            "delete" => ChangeKind::Delete,
            "expire" => ChangeKind::Expire,
            _ => return None,
        },
        previous: match &item["prev"] {
            Value::Null => with_previous.then_some(None),
            previous => Some(Some(record(previous)?)),
        },
    })
}

/// One page of a scan.
pub(super) struct Page {
    pub(super) revision: u64,
    pub(super) rows: Vec<(String, Record)>,
    pub(super) next_cursor: Option<String>,
}

pub(super) fn page(response: &HttpResponse) -> Option<Page> {
    let body = json(response)?;
    let row = |item: &Value| Some((item["key"].as_str()?.to_owned(), record(item)?));
    Some(Page {
        revision: revision(&body["revision"])?,
        rows: body["items"]
            .as_array()?
            .iter()
            .map(row)
            .collect::<Option<_>>()?,
        next_cursor: body["next_cursor"].as_str().map(str::to_owned),
    })
}

/// Parses a count, which is `None` if the router's timeout expired before its end.
pub(super) fn count(response: &HttpResponse) -> Option<Option<u64>> {
    let body = json(response)?;
    let count = body["count"].as_u64()?;
    Some(body["next_cursor"].is_null().then_some(count))
}

/// The response to a transaction.
pub(super) struct TxnResponse {
    pub(super) succeeded: bool,
    pub(super) revision: u64,
    pub(super) reads: Vec<Option<Record>>,
}

/// Parses the response to a transaction whose branches both start with `gets` gets.
pub(super) fn txn(response: &HttpResponse, gets: usize) -> Option<TxnResponse> {
    let body = json(response)?;
    let (reads, writes) = body["results"].as_array()?.split_at_checked(gets)?;
    // All puts of a transaction must have its revision.
    let mut puts = writes.iter().filter(|result| result["status"] == 200);
    if puts.any(|put| put["revision"] != body["revision"]) {
        return None;
    }
    let read = |result: &Value| match result["status"].as_u64()? {
        404 => Some(None),
        _ => record(result).map(Some),
    };
    Some(TxnResponse {
        succeeded: body["succeeded"].as_bool()?,
        revision: revision(&body["revision"])?,
        reads: reads.iter().map(read).collect::<Option<_>>()?,
    })
}

/// Returns the revision and the rows of a response to etcd's `Range`.
pub(super) fn etcd_range(response: &HttpResponse) -> Option<(u64, Vec<(String, Record)>)> {
    let text = |field: &Value| {
        let bytes = BASE64_STANDARD.decode(field.as_str().unwrap_or_default());
        Some(String::from_utf8_lossy(&bytes.ok()?).into_owned())
    };
    let row = |kv: &Value| {
        let record = Record {
            revision: revision(&kv["mod_revision"])?,
            create_revision: revision(&kv["create_revision"])?,
            version: revision(&kv["version"])?,
            value: text(&kv["value"])?,
        };
        Some((text(&kv["key"])?, record))
    };
    let body = json(response)?;
    let rows = body["kvs"].as_array().into_iter().flatten().map(row);
    Some((
        revision(&body["header"]["revision"])?,
        rows.collect::<Option<_>>()?,
    ))
}
