//! JSON client for a cluster's HTTP APIs, used during setup.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use holdfast_bench::http::{Connection, Endpoint};
use serde_json::Value;

/// Request timeout. Long, because requests wait for splits and leader transfers to finish.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum attempts for a change, which a newly started cluster may reject at first.
const MAX_ATTEMPTS: u32 = 40;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Client for one HTTP endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdminClient(pub(crate) SocketAddr);

impl AdminClient {
    /// Sends a GET and returns the status code. Fails if there is no response.
    pub(crate) async fn status(self, path: &str) -> anyhow::Result<u16> {
        Ok(self.send("GET", path, None).await?.0)
    }

    /// Sends a GET and returns the JSON body. Fails unless the status is 200.
    pub(crate) async fn get(self, path: &str) -> anyhow::Result<Value> {
        match self.send("GET", path, None).await? {
            (200, body) => serde_json::from_slice(&body)
                .with_context(|| format!("GET {path}: response is not valid JSON")),
            (status, body) => bail!("GET {path}: {status} {}", String::from_utf8_lossy(&body)),
        }
    }

    /// Sends a POST, retrying until it succeeds or the attempts run out.
    pub(crate) async fn post(self, path: &str, body: &Value) -> anyhow::Result<()> {
        self.send_with_retries("POST", path, body).await
    }

    /// Sends a PATCH, retrying until it succeeds or the attempts run out.
    pub(crate) async fn patch(self, path: &str, body: &Value) -> anyhow::Result<()> {
        self.send_with_retries("PATCH", path, body).await
    }

    async fn send_with_retries(self, method: &str, path: &str, body: &Value) -> anyhow::Result<()> {
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            match self.send(method, path, Some(body)).await {
                Ok((200..=299, _)) => return Ok(()),
                Ok((status, body)) => {
                    last_error = format!("{status} {}", String::from_utf8_lossy(&body))
                }
                Err(error) => last_error = format!("{error:#}"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        bail!("{method} {path} {body}: {last_error}");
    }

    async fn send(
        self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(u16, Vec<u8>)> {
        let request = async {
            let body = body.map(serde_json::to_vec).transpose()?;
            let mut connection = Connection::open(&Endpoint::plain(self.0)).await?;
            let response = connection.request(method, &[path], body.as_deref()).await?;
            anyhow::Ok((response.status().as_u16(), response.body().to_vec()))
        };
        let response = tokio::time::timeout(TIMEOUT, request)
            .await
            .context("request timed out")
            .flatten();
        response.with_context(|| format!("{method} http://{}{path}", self.0))
    }
}
