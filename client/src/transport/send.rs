//! The request loop: sends a request until it gets a final response or times out. [`retry`] defines
//! the policy.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use reqwest::header::{ACCEPT, ETAG, HeaderMap, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::Value;
use tokio::time::Instant;

use super::body_stream::BodyStream;
use super::retry::{AttemptOutcome, BackoffDecision};
use super::{encoding, retry};
use crate::client::{Client, Record};
use crate::error::{Error, Problem};

/// Maximum duration of one attempt.
const MAX_ATTEMPT_TIME: Duration = Duration::from_secs(60);

/// Minimum time that an attempt gets after connecting when there are other routers to try, provided
/// that the deadline allows it.
const MIN_FAILOVER_ATTEMPT_TIME: Duration = Duration::from_secs(1);

/// Maximum time to retry a write that may have been applied. A range retains an idempotency key for
/// at least two minutes. After that, it would apply the write again.
const IDEMPOTENCY_WINDOW: Duration = Duration::from_secs(100);

/// hyper's error for a response that is not HTTP. A TLS-only router rejects a plaintext request
/// this way, without processing it.
const NOT_HTTP_ERROR: &str = "invalid HTTP version parsed";

/// rustls's error for a server certificate that fails verification.
const UNTRUSTED_ERROR: &str = "invalid peer certificate";

const CERTIFICATE_ADVICE: &str =
    "check that the client certificate is from a CA that it trusts, and not expired or revoked";

/// A successful response with its complete body.
#[derive(Debug)]
pub(crate) struct BufferedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// True if an earlier attempt of this write may have been applied. Per-operation rejections in
    /// the body then describe only the last attempt.
    pub(crate) maybe_applied: bool,
}

impl BufferedResponse {
    /// Returns the revision from the `ETag` header.
    ///
    /// # Errors
    /// Fails if the header is missing or invalid.
    pub(crate) fn revision(&self) -> Result<u64, Error> {
        revision(&self.headers).ok_or_else(|| Error::InvalidResponse("missing revision".to_owned()))
    }

    /// Checks for status 204. Some servers that are not routers return 200 for any request.
    pub(crate) fn expect_no_content(&self) -> Result<(), Error> {
        if self.status == StatusCode::NO_CONTENT {
            return Ok(());
        }
        let reason = format!(
            "unexpected status {}: check the router address",
            self.status
        );
        Err(Error::InvalidResponse(reason).for_write())
    }

    /// Converts the response to a read of one key.
    pub(crate) fn into_record(self) -> Result<Record, Error> {
        let number = |name| encoding::header_number(&self.headers, name);
        Ok(Record {
            revision: self.revision()?,
            create_revision: number("holdfast-create-revision")?,
            version: number("holdfast-version")?,
            expires_ms: number("holdfast-expires-ms").ok(),
            lease: number("holdfast-lease").ok(),
            value: self.body,
        })
    }
}

impl Client {
    /// Sends a GET with retries and parses its JSON response.
    pub(crate) async fn get_json(&self, path: &str) -> Result<Value, Error> {
        let response = self.send(Method::GET, path, HeaderMap::new(), Bytes::new());
        encoding::json(&response.await?.body)
    }

    /// Streams the items of a paged list. `first` is `path` with the query of the first request.
    pub(crate) fn list<T: Send>(
        &self,
        path: String,
        first: String,
        parse: fn(&Value) -> Result<T, Error>,
    ) -> impl Stream<Item = Result<T, Error>> + Send + use<T> {
        let state = (self.clone(), path, Some(first));
        let pages = stream::try_unfold(state, move |(client, path, request)| async move {
            let Some(request) = request else {
                return Ok::<_, Error>(None);
            };
            let page = client.get_json(&request).await?;
            let cursor = page["next_cursor"].as_str();
            let next = cursor.map(|it| encoding::append_query(&path, &format!("cursor={it}")));
            let items = encoding::array(&page, "items")?.iter().map(parse);
            let items = items.collect::<Result<Vec<_>, _>>()?;
            Ok(Some((stream::iter(items).map(Ok), (client, path, next))))
        });
        pages.try_flatten()
    }

    /// Sends a POST that is safe to repeat, and parses the JSON response. Errors are never reported
    /// as an unknown outcome, although the request may have taken effect.
    pub(crate) async fn post_repeatable(&self, path: &str, body: Bytes) -> Result<Value, Error> {
        let response = self.send_with_retries(Method::POST, path, HeaderMap::new(), body, false);
        encoding::json(&response.await?.body)
    }

    /// Sends a request with retries and returns the response if it is successful.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<BufferedResponse, Error> {
        let is_write = !matches!(method, Method::GET | Method::HEAD);
        self.send_with_retries(method, path, headers, body, is_write)
            .await
    }

    /// Like [`Client::send`]. The outcome can be reported as unknown only if `is_write` is set.
    pub(crate) async fn send_with_retries(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
        is_write: bool,
    ) -> Result<BufferedResponse, Error> {
        let mut retries = RequestRetries::new(self, is_write);
        let separator = if path.contains('?') { '&' } else { '?' };
        loop {
            let limit = retries.start_attempt();
            let router = self.routers.current();
            let timeout_ms = retry::timeout_ms(limit);
            let request = self
                .http
                .request(
                    method.clone(),
                    format!("{}{path}{separator}timeout_ms={timeout_ms}", router.1),
                )
                .headers(headers.clone())
                .body(body.clone())
                .timeout(limit);

            match send_once_buffered(request).await {
                Ok(response) => {
                    self.routers.mark_reached();
                    return Ok(BufferedResponse {
                        maybe_applied: retries.maybe_applied_since.is_some(),
                        ..response
                    });
                }
                Err(attempt_error) => retries.backoff_or_fail(attempt_error, router).await?,
            }
        }
    }

    /// Sends an idempotent request through `http`, with retries, and returns its streaming body of
    /// media type `accept`.
    pub(crate) async fn open_stream(
        &self,
        http: &reqwest::Client,
        method: Method,
        path: &str,
        accept: &str,
    ) -> Result<BodyStream, Error> {
        let mut retries = RequestRetries::new(self, method == Method::DELETE);
        loop {
            let router = self.routers.current();
            let request = http
                .request(method.clone(), format!("{}{path}", router.1))
                .header(ACCEPT, accept);

            // reqwest's request timeout would also cover the body and end the stream.
            let response = tokio::time::timeout(retries.start_attempt(), send_once(request)).await;
            match response.unwrap_or(Err(AttemptError::Timeout)) {
                Ok(response) => {
                    self.routers.mark_reached();
                    return Ok(BodyStream::new(response, &self.routers, router.0));
                }
                Err(attempt_error) => {
                    // The limit on streams is per router, so another router may have capacity.
                    if attempt_error.outcome() == AttemptOutcome::Status(429) {
                        self.routers.fail_over(router.0);
                    }
                    retries.backoff_or_fail(attempt_error, router).await?;
                }
            }
        }
    }
}

/// Error from one attempt.
enum AttemptError {
    /// The router rejected the request, with an optional `Retry-After`.
    Rejected(Problem, Option<Duration>),
    /// The connection could not be established, or broke before the response was complete.
    Transport(reqwest::Error),
    /// The response headers did not arrive in time.
    Timeout,
}

impl AttemptError {
    fn outcome(&self) -> AttemptOutcome {
        match self {
            Self::Rejected(problem, _) => AttemptOutcome::Status(problem.status),
            Self::Transport(error)
                if error.is_connect()
                    || root_cause(error) == NOT_HTTP_ERROR
                    || is_certificate_error(error) =>
            {
                AttemptOutcome::ConnectFailed
            }
            Self::Transport(_) | Self::Timeout => AttemptOutcome::ResponseLost,
        }
    }

    /// Returns the error if either side has rejected the other's certificate.
    fn certificate_error(&self) -> Option<&reqwest::Error> {
        match self {
            Self::Transport(error) if is_certificate_error(error) => Some(error),
            _ => None,
        }
    }

    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected(_, retry_delay) => *retry_delay,
            Self::Transport(_) | Self::Timeout => None,
        }
    }
}

/// Retry state of one request.
struct RequestRetries<'a> {
    client: &'a Client,
    started: Instant,
    attempts: u32,
    /// True if the request modifies data.
    is_write: bool,
    /// Start time of the current attempt.
    attempt_started: Instant,
    /// Start time of the first attempt that may have been applied, if any.
    maybe_applied_since: Option<Instant>,
    /// Detail of the most recent rejection from the cluster.
    last_rejection: Option<String>,
    /// True if a handshake has failed over a certificate.
    has_certificate_error: bool,
}

impl<'a> RequestRetries<'a> {
    fn new(client: &'a Client, is_write: bool) -> Self {
        let started = Instant::now();
        Self {
            client,
            started,
            attempts: 0,
            is_write,
            attempt_started: started,
            maybe_applied_since: None,
            last_rejection: None,
            has_certificate_error: false,
        }
    }

    /// Returns the time until the request's deadline.
    fn remaining(&self) -> Duration {
        let remaining = self
            .client
            .options
            .timeout
            .saturating_sub(self.started.elapsed());
        let window_remaining = |since: Instant| IDEMPOTENCY_WINDOW.saturating_sub(since.elapsed());
        self.maybe_applied_since
            .map_or(remaining, |since| remaining.min(window_remaining(since)))
    }

    /// Returns the time available for retries after an attempt with this outcome.
    fn retry_budget(&self, outcome: AttemptOutcome) -> Duration {
        if outcome != AttemptOutcome::ConnectFailed || self.attempts < self.client.routers.count() {
            return self.remaining();
        }
        let options = &self.client.options;
        // Reserve the connect timeout. A write that hits the request timeout while connecting would
        // be treated as possibly sent.
        let budget = self.remaining().saturating_sub(options.connect_timeout);
        if self.client.routers.ever_reached() {
            return budget;
        }
        budget.min(
            options
                .unreachable_timeout
                .saturating_sub(self.started.elapsed()),
        )
    }

    /// Starts an attempt and returns its timeout. With several routers, an unresponsive one does
    /// not get all the remaining time.
    fn start_attempt(&mut self) -> Duration {
        self.attempt_started = Instant::now();
        let remaining = self.remaining();
        let floor = self
            .client
            .options
            .connect_timeout
            .saturating_add(MIN_FAILOVER_ATTEMPT_TIME);
        let share = match self.client.routers.count() {
            1 => remaining,
            _ => (remaining / 2).max(floor).min(remaining),
        };
        share.min(MAX_ATTEMPT_TIME)
    }

    /// Records a failed attempt on `router` and waits until the next attempt is due.
    ///
    /// # Errors
    /// Returns the request's final error if it must not be retried.
    async fn backoff_or_fail(
        &mut self,
        attempt_error: AttemptError,
        router: (usize, &str),
    ) -> Result<(), Error> {
        let outcome = attempt_error.outcome();
        self.attempts += 1;
        if outcome != AttemptOutcome::ConnectFailed {
            self.client.routers.mark_reached();
        }

        // A later rejection does not prove that this attempt was not applied, so this is never
        // reset.
        if self.is_write && retry::may_have_applied(outcome) {
            self.maybe_applied_since.get_or_insert(self.attempt_started);
        }
        let maybe_applied = self.maybe_applied_since.is_some();
        if retry::should_fail_over(outcome) {
            self.client.routers.fail_over(router.0);
        }

        // A router that is starting comes up by itself, but a wrong CA or host name stays wrong.
        if let Some(error) = attempt_error.certificate_error() {
            self.has_certificate_error = true;
            self.last_rejection = Some(describe_error(router.1, error));
        }
        let routers = &self.client.routers;
        let is_misconfigured = self.has_certificate_error
            && self.attempts >= routers.count()
            && !routers.ever_reached();
        let remaining = if is_misconfigured {
            Duration::ZERO
        } else {
            self.retry_budget(outcome)
        };
        let decision = retry::decide(
            outcome,
            self.attempts,
            attempt_error.retry_after(),
            remaining,
            maybe_applied,
        );

        let reason = match attempt_error {
            AttemptError::Rejected(problem, _) if decision == BackoffDecision::Return => {
                return Err(Error::Rejected(problem));
            }
            AttemptError::Rejected(problem, _) => {
                self.last_rejection.insert(problem.detail).clone()
            }
            // An earlier rejection is more informative than a timeout, or than one dead router
            // among several.
            AttemptError::Transport(error)
                if error.is_timeout()
                    || (error.is_connect() && self.client.routers.count() > 1) =>
            {
                let own_reason = || describe_error(router.1, &error);
                self.last_rejection.clone().unwrap_or_else(own_reason)
            }
            AttemptError::Transport(error) => describe_error(router.1, &error),
            AttemptError::Timeout => {
                let timeout_reason = || format!("request to {} timed out", router.1);
                self.last_rejection.clone().unwrap_or_else(timeout_reason)
            }
        };

        if let BackoffDecision::Retry(delay) = decision {
            retry::sleep_with_jitter(delay, remaining).await;
            if !self.remaining().is_zero() {
                return Ok(());
            }
        }
        Err(if maybe_applied {
            Error::OutcomeUnknown(reason)
        } else {
            Error::Unavailable(reason)
        })
    }
}

/// Sends a request once and waits for the headers of a successful response.
async fn send_once(request: RequestBuilder) -> Result<Response, AttemptError> {
    let response = request.send().await.map_err(AttemptError::Transport)?;
    if response.status().is_success() {
        Ok(response)
    } else {
        Err(parse_rejection(response).await)
    }
}

/// Sends a request once and reads the complete body of a successful response.
async fn send_once_buffered(request: RequestBuilder) -> Result<BufferedResponse, AttemptError> {
    let mut response = send_once(request).await?;
    let status = response.status();
    let headers = std::mem::take(response.headers_mut());
    let body = response.bytes().await.map_err(AttemptError::Transport)?;
    Ok(BufferedResponse {
        status,
        headers,
        body,
        maybe_applied: false,
    })
}

/// Parses an error response. If the body does not arrive, the status alone is used.
async fn parse_rejection(response: Response) -> AttemptError {
    let status = response.status().as_u16();
    let retry_delay = retry_after(response.headers());
    let current_revision = revision(response.headers());
    let text = response.bytes().await.unwrap_or_default();
    let parsed = serde_json::from_slice::<Problem>(&text);
    // A proxy also returns 503 when it loses a router that may have received the request. A
    // router's 503 has a problem document or an empty body.
    let from_proxy = status == 503 && parsed.is_err() && !text.is_empty();
    let unknown = |_| Problem::new(status, "unknown", format!("status {status}"));
    let problem = Problem {
        status: if from_proxy { 502 } else { status },
        current_revision,
        ..parsed.unwrap_or_else(unknown)
    };
    AttemptError::Rejected(problem, retry_delay)
}

fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

fn revision(headers: &HeaderMap) -> Option<u64> {
    let etag = headers.get(ETAG)?.to_str().ok()?;
    etag.trim_matches('"').parse().ok()
}

/// Describes a transport error.
pub(crate) fn describe_error(address: &str, error: &reqwest::Error) -> String {
    match root_cause(error).as_str() {
        NOT_HTTP_ERROR => format!("{address} does not accept plain HTTP: try https"),
        cause if cause.contains(UNTRUSTED_ERROR) => {
            format!("{address} is not trusted ({cause}): check the CA and the host name")
        }
        cause if cause.contains("fatal alert") => {
            format!("{address} refused the connection ({cause}): {CERTIFICATE_ADVICE}")
        }
        cause if error.is_connect() => {
            format!("cannot connect to {address}: {cause}: is the cluster running?")
        }
        // In TLS 1.3, a server rejects a certificate after the handshake, and hyper may lose the
        // alert.
        cause if address.starts_with("https:") && error.is_request() && !error.is_timeout() => {
            format!("{address} closed the connection ({cause}): {CERTIFICATE_ADVICE}")
        }
        cause => format!("no response from {address}: {cause}"),
    }
}

/// Returns true if the handshake has failed over a certificate, so that no request was processed.
/// In TLS 1.3, a client learns of the rejection of its own only after it has sent the request.
fn is_certificate_error(error: &reqwest::Error) -> bool {
    let cause = root_cause(error);
    let alert = cause
        .strip_prefix("received fatal alert: ")
        .unwrap_or_default();
    cause.contains(UNTRUSTED_ERROR)
        || alert.contains("Certificate")
        || matches!(alert, "UnknownCA" | "DecryptError")
}

/// Returns the innermost source of a reqwest error.
fn root_cause(error: &reqwest::Error) -> String {
    let sources = std::iter::successors(std::error::Error::source(error), |source| source.source());
    sources
        .last()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, record_headers, reply, truncated_reply};
    use crate::{ClientOptions, Condition, Operation, PutResponse, Txn};

    /// An address with no listener. No other test can be assigned this port.
    const CLOSED_PORT: &str = "http://127.0.0.1:1";

    fn dropped_connection() -> String {
        String::new()
    }

    /// Runs a put against a mock router that sends `replies`.
    async fn put(replies: Vec<String>) -> Result<PutResponse, Error> {
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        client.put("k", "v").await
    }

    /// Returns the value of a request header.
    fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
        request.lines().find_map(|line| line.strip_prefix(name))
    }

    #[tokio::test]
    async fn rejected_retry_after_lost_response_is_unknown() {
        for status in [400, 401, 422, 500] {
            let after_loss = put(vec![dropped_connection(), reply(status, "", "")]).await;
            assert!(
                matches!(after_loss, Err(Error::OutcomeUnknown(_))),
                "{status}: {after_loss:?}"
            );
            let after_rejection = put(vec![reply(503, "", ""), reply(status, "", "")]).await;
            assert!(
                matches!(after_rejection, Err(Error::Rejected(_))),
                "{status}: {after_rejection:?}"
            );
        }
        let condition = put(vec![dropped_connection(), reply(412, "", "")]).await;
        assert!(condition.is_err_and(|error| error.is_precondition_failed()));
    }

    #[tokio::test]
    async fn maybe_applied_write_is_retried_on_disk_full() {
        let written = reply(201, "ETag: \"7\"\r\n", "");
        let router =
            MockRouter::start(vec![dropped_connection(), reply(507, "", ""), written]).await;
        let client = Client::new(&router.address).expect("create the client");
        let expected = PutResponse {
            created: true,
            revision: 7,
        };
        assert_eq!(
            client.put("k", "v").await.expect("request succeeds"),
            expected
        );
        let requests = router.requests();
        let keys: Vec<_> = requests
            .iter()
            .map(|request| header(request, "idempotency-key: "))
            .collect();
        assert!(keys[0].is_some() && keys == [keys[0]; 3], "{requests:?}");
        let full = put(vec![reply(507, "", "")]).await;
        assert!(
            matches!(full, Err(Error::Rejected(_))),
            "write was not applied: {full:?}"
        );
    }

    #[tokio::test]
    async fn proxy_503_is_outcome_unknown() {
        let unavailable = |body| put(vec![reply(503, "Retry-After: 60\r\n", body)]);
        let problem =
            r#"{"status":503,"code":"unavailable","detail":"no leader","request_id":"r"}"#;
        for body in ["", problem] {
            let result = unavailable(body).await;
            assert!(
                matches!(result, Err(Error::Unavailable(_))),
                "{body}: {result:?}"
            );
        }
        let from_proxy =
            unavailable("upstream connect error or disconnect/reset before headers").await;
        assert!(
            matches!(from_proxy, Err(Error::OutcomeUnknown(_))),
            "{from_proxy:?}"
        );
    }

    #[tokio::test]
    async fn router_error_detail_appears_once() {
        let problem = concat!(
            r#"{"status":503,"code":"unavailable","#,
            r#""detail":"range 7 has no leader","request_id":"r"}"#
        );
        let result = put(vec![reply(503, "Retry-After: 60\r\n", problem)]).await;
        let message = result.expect_err("no leader").to_string();
        assert_eq!(message, "unavailable: range 7 has no leader");
    }

    #[tokio::test]
    async fn tls_only_router_is_reported_as_unavailable() {
        // The TLS alert that a server sends in response to a plaintext request.
        let alert = "\x15\x03\x03\x00\x02\x02\x32".to_owned();
        let router = MockRouter::start(vec![alert]).await;
        let options = ClientOptions {
            unreachable_timeout: Duration::ZERO,
            ..ClientOptions::default()
        };
        let client = Client::with_options(&router.address, options).expect("create the client");
        let result = client.put("k", "v").await;
        assert!(
            matches!(&result, Err(Error::Unavailable(reason)) if reason.contains("try https")),
            "{result:?}"
        );
        assert_eq!(router.requests().len(), 1);
    }

    #[tokio::test]
    async fn redirects_are_not_followed() {
        // Following a 303 would turn the DELETE into a GET.
        let redirect = reply(303, "Location: /elsewhere\r\n", "");
        let router = MockRouter::start(vec![redirect, reply(200, "", "")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let result = client.delete("k").await;
        assert!(matches!(result, Err(Error::Rejected(_))), "{result:?}");
        assert_eq!(router.requests().len(), 1);
    }

    #[tokio::test]
    async fn unparsable_success_is_outcome_unknown() {
        let written = put(vec![reply(201, "", "")]).await;
        assert!(
            matches!(written, Err(Error::OutcomeUnknown(_))),
            "{written:?}"
        );
        let router = MockRouter::start(vec![reply(200, "", "<html>"), reply(200, "", "{}")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let txn = Txn::new().then(Operation::delete("k"));
        for _ in 0..2 {
            let result = client.txn(&txn).await;
            assert!(
                matches!(result, Err(Error::OutcomeUnknown(_))),
                "{result:?}"
            );
        }
        let result = client.batch(&[Operation::delete("k")]).await;
        assert!(
            matches!(result, Err(Error::OutcomeUnknown(_))),
            "{result:?}"
        );
    }

    #[tokio::test]
    async fn delete_fails_against_a_server_that_accepts_any_request() {
        let server = MockRouter::start(vec![reply(200, "", "<html>")]).await;
        let client = Client::new(&server.address).expect("create the client");
        assert!(client.delete("k").await.is_err());
    }

    #[tokio::test]
    async fn dot_segment_keys_are_sent_in_the_query() {
        let router = MockRouter::start(vec![reply(204, &record_headers(7), "")]).await;
        let client = Client::new(&router.address).expect("create the client");
        client.get("..").await.expect("request succeeds");
        client
            .get_stale(".", Duration::ZERO)
            .await
            .expect("request succeeds");
        client
            .write("..", "v")
            .ttl(5)
            .send()
            .await
            .expect("request succeeds");
        client.delete(".").await.expect("request succeeds");
        client.get("../..").await.expect("request succeeds");
        let expected = [
            "GET /v1/kv/?key=..&timeout_ms=",
            "GET /v1/kv/?key=.&consistency=stale&max_staleness=0&timeout_ms=",
            "PUT /v1/kv/?key=..&ttl=5&timeout_ms=",
            "DELETE /v1/kv/?key=.&timeout_ms=",
            "GET /v1/kv/..%2F..?timeout_ms=",
        ];
        for (request, expected) in router.requests().iter().zip(expected) {
            assert!(request.starts_with(expected), "{request}");
        }
    }

    #[test]
    fn write_retries_stop_within_idempotency_window() {
        let hour = Duration::from_secs(3600);
        let options = ClientOptions {
            timeout: hour,
            ..ClientOptions::default()
        };
        let client = Client::with_options("http://a:1", options).expect("create the client");
        let mut retries = RequestRetries::new(&client, true);
        assert!(retries.remaining() > IDEMPOTENCY_WINDOW);
        retries.maybe_applied_since = Some(Instant::now());
        assert!(retries.remaining() <= IDEMPOTENCY_WINDOW);
    }

    #[tokio::test]
    async fn router_timeout_is_shorter_than_client_timeout() {
        // `Retry-After` exceeds the client's timeout.
        let router = MockRouter::start(vec![reply(503, "Retry-After: 60\r\n", "")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let result = client.put("k", "v").await;
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
        let requests = router.requests();
        let timeout_ms = requests[0]
            .split_once("?timeout_ms=")
            .and_then(|(_, rest)| rest.split_once(' '));
        let timeout_ms: u128 = timeout_ms
            .expect("request has timeout_ms")
            .0
            .parse()
            .expect("parse a number");
        assert!(
            (1..ClientOptions::default().timeout.as_millis()).contains(&timeout_ms),
            "{timeout_ms}"
        );
    }

    #[tokio::test]
    async fn truncated_response_is_retried() {
        let etag = &record_headers(7);
        let router = MockRouter::start(vec![
            truncated_reply(200, etag, "val"),
            reply(200, etag, "value"),
        ])
        .await;
        let client = Client::new(&router.address).expect("create the client");
        let record = client
            .get("k")
            .await
            .expect("request succeeds")
            .expect("key exists");
        assert_eq!(&record.value[..], b"value");

        let body = r#"{"succeeded":true,"revision":"8","results":[{"status":204}]}"#;
        let router =
            MockRouter::start(vec![truncated_reply(200, "", body), reply(200, "", body)]).await;
        let client = Client::new(&router.address).expect("create the client");
        let txn = Txn::new()
            .when("k", Condition::Exists)
            .then(Operation::delete("k"));
        assert!(client.txn(&txn).await.expect("request succeeds").succeeded);
    }

    #[tokio::test]
    async fn dead_router_does_not_hide_the_rejection_of_another() {
        let options = ClientOptions {
            unreachable_timeout: Duration::ZERO,
            ..ClientOptions::default()
        };
        let client = Client::with_routers([CLOSED_PORT, "http://127.0.0.1:2"], options)
            .expect("create the client");
        let mut retries = RequestRetries::new(&client, true);
        retries.attempts = 1;
        retries.last_rejection = Some("no quorum".to_owned());

        let refused = send_once(client.http.get(CLOSED_PORT)).await;
        let refused = refused.expect_err("the port is closed");
        let result = retries.backoff_or_fail(refused, (0, CLOSED_PORT)).await;
        assert!(matches!(result, Err(Error::Unavailable(reason)) if reason == "no quorum"));
    }

    #[tokio::test]
    async fn client_fails_over_to_a_live_router() {
        let written = reply(204, "ETag: \"7\"\r\n", "");
        let alive = MockRouter::start(vec![written]).await;
        let dropping = MockRouter::start(vec![dropped_connection()]).await;
        let options = ClientOptions {
            unreachable_timeout: Duration::ZERO,
            ..ClientOptions::default()
        };
        let routers = [
            CLOSED_PORT.to_owned(),
            dropping.address.clone(),
            alive.address.clone(),
        ];
        // The first router is picked at random.
        for _ in 0..6 {
            let client =
                Client::with_routers(&routers, options.clone()).expect("create the client");
            assert_eq!(
                client
                    .put("k", "v")
                    .await
                    .expect("one router is up")
                    .revision,
                7
            );
        }
        let unreachable = Client::with_routers(&routers[..1], options).expect("create the client");
        let result = unreachable.put("k", "v").await;
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }

    #[tokio::test]
    async fn unreachable_timeout_ends_after_first_contact() {
        let router = MockRouter::start(vec![reply(200, &record_headers(7), "v")]).await;
        let options = ClientOptions {
            unreachable_timeout: Duration::ZERO,
            ..ClientOptions::default()
        };
        let client = Client::with_options(&router.address, options).expect("create the client");
        let budget = || {
            let mut retries = RequestRetries::new(&client, true);
            retries.attempts = 1;
            retries.retry_budget(AttemptOutcome::ConnectFailed)
        };
        assert_eq!(
            budget(),
            Duration::ZERO,
            "the address may be wrong, so fail fast"
        );
        client.get("k").await.expect("request succeeds");
        assert!(budget() > Duration::ZERO);
    }

    #[test]
    fn attempts_outlast_the_connect_timeout() {
        let minute = Duration::from_secs(60);
        let options = ClientOptions {
            timeout: minute,
            connect_timeout: minute,
            unreachable_timeout: minute,
            ..ClientOptions::default()
        };
        for routers in [&["http://a:1"][..], &["http://a:1", "http://b:1"]] {
            let client = Client::with_routers(routers, options.clone()).expect("create the client");
            let connect_timeout = client.options.connect_timeout;
            let mut retries = RequestRetries::new(&client, true);
            assert!(retries.start_attempt() > connect_timeout, "{routers:?}");
            retries.attempts = 2;
            let budget = retries.retry_budget(AttemptOutcome::ConnectFailed);
            assert!(budget <= minute - connect_timeout, "{budget:?}");
        }
    }

    #[tokio::test]
    async fn range_delete_504_is_outcome_unknown() {
        let router = MockRouter::start(vec![reply(504, "Retry-After: 60\r\n", "")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let opened = |method| client.open_ndjson(&client.http, method, "/v1/kv?prefix=a");
        assert!(matches!(
            opened(Method::DELETE).await,
            Err(Error::OutcomeUnknown(_))
        ));
        assert!(matches!(
            opened(Method::GET).await,
            Err(Error::Unavailable(_))
        ));
    }
}
