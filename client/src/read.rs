//! Single-key reads.

use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::HeaderMap;

use crate::client::{Client, Record};
use crate::error::Error;
use crate::history::ReadAt;
use crate::transport::encoding::{append_query, key_path};

/// Largest staleness bound that a router accepts (one day).
const MAX_STALENESS: Duration = Duration::from_secs(24 * 60 * 60);

impl Client {
    /// Reads a key, returning `None` if it does not exist. The read is linearizable: it sees every
    /// write acknowledged before it started.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>, Error> {
        self.read(&key_path("kv", key.as_ref())).await
    }

    /// Reads a key as of a revision or time.
    ///
    /// # Errors
    /// See [`Error`], [`Error::is_compacted`] and [`Error::is_future_revision`].
    pub async fn get_at(
        &self,
        key: impl AsRef<[u8]>,
        at: impl Into<ReadAt>,
    ) -> Result<Option<Record>, Error> {
        let path = append_query(&key_path("kv", key.as_ref()), &at.into().to_query());
        self.read(&path).await
    }

    /// Reads a key from any replica. The value may be stale by up to `max_staleness`, which is
    /// capped at one day.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get_stale(
        &self,
        key: impl AsRef<[u8]>,
        max_staleness: Duration,
    ) -> Result<Option<Record>, Error> {
        let staleness_ms = max_staleness.min(MAX_STALENESS).as_millis();
        let parameters = format!("consistency=stale&max_staleness={staleness_ms}");
        self.read(&append_query(&key_path("kv", key.as_ref()), &parameters))
            .await
    }

    async fn read(&self, path: &str) -> Result<Option<Record>, Error> {
        match self
            .send(Method::GET, path, HeaderMap::new(), Bytes::new())
            .await
        {
            Ok(response) => response.into_record().map(Some),
            Err(Error::Rejected(problem)) if problem.code == "not_found" => Ok(None),
            Err(error) => Err(error),
        }
    }
}
