//! Test client for the placement driver's HTTP API.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use holdfast_client::ClientOptions;
use holdfast_client::admin::{AdminClient, PresplitOptions};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::transport::{RawResponse, Transport};

/// Maximum time for the placement driver to learn of both halves of a split.
const RANGE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which a request is retried while there is no placement leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of a range that tests use.
#[derive(Clone, Debug, Deserialize)]
pub struct Range {
    /// Range ID.
    pub id: u64,
    /// Start key (inclusive). Empty for the start of the key space.
    pub start: String,
    /// End key (exclusive). Empty for the end of the key space.
    pub end: String,
    /// All replicas, including learners.
    pub replicas: Vec<Replica>,
    /// The leader's store, if known.
    pub leader_store: Option<u64>,
}

/// A replica of a range.
#[derive(Clone, Debug, Deserialize)]
pub struct Replica {
    /// The store that hosts the replica.
    pub store_id: u64,
    /// `voter`, `learner` or `outgoing`.
    pub role: String,
}

impl Range {
    /// Returns true if the range has a leader, exactly `voters` voters and no other replicas.
    pub fn is_settled(&self, voters: usize) -> bool {
        self.voters().len() == voters
            && self.replicas.len() == voters
            && self.leader_store.is_some()
    }

    /// Returns the store IDs of the voters, sorted.
    pub fn voters(&self) -> Vec<u64> {
        let mut stores: Vec<u64> = self
            .replicas
            .iter()
            .filter(|replica| replica.role == "voter")
            .map(|replica| replica.store_id)
            .collect();
        stores.sort();
        stores
    }
}

/// An HTTP client for one placement member.
#[derive(Clone)]
pub struct Admin {
    base: String,
    http: reqwest::Client,
    transport: Transport,
    /// True while a 503 is expected, and so retried. `None` if the client cannot know.
    expects_elections: Option<Arc<AtomicBool>>,
}

impl Admin {
    /// Creates a client for `base`, of the form `http://HOST:PORT`.
    pub fn new(base: String) -> Self {
        Self::with_client(base, http_client(None).unwrap_or_default())
    }

    /// Creates a client for an HTTPS URL that uses the admin certificate in the directory `pki`.
    pub fn with_tls(base: String, pki: &Path) -> anyhow::Result<Self> {
        Ok(Self::with_client(base, http_client(Some(pki))?))
    }

    /// Like [`Self::new`], but uses the given HTTP client.
    pub(crate) fn with_client(base: String, http: reqwest::Client) -> Self {
        let transport = Transport::default();
        Self {
            base,
            http,
            transport,
            expects_elections: None,
        }
    }

    /// Makes requests wait for a placement leader, as after the loss of a server.
    pub fn waiting_for_elections(self) -> Self {
        self.waiting_for_elections_if(Arc::new(AtomicBool::new(true)))
    }

    /// Makes requests wait for a placement leader only once `has_faults` is set. Until then a 503
    /// is a defect, which a retry would hide.
    pub(crate) fn waiting_for_elections_if(mut self, has_faults: Arc<AtomicBool>) -> Self {
        self.expects_elections = Some(has_faults);
        self
    }

    /// Sends a request. If elections are expected, repeats it after a 503, which means that nothing
    /// was applied.
    async fn send_to_leader(&self, request: RequestBuilder) -> anyhow::Result<RawResponse> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        loop {
            let attempt = request.try_clone().context("the body is a stream")?;
            let response = self.transport.send(attempt).await?;
            let can_retry = self.expects_elections() == Some(true) && Instant::now() < deadline;
            if response.status != StatusCode::SERVICE_UNAVAILABLE || !can_retry {
                return Ok(response);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn expects_elections(&self) -> Option<bool> {
        Some(self.expects_elections.as_ref()?.load(Ordering::Relaxed))
    }

    /// Returns the body of `GET /v1/cluster`.
    pub async fn cluster(&self) -> anyhow::Result<Value> {
        self.get("/v1/cluster").await
    }

    /// Returns all ranges in key order.
    pub async fn ranges(&self) -> anyhow::Result<Vec<Range>> {
        let mut ranges = Vec::new();
        let mut cursor = String::new();
        loop {
            let page = self.get(&format!("/v1/ranges?limit=500{cursor}")).await?;
            ranges.extend(serde_json::from_value::<Vec<Range>>(page["items"].clone())?);
            match page["next_cursor"].as_str() {
                Some(next) => {
                    cursor = format!(
                        "&cursor={}",
                        percent_encode(next.as_bytes(), NON_ALPHANUMERIC)
                    )
                }
                None => return Ok(ranges),
            }
        }
    }

    /// Returns the sequencer's range. Its `start` and `end` have no meaning.
    pub async fn system_range(&self) -> anyhow::Result<Range> {
        let sequencer = &self.cluster().await?["sequencer"];
        Ok(Range {
            id: sequencer["range_id"].as_u64().context("no sequencer")?,
            start: String::new(),
            end: String::new(),
            replicas: serde_json::from_value(sequencer["replicas"].clone())?,
            leader_store: sequencer["leader_store"].as_u64(),
        })
    }

    /// Returns the names of all stores by ID.
    pub async fn store_names(&self) -> anyhow::Result<BTreeMap<u64, String>> {
        let stores = self.get("/v1/stores").await?;
        let entry =
            |store: &Value| Some((store["id"].as_u64()?, store["name"].as_str()?.to_owned()));
        let items = stores["items"]
            .as_array()
            .context("response has no `items`")?;
        Ok(items.iter().filter_map(entry).collect())
    }

    /// Returns the range that contains `key`. Retries, because during a split or merge the
    /// placement driver may briefly have no range for the key: each range is reported by its own
    /// leader.
    pub async fn range_of(&self, key: &str) -> anyhow::Result<Range> {
        let key = percent_encode(key.as_bytes(), NON_ALPHANUMERIC);
        let path = format!("/v1/ranges?key={key}");
        let deadline = Instant::now() + RANGE_LOOKUP_TIMEOUT;
        loop {
            let page = self.get(&path).await?;
            if let Some(range) = page["items"].get(0) {
                return Ok(serde_json::from_value(range.clone())?);
            }
            ensure!(Instant::now() < deadline, "no range found for {path}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the store that leads the most ranges.
    pub async fn busiest_store(&self) -> anyhow::Result<u64> {
        let mut leader_counts: BTreeMap<u64, usize> = BTreeMap::new();
        for store in self
            .ranges()
            .await?
            .iter()
            .filter_map(|range| range.leader_store)
        {
            *leader_counts.entry(store).or_default() += 1;
        }
        let busiest = leader_counts.into_iter().max_by_key(|(_, ranges)| *ranges);
        busiest
            .map(|(store, _)| store)
            .context("no range has a leader")
    }

    /// Splits at `key` and waits for the operator to finish.
    pub async fn split(&self, key: &str) -> anyhow::Result<Value> {
        self.run_operator("/v1/ranges/split", json!({"key": key}))
            .await
    }

    /// Makes temporary splits at many keys concurrently. Supports neither TLS nor the simulation.
    pub async fn presplit(&self, keys: &[String]) -> anyhow::Result<()> {
        let mut keys = Vec::from_iter(keys.iter().map(|key| key.as_bytes().to_vec()));
        keys.sort_unstable();
        let client = AdminClient::new(&self.base, &ClientOptions::default())?;
        let options = PresplitOptions {
            temporary: true,
            ..PresplitOptions::default()
        };
        let failed = client.presplit(&keys, options, |_| ()).await?;
        ensure!(failed.is_empty(), "{failed:?}");
        Ok(())
    }

    /// Moves a replica and waits for the operator to finish.
    pub async fn move_replica(&self, range: u64, from: u64, to: u64) -> anyhow::Result<Value> {
        self.run_operator(
            &format!("/v1/ranges/{range}/move"),
            json!({"from_store": from, "to_store": to}),
        )
        .await
    }

    /// Transfers a range's leadership and waits for the operator to finish.
    pub async fn transfer_leader(&self, range: u64, to: u64) -> anyhow::Result<Value> {
        self.run_operator(
            &format!("/v1/ranges/{range}/transfer-leader"),
            json!({"to_store": to}),
        )
        .await
    }

    /// Creates an operator with a POST and waits for it. Fails unless it ends in state `done`.
    pub async fn run_operator(&self, path: &str, body: Value) -> anyhow::Result<Value> {
        let request = self.http.post(format!("{}{path}?wait=true", self.base));
        let response = self.send_to_leader(request.json(&body)).await?;
        let status = response.status;
        let text = response.text();
        ensure!(status.is_success(), "{path} {body}: {status}: {text}");
        let operator: Value = serde_json::from_str(&text)?;
        ensure!(operator["state"] == "done", "{path} {body}: {operator}");
        Ok(operator)
    }

    /// Disables balancing, merging and load-based splitting, so that the test controls placement,
    /// and waits for running operators to finish.
    pub async fn disable_schedulers(&self) -> anyhow::Result<()> {
        let off = json!({
            "balance": false,
            "balance_leaders": false,
            "hot": false,
            "merge": false,
            "split_by_load": false,
        });
        self.configure(json!({ "schedulers": off })).await?;
        self.wait_until(
            "no operator is running",
            Duration::from_secs(30),
            async || {
                let operators = self.get("/v1/operators?limit=100").await?;
                let operators = operators["items"].as_array().cloned().unwrap_or_default();
                Ok(operators
                    .iter()
                    .all(|operator| operator["state"] != "running"))
            },
        )
        .await
    }

    /// Updates live settings.
    pub async fn configure(&self, patch: Value) -> anyhow::Result<()> {
        let url = format!("{}/v1/config", self.base);
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let request = self.http.patch(&url).json(&patch);
            let response = self.transport.send(request).await?;
            let status = response.status;
            let text = response.text();
            if status.is_success() {
                return Ok(());
            }
            // A 503 means there is no placement leader and nothing was applied, so a retry is safe.
            let can_retry = status == StatusCode::SERVICE_UNAVAILABLE
                && self.expects_elections() != Some(false)
                && Instant::now() < deadline;
            ensure!(can_retry, "{patch}: {status}: {text}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// POSTs an empty JSON object. Returns the status and the response body.
    pub async fn post(&self, path: &str) -> anyhow::Result<(u16, Value)> {
        self.post_json(path, &json!({})).await
    }

    /// POSTs a JSON body. Returns the status and the response body.
    pub async fn post_json(&self, path: &str, body: &Value) -> anyhow::Result<(u16, Value)> {
        self.send_json(Method::POST, path, body).await
    }

    /// Sends a JSON body. Returns the status and the response body.
    pub async fn send_json(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<(u16, Value)> {
        let request = self.http.request(method, format!("{}{path}", self.base));
        let response = self.send_to_leader(request.json(body)).await?;
        Ok((
            response.status.as_u16(),
            serde_json::from_slice(&response.body)?,
        ))
    }

    /// Polls `condition` until it returns true. Fails after `timeout`.
    pub async fn wait_until(
        &self,
        description: &str,
        timeout: Duration,
        mut condition: impl AsyncFnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        while !condition().await? {
            ensure!(
                Instant::now() < deadline,
                "timed out after {timeout:?} waiting until: {description}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Sends a GET and parses the JSON response. Fails unless the status is 2xx.
    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        let request = self.http.get(format!("{}{path}", self.base));
        let response = self.send_to_leader(request).await?;
        let status = response.status;
        let text = response.text();
        ensure!(status.is_success(), "{path}: {status}: {text}");
        serde_json::from_str(&text).context(text)
    }

    /// Waits until the ranges cover the key space and each has a leader, exactly `voters` voters
    /// and no other replicas. The sequencer may have more voters. Returns the user ranges.
    pub async fn wait_settled(
        &self,
        voters: usize,
        timeout: Duration,
    ) -> anyhow::Result<Vec<Range>> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Ok(ranges) = self.ranges().await {
                let sequencer = self.system_range().await;
                let is_replicated =
                    |range: &Range| range.is_settled(voters.max(range.replicas.len()));
                if !ranges.is_empty()
                    && ranges.iter().all(|range| range.is_settled(voters))
                    && check_tiling(&ranges).is_ok()
                    && sequencer.as_ref().is_ok_and(is_replicated)
                {
                    return Ok(ranges);
                }
                ensure!(
                    Instant::now() < deadline,
                    "ranges did not settle within {timeout:?}: {ranges:#?}, {sequencer:?}"
                );
            }
            ensure!(
                Instant::now() < deadline,
                "the placement driver did not respond within {timeout:?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Returns an HTTP client. With `pki`, it uses the admin certificate in that directory.
pub(crate) fn http_client(pki: Option<&Path>) -> anyhow::Result<reqwest::Client> {
    let mut builder = reqwest::Client::builder()
        .timeout(Duration::from_secs(60))
        .no_proxy();
    if let Some(pki) = pki {
        let read = |name| std::fs::read(pki.join(name));
        let identity = [read("admin.pem")?, read("admin-key.pem")?].concat();
        builder = builder
            .use_rustls_tls()
            .add_root_certificate(reqwest::Certificate::from_pem(&read("ca.pem")?)?)
            .identity(reqwest::Identity::from_pem(&identity)?);
    }
    Ok(builder.build()?)
}

/// Fails unless the ranges cover the key space without gaps or overlaps.
pub fn check_tiling(ranges: &[Range]) -> anyhow::Result<()> {
    let mut expected = "";
    for (index, range) in ranges.iter().enumerate() {
        ensure!(
            range.start == expected,
            "range {} starts at {:?}, expected {expected:?}",
            range.id,
            range.start
        );
        if range.end.is_empty() && index + 1 < ranges.len() {
            bail!(
                "range {} extends to the end of the key space but is not the last range",
                range.id
            );
        }
        expected = &range.end;
    }
    ensure!(expected.is_empty(), "the last range ends at {expected:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unavailable_is_retried_only_after_a_fault() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        tokio::spawn(async move {
            for status in [503, 503, 200] {
                let mut lines = BufReader::new(listener.accept().await?.0).lines();
                while lines.next_line().await?.is_some_and(|it| !it.is_empty()) {}
                let head = "connection: close\r\ncontent-length: 2";
                let response = format!("HTTP/1.1 {status} X\r\n{head}\r\n\r\n{{}}");
                lines.get_mut().write_all(response.as_bytes()).await?;
            }
            anyhow::Ok(())
        });

        let has_faults = Arc::<AtomicBool>::default();
        let admin = Admin::new(url).waiting_for_elections_if(has_faults.clone());
        let error = admin.cluster().await.expect_err("no retry");
        ensure!(error.to_string().contains("503"), "{error}");
        has_faults.store(true, Ordering::Relaxed);
        admin.cluster().await.map(drop)
    }
}
