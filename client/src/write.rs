//! Single-key puts and deletes.

use bytes::Bytes;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, StatusCode};

use crate::client::Client;
use crate::error::Error;
use crate::idempotency::{IdempotencyMode, KeyGuard};
use crate::operations::{Condition, Operation, Txn};
use crate::transport::encoding::{append_query, key_path};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_DONE: HeaderName = HeaderName::from_static("idempotency-done");
const IDEMPOTENCY_WINDOW: HeaderName = HeaderName::from_static("idempotency-window-ms");

/// Time for which a range keeps the outcome of a write with a generated key. The `Idempotency-Done`
/// header of a later write usually releases it sooner, but nothing releases a client's last writes.
/// So this is only slightly longer than the 100 seconds of retries.
const GENERATED_KEY_WINDOW_MS: &str = "120000";

/// Result of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutResponse {
    /// True if the key did not exist before.
    pub created: bool,
    /// The key's new revision.
    pub revision: u64,
}

impl Client {
    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Error> {
        self.write(key, value).send().await
    }

    /// Builds a put with an optional condition, TTL or lease. [`PutBuilder::send`] executes it.
    pub fn write(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> PutBuilder<'_> {
        PutBuilder {
            client: self,
            key: Bytes::copy_from_slice(key.as_ref()),
            value: value.into(),
            ttl: None,
            lease: None,
            condition: None,
            idempotency: IdempotencyMode::Generated,
        }
    }

    /// Deletes a key. Succeeds if the key does not exist.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.delete_key(key.as_ref(), None).await
    }

    /// Deletes a key if it has this revision.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::is_precondition_failed`] is true if the key has another revision or
    /// does not exist.
    pub async fn delete_if_revision(
        &self,
        key: impl AsRef<[u8]>,
        revision: u64,
    ) -> Result<(), Error> {
        self.delete_key(key.as_ref(), Some(revision)).await
    }

    async fn delete_key(&self, key: &[u8], if_revision: Option<u64>) -> Result<(), Error> {
        let (mut headers, _key_guard) = self.idempotency_headers(&IdempotencyMode::Generated);
        if let Some(revision) = if_revision {
            insert_header(&mut headers, IF_MATCH, &format!("\"{revision}\""));
        }
        let path = key_path("kv", key);
        let response = self.send(Method::DELETE, &path, headers, Bytes::new());
        response.await?.expect_no_content()
    }

    /// Returns the idempotency headers for a write and, for a generated key, the guard to hold
    /// until the write finishes.
    pub(crate) fn idempotency_headers(
        &self,
        idempotency: &IdempotencyMode,
    ) -> (HeaderMap, Option<KeyGuard>) {
        let mut headers = HeaderMap::new();
        let guard = match idempotency {
            IdempotencyMode::Generated => self.key_generator.next_key(),
            IdempotencyMode::Explicit(idempotency) => {
                insert_header(&mut headers, IDEMPOTENCY_KEY, idempotency);
                return (headers, None);
            }
            IdempotencyMode::Disabled => return (headers, None),
        };
        insert_header(&mut headers, IDEMPOTENCY_KEY, &guard.key);
        insert_header(&mut headers, IDEMPOTENCY_WINDOW, GENERATED_KEY_WINDOW_MS);
        headers.insert(IDEMPOTENCY_DONE, guard.done_below.into());
        (headers, Some(guard))
    }
}

/// Builder for a put, created by [`Client::write`].
#[derive(Clone, Debug)]
#[must_use = "a put does nothing until `send` is called"]
pub struct PutBuilder<'a> {
    client: &'a Client,
    key: Bytes,
    value: Bytes,
    ttl: Option<u64>,
    lease: Option<u64>,
    condition: Option<Condition>,
    idempotency: IdempotencyMode,
}

impl PutBuilder<'_> {
    /// Sets the TTL in seconds (at least 1).
    pub fn ttl(mut self, seconds: u64) -> Self {
        self.ttl = Some(seconds);
        self
    }

    /// Attaches the key of a put to a lease. A put cannot have both a lease and a TTL.
    pub fn lease(mut self, id: u64) -> Self {
        self.lease = Some(id);
        self
    }

    /// Writes only if `condition` holds. A condition on the value makes the put a transaction,
    /// which limits the expected and new values to 8 MiB in total.
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Sets the idempotency key (1 to 200 visible ASCII characters). The write is then applied at
    /// most once, even if another process retries it. By default, the client generates a key.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.idempotency = IdempotencyMode::Explicit(key.into());
        self
    }

    /// Executes the put.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::is_precondition_failed`] is true if the condition did not hold.
    pub async fn send(self) -> Result<PutResponse, Error> {
        let condition = match &self.condition {
            None => None,
            Some(Condition::Absent) => Some((IF_NONE_MATCH, "*".to_owned())),
            Some(Condition::Exists) => Some((IF_MATCH, "*".to_owned())),
            Some(Condition::Revision(revision)) => Some((IF_MATCH, format!("\"{revision}\""))),
            Some(Condition::Value(_)) => return self.send_as_txn().await,
        };
        let (mut headers, _key_guard) = self.client.idempotency_headers(&self.idempotency);
        if let Some((header, value)) = condition {
            insert_header(&mut headers, header, &value);
        }

        let mut path = key_path("kv", &self.key);
        if let Some(seconds) = self.ttl {
            path = append_query(&path, &format!("ttl={seconds}"));
        }
        if let Some(id) = self.lease {
            path = append_query(&path, &format!("lease={id}"));
        }

        let response = self
            .client
            .send(Method::PUT, &path, headers, self.value)
            .await?;
        Ok(PutResponse {
            created: response.status == StatusCode::CREATED,
            revision: response.revision().map_err(Error::for_write)?,
        })
    }

    /// Sends the put as a transaction, which supports conditions on the value. If such a condition
    /// holds, the key already exists.
    async fn send_as_txn(self) -> Result<PutResponse, Error> {
        let mut put = Operation::put(self.key.clone(), self.value);
        if let Some(seconds) = self.ttl {
            put = put.ttl(seconds);
        }
        if let Some(id) = self.lease {
            put = put.lease(id);
        }
        let mut txn = Txn::new().then(put);
        if let Some(condition) = self.condition {
            txn = txn.when(self.key, condition);
        }
        let response = self.client.txn_with_key(&txn, &self.idempotency).await?;
        if response.succeeded {
            return Ok(PutResponse {
                created: false,
                revision: response.revision,
            });
        }
        let reason = "key has a different value or does not exist";
        Err(Error::precondition_failed(reason.to_owned()))
    }
}

/// Inserts a header. An invalid value is sent as an empty one, which the router rejects.
fn insert_header(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    let value = HeaderValue::from_str(value).unwrap_or_else(|_| HeaderValue::from_static(""));
    headers.insert(name, value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, reply};

    #[tokio::test]
    async fn value_condition_is_sent_as_transaction() {
        let succeeded = reply(
            200,
            "",
            r#"{"succeeded":true,"revision":"8","results":[{"status":200,"revision":"8"}]}"#,
        );
        let failed = reply(
            200,
            "",
            r#"{"succeeded":false,"revision":"9","results":[]}"#,
        );
        let router = MockRouter::start(vec![succeeded, failed]).await;
        let client = Client::new(&router.address).expect("create the client");
        let swap = || {
            client
                .write("k", "2")
                .ttl(60)
                .only_if(Condition::Value("1".into()))
        };
        let expected = PutResponse {
            created: false,
            revision: 8,
        };
        assert_eq!(swap().send().await.expect("condition holds"), expected);
        assert!(
            swap()
                .send()
                .await
                .is_err_and(|error| error.is_precondition_failed())
        );
        let requests = router.requests();
        assert!(requests[0].starts_with("POST /v1/txn?"), "{requests:?}");
        assert!(
            requests[0].contains(r#""ttl":60"#) && requests[0].contains(r#""value_equals":"1""#),
            "{requests:?}"
        );
    }

    #[tokio::test]
    async fn failed_condition_returns_current_revision() {
        let (exists, absent) = (reply(412, "ETag: \"9\"\r\n", ""), reply(412, "", ""));
        let router = MockRouter::start(vec![exists, absent]).await;
        let client = Client::new(&router.address).expect("create the client");
        for current in [Some(9), None] {
            let write = client.write("k", "2").only_if(Condition::Revision(7));
            let error = write.send().await.expect_err("revision does not match");
            assert!(error.is_precondition_failed());
            assert_eq!(error.current_revision(), current);
        }
    }
}
