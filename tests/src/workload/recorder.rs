//! A client that sends operations over HTTP and records them in a history.
//!
//! The history holds each operation with its start time, end time and result, for the consistency
//! checkers. Several histories can share a cluster. Each has its own keys, so a scan records only
//! the rows whose keys belong to this one.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_common::testing::simulation;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use reqwest::{Method, RequestBuilder, header};
use serde_json::{Value, json};

use super::{Recording, SharedRecording, parse};
use crate::history::{
    Change, KeySpan, KeyState, Micros, Mutation, Outcome, Read, ReadsAfterWrite, Record, Snapshot,
    Watch, WatchEvent, Write,
};
use crate::transport::NotSent;
use crate::{Client, HttpResponse};

/// The `timeout_ms` sent to the router.
pub(super) const ROUTER_TIMEOUT_MS: u64 = 3_000;

/// Client-side timeout for a response.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of retries of an idempotent write whose outcome is unknown.
const MAX_RETRIES: usize = 4;

/// The limits of a scan's pages. The last one repeats. Even a short scan needs several pages.
const PAGE_ROWS: [usize; 4] = [5, 20, 100, 400];

/// Delay after a failed request.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// A write to send. If it involves several keys, it is sent as a transaction.
#[derive(Debug, Default)]
pub struct WriteRequest {
    /// The state that each of these keys must be in.
    pub conditions: Vec<(String, KeyState)>,
    /// The changes to make if the conditions hold. Only a single put may have a TTL.
    pub mutations: Vec<(String, Mutation)>,
    /// Other keys to read, whether or not the conditions hold.
    pub gets: Vec<String>,
    /// If true, the write has an idempotency key, and is retried through successive routers while
    /// its outcome is unknown.
    pub is_idempotent: bool,
}

impl WriteRequest {
    /// Returns the mutation if the write involves no other key.
    fn single_key(&self) -> Option<&(String, Mutation)> {
        let [only] = &self.mutations[..] else {
            return None;
        };
        let is_local = self.conditions.iter().all(|(key, _)| *key == only.0);
        (is_local && self.gets.is_empty()).then_some(only)
    }

    fn txn_body(&self) -> Value {
        let conditions = self.conditions.iter().map(|(key, state)| match state {
            Some(revision) => json!({"key": key, "revision_equals": revision.to_string()}),
            None => json!({"key": key, "exists": false}),
        });
        let mutations = self.mutations.iter().map(|(key, mutation)| match mutation {
            Mutation::Put(value, _) => json!({"put": {"key": key, "value": value}}),
            Mutation::Delete => json!({"delete": {"key": key}}),
        });
        let gets = self.gets.iter().map(|key| json!({"get": {"key": key}}));
        json!({
            "if": Value::from_iter(conditions),
            "then": Value::from_iter(gets.clone().chain(mutations)),
            "else": Value::from_iter(gets),
        })
    }
}

/// A client that records its operations. Clones add to the same history. The read methods return
/// `None` if the request fails.
#[derive(Clone)]
pub struct Recorder {
    pub(crate) shared: Arc<SharedRecording>,
    routers: Vec<Client>,
    /// Index of the router currently in use.
    router: usize,
}

impl Recorder {
    pub(crate) fn new(shared: Arc<SharedRecording>, routers: &[String]) -> Self {
        Self {
            shared,
            routers: routers.iter().cloned().map(Client::new).collect(),
            router: 0,
        }
    }

    /// Returns everything recorded so far. Writes in flight have an unknown outcome, so the history
    /// can be checked at any time.
    pub fn recording(&self) -> Recording {
        self.shared.lock().clone()
    }

    /// Makes all clients of this history pause between their operations, which lowers the load.
    pub fn set_think_time(&self, time: Duration) {
        *self.shared.think_time.lock() = time;
    }

    /// Pauses for the think time.
    pub(crate) async fn think(&self) {
        let time = *self.shared.think_time.lock();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }

    /// Switches to the next router and returns a clone that also uses it.
    pub fn fork(&mut self) -> Self {
        self.next_router();
        self.clone()
    }

    pub(crate) fn next_router(&mut self) -> &Client {
        self.use_router(self.router + 1);
        &self.routers[self.router]
    }

    pub(crate) fn use_router(&mut self, index: usize) {
        self.router = index % self.routers.len();
    }

    /// Returns a string that is unique within the history.
    pub(crate) fn unique_value(&self) -> String {
        // Every reading of the history's clock is unique. One value in seven is padded, so that it
        // is large enough for a blob file. The simulation lowers the size for blob files instead.
        let number = self.shared.now();
        let is_large = number.is_multiple_of(7) && !simulation::is_active();
        format!("{number}{}", ".".repeat(if is_large { 1_024 } else { 0 }))
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}timeout_ms={ROUTER_TIMEOUT_MS}");
        self.routers[self.router]
            .request(method, &path)
            .timeout(CLIENT_TIMEOUT)
    }

    /// Sends a request. If a fault makes it fail, returns what the failure means for a write.
    pub(crate) async fn send(&mut self, request: RequestBuilder) -> Result<HttpResponse, Outcome> {
        let result = self.routers[self.router].send(request).await;
        let status = result.as_ref().map_or(0, |response| response.status);
        *self.shared.lock().statuses.entry(status).or_default() += 1;
        let outcome = match (result, status) {
            (Err(error), _) if is_not_sent(&error) => {
                self.next_router();
                Outcome::Rejected
            }
            (_, 429 | 503 | 507) => Outcome::Rejected,
            (Err(_), _) | (_, 504) => Outcome::Unknown,
            (Ok(response), _) => return Ok(response),
        };
        tokio::time::sleep(ERROR_BACKOFF).await;
        Err(outcome)
    }

    /// Records a response that no injected fault can explain.
    pub(crate) fn report(&self, description: String) {
        self.shared.lock().unexpected.push(description);
    }

    pub(crate) fn report_response(&self, request: &str, response: &HttpResponse) {
        let status = response.status;
        let body = String::from_utf8_lossy(&response.body);
        self.report(format!("{request}: unexpected response {status}: {body}"));
    }

    /// Sends a GET that reads at `revision`, if that is known, and parses the response.
    pub(crate) async fn fetch<T>(
        &mut self,
        path: &str,
        revision: Option<u64>,
        parse: impl FnOnce(&HttpResponse) -> Option<T>,
    ) -> Option<T> {
        let response = self.send(self.request(Method::GET, path)).await.ok()?;
        if let (410, Some(revision)) = (response.status, revision) {
            self.confirm_compacted(revision).await;
            return None;
        }
        let parsed = parse(&response);
        if parsed.is_none() {
            self.report_response(path, &response);
        }
        parsed
    }

    /// Checks that a revision that was rejected with 410 is below the compact revision.
    pub(super) async fn confirm_compacted(&mut self, revision: u64) {
        let Ok(response) = self.send(self.request(Method::GET, "/v1/revision")).await else {
            return;
        };
        let body = parse::json(&response).unwrap_or_default();
        if parse::revision(&body["compact_revision"]) <= Some(revision) {
            self.report(format!(
                "revision {revision} got 410 but is retained: {body}"
            ));
        }
    }

    /// Performs a linearizable read.
    pub async fn get(&mut self, key: &str) -> Option<Option<Record>> {
        let start = self.shared.now();
        let record = self.fetch(&key_path(key), None, parse::get).await?;
        let read = Read {
            time: start..self.shared.now(),
            key: key.to_owned(),
            record: record.clone(),
        };
        self.shared.lock().history.reads.push(read);
        Some(record)
    }

    /// Reads a key as of `revision`.
    pub(super) async fn get_at(&mut self, key: &str, revision: u64) {
        let start = self.shared.now();
        let path = format!("{}?revision={revision}", key_path(key));
        if let Some(record) = self.fetch(&path, Some(revision), parse::get).await {
            self.record_gets(start, revision, false, &[key.to_owned()], &[record]);
        }
    }

    /// Reads a span with etcd's `serializable` option. Whatever revision the replica chooses, the
    /// rows must be the snapshot at that revision. Returns the revision.
    pub(super) async fn scan_serializable(&mut self, span: KeySpan) -> Option<u64> {
        let start = self.shared.now();
        let [key, range_end] = [&span.from, &span.to].map(|it| BASE64_STANDARD.encode(it));
        let body = json!({"key": key, "range_end": range_end, "serializable": true});
        let request = self.request(Method::POST, "/v3/kv/range").json(&body);
        let response = self.send(request).await.ok()?;
        let Some((revision, mut rows)) = parse::etcd_range(&response) else {
            self.report_response(&body.to_string(), &response);
            return None;
        };
        rows.retain(|(key, _)| self.shared.includes(key));
        let snapshot = Snapshot {
            time: start..self.shared.now(),
            revision,
            is_current: false,
            span,
            rows,
        };
        self.shared.lock().history.snapshots.push(snapshot);
        Some(revision)
    }

    /// Writes `keys`, and then reads the last of them and `other` with `serializable`, all through
    /// one router.
    pub(super) async fn write_and_read_locally(
        &mut self,
        keys: &[&str],
        other: &str,
    ) -> Option<()> {
        // The reads must see the write although they use another connection. Open that connection
        // with a first read before the write. A connection that is opened afterwards would start at
        // the router's highest revision in any case, and so prove nothing.
        let mut reader = self.clone();
        reader.routers = vec![Client::new(self.routers[self.router].url().to_owned())];
        reader.router = 0;
        let written_key = *keys.last()?;
        reader
            .scan_serializable(KeySpan::of_key(written_key))
            .await?;

        let start = self.shared.now();
        let Outcome::Applied(written) = self.put(keys).await else {
            return None;
        };
        let mut headers = Vec::new();
        for key in [written_key, other] {
            headers.push(reader.scan_serializable(KeySpan::of_key(key)).await?);
        }

        let reads = ReadsAfterWrite {
            time: start..self.shared.now(),
            written,
            headers,
        };
        self.shared.lock().history.reads_after_writes.push(reads);
        Some(())
    }

    /// Reads keys in a read-only transaction.
    pub async fn get_many(&mut self, gets: Vec<String>) -> Option<Vec<Option<Record>>> {
        let start = self.shared.now();
        let txn = WriteRequest {
            gets,
            ..WriteRequest::default()
        };
        let response = self.send(self.write_request(&txn)).await.ok()?;
        let Some(parsed) = parse::txn(&response, txn.gets.len()) else {
            self.report_response(&format!("{txn:?}"), &response);
            return None;
        };
        self.record_gets(start, parsed.revision, true, &txn.gets, &parsed.reads);
        Some(parsed.reads)
    }

    fn record_gets(
        &self,
        start: Micros,
        revision: u64,
        is_current: bool,
        keys: &[String],
        records: &[Option<Record>],
    ) {
        let end = self.shared.now();
        let snapshots = keys.iter().zip(records).map(|(key, record)| Snapshot {
            time: start..end,
            revision,
            is_current,
            span: KeySpan::of_key(key),
            rows: Vec::from_iter(record.clone().map(|record| (key.clone(), record))),
        });
        self.shared.lock().history.snapshots.extend(snapshots);
    }

    /// Scans a span page by page, as of `revision` or as of now. Returns the records.
    pub async fn scan(
        &mut self,
        span: KeySpan,
        reverse: bool,
        revision: Option<u64>,
    ) -> Option<Vec<Record>> {
        Some(self.scan_and_count(span, reverse, revision).await?.0)
    }

    /// Checks the counts of a span against a scan at the same revision.
    pub(super) async fn check_count(&mut self, span: KeySpan, revision: Option<u64>) -> Option<()> {
        let current =
            |response: &HttpResponse| parse::revision(&parse::json(response)?["revision"]);
        let revision = match revision {
            Some(revision) => revision,
            None => self.fetch("/v1/revision", None, current).await?,
        };
        let (from, to) = (escape(&span.from), escape(&span.to));
        let path = format!("/v1/kv?count=true&start={from}&end={to}&revision={revision}");

        // A concurrent restore adds keys to past revisions. Otherwise all three are equal.
        let before = self.fetch(&path, Some(revision), parse::count).await??;
        let (_, rows) = self.scan_and_count(span, false, Some(revision)).await?;
        let after = self.fetch(&path, Some(revision), parse::count).await??;
        if !(before..=after).contains(&rows) {
            self.report(format!(
                "{path}: counted {before} and {after}, but scanned {rows}"
            ));
        }
        Some(())
    }

    /// Like [`scan`](Self::scan), and also returns the number of rows, including those whose keys
    /// belong to other histories.
    async fn scan_and_count(
        &mut self,
        mut span: KeySpan,
        reverse: bool,
        mut revision: Option<u64>,
    ) -> Option<(Vec<Record>, u64)> {
        let mut rows = 0;
        let (from, to) = (escape(&span.from), escape(&span.to));
        let mut query = format!("start={from}&end={to}&reverse={reverse}");
        query.extend(revision.map(|revision| format!("&revision={revision}")));
        let mut records = Vec::new();
        let mut limits = PAGE_ROWS.into_iter();
        let mut limit = 0;
        loop {
            limit = limits.next().unwrap_or(limit);
            let start = self.shared.now();
            let path = format!("/v1/kv?{query}&limit={limit}");
            let parse = |response: &HttpResponse| {
                parse::page(response).filter(|page| revision.is_none_or(|at| at == page.revision))
            };
            let mut page = self.fetch(&path, revision, parse).await?;
            // A page other than the last covers the span only up to its last row.
            let mut covered = span.clone();
            if page.next_cursor.is_some() {
                // An empty page means that the router's timeout expired.
                let (last, _) = page.rows.last()?;
                if reverse {
                    (covered.from, span.to) = (last.clone(), last.clone());
                } else {
                    (covered.to, span.from) = (format!("{last}\0"), format!("{last}\0"));
                }
            }
            if reverse {
                page.rows.reverse();
            }
            rows += page.rows.len() as u64;
            page.rows.retain(|(key, _)| self.shared.includes(key));
            records.extend(page.rows.iter().map(|(_, record)| record.clone()));
            let snapshot = Snapshot {
                time: start..self.shared.now(),
                revision: page.revision,
                is_current: revision.replace(page.revision).is_none(),
                span: covered,
                rows: page.rows,
            };
            self.shared.lock().history.snapshots.push(snapshot);
            match page.next_cursor {
                Some(cursor) => query = format!("cursor={cursor}"),
                None => return Some((records, rows)),
            }
        }
    }

    /// Reads the latest changes to a key, and records them as the equivalent watch.
    pub(super) async fn key_history(&mut self, key: &str) {
        let parse = |response: &HttpResponse| {
            let body = parse::json(response)?;
            let items = body["items"].as_array()?.iter().rev();
            let changes = items.map(|item| parse::change(item["type"].as_str()?, item, false));
            Some((
                changes.collect::<Option<Vec<Change>>>()?,
                parse::revision(&body["revision"])?,
            ))
        };
        let start = self.shared.now();
        let path = format!("/v1/history/{}?limit=8", escape(key));
        let Some((changes, revision)) = self.fetch(&path, None, parse).await else {
            return;
        };
        let at = self.shared.now();

        // The equivalent watch starts just before the oldest change, and ends with a progress event
        // at the revision of the response.
        let after = changes.first().map(|oldest| oldest.revision - 1);
        let changes = changes
            .into_iter()
            .map(|change| (change.revision, Some(change)));
        let event = |(id, change)| WatchEvent {
            at,
            id: Some(id),
            change,
        };
        let events = changes.chain([(revision, None)]).map(event).collect();
        let watch = Watch {
            start,
            span: KeySpan::of_key(key),
            after,
            events,
        };
        self.shared.lock().history.watches.push(watch);
    }

    /// Atomically writes a new value to `keys`.
    pub async fn put(&mut self, keys: &[&str]) -> Outcome {
        let put = |key: &&str| ((*key).to_owned(), Mutation::Put(self.unique_value(), None));
        let mutations = keys.iter().map(put).collect();
        self.write(WriteRequest {
            mutations,
            ..WriteRequest::default()
        })
        .await
    }

    /// Performs a write.
    pub async fn write(&mut self, write: WriteRequest) -> Outcome {
        // The start time is unique, and also serves as the number in the idempotency key. Take it
        // under the lock, or another write could declare this number done before it is listed.
        let start = {
            let mut open_writes = self.shared.open_writes.lock();
            let start = self.shared.now();
            open_writes.insert(start);
            start
        };

        // Record the write before it is sent, because a concurrent read may already see it.
        let index = {
            let writes = &mut self.shared.lock().history.writes;
            writes.push(Write {
                time: start..Micros::MAX,
                conditions: write.conditions.clone(),
                mutations: write.mutations.clone(),
                outcome: Outcome::Unknown,
            });
            writes.len() - 1
        };

        let mut outcome = self.attempt(&write, start).await;
        for _ in 0..MAX_RETRIES {
            if !write.is_idempotent || outcome != Outcome::Unknown {
                break;
            }
            self.next_router();
            match self.attempt(&write, start).await {
                // A rejected retry does not reveal the outcome of the earlier attempt.
                Outcome::Rejected => {}
                retried => outcome = retried,
            }
        }

        self.shared.open_writes.lock().remove(&start);
        let end = self.shared.now();
        let recorded = &mut self.shared.lock().history.writes[index];
        recorded.time.end = end;
        recorded.outcome = outcome;
        outcome
    }

    /// Sends one attempt of the write that began at `start`.
    async fn attempt(&mut self, write: &WriteRequest, start: Micros) -> Outcome {
        let mut request = self.write_request(write);
        if write.is_idempotent && start.is_multiple_of(2) {
            // Half of the writes use a numbered key, as the Rust client does. `done` promises that
            // no write with a lower number will be retried.
            let done = *self.shared.open_writes.lock().first().unwrap_or(&start);
            request = request
                .header(
                    "idempotency-key",
                    format!("{:x}/{start}", self.shared.run_id),
                )
                .header("idempotency-done", done.to_string());
        } else if write.is_idempotent {
            let key = format!("{:x}-{start}", self.shared.run_id);
            request = request.header("idempotency-key", key);
        }
        let response = match self.send(request).await {
            Ok(response) => response,
            Err(outcome) => return outcome,
        };
        let outcome = match (write.single_key(), response.status) {
            (None, _) => parse::txn(&response, write.gets.len()).map(|txn| {
                self.record_gets(start, txn.revision, true, &write.gets, &txn.reads);
                if txn.succeeded {
                    Outcome::Applied(txn.revision)
                } else {
                    Outcome::ElseBranch(txn.revision)
                }
            }),
            (_, 412) => Some(Outcome::ConditionFailed(response.revision)),
            (Some((_, Mutation::Put(..))), 201 | 204) => response.revision.map(Outcome::Applied),
            (Some((_, Mutation::Delete)), 204) => match response.number("holdfast-revision") {
                Some(revision) => Some(Outcome::Applied(revision)),
                None => write.conditions.is_empty().then_some(Outcome::WasAbsent),
            },
            _ => None,
        };
        outcome.unwrap_or_else(|| {
            self.report_response(&format!("{write:?}"), &response);
            Outcome::Unknown
        })
    }

    fn write_request(&self, write: &WriteRequest) -> RequestBuilder {
        let Some((key, mutation)) = write.single_key() else {
            return self
                .request(Method::POST, "/v1/txn")
                .json(&write.txn_body());
        };
        let mut path = key_path(key);
        let request = match mutation {
            Mutation::Put(value, ttl) => {
                path.extend(ttl.map(|ttl| format!("?ttl={ttl}")));
                self.request(Method::PUT, &path).body(value.clone())
            }
            Mutation::Delete => self.request(Method::DELETE, &path),
        };
        match write.conditions.first() {
            None => request,
            Some((_, None)) => request.header(header::IF_NONE_MATCH, "*"),
            Some((_, Some(revision))) => {
                request.header(header::IF_MATCH, format!("\"{revision}\""))
            }
        }
    }
}

fn is_not_sent(error: &anyhow::Error) -> bool {
    let http_error = error.downcast_ref::<reqwest::Error>();
    http_error.is_some_and(reqwest::Error::is_connect) || error.is::<NotSent>()
}

fn escape(text: &str) -> String {
    percent_encode(text.as_bytes(), NON_ALPHANUMERIC).to_string()
}

fn key_path(key: &str) -> String {
    format!("/v1/kv/{}", escape(key))
}
