//! The requests of the coordination workload, which tests leases, a lock and range deletes under
//! faults. Each request is recorded in a history, which is checked afterwards.
//!
//! Each run of the workload is a *round*, with its own keys and lease IDs. The *set* is a span of
//! keys that only range deletes remove. The *guarded key* is one that only the lock's holder
//! writes. A value describes the request that wrote it, so that the checker can also verify
//! requests whose response was lost.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};

use super::check::{CoordinationHistory, Grant};
use super::{COMPARISON, GUARDED, LEASED, LOCK, SET, SET_END, TIMEOUT, all_keys};
use crate::HttpResponse;
use crate::workload::{ClockMode, Recorder, SharedRecording, parse, retry_until};

/// A client that records its operations. The methods return `None` if a request fails.
#[derive(Clone)]
pub struct CoordinationClient {
    pub(super) recorder: Recorder,
    history: Arc<Mutex<CoordinationHistory>>,
    round: u64,
    /// The index in the history of this client's last grant, which its lease requests refer to.
    grant: usize,
}

impl CoordinationClient {
    pub(super) fn new(routers: &[String], round: u64) -> Self {
        let shared = SharedRecording::new(format!("_{round}_"), ClockMode::Skewed);
        Self {
            recorder: Recorder::new(shared, routers),
            history: Arc::default(),
            round,
            grant: 0,
        }
    }

    /// Returns a clone and switches to the next router.
    pub fn fork(&mut self) -> Self {
        let clone = self.clone();
        self.recorder.next_router();
        clone
    }

    /// Switches to the router with this index.
    pub fn use_router(&mut self, index: usize) {
        self.recorder.use_router(index);
    }

    /// Returns everything that the workload has recorded so far.
    pub fn history(&self) -> CoordinationHistory {
        let mut history = self.history.lock().clone();
        history.recording = self.recorder.recording();
        history
    }

    fn key(&self, prefix: &str, number: u64) -> String {
        format!("{prefix}-{number}_{}_", self.round)
    }

    /// Sends a request, and reports a response that neither a fault nor an ended lease explains.
    async fn send(&mut self, method: Method, path: &str, body: Value) -> Option<HttpResponse> {
        let mut request = self.recorder.request(method, path);
        if !body.is_null() {
            request = request.json(&body);
        }
        let response = self.recorder.send(request).await.ok()?;
        let text = String::from_utf8_lossy(&response.body);
        let ended = ["lease_not_found", "lease not found", "session is expired"];
        if response.status >= 300 && !ended.iter().any(|error| text.contains(error)) {
            self.recorder.report_response(path, &response);
            return None;
        }
        Some(response)
    }

    /// Sends a request to etcd's JSON gateway.
    async fn gateway(&mut self, path: &str, body: Value) -> Option<Value> {
        parse::json(&self.send(Method::POST, path, body).await?)
    }

    pub(super) async fn current_revision(&mut self) -> anyhow::Result<u64> {
        let mut revision = None;
        let read = async || {
            revision = self.try_current_revision().await;
            revision.is_some()
        };
        retry_until("the current revision is readable", TIMEOUT, read).await?;
        Ok(revision.unwrap_or_default())
    }

    async fn try_current_revision(&mut self) -> Option<u64> {
        let response = self.send(Method::GET, "/v1/revision", Value::Null).await?;
        parse::revision(&parse::json(&response)?["revision"])
    }

    /// Puts a key with a lease, or with none if `lease` is 0. Returns the revision.
    pub async fn put(&mut self, prefix: &str, number: u64, lease: u64) -> Option<u64> {
        let key = self.key(prefix, number);
        let mut path = format!("/v1/kv/{key}");
        path.extend((lease != 0).then(|| format!("?lease={lease}")));
        let response = self.send(Method::PUT, &path, json!(lease)).await?;
        if response.status == 404 {
            self.record_end().await;
        }
        self.history.lock().puts.push((key, response.revision?));
        response.revision
    }

    /// Puts one key under each [`LEASED`] prefix in a transaction, with these leases or 0.
    pub async fn put_both(&mut self, number: u64, leases: [u64; 2]) -> Option<u64> {
        let keys = LEASED.map(|prefix| self.key(prefix, number));
        let puts = keys.iter().zip(leases).map(|(key, lease)| {
            let (key, value) = (encode(key), encode(&lease.to_string()));
            json!({"request_put": {"key": key, "value": value, "lease": lease.to_string()}})
        });
        let response = self
            .gateway("/v3/kv/txn", json!({"success": Vec::from_iter(puts)}))
            .await?;
        let revision = parse::revision(&response["header"]["revision"])?;
        self.history
            .lock()
            .puts
            .extend(keys.map(|key| (key, revision)));
        Some(revision)
    }

    /// Grants a lease and returns its ID. By default, the ID is new: it consists of the round and
    /// the time. To reuse an ID, pass it as `id`. Its previous lease must have been revoked with a
    /// single request that succeeded.
    pub async fn grant(&mut self, id: Option<u64>, ttl_seconds: u64) -> Option<u64> {
        let now = self.recorder.shared.now();
        let id = id.unwrap_or((self.round << 40) + now);
        {
            let grants = &mut self.history.lock().grants;
            self.grant = grants.len();
            grants.push(Grant {
                id,
                ttl: ttl_seconds * 1_000_000,
                renewed: now,
                ..Grant::default()
            });
        }
        let body = json!({"id": id.to_string(), "ttl": ttl_seconds});
        self.send(Method::POST, "/v1/leases", body).await?;
        Some(id)
    }

    fn update(&self, change: impl FnOnce(&mut Grant)) {
        change(&mut self.history.lock().grants[self.grant]);
    }

    /// Renews a lease.
    pub async fn keep_alive(&mut self, id: u64) -> Option<()> {
        let sent = self.recorder.shared.now();
        let path = format!("/v1/leases/{id}/keepalive");
        if self.send(Method::POST, &path, Value::Null).await?.status == 404 {
            return self.record_end().await;
        }
        self.update(|grant| grant.renewed = sent);
        Some(())
    }

    /// Revokes a lease. Also succeeds if it has already ended.
    pub async fn revoke(&mut self, id: u64) -> Option<()> {
        let sent = self.recorder.shared.now();
        let path = format!("/v1/leases/{id}");
        self.update(|grant| grant.revoked = grant.revoked.or(Some(sent)));
        self.send(Method::DELETE, &path, Value::Null).await?;
        self.record_end().await
    }

    /// Records that a response has reported the lease as ended, and the current revision after
    /// that.
    async fn record_end(&mut self) -> Option<()> {
        let now = self.recorder.shared.now();
        self.update(|grant| grant.ended = grant.ended.or(Some(now)));
        let revision = self.try_current_revision().await?;
        self.update(|grant| {
            grant.end_revision.get_or_insert(revision);
        });
        Some(())
    }

    /// Returns true if none of the clients' leases and leased keys is left. It sends no request for
    /// a particular lease, since that would make the router delete the keys.
    pub(super) async fn have_leases_ended(&mut self) -> Option<bool> {
        super::pause(100).await;
        let leases = self.recorder.fetch("/v1/leases", None, parse::json).await?;
        let items = leases["items"].as_array()?;
        if items
            .iter()
            .any(|lease| lease["id"] != super::RESTORED_LEASE)
        {
            return Some(false);
        }
        let records = self.recorder.scan(all_keys(), false, None).await?;

        // A put stores its lease ID as the value, or 0. The results of comparisons and the guarded
        // key have no lease either, and their values contain a space.
        let has_no_lease = |value: &str| value == "0" || value.contains(' ');
        Some(records.iter().all(|record| has_no_lease(&record.value)))
    }

    /// Acquires the lock with a new lease, and writes the guarded key unless it has lost the lock.
    pub async fn lock(&mut self, lease: u64) -> Option<()> {
        let request = json!({"name": encode(&self.key(LOCK, 0)), "lease": lease.to_string()});
        let response = self.gateway("/v3/lock/lock", request).await?;
        let key = response["key"].as_str()?;
        let text = String::from_utf8(BASE64_STANDARD.decode(key).ok()?).ok()?;
        let txn = json!({
            "compare": [{"key": key, "target": "VERSION", "result": "GREATER", "version": "0"}],
            "success": [self.put_op(GUARDED, &format!("{text} {lease}"))],
        });
        self.gateway("/v3/kv/txn", txn).await.map(drop)
    }

    /// Deletes all keys of the set.
    pub async fn delete_set(&mut self) -> Option<()> {
        let response = self.gateway("/v3/kv/deleterange", set_span()).await?;
        let [revision, deleted] = [&response["header"]["revision"], &response["deleted"]]
            .map(|field| parse::revision(field).unwrap_or_default());
        self.history.lock().range_deletes.push((revision, deleted));
        Some(())
    }

    /// Deletes all keys of the set if all were written before `revision`. The same transaction
    /// stores the result of that comparison in a key, for the checker.
    pub async fn delete_set_if_older(&mut self, revision: u64) -> Option<()> {
        let mut compare = set_span();
        compare["target"] = json!("MOD");
        compare["result"] = json!("LESS");
        compare["mod_revision"] = json!(revision.to_string());
        let result = |held: bool| self.put_op(COMPARISON, &format!("{held} {revision}"));
        let txn = json!({
            "compare": [compare],
            "success": [result(true), {"request_delete_range": set_span()}],
            "failure": [result(false)],
        });
        self.gateway("/v3/kv/txn", txn).await.map(drop)
    }

    fn put_op(&self, prefix: &str, value: &str) -> Value {
        json!({"request_put": {"key": encode(&self.key(prefix, 0)), "value": encode(value)}})
    }
}

fn set_span() -> Value {
    json!({"key": encode(SET[0]), "range_end": encode(SET_END)})
}

fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}
