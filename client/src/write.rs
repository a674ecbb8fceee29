//! Writing one key.

use bytes::Bytes;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, StatusCode};

use crate::client::Client;
use crate::encoding::{path_of, with};
use crate::error::Error;
use crate::idempotency::Named;
use crate::operations::{Condition, Operation, Txn};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_DONE: HeaderName = HeaderName::from_static("idempotency-done");

/// What became of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// Whether there was no record before.
    pub created: bool,
    /// The record's revision.
    pub revision: u64,
}

impl Client {
    /// Writes a value.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.write(key, value).send().await
    }

    /// A write with conditions or a time to live; [`Write::send`] sends it.
    pub fn write(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Write<'_> {
        Write {
            client: self,
            key: Bytes::copy_from_slice(key.as_ref()),
            value: value.into(),
            ttl: None,
            condition: None,
            name: Name::Fresh,
        }
    }

    /// Removes a record; one that is not there is removed already.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        let path = path_of(key.as_ref());
        let (headers, _name) = self.named(&Name::Fresh);
        self.send(Method::DELETE, &path, headers, Bytes::new())
            .await
            .map(drop)
    }

    /// Removes a record if it has this revision.
    ///
    /// # Errors
    /// See [`Error`]; [`Error::is_precondition`] if it has another one, or is not there.
    pub async fn delete_revision(&self, key: impl AsRef<[u8]>, revision: u64) -> Result<(), Error> {
        let path = path_of(key.as_ref());
        let (mut headers, _name) = self.named(&Name::Fresh);
        insert(&mut headers, IF_MATCH, &format!("\"{revision}\""));
        self.send(Method::DELETE, &path, headers, Bytes::new())
            .await
            .map(drop)
    }

    /// Headers with a name for a write, if it has one; and what keeps the name in use.
    pub(crate) fn named(&self, name: &Name) -> (HeaderMap, Option<Named>) {
        let mut headers = HeaderMap::new();
        let named = match name {
            Name::Fresh => self.names.name(),
            Name::Given(name) => {
                insert(&mut headers, IDEMPOTENCY_KEY, name);
                return (headers, None);
            }
            Name::None => return (headers, None),
        };
        insert(&mut headers, IDEMPOTENCY_KEY, &named.key);
        insert(&mut headers, IDEMPOTENCY_DONE, &named.done.to_string());
        (headers, Some(named))
    }
}

/// A write that is about to be sent.
#[derive(Clone, Debug)]
#[must_use = "it is sent by `send`"]
pub struct Write<'a> {
    client: &'a Client,
    key: Bytes,
    value: Bytes,
    ttl: Option<u64>,
    condition: Option<Condition>,
    name: Name,
}

/// By what a range knows a write that it has applied already.
#[derive(Clone, Debug)]
pub(crate) enum Name {
    /// One that nobody else has.
    Fresh,
    /// The caller's.
    Given(String),
    /// Nothing: it may be applied again.
    None,
}

impl Write<'_> {
    /// Lets the record cease to exist after so many seconds, 1 or more.
    pub fn ttl(mut self, seconds: u64) -> Self {
        self.ttl = Some(seconds);
        self
    }

    /// Writes only if this holds. One on a value makes the write a transaction, so that it and the new value have at most 8 MiB together.
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Gives the write a name of the caller's, 1 to 200 visible ASCII characters, under which it is applied once even if
    /// another process repeats it. Without it the client makes one up.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = Name::Given(name.into());
        self
    }

    /// Lets the write be applied again when its answer was lost, which spares the range to remember it: for a value that nobody
    /// else writes meanwhile, or that is the same whoever writes it. A write with a condition is remembered all the same: its repetition
    /// would meet what it wrote itself.
    pub fn repeatable(mut self) -> Self {
        self.name = Name::None;
        self
    }

    /// Sends it.
    ///
    /// # Errors
    /// See [`Error`]; [`Error::is_precondition`] if the condition did not hold.
    pub async fn send(mut self) -> Result<Written, Error> {
        if matches!(self.name, Name::None) && self.condition.is_some() {
            self.name = Name::Fresh;
        }
        let condition = match &self.condition {
            None => None,
            Some(Condition::Absent) => Some((IF_NONE_MATCH, "*".to_owned())),
            Some(Condition::Exists) => Some((IF_MATCH, "*".to_owned())),
            Some(Condition::Revision(revision)) => Some((IF_MATCH, format!("\"{revision}\""))),
            Some(Condition::Value(_)) => return self.transact().await,
        };
        let (mut headers, _name) = self.client.named(&self.name);
        if let Some((header, value)) = condition {
            insert(&mut headers, header, &value);
        }
        let mut path = path_of(&self.key);
        if let Some(seconds) = self.ttl {
            path = with(&path, &format!("ttl={seconds}"));
        }
        let answer = self.client.send(Method::PUT, &path, headers, self.value).await?;
        Ok(Written {
            created: answer.status == StatusCode::CREATED,
            revision: answer.revision().map_err(Error::of_write)?,
        })
    }

    /// Sends it as a transaction, which may have any condition. Its own is on a value, so there is a record where it holds.
    async fn transact(self) -> Result<Written, Error> {
        let mut put = Operation::put(self.key.clone(), self.value);
        if let Some(seconds) = self.ttl {
            put = put.ttl(seconds);
        }
        let mut txn = Txn::new().then(put);
        if let Some(condition) = self.condition {
            txn = txn.when(self.key, condition);
        }
        let done = self.client.txn_named(&txn, &self.name).await?;
        if done.succeeded {
            // One key lies in one range, which can always tell.
            let missing = || Error::Nonsense("a revision is missing".to_owned()).of_write();
            return Ok(Written {
                created: false,
                revision: done.revision.ok_or_else(missing)?,
            });
        }
        let why = "the key has another value, or does not exist";
        Err(Error::unmet(why.to_owned()))
    }
}

/// A header that can't stand is left to the router to refuse: it arrives empty.
fn insert(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    let value = HeaderValue::from_str(value).unwrap_or_else(|_| HeaderValue::from_static(""));
    headers.insert(name, value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{FakeRouter, reply};

    #[tokio::test]
    async fn a_condition_on_a_value_is_a_transaction() {
        let held = reply(
            200,
            "",
            r#"{"succeeded":true,"revision":"8","results":[{"status":200,"revision":"8"}]}"#,
        );
        let failed = reply(200, "", r#"{"succeeded":false,"revision":"9","results":[]}"#);
        let router = FakeRouter::start(vec![held, failed]).await;
        let client = Client::new(&router.address).expect("an address");
        let swap = || {
            client
                .write("k", "2")
                .ttl(60)
                .only_if(Condition::Value("1".into()))
        };
        let written = Written {
            created: false,
            revision: 8,
        };
        assert_eq!(swap().send().await.expect("it held"), written);
        assert!(swap().send().await.is_err_and(|error| error.is_precondition()));
        let asked = router.asked();
        assert!(asked[0].starts_with("POST /v1/txn?"), "{asked:?}");
        assert!(
            asked[0].contains(r#""ttl":60"#) && asked[0].contains(r#""value_equals":"1""#),
            "{asked:?}"
        );
    }

    #[tokio::test]
    async fn a_condition_that_does_not_hold_tells_what_is_there() {
        let (there, nothing) = (reply(412, "ETag: \"9\"\r\n", ""), reply(412, "", ""));
        let router = FakeRouter::start(vec![there, nothing]).await;
        let client = Client::new(&router.address).expect("an address");
        for present in [Some(9), None] {
            let write = client.write("k", "2").only_if(Condition::Revision(7));
            let error = write.send().await.expect_err("another revision");
            assert!(error.is_precondition());
            assert_eq!(error.present_revision(), present);
        }
    }
}
