//! Readiness checks for a starting cluster, and store ID lookups.

use std::time::Duration;

use holdfast_common::env::clock;
use reqwest::Client;
use serde::Deserialize;
use serde_json::Value;

use crate::api::AuthArgs;
use crate::exit::CliResult;

/// Interval between polls of a starting member.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// A page of `GET /v1/stores`.
#[derive(Deserialize)]
struct StorePage {
    items: Vec<ListedStore>,
    next_cursor: Option<String>,
}

#[derive(Deserialize)]
struct ListedStore {
    id: u64,
    name: String,
    state: String,
}

impl StorePage {
    /// Returns the name and ID of each store, except for removed and lost stores, whose names may
    /// have been reused.
    fn active_ids(self) -> impl Iterator<Item = (String, u64)> {
        let stores = self.items.into_iter();
        stores
            .filter(|store| !matches!(store.state.as_str(), "removed" | "lost"))
            .map(|store| (store.name, store.id))
    }
}

/// Polls members over HTTP.
#[derive(Clone)]
pub(super) struct ReadinessProbe {
    pub(super) client: Client,
}

impl ReadinessProbe {
    /// Creates a probe with a one-second request timeout.
    pub(super) fn new(auth: &AuthArgs) -> CliResult<Self> {
        let mut client = Client::builder()
            .default_headers(auth.headers()?)
            .timeout(Duration::from_secs(1))
            .no_proxy();
        if let Some(tls) = auth.tls_config()? {
            client = client.use_preconfigured_tls(tls);
        }
        Ok(Self {
            client: client.build().map_err(anyhow::Error::from)?,
        })
    }

    /// Waits until the member at `http` reports that it is ready, or that it was removed from the
    /// cluster and so never will be.
    pub(super) async fn wait_ready(&self, http: &str) {
        self.poll_until(|| async {
            let Ok(response) = self.client.get(format!("{http}/ready")).send().await else {
                return false;
            };
            let is_ready = response.status().is_success();
            is_ready
                || response
                    .json::<Value>()
                    .await
                    .is_ok_and(|body| body["status"] == "removed")
        })
        .await;
    }

    /// Waits until the router at `http` serves a linearizable read and reaches the sequencer, which
    /// implies that writes would succeed. A 401 or 403 also counts: the router has received the
    /// access rules, and nothing more can be checked without credentials.
    pub(super) async fn wait_serving(&self, http: &str) {
        for path in ["/v1/kv/holdfast-up", "/v1/revision"] {
            self.poll_until(|| async {
                let response = self.client.get(format!("{http}{path}")).send().await;
                response.is_ok_and(|response| {
                    matches!(response.status().as_u16(), 200 | 401 | 403 | 404)
                })
            })
            .await;
        }
    }

    /// Waits until every range is fully replicated, all placement members are voters and all
    /// routers are up. Returns immediately if the launcher is not authorized to check.
    pub(super) async fn wait_replicated(
        &self,
        placement: &str,
        expected_voters: usize,
        expected_routers: usize,
    ) {
        self.poll_until(|| async {
            let Ok(response) = self
                .client
                .get(format!("{placement}/v1/cluster"))
                .send()
                .await
            else {
                return false;
            };
            if matches!(response.status().as_u16(), 401 | 403) {
                return true;
            }
            let cluster: Value = response.json().await.unwrap_or_default();
            let is_voter =
                |member: &&Value| matches!(member["role"].as_str(), Some("leader" | "follower"));
            let voters = cluster["members"].as_array().map_or(0, |expected_voters| {
                expected_voters.iter().filter(is_voter).count()
            });
            let routers = cluster["routers"].as_array().into_iter().flatten();
            let routers = routers.filter(|router| router["state"] == "up").count();
            is_fully_replicated(&cluster)
                && cluster["settled"] == true
                && voters == expected_voters
                && routers >= expected_routers
        })
        .await;
    }

    /// Returns the name and ID of each store in the cluster.
    ///
    /// # Errors
    /// Fails if the request to the placement member fails.
    pub(super) async fn store_ids(
        &self,
        placement: &str,
    ) -> Result<Vec<(String, u64)>, reqwest::Error> {
        let mut ids = Vec::new();
        let mut cursor_param = String::new();
        loop {
            let url = format!("{placement}/v1/stores?limit=1000{cursor_param}");
            let response = self.client.get(url).send().await?.error_for_status()?;
            let mut page: StorePage = response.json().await?;
            let next = page.next_cursor.take();
            ids.extend(page.active_ids());
            match next {
                Some(next) => cursor_param = format!("&cursor={next}"),
                None => return Ok(ids),
            }
        }
    }

    /// Returns true if the store was removed from the cluster. Retries until the placement member
    /// responds.
    pub(super) async fn is_removed(&self, placement: &str, store: u64) -> bool {
        loop {
            let request = self.client.get(format!("{placement}/v1/stores/{store}"));
            if let Ok(response) = request.send().await
                && !response.status().is_server_error()
            {
                let store: Value = response.json().await.unwrap_or_default();
                return store["state"] == "removed";
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_until<F: Future<Output = bool>>(&self, mut condition: impl FnMut() -> F) {
        while !condition().await {
            clock::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns true if every range has as many replicas as it can. A cluster with fewer stores than
/// `replication_factor` is limited to one replica per store, and is done when it has those and no
/// operator is running.
fn is_fully_replicated(cluster: &Value) -> bool {
    let number = |value: &Value| value.as_u64().unwrap_or_default();
    let counts = &cluster["counts"];
    let stores = number(&counts["stores"]);
    let on_every_store =
        number(&counts["replicas"]) >= number(&counts["ranges"]).saturating_mul(stores);
    let is_small = stores > 0 && stores < number(&cluster["replication_factor"]);
    cluster["under_replicated_ranges"] == 0
        || (is_small && on_every_store && counts["operators"] == 0)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn unauthorized_probe_does_not_wait() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let reject = || async { StatusCode::UNAUTHORIZED };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(reject)).await });
        let probe = ReadinessProbe::new(&AuthArgs::default()).unwrap();
        let result = clock::timeout(Duration::from_secs(60), probe.wait_replicated(&url, 1, 1));
        assert!(result.await.is_ok());
    }

    #[test]
    fn replica_target_is_capped_by_store_count() {
        let cluster = |stores: u64, replicas: u64, under_replicated: u64, operators: u64| {
            let counts = json!({
                "stores": stores,
                "ranges": 2,
                "replicas": replicas,
                "operators": operators,
            });
            let cluster = json!({
                "counts": counts,
                "under_replicated_ranges": under_replicated,
                "replication_factor": 3,
            });
            is_fully_replicated(&cluster)
        };
        assert!(cluster(3, 6, 0, 0) && cluster(5, 6, 0, 1));
        assert!(
            !cluster(3, 5, 1, 0),
            "a store is available for the missing replica"
        );
        assert!(cluster(1, 2, 2, 0) && cluster(2, 4, 2, 0));
        assert!(
            !cluster(2, 3, 2, 0) && !cluster(2, 4, 2, 1),
            "a replica is still being added"
        );
        assert!(!is_fully_replicated(&Value::Null));
    }

    #[test]
    fn name_resolves_to_the_active_store() {
        let store = |id: u64, name: &str, state: &str| {
            json!({
                "id": id,
                "name": name,
                "state": state,
                "ranges": 0
            })
        };
        let items = [
            store(1, "a", "down"),
            store(2, "b", "removed"),
            store(3, "c", "lost"),
            store(4, "b", "up"),
        ];
        let page: StorePage =
            serde_json::from_value(json!({"items": items, "next_cursor": null})).unwrap();
        assert_eq!(
            page.active_ids().collect::<Vec<_>>(),
            [("a".to_owned(), 1), ("b".to_owned(), 4)]
        );
        assert!(serde_json::from_value::<StorePage>(json!({"detail": "no leader"})).is_err());
    }
}
