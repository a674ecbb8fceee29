//! Test client for the router's HTTP API.

use std::time::Duration;

use anyhow::{Context, ensure};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use reqwest::{Method, RequestBuilder, header};
use serde_json::Value;

use crate::transport::Transport;

/// A fully read HTTP response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// HTTP status code.
    pub status: u16,
    /// The revision from the `ETag` header, if present.
    pub revision: Option<u64>,
    /// Response headers.
    pub headers: header::HeaderMap,
    /// Response body.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Returns the value of a numeric header.
    pub fn number(&self, header: &str) -> Option<u64> {
        self.headers.get(header)?.to_str().ok()?.parse().ok()
    }

    /// Returns the error code, if the body is a problem document.
    pub fn code(&self) -> Option<String> {
        let problem: Value = serde_json::from_slice(&self.body).ok()?;
        problem["code"].as_str().map(str::to_owned)
    }
}

/// An HTTP client for one router.
#[derive(Clone)]
pub struct Client {
    base: String,
    http: reqwest::Client,
    transport: Transport,
}

impl Client {
    /// Creates a client for `base`, of the form `http://HOST:PORT`.
    pub fn new(base: String) -> Self {
        // Only TLS setup can make this fail, and this client configures none.
        let http = reqwest::Client::builder()
            .timeout(Duration::from_secs(30))
            .no_proxy()
            .build()
            .unwrap_or_default();
        let transport = Transport::default();
        Self {
            base,
            http,
            transport,
        }
    }

    /// Returns the router's base URL.
    pub fn url(&self) -> &str {
        &self.base
    }

    /// Builds a request for `path`, which is not escaped.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }

    /// Writes a key.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
    ) -> anyhow::Result<HttpResponse> {
        self.send(self.request(Method::PUT, &key_path(key)).body(value.into()))
            .await
    }

    /// Writes a key if its current revision is `revision`.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        revision: u64,
        value: impl Into<Vec<u8>>,
    ) -> anyhow::Result<HttpResponse> {
        let request = self
            .request(Method::PUT, &key_path(key))
            .header(header::IF_MATCH, format!("\"{revision}\""));
        self.send(request.body(value.into())).await
    }

    /// Reads a key.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> anyhow::Result<HttpResponse> {
        self.send(self.request(Method::GET, &key_path(key))).await
    }

    /// Deletes a key.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> anyhow::Result<HttpResponse> {
        self.send(self.request(Method::DELETE, &key_path(key)))
            .await
    }

    /// Returns all keys and values, using a paginated scan.
    pub async fn scan_all(&self) -> anyhow::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut rows = Vec::new();
        let mut cursor = String::new();
        loop {
            let response = self
                .send(self.request(Method::GET, &format!("/v1/kv?limit=5000{cursor}")))
                .await?;
            ensure!(
                response.status == 200,
                "scan: {} {}",
                response.status,
                String::from_utf8_lossy(&response.body)
            );
            let page: Value = serde_json::from_slice(&response.body)?;
            for item in page["items"]
                .as_array()
                .context("response has no `items`")?
            {
                rows.push((bytes_field(item, "key")?, bytes_field(item, "value")?));
            }
            match page["next_cursor"].as_str() {
                Some(next) => cursor = format!("&cursor={next}"),
                None => return Ok(rows),
            }
        }
    }

    /// Sends a request and reads the whole response.
    pub async fn send(&self, request: RequestBuilder) -> anyhow::Result<HttpResponse> {
        let raw = self.transport.send(request).await?;
        let etag = raw
            .headers
            .get(header::ETAG)
            .and_then(|etag| etag.to_str().ok());
        let revision = etag.and_then(|etag| etag.trim_matches('"').parse().ok());
        Ok(HttpResponse {
            status: raw.status.as_u16(),
            revision,
            headers: raw.headers,
            body: raw.body,
        })
    }
}

fn key_path(key: impl AsRef<[u8]>) -> String {
    format!("/v1/kv/{}", percent_encode(key.as_ref(), NON_ALPHANUMERIC))
}

fn bytes_field(item: &Value, name: &str) -> anyhow::Result<Vec<u8>> {
    use base64::Engine as _;
    if let Some(text) = item[name].as_str() {
        return Ok(text.as_bytes().to_vec());
    }
    let base64 = item[format!("{name}_base64")]
        .as_str()
        .with_context(|| format!("item has no `{name}`"))?;
    Ok(base64::engine::general_purpose::STANDARD.decode(base64)?)
}
