//! HTTP client for admin commands and probes, and the mapping from HTTP errors to exit codes.

mod auth;

use std::time::Duration;

use holdfast_common::text::escape;
use reqwest::redirect::Policy;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use serde_json::Value;

#[cfg(test)]
pub(crate) use self::auth::DEFAULT_TIMEOUT;
pub(crate) use self::auth::{AuthArgs, with_default_scheme};
use crate::exit::{CliError, CliResult, ExitKind};

/// Read timeout. Some endpoints wait up to a minute for other nodes before they respond.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// The fields of an RFC 9457 problem document that commands use.
#[derive(Debug, Default, Deserialize)]
struct ProblemDetails {
    code: Option<String>,
    title: Option<String>,
    detail: Option<String>,
}

/// HTTP client for a router or a placement driver member.
pub(crate) struct ApiClient {
    base: String,
    client: reqwest::Client,
}

impl ApiClient {
    /// Creates a client for the server at `base`, for example `http://127.0.0.1:7400`.
    pub(crate) fn new(base: &str, auth: &AuthArgs) -> CliResult<Self> {
        Self::with_read_timeout(base, auth, READ_TIMEOUT)
    }

    /// Creates a client with the given read timeout.
    fn with_read_timeout(base: &str, auth: &AuthArgs, read_timeout: Duration) -> CliResult<Self> {
        if base.is_empty() {
            return Err(CliError::usage("the server address is empty"));
        }
        let mut client = reqwest::Client::builder()
            .connect_timeout(Duration::from_secs(5))
            .read_timeout(read_timeout)
            .default_headers(auth.headers()?)
            // A redirect could turn a mutation into a GET, whose success would be mistaken for the
            // mutation's.
            .redirect(Policy::none())
            .no_proxy();
        if let Some(mut tls) = auth.tls_config()? {
            tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            client = client.use_preconfigured_tls(tls);
        } else if base.starts_with("https:") {
            return Err(CliError::usage(
                "https requires --ca, the CA that signed the server certificate",
            ));
        }
        let client = client.build().map_err(anyhow::Error::from)?;
        let base = auth::with_default_scheme(base);
        Ok(Self {
            base: base.trim_end_matches('/').to_owned(),
            client,
        })
    }

    /// Builds a request for `path`, which must start with a slash and be percent-encoded.
    pub(crate) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.client.request(method, format!("{}{path}", self.base))
    }

    /// Sends a request. Any status other than 2xx is an error.
    pub(crate) async fn send(&self, request: RequestBuilder) -> CliResult<Response> {
        let (client, request) = request.build_split();
        let invalid_url = |error| CliError::usage(format!("{}: {}", self.base, root_cause(&error)));
        let request = request.map_err(invalid_url)?;
        let is_read_only = request.method().is_safe();
        let error = match client.execute(request).await {
            Ok(response) if response.status().is_success() => return Ok(response),
            Ok(response) => error_from_response(response).await,
            Err(error) => self.transport_error(&error),
        };
        // A read has no side effects, so its outcome is never unknown.
        if is_read_only && error.kind() == ExitKind::OutcomeUnknown {
            return Err(CliError::new(ExitKind::Unavailable, error));
        }
        Err(error)
    }

    /// Sends a GET request and returns the JSON response.
    pub(crate) async fn get(&self, path: &str) -> CliResult<Value> {
        let response = self.send(self.request(Method::GET, path)).await?;
        Ok(response.json().await.map_err(anyhow::Error::from)?)
    }

    /// Sends a request with a JSON body and returns the JSON response.
    pub(crate) async fn send_json(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> CliResult<Value> {
        let response = self.send(self.request(method, path).json(body)).await?;
        Ok(response.json().await.map_err(anyhow::Error::from)?)
    }

    /// Fetches every page of a list and returns all items.
    pub(crate) async fn list(&self, path: &str) -> CliResult<Vec<Value>> {
        let mut items = Vec::new();
        let mut cursor: Option<String> = None;
        loop {
            let mut request = self.request(Method::GET, path);
            if let Some(cursor) = &cursor {
                request = request.query(&[("cursor", cursor)]);
            }
            let mut page: Value = self
                .send(request)
                .await?
                .json()
                .await
                .map_err(anyhow::Error::from)?;
            match page["items"].take() {
                Value::Array(more) => items.extend(more),
                _ => {
                    return Err(CliError::new(
                        ExitKind::Other,
                        "response has no `items` field: check the server address",
                    ));
                }
            }
            match page["next_cursor"].as_str() {
                Some(next) => cursor = Some(next.to_owned()),
                None => return Ok(items),
            }
        }
    }

    /// Converts an error that produced no response. The request is known not to have been applied
    /// only if the connection was never established.
    fn transport_error(&self, error: &reqwest::Error) -> CliError {
        let (base, cause) = (&self.base, root_cause(error));
        if error.is_connect() {
            let message = format!("cannot connect to {base}: {cause}: is the cluster running?");
            return CliError::new(ExitKind::Unavailable, message);
        }
        let message = format!("no response from {base}: {cause}");
        CliError::new(ExitKind::OutcomeUnknown, message)
    }
}

/// Returns the innermost source of a reqwest error, such as a refused connection or an untrusted
/// certificate.
fn root_cause(error: &reqwest::Error) -> String {
    let sources = std::iter::successors(std::error::Error::source(error), |source| source.source());
    let cause = sources
        .last()
        .map_or_else(|| error.to_string(), ToString::to_string);
    // hyper reports this when it parses a TLS alert as an HTTP response.
    match cause.as_str() {
        "invalid HTTP version parsed" => {
            "the server does not accept plain HTTP: try https".to_owned()
        }
        _ => cause,
    }
}

impl From<holdfast_client::Error> for CliError {
    fn from(error: holdfast_client::Error) -> Self {
        use holdfast_client::Error;
        let text = error.to_string();
        match error {
            Error::InvalidAddress(_) | Error::InvalidCredentials(_) => Self::usage(text),
            Error::Rejected(problem) => {
                let status = StatusCode::from_u16(problem.status).unwrap_or_default();
                let hint = "check that --router is the HTTP address of a router";
                rejection(status, &problem.code, &problem.detail, hint)
            }
            Error::Unavailable(_) => Self::new(ExitKind::Unavailable, text),
            Error::OutcomeUnknown(_) => Self::new(ExitKind::OutcomeUnknown, text),
            Error::InvalidResponse(_) => Self::new(ExitKind::Other, text),
        }
    }
}

/// Converts a non-2xx response into an error.
async fn error_from_response(response: Response) -> CliError {
    let status = response.status();
    let hint = match response.url().path().starts_with("/v1/") {
        true => "check that --placement is the HTTP address of a placement member",
        false => "check the URL",
    };
    let text = response.text().await.unwrap_or_default();
    let problem: ProblemDetails = serde_json::from_str(&text).unwrap_or_default();
    let message = match problem.detail.or(problem.title) {
        Some(message) => message,
        None if text.is_empty() => status.to_string(),
        None => text.trim_end().chars().take(500).collect(),
    };
    rejection(status, &problem.code.unwrap_or_default(), &message, hint)
}

/// Builds the error for a rejected request. Only a `not_found` problem code means that an object
/// does not exist. Any other 404 means that the server does not serve this API, and gets `hint`.
fn rejection(status: StatusCode, code: &str, detail: &str, hint: &str) -> CliError {
    let detail = escape::single_line(detail);
    if matches!(status.as_u16(), 404 | 405) && !matches!(code, "not_found" | "lease_not_found") {
        return CliError::usage(format!(
            "the server does not serve this API ({detail}): {hint}"
        ));
    }
    CliError::new(exit_for(status), detail)
}

/// Maps an HTTP error status to an exit code.
fn exit_for(status: StatusCode) -> ExitKind {
    match status.as_u16() {
        404 => ExitKind::NotFound,
        409 | 410 | 412 | 428 => ExitKind::PreconditionFailed,
        429 | 502 | 503 | 507 => ExitKind::Unavailable,
        504 => ExitKind::OutcomeUnknown,
        400..500 => ExitKind::Usage,
        _ => ExitKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_status_maps_to_exit_code() {
        let exit = |code| exit_for(StatusCode::from_u16(code).unwrap());
        assert_eq!(exit(503), ExitKind::Unavailable);
        assert_eq!(exit(504), ExitKind::OutcomeUnknown);
        assert_eq!(exit(412), ExitKind::PreconditionFailed);
        assert_eq!(exit(410), ExitKind::PreconditionFailed);
        assert_eq!(exit(404), ExitKind::NotFound);
        assert_eq!(exit(414), ExitKind::Usage);
        assert_eq!(exit(500), ExitKind::Other);
    }

    #[tokio::test]
    async fn stalled_server_times_out() {
        // The kernel completes the TCP handshake, but the listener never accepts.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let api =
            ApiClient::with_read_timeout(&url, &AuthArgs::default(), Duration::from_millis(50))
                .unwrap();
        let result = api
            .send_json(Method::POST, "/v1/ranges/1/move", &Value::Null)
            .await;
        assert_eq!(
            result.map_err(|error| error.kind()),
            Err(ExitKind::OutcomeUnknown)
        );
    }

    #[tokio::test]
    async fn redirects_are_not_followed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let redirect = || async { axum::response::Redirect::to("/elsewhere") };
        let routes = axum::Router::new()
            .route("/v1/operators", axum::routing::post(redirect))
            .route("/elsewhere", axum::routing::get(|| async { "{}" }));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let api = ApiClient::new(&url, &AuthArgs::default()).unwrap();
        let result = api
            .send_json(Method::POST, "/v1/operators", &Value::Null)
            .await;
        assert_eq!(result.map_err(|error| error.kind()), Err(ExitKind::Other));
    }

    #[tokio::test]
    async fn failed_read_is_unavailable_not_unknown() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // Close every connection immediately.
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let exit = async |url: &str, method: Method| {
            let api = ApiClient::new(url, &AuthArgs::default()).unwrap();
            let result = api.send(api.request(method, "/v1/ranges")).await;
            result.map(drop).map_err(|error| error.kind())
        };
        assert_eq!(
            exit(url.as_str(), Method::GET).await,
            Err(ExitKind::Unavailable)
        );
        assert_eq!(
            exit(url.as_str(), Method::POST).await,
            Err(ExitKind::OutcomeUnknown)
        );
        assert_eq!(exit("http://a b", Method::GET).await, Err(ExitKind::Usage));
    }
}
