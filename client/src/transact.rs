//! Optimistic read-modify-write transactions, like etcd's STM. The read set becomes the
//! transaction's conditions, and the closure is rerun on a conflict.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::client::{Client, Record};
use crate::error::{Error, Problem};
use crate::history::Revisions;
use crate::operations::{Condition, Operation, Txn};
use crate::transport::retry;

/// Maximum number of attempts, regardless of the time remaining.
const MAX_ATTEMPTS: u32 = 50;

impl Client {
    /// Runs an optimistic read-modify-write transaction.
    ///
    /// `body` reads keys and buffers writes through a [`Transaction`]. The writes are then
    /// committed atomically, provided that every key read still has the same revision or is still
    /// absent. On a conflict, nothing is written and `body` is rerun after a backoff, for at most
    /// 50 attempts within [`ClientOptions::timeout`](crate::ClientOptions::timeout).
    ///
    /// ```no_run
    /// use holdfast_client::{Client, Error};
    ///
    /// /// Books a seat and returns its number, or `None` if the flight is full.
    /// async fn book(client: &Client, passenger: &str) -> Result<Option<u64>, Error> {
    ///     client
    ///         .transact(async |txn| {
    ///             let left = txn.get("flight/7/left").await?.unwrap_or_default();
    ///             let left = str::from_utf8(&left).unwrap_or_default();
    ///             let seat: u64 = left.parse().unwrap_or(0);
    ///             if seat == 0 {
    ///                 return Ok(None);
    ///             }
    ///             txn.put("flight/7/left", (seat - 1).to_string());
    ///             txn.put(format!("flight/7/seat/{seat}"), passenger.to_owned());
    ///             Ok(Some(seat))
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// All reads of an attempt see one snapshot, taken at the first read. If `body` returns an
    /// error or buffers no write, nothing is committed and it cannot conflict. It must have no side
    /// effects that are unsafe to repeat. If a read finds the snapshot compacted, the result of
    /// `body` is discarded and it is rerun as after a conflict, within the client's timeout.
    ///
    /// A transaction that writes is subject to `limits.max_txn_ops` and the other limits of a
    /// [`Txn`]. A transaction is cheapest if all its keys are in one range.
    ///
    /// # Errors
    /// Returns the error from `body`, or an [`Error`] if a read or the commit fails.
    /// [`Error::is_precondition_failed`] is true if the last attempt conflicted, and
    /// [`Error::is_compacted`] if its snapshot was compacted.
    pub async fn transact<T, E, F, Fut>(&self, mut body: F) -> Result<T, E>
    where
        // Not `AsyncFnMut`: with that bound, a caller whose closure borrows anything could not
        // spawn the future.
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let started = Instant::now();
        let mut attempts = 0;
        loop {
            let transaction = Transaction::new(self);
            let rw_set = transaction.rw_set.clone();
            // The block drops `result` before the next await, so `E` need not be `Send`.
            let attempt = {
                let result = body(transaction).await;
                let mut rw_set = take_rw_set(&rw_set);
                match rw_set.compacted.take() {
                    Some(problem) => Err(Error::Rejected(problem)),
                    None => Ok((result?, rw_set.into_txn())),
                }
            };

            // Without writes there is nothing to commit, because all reads saw one snapshot.
            attempts += 1;
            let error = match attempt {
                Ok((output, None)) => return Ok(output),
                Ok((output, Some(txn))) => {
                    if self.txn(&txn).await?.succeeded {
                        return Ok(output);
                    }
                    Error::precondition_failed(format!(
                        "transaction conflicted with concurrent writes after {attempts} attempts"
                    ))
                }
                Err(error) => error,
            };

            let remaining = self.options.timeout.saturating_sub(started.elapsed());
            let Some(delay) = retry_delay(attempts, remaining) else {
                return Err(error.into());
            };
            retry::sleep_with_jitter(delay, remaining).await;
        }
    }
}

/// Returns the backoff after `attempts` conflicts, or `None` to stop retrying.
fn retry_delay(attempts: u32, remaining: Duration) -> Option<Duration> {
    retry::backoff(attempts, None, remaining).filter(|_| attempts < MAX_ATTEMPTS)
}

/// Handle for one attempt of [`Client::transact`]. Calls made after the attempt has ended have no
/// effect on the transaction.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    snapshot: OnceCell<Revisions>,
    rw_set: Arc<Mutex<ReadWriteSet>>,
}

impl Transaction {
    fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            snapshot: OnceCell::new(),
            rw_set: Arc::default(),
        }
    }

    /// Returns the value of `key`, or `None` if it does not exist. Reads see this attempt's
    /// buffered writes and are repeatable within the attempt.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        if let Some(value) = self.with_rw_set(|rw_set| rw_set.cached(&key)) {
            return Ok(value);
        }
        let revisions = self
            .snapshot
            .get_or_try_init(|| self.client.revision())
            .await?;
        let result = self.client.get_at(&key, revisions.current).await;
        if let Err(error @ Error::Rejected(problem)) = &result
            && error.is_compacted()
        {
            self.with_rw_set(|rw_set| rw_set.compacted = Some(problem.clone()));
        }
        let record = result?;
        Ok(self.with_rw_set(|rw_set| rw_set.record_read(key, record)))
    }

    /// Buffers a write of `value` to `key`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        let (key, value) = (Bytes::copy_from_slice(key.as_ref()), value.into());
        let put = Operation::put(key.clone(), value.clone());
        self.with_rw_set(|rw_set| rw_set.buffer_write(key, Some(value), put));
    }

    /// Buffers a delete of `key`.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        let key = Bytes::copy_from_slice(key.as_ref());
        self.with_rw_set(|rw_set| rw_set.buffer_write(key.clone(), None, Operation::delete(key)));
    }

    fn with_rw_set<T>(&self, f: impl FnOnce(&mut ReadWriteSet) -> T) -> T {
        // Poisoning is harmless: no update under this lock can panic halfway.
        f(&mut self.rw_set.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Takes the read and write sets of a finished attempt.
fn take_rw_set(rw_set: &Mutex<ReadWriteSet>) -> ReadWriteSet {
    std::mem::take(&mut *rw_set.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Read set and write buffer of one attempt.
#[derive(Debug, Default)]
struct ReadWriteSet {
    reads: BTreeMap<Bytes, Option<Record>>,
    /// Resulting value and last buffered operation for each key.
    writes: BTreeMap<Bytes, (Option<Bytes>, Operation)>,
    /// The error of a read whose snapshot was compacted. The closure may convert or ignore it.
    compacted: Option<Problem>,
}

impl ReadWriteSet {
    /// Returns the key's value from the write buffer or the read set, or `None` if it must be read
    /// from the cluster.
    fn cached(&self, key: &Bytes) -> Option<Option<Bytes>> {
        match (self.writes.get(key), self.reads.get(key)) {
            (Some((value, _)), _) => Some(value.clone()),
            (None, Some(record)) => Some(record.as_ref().map(|record| record.value.clone())),
            (None, None) => None,
        }
    }

    /// Records a read and returns its value.
    fn record_read(&mut self, key: Bytes, record: Option<Record>) -> Option<Bytes> {
        let record = self.reads.entry(key).or_insert(record);
        record.as_ref().map(|record| record.value.clone())
    }

    fn buffer_write(&mut self, key: Bytes, value: Option<Bytes>, operation: Operation) {
        self.writes.insert(key, (value, operation));
    }

    /// Builds the transaction that validates the reads and applies the writes, if there are any.
    fn into_txn(self) -> Option<Txn> {
        if self.writes.is_empty() {
            return None;
        }
        let mut txn = Txn::new();
        for (key, record) in self.reads {
            let unchanged = record.map(|record| Condition::Revision(record.revision));
            txn = txn.when(key, unchanged.unwrap_or(Condition::Absent));
        }
        let operations = self.writes.into_values().map(|(_, operation)| operation);
        Some(operations.fold(txn, Txn::then))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, record, record_headers, reply};

    fn snapshot(revision: u64) -> String {
        let body = format!(r#"{{"revision":"{revision}","compact_revision":"1"}}"#);
        reply(200, "", &body)
    }

    fn found(revision: u64, value: &str) -> String {
        reply(200, &record_headers(revision), value)
    }

    /// Builds the response to a transaction with this many operations.
    fn txn_reply(succeeded: bool, operations: usize) -> String {
        let results = vec![r#"{"status":200,"revision":"9"}"#; operations].join(",");
        reply(
            200,
            "",
            &format!("{{\"succeeded\":{succeeded},\"revision\":\"9\",\"results\":[{results}]}}"),
        )
    }

    fn number(value: Option<Bytes>) -> u64 {
        let value = value.expect("value is present");
        let text = str::from_utf8(&value).expect("value is UTF-8");
        text.parse().expect("parse a number")
    }

    #[tokio::test]
    async fn conflict_reruns_the_closure() {
        let replies = vec![
            snapshot(7),
            found(7, "1"),
            txn_reply(false, 0),
            snapshot(8),
            found(8, "5"),
            txn_reply(true, 1),
        ];
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let result: Result<u64, Error> = client
            .transact(async |txn| {
                let next = number(txn.get("k").await?) + 1;
                txn.put("k", next.to_string());
                assert_eq!(
                    number(txn.get("k").await?),
                    next,
                    "read sees the buffered write"
                );
                Ok(next)
            })
            .await;
        assert_eq!(result.expect("request succeeds"), 6);
        let requests = router.requests();
        assert_eq!(requests.len(), 6, "{requests:?}");
        for (txn, revision, value) in [(&requests[2], "7", "2"), (&requests[5], "8", "6")] {
            assert!(txn.starts_with("POST /v1/txn?"), "{txn}");
            assert!(
                txn.contains(&format!(r#""revision_equals":"{revision}""#)),
                "{txn}"
            );
            assert!(txn.contains(&format!(r#""value":"{value}""#)), "{txn}");
        }
    }

    #[tokio::test]
    async fn reads_share_a_snapshot_and_an_error_commits_nothing() {
        let router = MockRouter::start(vec![snapshot(9), found(7, "1"), found(8, "2")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let rejected: Result<(), Error> = client
            .transact(async |txn| {
                let (a, b) = futures::try_join!(txn.get("a"), txn.get("b"))?;
                txn.put("a", "gone");
                Err(Error::InvalidResponse((number(a) + number(b)).to_string()))
            })
            .await;
        assert!(matches!(rejected, Err(Error::InvalidResponse(sum)) if sum == "3"));
        let requests = router.requests();
        assert_eq!(requests.len(), 3, "{requests:?}");
        assert!(requests[1..].iter().all(|get| get.contains("?revision=9&")));
    }

    #[tokio::test]
    async fn compacted_snapshot_reruns_the_closure() {
        let problem = r#"{"status":410,"code":"compacted","detail":"d","request_id":"r"}"#;
        let replies = vec![
            snapshot(7),
            reply(410, "", problem),
            snapshot(9),
            found(8, "5"),
        ];
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let value: Result<u64, Error> = client
            .transact(async |txn| Ok(number(txn.get("k").await?)))
            .await;
        assert_eq!(value.expect("second attempt succeeds"), 5);
        assert!(router.requests()[3].contains("?revision=9&"));
    }

    #[tokio::test]
    async fn read_only_closure_commits_nothing() {
        let router = MockRouter::start(vec![snapshot(9), found(7, "1")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let sum: Result<u64, Error> = client
            .transact(async |txn| Ok(number(txn.get("a").await?) + number(txn.get("b").await?)))
            .await;
        assert_eq!(sum.expect("reads succeed"), 2);
        assert_eq!(router.requests().len(), 3);
    }

    #[test]
    fn reads_become_conditions_and_last_write_wins() {
        let mut rw_set = ReadWriteSet::default();
        let read = rw_set.record_read("a".into(), Some(record(7, "1")));
        assert_eq!(read.as_deref(), Some(&b"1"[..]));
        assert_eq!(rw_set.record_read("b".into(), None), None);
        rw_set.buffer_write("a".into(), Some("2".into()), Operation::put("a", "2"));
        rw_set.buffer_write("a".into(), None, Operation::delete("a"));
        assert_eq!(
            rw_set.cached(&"a".into()),
            Some(None),
            "read sees the buffered delete"
        );
        assert_eq!(rw_set.cached(&"c".into()), None);
        let expected = Txn::new()
            .when("a", Condition::Revision(7))
            .when("b", Condition::Absent)
            .then(Operation::delete("a"));
        assert_eq!(rw_set.into_txn(), Some(expected));
    }

    #[test]
    fn attempts_are_bounded_in_number_and_time() {
        let minute = Duration::from_secs(60);
        assert!(retry_delay(1, minute) < retry_delay(5, minute));
        assert_eq!(retry_delay(MAX_ATTEMPTS, minute), None);
        assert_eq!(retry_delay(1, Duration::ZERO), None);
    }
}
