//! Lease requests. `docs/guide/leases.md` describes the guarantees.

use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

use crate::client::Client;
use crate::error::Error;
use crate::idempotency::IdempotencyMode;
use crate::transport::encoding;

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
    /// Grants a lease with a TTL in seconds (at least 1). [`Client::session`] also keeps it alive.
    /// A retry can leave an unused lease behind, which expires.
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
