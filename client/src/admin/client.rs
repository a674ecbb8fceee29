//! The [`AdminClient`] type: connections, retries, paging and error handling.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_ok;
use holdfast_api::Page;
use reqwest::header::AUTHORIZATION;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{ClientOptions, build_http_client, validate_address};
use crate::error::{Error, Problem};
use crate::security::{HTTP1, HTTP2, NODE, Token};
use crate::transport::encoding::{self, append_query, url_encode};
use crate::transport::send::describe_error;

/// The [`Problem::code`] that the client reports if the server lacks the requested endpoint.
pub const NOT_ADMIN_API: &str = "not_admin_api";

/// The [`Problem::code`] of a response that is not a problem document.
const NO_CODE: &str = "unknown";

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Time to wait for any of several members to respond to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

const NO_MEMBER: usize = usize::MAX;

/// A client for the placement members, which forward requests to the leader. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AdminClient {
    /// Never empty.
    members: Arc<[String]>,
    /// The index of the member that served the last request, or [`NO_MEMBER`].
    current: Arc<AtomicUsize>,
    /// With TLS, asks for the node certificate, which the cluster's CA has issued for the process's
    /// own address. A router can present a different certificate to applications.
    http: reqwest::Client,
    /// With TLS, used if `http` cannot connect. It asks for the certificate for applications, in
    /// case the caller trusts only the CA of that one.
    fallback: Option<reqwest::Client>,
    /// Overrides the token of `http`.
    token: Option<Token>,
    timeout: Duration,
    retry_for: Duration,
    is_polling: bool,
}

impl AdminClient {
    /// Creates a client for the member at `address`, such as `http://127.0.0.1:7410`.
    ///
    /// Uses the options `tls`, `token`, `connect_timeout` and `timeout`, which limits each attempt.
    /// Some endpoints wait up to a minute for other nodes.
    ///
    /// # Errors
    /// Returns [`Error::InvalidAddress`] or [`Error::InvalidCredentials`].
    pub fn new(address: &str, options: &ClientOptions) -> Result<Self, Error> {
        Self::with_members([address], options)
    }

    /// Like [`Self::new`], for several members of one cluster. A request goes to the next member
    /// only after [`Error::Unavailable`], so a change that may have been applied is not repeated.
    pub fn with_members<A: AsRef<str>>(
        addresses: impl IntoIterator<Item = A>,
        options: &ClientOptions,
    ) -> Result<Self, Error> {
        let addresses = addresses
            .into_iter()
            .map(|address| validate_address(address.as_ref(), options))
            .collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(Error::InvalidAddress(String::new()));
        }

        // `NODE` is the ALPN protocol with which a client asks for the node certificate.
        let build = |protocols| build_http_client(reqwest::Client::builder(), protocols, options);
        let fallback = options.tls.as_ref().map(|_| build(&[HTTP2, HTTP1]));
        Ok(Self {
            members: addresses.into(),
            current: Arc::new(AtomicUsize::new(NO_MEMBER)),
            http: build(&[HTTP2, HTTP1, NODE])?,
            fallback: fallback.transpose()?,
            token: None,
            timeout: options.timeout,
            retry_for: Duration::ZERO,
            is_polling: false,
        })
    }

    /// Returns a client with another timeout for each attempt.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a client that sends another token.
    #[must_use]
    pub fn with_token(&self, token: Token) -> Self {
        Self {
            token: Some(token),
            ..self.clone()
        }
    }

    /// Returns a client that retries [transient](Error::is_transient) errors for `retry_for`. Use
    /// it only for requests that are safe to repeat. A rejection describes only the last attempt.
    #[must_use]
    pub fn with_retries(&self, retry_for: Duration) -> Self {
        Self {
            retry_for,
            ..self.clone()
        }
    }

    /// Returns a client for reading the status of an operation that has started. The operation
    /// continues while a member restarts or the leader changes, so this client retries for two
    /// minutes, unless it gets a 4xx rejection. It then returns [`Error::OutcomeUnknown`].
    #[must_use]
    pub fn polling(&self) -> Self {
        Self {
            timeout: Duration::from_secs(10),
            retry_for: Duration::from_secs(120),
            is_polling: true,
            ..self.clone()
        }
    }

    /// Returns the body of any endpoint, such as `/metrics`. `path` must be percent-encoded.
    pub async fn get_bytes(&self, path: &str) -> Result<Bytes, Error> {
        self.send(Method::GET, path, |request| request).await
    }

    /// Returns the JSON document of any endpoint, such as `/v1/heatmap`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        encoding::json(&self.get_bytes(path).await?)
    }

    /// Returns the items on all pages of any list, such as `/v1/decisions`.
    pub async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, Error> {
        let mut page: Page<T> = self.get(path).await?;
        let mut items = page.items;
        while let Some(cursor) = page.next_cursor {
            let query = format!("cursor={}", url_encode(cursor.as_bytes()));
            page = self.get(&append_query(path, &query)).await?;
            items.extend(page.items);
        }
        Ok(items)
    }

    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Serialize,
    ) -> Result<T, Error> {
        encoding::json(
            &self
                .send(method, path, |request| request.json(&body))
                .await?,
        )
    }

    /// Sends a POST that has no parameters in its body.
    pub(super) async fn post<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.call(Method::POST, path, serde_json::Map::new()).await
    }

    pub(super) async fn delete(&self, path: &str) -> Result<Bytes, Error> {
        self.send(Method::DELETE, path, |request| request).await
    }

    /// Sends a request, and retries transient errors for `retry_for`.
    async fn send(
        &self,
        method: Method,
        path: &str,
        add_body: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Bytes, Error> {
        let started = Instant::now();
        let mut unknown = None;
        loop {
            let error = match self.send_to_any(&method, path, &add_body).await {
                Ok(body) => return Ok(body),
                Err(error) => error,
            };

            let is_server_error =
                matches!(&error, Error::Rejected(problem) if problem.status >= 500);
            if !(error.is_transient() || (self.is_polling && is_server_error)) {
                return Err(error);
            }

            if started.elapsed() >= self.retry_for {
                if self.is_polling {
                    let reason = format!("the operation was started, but polling failed: {error}");
                    return Err(Error::OutcomeUnknown(reason));
                }
                // `Unavailable` would wrongly imply that no earlier attempt took effect.
                return Err(unknown.unwrap_or(error));
            }
            if matches!(error, Error::OutcomeUnknown(_)) {
                unknown = Some(error);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Selects the member for the next attempt: the current one if it is among `candidates`, or
    /// else the first to respond to a probe. Without the probe, a stalled member would hold the
    /// request until its timeout, and leave its outcome unknown.
    async fn select_member(&self, candidates: &[usize]) -> Result<usize, Error> {
        let current = match self.members.len() {
            1 => 0,
            _ => self.current.load(Ordering::Relaxed),
        };
        if candidates.contains(&current) {
            return Ok(current);
        }

        let mut probes = Vec::new();
        for &index in candidates {
            let base = &self.members[index];
            let probe = self.send_once(base, self.http.get(format!("{base}/livez")), true);
            probes.push(Box::pin(async move { probe.await.map(|_| index) }));
        }
        let Ok(first) = timeout(PROBE_TIMEOUT, select_ok(probes)).await else {
            let reason = "no placement member responded in time";
            return Err(Error::Unavailable(reason.to_owned()));
        };
        Ok(first?.0)
    }

    /// Tries each member once, until one may have processed the request.
    async fn send_to_any(
        &self,
        method: &Method,
        path: &str,
        add_body: &impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Bytes, Error> {
        let mut untried = Vec::from_iter(0..self.members.len());
        let mut first_reason = None;
        while !untried.is_empty() {
            let index = match self.select_member(&untried).await {
                Ok(index) => index,
                Err(error) => return Err(first_reason.map_or(error, Error::Unavailable)),
            };
            untried.retain(|other| *other != index);

            let base = &self.members[index];
            let request = add_body(self.http.request(method.clone(), format!("{base}{path}")));
            let result = self.send_once(base, request, method.is_safe()).await;
            let has_failed = result.as_ref().is_err_and(Error::is_transient);
            let next = if has_failed { NO_MEMBER } else { index };
            self.current.store(next, Ordering::Relaxed);
            match result {
                Err(Error::Unavailable(reason)) => first_reason.get_or_insert(reason),
                result => return result,
            };
        }
        Err(Error::Unavailable(first_reason.unwrap_or_default()))
    }

    async fn send_once(
        &self,
        base: &str,
        mut request: RequestBuilder,
        is_read: bool,
    ) -> Result<Bytes, Error> {
        // A read has no side effects, so its outcome is never unknown. A change is known not to
        // have been applied only if the connection was never established.
        let lost = |error: reqwest::Error| {
            if is_read || error.is_connect() {
                Error::Unavailable(describe_error(base, &error))
            } else {
                Error::OutcomeUnknown(describe_error(base, &error))
            }
        };

        if let Some(Token(value)) = &self.token {
            request = request.header(AUTHORIZATION, value);
        }
        let request = request.timeout(self.timeout).build().map_err(lost)?;
        let fallback = self.fallback.as_ref().zip(request.try_clone());
        let response = match (self.http.execute(request).await, fallback) {
            (Err(error), Some((http, request))) if error.is_connect() && !error.is_timeout() => {
                http.execute(request).await
            }
            (response, _) => response,
        };
        let response = response.map_err(lost)?;

        let status = response.status();
        let body = response.bytes().await;
        if status.is_success() {
            return body.map_err(lost);
        }

        let problem = parse_problem(status, &body.unwrap_or_default());
        Err(match status.as_u16() {
            // A 5xx without a problem document comes from a proxy, which may have forwarded the
            // change before it failed.
            500.. if !is_read && problem.code == NO_CODE => Error::OutcomeUnknown(problem.detail),
            504 if !is_read => Error::OutcomeUnknown(problem.detail),
            429 | 503 | 504 | 507 => Error::Unavailable(problem.detail),
            _ => Error::Rejected(problem),
        })
    }
}

/// Parses an error response. Proxies and `/ready` do not send problem documents, so the start of
/// any other body becomes the detail.
fn parse_problem(status: StatusCode, body: &[u8]) -> Problem {
    let mut problem = serde_json::from_slice(body).unwrap_or_else(|_| {
        let detail = match String::from_utf8_lossy(body).trim_end() {
            "" => status.to_string(),
            text => text.chars().take(500).collect(),
        };
        Problem::new(status.as_u16(), NO_CODE, detail)
    });

    // The admin API reports a missing object as `not_found`. Any other 404 or 405 means that the
    // server lacks the endpoint.
    if matches!(problem.status, 404 | 405) && problem.code != "not_found" {
        problem.code = NOT_ADMIN_API.to_owned();
    }
    problem
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, reply};

    fn client(address: &str) -> AdminClient {
        AdminClient::new(address, &ClientOptions::default()).expect("address is valid")
    }

    #[tokio::test]
    async fn list_follows_cursors() -> Result<(), Error> {
        let pages = [r#"{"items":[1],"next_cursor":"a&b"}"#, r#"{"items":[2]}"#];
        let server = MockRouter::start(pages.map(|page| reply(200, "", page)).into()).await;
        assert_eq!(
            client(&server.address).list::<u8>("/v1/x?y=1").await?,
            [1, 2]
        );
        assert!(server.requests()[1].starts_with("GET /v1/x?y=1&cursor=a%26b "));
        Ok(())
    }

    #[tokio::test]
    async fn proxy_error_leaves_the_outcome_of_a_change_unknown() {
        for status in [502, 503] {
            let server = MockRouter::start(vec![reply(status, "", "upstream reset")]).await;
            let result = client(&server.address).revoke_token(1).await;
            assert!(matches!(result, Err(Error::OutcomeUnknown(_))), "{status}");
        }
    }

    #[tokio::test]
    async fn change_fails_over_only_if_it_was_not_applied() -> Result<(), Error> {
        let no_leader = r#"{"status":503,"code":"unavailable","detail":"","request_id":""}"#;
        for (response, fails_over) in [(reply(503, "", no_leader), true), (String::new(), false)] {
            let first = MockRouter::start(vec![response]).await;
            let second = MockRouter::start(vec![reply(204, "", ""); 2]).await;
            let members = [
                first.address.as_str(),
                "http://127.0.0.1:1",
                &second.address,
            ];
            let admin = AdminClient::with_members(members, &ClientOptions::default())?;
            admin.current.store(0, Ordering::Relaxed);
            assert_eq!(admin.revoke_token(1).await.is_ok(), fails_over);
            assert_eq!(second.requests().is_empty(), !fails_over);
        }
        Ok(())
    }

    #[tokio::test]
    async fn stalled_member_gets_no_change() -> Result<(), Error> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let stalled = format!("http://{}", listener.local_addr().expect("has an address"));
        // Neither as the first choice, nor after the current member has failed.
        for current in [NO_MEMBER, 0] {
            let live = MockRouter::start(vec![reply(204, "", ""); 2]).await;
            let members = ["http://127.0.0.1:1", &stalled, &live.address];
            let admin = AdminClient::with_members(members, &ClientOptions::default())?;
            admin.current.store(current, Ordering::Relaxed);
            admin.revoke_token(1).await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn change_is_repeated_only_on_request() {
        let server =
            MockRouter::start(vec![String::new(), String::new(), reply(204, "", "")]).await;
        let admin = client(&server.address);
        assert!(matches!(
            admin.revoke_token(1).await,
            Err(Error::OutcomeUnknown(_))
        ));
        assert_eq!(server.requests().len(), 1);
        assert!(
            admin
                .with_retries(Duration::MAX)
                .revoke_token(1)
                .await
                .is_ok()
        );
    }
}
