//! Readiness checks for a starting cluster, and store ID lookups.

use std::time::Duration;

use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::{Cluster, MemberRole, Probe, RouterState};
use holdfast_client::admin::store::{Store, StoreState};
use holdfast_client::{ClientOptions, Error};
use holdfast_common::env::clock;

use crate::auth::AuthArgs;
use crate::exit::CliResult;

/// Interval between polls of a starting member.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Polls members over HTTP.
#[derive(Clone)]
pub(super) struct ReadinessProbe {
    options: ClientOptions,
}

impl ReadinessProbe {
    /// Creates a probe with a one-second request timeout.
    pub(super) fn new(auth: &AuthArgs) -> CliResult<Self> {
        let options = ClientOptions {
            timeout: Duration::from_secs(1),
            ..auth.client_options()?
        };
        // Reject invalid certificates now. The polling loops would retry that error forever.
        AdminClient::new("http://127.0.0.1", &options)?;
        Ok(Self { options })
    }

    /// Returns a client for the member at `http`.
    pub(super) fn client(&self, http: &str) -> Result<AdminClient, Error> {
        AdminClient::new(http, &self.options)
    }

    /// Waits until the member at `http` reports that it is ready, or that it was removed from the
    /// cluster and so never will be.
    pub(super) async fn wait_ready(&self, http: &str) {
        let is_removed = |probe: Probe| probe.status == "removed";
        let request = || async { self.client(http)?.get_bytes("/ready").await };
        poll(request, |result| match result {
            Err(Error::Unavailable(body)) => serde_json::from_str(body).is_ok_and(is_removed),
            result => result.is_ok(),
        })
        .await;
    }

    /// Waits until the router at `http` serves a linearizable read and reaches the sequencer, which
    /// implies that writes would succeed. A 401 or 403 also counts: the router has received the
    /// access rules, and nothing more can be checked without credentials.
    pub(super) async fn wait_serving(&self, http: &str) {
        // The key need not exist: a 404 also shows that the read was served.
        for path in ["/v1/kv/holdfast-up", "/v1/revision"] {
            let request = || async { self.client(http)?.get_bytes(path).await };
            poll(request, |result| match result {
                Err(Error::Rejected(problem)) => matches!(problem.status, 401 | 403 | 404),
                result => result.is_ok(),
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
        let is_complete = |cluster: &Cluster| {
            let roles = cluster.members.iter().map(|member| member.role);
            let voters =
                roles.filter(|role| matches!(role, MemberRole::Leader | MemberRole::Follower));
            let routers = cluster.routers.iter();
            let routers = routers.filter(|router| router.state == RouterState::Up);
            is_fully_replicated(cluster)
                && cluster.settled
                && voters.count() == expected_voters
                && routers.count() >= expected_routers
        };

        let request = || async { self.client(placement)?.cluster().await };
        poll(request, |result| match result {
            Err(Error::Rejected(problem)) => matches!(problem.status, 401 | 403),
            result => result.as_ref().is_ok_and(is_complete),
        })
        .await;
    }

    /// Returns the name and ID of each store in the cluster.
    ///
    /// # Errors
    /// Fails if the request to the placement member fails.
    pub(super) async fn store_ids(&self, placement: &str) -> Result<Vec<(String, u64)>, Error> {
        Ok(active_ids(self.client(placement)?.stores().await?))
    }

    /// Returns true if the store was removed from the cluster. Retries until the placement member
    /// responds.
    pub(super) async fn is_removed(&self, placement: &str, store: u64) -> bool {
        let request = || async { self.client(placement)?.store(store).await };
        let store = poll(request, |result| match result {
            Err(Error::Rejected(problem)) => problem.status < 500,
            result => result.is_ok(),
        })
        .await;
        store.is_some_and(|store| store.state == StoreState::Removed)
    }
}

/// Repeats a request until its result is final. Returns the response, unless that is an error.
async fn poll<T, F: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> F,
    is_final: impl Fn(&Result<T, Error>) -> bool,
) -> Option<T> {
    loop {
        let result = request().await;
        if is_final(&result) {
            return result.ok();
        }
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the name and ID of each store, except for removed and lost stores, whose names may have
/// been reused.
fn active_ids(mut stores: Vec<Store>) -> Vec<(String, u64)> {
    stores.retain(|store| !matches!(store.state, StoreState::Removed | StoreState::Lost));
    Vec::from_iter(stores.into_iter().map(|store| (store.name, store.id)))
}

/// Returns true if every range has as many replicas as it can. A cluster with fewer stores than
/// `replication_factor` is limited to one replica per store, and is done when it has those and no
/// operator is running.
fn is_fully_replicated(cluster: &Cluster) -> bool {
    let counts = &cluster.counts;
    let on_every_store = counts.replicas >= counts.ranges.saturating_mul(counts.stores);
    let is_small = (1..cluster.replication_factor.into()).contains(&counts.stores);
    cluster.under_replicated_ranges == 0 || (is_small && on_every_store && counts.operators == 0)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use holdfast_client::admin::Page;
    use holdfast_client::admin::cluster::Counts;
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
        let cluster = |stores, replicas, under_replicated_ranges, operators| {
            is_fully_replicated(&Cluster {
                counts: Counts {
                    stores,
                    ranges: 2,
                    replicas,
                    operators,
                },
                under_replicated_ranges,
                replication_factor: 3,
                ..Cluster::default()
            })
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
        assert!(serde_json::from_value::<Cluster>(json!({"detail": "no leader"})).is_err());
    }

    #[test]
    fn name_resolves_to_the_active_store() {
        let store = |id: u64, name: &str, state: &str| {
            json!({
                "id": id,
                "name": name,
                "state": state,
                "ranges": 0, "labels": {}, "rpc": "", "http": "", "leaders": 0, "operators": 0,
                "sequencer_replica": false, "sequencer_leader": false,
            })
        };
        let items = [
            store(1, "a", "down"),
            store(2, "b", "removed"),
            store(3, "c", "lost"),
            store(4, "b", "up"),
        ];
        let page: Page<Store> =
            serde_json::from_value(json!({"items": items, "next_cursor": null})).unwrap();
        assert_eq!(
            active_ids(page.items),
            [("a".to_owned(), 1), ("b".to_owned(), 4)]
        );
        assert!(serde_json::from_value::<Page<Store>>(json!({"detail": "no leader"})).is_err());
    }
}
