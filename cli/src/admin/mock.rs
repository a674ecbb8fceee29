//! Responses of a mock placement driver.

use axum::http::StatusCode;
use holdfast_client::admin::store::Store;
use serde_json::{Value, json};

pub(super) fn operator(id: u64, state: &str) -> Value {
    json!({
        "id": id, "kind": "split", "change": {}, "range_id": 1, "source": "", "why": "",
        "state": state, "steps": [], "progress": {"done": 0, "total": 0}, "created_ms": 0,
    })
}

pub(super) fn store(id: u64, name: &str, state: &str) -> Store {
    let store = json!({
        "id": id, "name": name, "state": state, "ranges": 1, "labels": {}, "rpc": "", "http": "",
        "leaders": 0, "operators": 0, "sequencer_replica": false, "sequencer_leader": false,
    });
    serde_json::from_value(store).unwrap()
}

pub(super) fn not_found() -> (StatusCode, Value) {
    let problem = json!({"status": 404, "code": "not_found", "detail": "", "request_id": ""});
    (StatusCode::NOT_FOUND, problem)
}
