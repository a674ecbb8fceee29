//! When the first write would succeed, and which stores belong to the cluster.

use std::time::Duration;

use holdfast_common::env::clock;
use reqwest::Client;
use reqwest::header::HeaderMap;
use serde::Deserialize;
use serde_json::Value;

use crate::api::Login;
use crate::exit::Outcome;

/// How often a member that is starting is asked.
const ASK_EVERY: Duration = Duration::from_millis(40);

/// What the launcher proves itself with once the cluster demands credentials: an admin's token, from the environment as for
/// every command.
pub(super) fn credentials() -> Outcome<HeaderMap> {
    Login::from_environment().headers()
}

/// A page of `GET /v1/stores`.
#[derive(Deserialize)]
struct Stores {
    items: Vec<Store>,
    next_cursor: Option<String>,
}

#[derive(Deserialize)]
struct Store {
    id: u64,
    name: String,
    state: String,
}

impl Stores {
    /// The ids by name, without stores that are gone for good: another may have such a one's name by now.
    fn members(self) -> impl Iterator<Item = (String, u64)> {
        let stores = self.items.into_iter();
        stores
            .filter(|store| !matches!(store.state.as_str(), "removed" | "lost"))
            .map(|store| (store.name, store.id))
    }
}

/// Asks members how they are.
#[derive(Clone)]
pub(super) struct Probe {
    client: Client,
}

impl Probe {
    /// A prober that waits a second for each answer.
    pub(super) fn new() -> Outcome<Self> {
        let client = Client::builder()
            .default_headers(credentials()?)
            .timeout(Duration::from_secs(1))
            .no_proxy()
            .build();
        Ok(Self {
            client: client.map_err(anyhow::Error::from)?,
        })
    }

    /// Returns once the member at `http` says that it is ready, or that it was removed from the cluster: then it never will be.
    pub(super) async fn ready(&self, http: &str) {
        self.until(|| async {
            let Ok(answer) = self.client.get(format!("{http}/ready")).send().await else {
                return false;
            };
            let is_ready = answer.status().is_success();
            is_ready
                || answer
                    .json::<Value>()
                    .await
                    .is_ok_and(|said| said["status"] == "removed")
        })
        .await;
    }

    /// Returns once a linearizable read through the router at `http` succeeds: then a write would, too. A router that asks for a
    /// credential has heard the rules of the placement driver, and more can't be told without one.
    pub(super) async fn serving(&self, http: &str) {
        self.until(|| async {
            let answer = self.client.get(format!("{http}/v1/kv/holdfast-up")).send().await;
            answer.is_ok_and(|answer| matches!(answer.status().as_u16(), 200 | 401 | 403 | 404))
        })
        .await;
    }

    /// Returns once no range has fewer replicas than it should, or than there are stores for, and all placement members have a vote; or at
    /// once if the launcher may not know.
    pub(super) async fn replicated(&self, placement: &str, members: usize) {
        self.until(|| async {
            let Ok(answer) = self.client.get(format!("{placement}/v1/cluster")).send().await else {
                return false;
            };
            if matches!(answer.status().as_u16(), 401 | 403) {
                return true;
            }
            let cluster: Value = answer.json().await.unwrap_or_default();
            let votes = |member: &&Value| matches!(member["role"].as_str(), Some("leader" | "follower"));
            let voters = cluster["members"]
                .as_array()
                .map_or(0, |members| members.iter().filter(votes).count());
            has_its_replicas(&cluster) && voters == members
        })
        .await;
    }

    /// The ids of the stores that belong to the cluster, by name.
    ///
    /// # Errors
    /// The placement member does not tell.
    pub(super) async fn store_ids(&self, placement: &str) -> Result<Vec<(String, u64)>, reqwest::Error> {
        let mut ids = Vec::new();
        let mut from = String::new();
        loop {
            let url = format!("{placement}/v1/stores?limit=1000{from}");
            let answer = self.client.get(url).send().await?.error_for_status()?;
            let mut page: Stores = answer.json().await?;
            let next = page.next_cursor.take();
            ids.extend(page.members());
            match next {
                Some(next) => from = format!("&cursor={next}"),
                None => return Ok(ids),
            }
        }
    }

    /// Whether a store was removed from the cluster. Asks until the placement member answers.
    pub(super) async fn is_removed(&self, placement: &str, store: u64) -> bool {
        loop {
            let asked = self.client.get(format!("{placement}/v1/stores/{store}"));
            if let Ok(answer) = asked.send().await
                && !answer.status().is_server_error()
            {
                let store: Value = answer.json().await.unwrap_or_default();
                return store["state"] == "removed";
            }
            clock::sleep(ASK_EVERY).await;
        }
    }

    async fn until<F: Future<Output = bool>>(&self, mut holds: impl FnMut() -> F) {
        while !holds().await {
            clock::sleep(ASK_EVERY).await;
        }
    }
}

/// Whether every range has all the replicas that it can have. A cluster with fewer stores than `replication_factor` never has more than one on
/// each of them; it has these when nothing is under way any more.
fn has_its_replicas(cluster: &Value) -> bool {
    let number = |value: &Value| value.as_u64().unwrap_or_default();
    let counts = &cluster["counts"];
    let stores = number(&counts["stores"]);
    let on_every_store = number(&counts["replicas"]) >= number(&counts["ranges"]).saturating_mul(stores);
    let is_small = stores > 0 && stores < number(&cluster["replication_factor"]);
    cluster["under_replicated_ranges"] == 0 || (is_small && on_every_store && counts["operators"] == 0)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_cluster_that_wants_a_credential_is_not_waited_for() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let refuse = || async { StatusCode::UNAUTHORIZED };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(refuse)).await });
        let probe = Probe::new().unwrap();
        let told = clock::timeout(Duration::from_secs(60), probe.replicated(&url, 1));
        assert!(told.await.is_ok());
    }

    #[test]
    fn more_replicas_than_stores_are_not_waited_for() {
        let cluster = |stores: u64, replicas: u64, under: u64, operators: u64| {
            let counts = json!({"stores": stores, "ranges": 2, "replicas": replicas, "operators": operators});
            let cluster =
                json!({"counts": counts, "under_replicated_ranges": under, "replication_factor": 3});
            has_its_replicas(&cluster)
        };
        assert!(cluster(3, 6, 0, 0) && cluster(5, 6, 0, 1));
        assert!(!cluster(3, 5, 1, 0), "there is a store for it");
        assert!(cluster(1, 2, 2, 0) && cluster(2, 4, 2, 0));
        assert!(!cluster(2, 3, 2, 0) && !cluster(2, 4, 2, 1), "one is on its way");
        assert!(!has_its_replicas(&Value::Null));
    }

    #[test]
    fn a_name_leads_to_the_store_that_has_it_now() {
        let store =
            |id: u64, name: &str, state: &str| json!({"id": id, "name": name, "state": state, "ranges": 0});
        let items = [
            store(1, "a", "down"),
            store(2, "b", "removed"),
            store(3, "c", "lost"),
            store(4, "b", "up"),
        ];
        let page: Stores = serde_json::from_value(json!({"items": items, "next_cursor": null})).unwrap();
        assert_eq!(
            page.members().collect::<Vec<_>>(),
            [("a".to_owned(), 1), ("b".to_owned(), 4)]
        );
        assert!(serde_json::from_value::<Stores>(json!({"detail": "no leader"})).is_err());
    }
}
