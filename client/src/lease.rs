//! Lease requests. `docs/guide/leases.md` describes the guarantees.

use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::error::Error;
use crate::idempotency::IdempotencyMode;
use crate::transport::encoding;

/// Delay before a failed keep-alive is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A lease. When it expires or is revoked, its keys are deleted at one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Its ID. The etcd API shows the same bits as a signed number.
    pub id: u64,
    /// The granted TTL in seconds.
    pub ttl: u64,
    /// Time until expiry when the cluster responded.
    pub remaining: Duration,
    /// ID of the user who granted it, unless an admin did.
    pub owner: Option<u64>,
}

impl Lease {
    fn parse(lease: &Value) -> Result<Self, Error> {
        Ok(Self {
            id: encoding::decimal(lease, "id")?,
            ttl: encoding::number(lease, "ttl")?,
            remaining: Duration::from_millis(encoding::number(lease, "remaining_ms")?),
            owner: lease["owner"].as_u64(),
        })
    }
}

impl Client {
    /// Grants a lease with a TTL in seconds (at least 1). A retry can leave an unused lease behind,
    /// which expires.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn grant_lease(&self, ttl: u64) -> Result<Lease, Error> {
        self.grant(json!({"ttl": ttl})).await
    }

    /// Grants a lease with this ID, which must not be 0.
    ///
    /// # Errors
    /// See [`Error`]. The problem code is `lease_exists` if the ID is in use.
    pub async fn grant_lease_with_id(&self, id: u64, ttl: u64) -> Result<Lease, Error> {
        self.grant(json!({"id": id.to_string(), "ttl": ttl})).await
    }

    async fn grant(&self, body: Value) -> Result<Lease, Error> {
        let (lease, _) = self
            .post("/v1/leases", &body, &IdempotencyMode::Disabled)
            .await?;
        Lease::parse(&lease).map_err(Error::for_write)
    }

    /// Restarts the TTL of a lease once.
    ///
    /// # Errors
    /// See [`Error`] and [`Error::is_lease_not_found`].
    pub async fn keep_alive(&self, id: u64) -> Result<Lease, Error> {
        let path = format!("/v1/leases/{id}/keepalive");
        Lease::parse(&self.post_repeatable(&path, Bytes::new()).await?)
    }

    /// Restarts the TTL of a lease after each third of it. Returns the error once a keep-alive is
    /// rejected, or none has succeeded for the TTL plus the client's timeout. The lease may have
    /// expired well before that.
    pub async fn keep_alive_continuously(&self, lease: Lease) -> Error {
        let ttl = Duration::from_secs(lease.ttl);
        let max_outage = ttl.saturating_add(self.options.timeout);

        // A short timeout leaves time to try another router if one does not respond.
        let mut client = self.clone();
        client.options.timeout = self.options.timeout.min(ttl / 4);

        let mut renewed_at = Instant::now();
        loop {
            match client.keep_alive(lease.id).await {
                Ok(_) => {
                    renewed_at = Instant::now();
                    sleep(ttl / 3).await;
                }
                Err(error) if error.is_transient() && renewed_at.elapsed() < max_outage => {
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return error,
            }
        }
    }

    /// Ends a lease and deletes its keys. Returns false if it had already ended.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn revoke_lease(&self, id: u64) -> Result<bool, Error> {
        let path = format!("/v1/leases/{id}");
        match self
            .send(Method::DELETE, &path, HeaderMap::new(), Bytes::new())
            .await
        {
            Ok(response) => response.expect_no_content().map(|()| true),
            Err(error) if error.is_lease_not_found() => Ok(false),
            // A retry is rejected if an attempt whose response was lost has revoked the lease.
            Err(unknown @ Error::OutcomeUnknown(_)) => match self.lease(id).await {
                Err(error) if error.is_lease_not_found() => Ok(true),
                _ => Err(unknown),
            },
            Err(error) => Err(error),
        }
    }

    /// Returns a lease.
    ///
    /// # Errors
    /// See [`Error`] and [`Error::is_lease_not_found`].
    pub async fn lease(&self, id: u64) -> Result<Lease, Error> {
        Lease::parse(
            &self
                .get_json(&format!("/v1/leases/{id}?keys=false"))
                .await?,
        )
    }

    /// Returns a lease and its keys, in key order.
    ///
    /// # Errors
    /// See [`Error`] and [`Error::is_lease_not_found`].
    pub async fn lease_with_keys(&self, id: u64) -> Result<(Lease, Vec<Bytes>), Error> {
        let lease = self.get_json(&format!("/v1/leases/{id}")).await?;
        let keys = encoding::array(&lease, "keys")?.iter().map(encoding::key);
        Ok((Lease::parse(&lease)?, keys.collect::<Result<_, _>>()?))
    }

    /// Streams the leases whose keys the user may read, in ID order. The stream is not a snapshot,
    /// and ends after the first error.
    pub fn leases(&self) -> impl Stream<Item = Result<Lease, Error>> + Send + use<> {
        self.list("/v1/leases".into(), "/v1/leases".into(), Lease::parse)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, reply};

    const LEASE: &str = r#"{"id":"7","ttl":1,"remaining_ms":1000}"#;
    const NOT_FOUND: &str =
        r#"{"status":404,"code":"lease_not_found","detail":"d","request_id":"r"}"#;

    #[tokio::test]
    async fn keep_alives_continue_until_the_lease_has_ended() {
        let renewed = || reply(200, "", LEASE);
        let replies = vec![
            renewed(),
            String::new(),
            renewed(),
            reply(404, "", NOT_FOUND),
        ];
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).unwrap();
        let lease = client.keep_alive(7).await.unwrap();
        let error = client.keep_alive_continuously(lease).await;
        assert!(error.is_lease_not_found(), "{error}");
    }

    #[tokio::test]
    async fn missing_lease_is_definite_after_a_lost_response() {
        let start = || MockRouter::start(vec![String::new(), reply(404, "", NOT_FOUND)]);
        let routers = [start().await, start().await];
        let client = |index: usize| Client::new(&routers[index].address).unwrap();
        assert!(
            client(0)
                .keep_alive(7)
                .await
                .unwrap_err()
                .is_lease_not_found()
        );
        assert!(client(1).revoke_lease(7).await.unwrap());
    }
}
