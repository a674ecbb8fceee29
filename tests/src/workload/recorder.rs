//! A client that sends operations over HTTP and records them in a history.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use reqwest::{Method, RequestBuilder, header};
use serde_json::{Value, json};

use super::{ClockMode, Recording, WorkloadShared, keys};
use crate::history::{Event, KeyOp, Lifetime, Micros, Page, Version, WriteCondition, WriteOutcome};
use crate::transport::NotSent;
use crate::{Client, HttpResponse};

/// The `timeout_ms` sent to the router.
pub(super) const ROUTER_TIMEOUT_MS: u64 = 3_000;

/// Client-side timeout for a response.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of retries of an idempotent write whose outcome is unknown.
const MAX_RETRIES: usize = 4;

/// Maximum number of rows per scan page.
const PAGE_ROWS: usize = 100;

/// TTL of values that should expire during the run.
const SHORT_TTL_SECS: u64 = 2;

/// TTL of values that must outlive the run, even on a clock that is 10 minutes ahead.
const LONG_TTL_SECS: u64 = 3_600;

/// Tolerance for expiry times, in microseconds. Expiry times and clocks have millisecond
/// resolution.
const TTL_TOLERANCE: Micros = 100_000;

/// Delay after a failed request.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

pub(super) struct Recorder {
    shared: Arc<WorkloadShared>,
    client: usize,
    routers: Vec<Client>,
    /// Index of the router currently in use.
    router: usize,
    sequence: u64,
    recording: Recording,
}

/// A mutation of a key.
#[derive(Debug)]
pub(super) enum Mutation {
    /// Writes a value, with an optional TTL in seconds.
    Put(String, Option<u64>),
    /// Writes a value to the key and its [twin](keys::twin_key) in one transaction.
    PutBoth(String),
    /// Deletes the key.
    Delete,
}

/// The result of sending an HTTP request.
enum SendResult {
    Response(HttpResponse),
    /// The request was never sent.
    NotSent,
    /// The response was missing or incomplete.
    NoResponse,
}

impl Recorder {
    pub(super) fn new(shared: Arc<WorkloadShared>, client: usize) -> Self {
        Self {
            routers: shared.routers.iter().cloned().map(Client::new).collect(),
            router: client % shared.routers.len(),
            shared,
            client,
            sequence: 0,
            recording: Recording::default(),
        }
    }

    /// Returns everything recorded since the last call.
    pub(super) fn take(&mut self) -> Recording {
        std::mem::take(&mut self.recording)
    }

    /// Returns a string that is unique across all clients, for use as a value or idempotency key.
    pub(super) fn unique_value(&mut self) -> String {
        self.sequence += 1;
        format!("{}.{}", self.client, self.sequence)
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.routers[self.router]
            .request(method, path)
            .timeout(CLIENT_TIMEOUT)
    }

    async fn send(&mut self, request: RequestBuilder) -> SendResult {
        let result = match self.routers[self.router].send(request).await {
            Ok(response) => SendResult::Response(response),
            Err(error) if is_not_sent(&error) => SendResult::NotSent,
            Err(_) => SendResult::NoResponse,
        };
        let (status, ok) = match &result {
            SendResult::Response(response) => (response.status, response.status < 429),
            SendResult::NotSent | SendResult::NoResponse => (0, false),
        };
        *self.recording.statuses.entry(status).or_default() += 1;
        if ok {
            self.shared.completed.fetch_add(1, Ordering::Relaxed);
        } else {
            tokio::time::sleep(ERROR_BACKOFF).await;
        }
        if matches!(result, SendResult::NotSent) {
            self.router = (self.router + 1) % self.routers.len();
        }
        result
    }

    /// Records a response that no injected fault can explain.
    fn record_unexpected(&mut self, request: &str, response: &HttpResponse) {
        let body = String::from_utf8_lossy(&response.body);
        self.recording
            .unexpected
            .push(format!("{request}: {}: {body}", response.status));
    }

    fn record_event(&mut self, key: &str, start: Micros, op: KeyOp) {
        self.recording.history.events.push(Event {
            client: self.client as u32,
            key: key.to_owned(),
            start,
            end: self.shared.now(),
            op,
        });
    }

    /// Performs a linearizable read. Returns `None` if the read failed, and `Some(None)` if the key
    /// is absent.
    pub(super) async fn get(&mut self, key: &str) -> Option<Option<Version>> {
        let request = self.request(
            Method::GET,
            &format!("{}?timeout_ms={ROUTER_TIMEOUT_MS}", key_path(key)),
        );
        let start = self.shared.now();
        let SendResult::Response(response) = self.send(request).await else {
            return None;
        };
        let version = match (response.status, response.revision) {
            (404, _) => None,
            (200, Some(revision)) => Some(Version {
                revision,
                value: String::from_utf8_lossy(&response.body).into_owned(),
            }),
            (429 | 503 | 504, _) => return None,
            _ => {
                self.record_unexpected(&format!("GET {key}"), &response);
                return None;
            }
        };
        self.record_event(key, start, KeyOp::Read(version.clone()));
        Some(version)
    }

    /// Returns a TTL in seconds. It is short only if requested and if the clocks allow the expiry
    /// to be checked.
    pub(super) fn time_to_live(&self, is_short: bool) -> u64 {
        match self.shared.clocks {
            ClockMode::Synchronized if is_short => SHORT_TTL_SECS,
            ClockMode::Synchronized | ClockMode::Skewed => LONG_TTL_SECS,
        }
    }

    /// Writes a value without a TTL.
    pub(super) async fn write(
        &mut self,
        key: &str,
        value: String,
        condition: WriteCondition,
        idempotent: bool,
    ) {
        self.mutate(key, Mutation::Put(value, None), condition, idempotent)
            .await;
    }

    /// Performs and records a write or delete. If `idempotent` is true, sends an idempotency key
    /// and retries through successive routers while the outcome is unknown.
    pub(super) async fn mutate(
        &mut self,
        key: &str,
        mutation: Mutation,
        condition: WriteCondition,
        idempotent: bool,
    ) {
        let run_id = self.shared.run_id;
        let idempotency_key = idempotent.then(|| format!("{run_id:x}-{}", self.unique_value()));
        let start = self.shared.now();
        let mut outcomes = self
            .attempt(key, &mutation, condition, idempotency_key.as_deref())
            .await;
        for _ in 0..MAX_RETRIES {
            if idempotency_key.is_none() || outcomes != [WriteOutcome::Unknown; 2] {
                break;
            }
            self.router = (self.router + 1) % self.routers.len();
            let retry_outcomes = self
                .attempt(key, &mutation, condition, idempotency_key.as_deref())
                .await;
            // A rejected retry does not reveal the outcome of the earlier attempt.
            if retry_outcomes != [WriteOutcome::Rejected; 2] {
                outcomes = retry_outcomes;
            }
        }
        let [outcome, twin_outcome] = outcomes;
        let write_op = |value, ttl: Option<u64>, outcome| KeyOp::Write {
            value,
            lifetime: ttl.and_then(lifetime),
            condition,
            outcome,
        };
        let op = match mutation {
            Mutation::Put(value, ttl) => write_op(value, ttl, outcome),
            Mutation::PutBoth(value) => {
                self.record_event(
                    &keys::twin_key(key),
                    start,
                    write_op(value.clone(), None, twin_outcome),
                );
                write_op(value, None, outcome)
            }
            Mutation::Delete => KeyOp::Delete { condition, outcome },
        };
        self.record_event(key, start, op);
    }

    /// Sends one attempt. Returns the outcome for the key and for its twin; the latter matters only
    /// for [`Mutation::PutBoth`].
    async fn attempt(
        &mut self,
        key: &str,
        mutation: &Mutation,
        condition: WriteCondition,
        idempotency_key: Option<&str>,
    ) -> [WriteOutcome; 2] {
        let url = format!("{}?timeout_ms={ROUTER_TIMEOUT_MS}", key_path(key));
        let mut request = match mutation {
            Mutation::Put(value, None) => self.request(Method::PUT, &url).body(value.clone()),
            Mutation::Put(value, Some(ttl)) => self
                .request(Method::PUT, &format!("{url}&ttl={ttl}"))
                .body(value.clone()),
            Mutation::PutBoth(value) => self
                .request(
                    Method::POST,
                    &format!("/v1/txn?timeout_ms={ROUTER_TIMEOUT_MS}"),
                )
                .body(put_both_body(key, value)),
            Mutation::Delete => self.request(Method::DELETE, &url),
        };
        request = match condition {
            WriteCondition::None => request,
            WriteCondition::Absent => request.header(header::IF_NONE_MATCH, "*"),
            WriteCondition::Revision(revision) => {
                request.header(header::IF_MATCH, format!("\"{revision}\""))
            }
        };
        if let Some(idempotency_key) = idempotency_key {
            request = request.header("idempotency-key", idempotency_key);
        }
        let response = match self.send(request).await {
            SendResult::Response(response) => response,
            SendResult::NotSent => return [WriteOutcome::Rejected; 2],
            SendResult::NoResponse => return [WriteOutcome::Unknown; 2],
        };
        if let Mutation::PutBoth(_) = mutation
            && let Some(outcomes) = txn_outcomes(&response)
        {
            return outcomes;
        }
        let outcome = match (response.status, response.revision) {
            (204, _) if matches!(mutation, Mutation::Delete) => WriteOutcome::Applied(0),
            (201 | 204, Some(revision)) => WriteOutcome::Applied(revision),
            (412, current) => WriteOutcome::ConditionFailed(current),
            (429 | 503 | 507, _) => WriteOutcome::Rejected,
            (504, _) => WriteOutcome::Unknown,
            _ => {
                self.record_unexpected(&format!("{mutation:?} {key}"), &response);
                WriteOutcome::Unknown
            }
        };
        [outcome; 2]
    }

    /// Scans a span page by page. Returns true if the scan reached the end.
    pub(super) async fn scan(&mut self, from: &str, to: &str, reverse: bool) -> bool {
        let (mut from, mut to) = (from.to_owned(), to.to_owned());
        loop {
            let query = format!(
                "/v1/kv?start={}&end={}&limit={PAGE_ROWS}&reverse={reverse}\
                    &timeout_ms={ROUTER_TIMEOUT_MS}",
                escape(&from),
                escape(&to)
            );
            let request = self.request(Method::GET, &query);
            let start = self.shared.now();
            let SendResult::Response(response) = self.send(request).await else {
                return false;
            };
            if matches!(response.status, 429 | 503 | 504) {
                return false;
            }
            let Some((rows, has_more)) = (response.status == 200)
                .then(|| parse_page(&response.body))
                .flatten()
            else {
                self.record_unexpected(&query, &response);
                return false;
            };
            if rows.is_empty() && has_more {
                // The scan crossed empty ranges and then hit a failing one. Only the opaque cursor
                // shows how far it got.
                return false;
            }
            let last = rows.last().map(|(key, _)| key.clone());
            let mut page = Page {
                client: self.client as u32,
                start,
                end: self.shared.now(),
                from: from.clone(),
                to: to.clone(),
                reverse,
                rows,
            };
            let round = self.shared.round;
            page.rows
                .retain(|(key, _)| !keys::is_from_other_round(key, round));
            // A page other than the last covers the span only up to its last row.
            match last {
                Some(last) if has_more && reverse => {
                    page.from = last.clone();
                    to = last;
                }
                Some(last) if has_more => {
                    from = format!("{last}\0");
                    page.to = from.clone();
                }
                _ => {
                    self.recording.history.pages.push(page);
                    return true;
                }
            }
            self.recording.history.pages.push(page);
        }
    }
}

fn is_not_sent(error: &anyhow::Error) -> bool {
    let http_error = error.downcast_ref::<reqwest::Error>();
    http_error.is_some_and(reqwest::Error::is_connect) || error.is::<NotSent>()
}

/// Returns the expiry bounds for a TTL in seconds, or `None` if the value outlives the run.
fn lifetime(ttl: u64) -> Option<Lifetime> {
    let micros = ttl * 1_000_000;
    (ttl < LONG_TTL_SECS).then(|| Lifetime {
        min: micros - TTL_TOLERANCE,
        max: micros + TTL_TOLERANCE,
    })
}

fn parse_page(body: &[u8]) -> Option<(Vec<(String, Version)>, bool)> {
    let page: Value = serde_json::from_slice(body).ok()?;
    let row = |item: &Value| {
        let version = Version {
            revision: item["revision"].as_str()?.parse().ok()?,
            value: item["value"].as_str()?.to_owned(),
        };
        Some((item["key"].as_str()?.to_owned(), version))
    };
    let rows = page["items"]
        .as_array()?
        .iter()
        .map(row)
        .collect::<Option<_>>()?;
    Some((rows, page["next_cursor"].is_string()))
}

/// Builds a transaction that writes `value` to `key` and its twin.
fn put_both_body(key: &str, value: &str) -> String {
    let put = |key: &str| json!({"put": {"key": key, "value": value}});
    json!({"then": [put(key), put(&keys::twin_key(key))]}).to_string()
}

/// Returns the outcomes for both keys if the response reports a committed transaction. A key whose
/// revision is missing from the response is recorded as unknown.
fn txn_outcomes(response: &HttpResponse) -> Option<[WriteOutcome; 2]> {
    let body: Value =
        (response.status == 200).then(|| serde_json::from_slice(&response.body).ok())??;
    let outcome = |index: usize| {
        let revision = body["results"][index]["revision"].as_str();
        let revision = revision.and_then(|revision| revision.parse().ok());
        revision.map_or(WriteOutcome::Unknown, WriteOutcome::Applied)
    };
    Some([outcome(0), outcome(1)])
}

fn escape(text: &str) -> impl std::fmt::Display + '_ {
    percent_encode(text.as_bytes(), NON_ALPHANUMERIC)
}

fn key_path(key: &str) -> String {
    format!("/v1/kv/{}", escape(key))
}
