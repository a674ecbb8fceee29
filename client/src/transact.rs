//! Reading, deciding and writing as one transaction: what was read are its conditions, and all of it is done again where others were faster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::client::{Client, Record};
use crate::error::Error;
use crate::operations::{Condition, Operation, Txn};
use crate::retry::{self, Decision, Ended};

/// Attempts at most, however much time there is.
const MAX_ATTEMPTS: u32 = 50;

impl Client {
    /// Runs `run`, which reads keys through an [`Attempt`] and leaves writes there, and then has these writes done at one moment, provided that
    /// every key which was read still has the revision that it had, or is still absent. If one does not, nothing is written, and `run` is run
    /// again after a pause: at most 50 times, and for [`Options::timeout`](crate::Options::timeout).
    ///
    /// ```no_run
    /// use holdfast_client::{Client, Error};
    ///
    /// /// Takes one of the seats that are left, and tells which, if there is any.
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
    /// What `run` returns in the end, an error of its own, too, rests on what was there at one moment; with an error nothing is written. That is
    /// known only behind it: while it runs, two keys may not fit together, since another client has changed both in between. It must come to an
    /// end all the same, and do nothing else that can't be done twice.
    ///
    /// The keys that are read and those that are written are at most 256 together, and other bounds are those of a [`Txn`], too. It is cheapest
    /// where all of them lie in one range.
    ///
    /// # Errors
    /// What `run` returns; that a read or the transaction failed, see [`Error`]; and [`Error::is_precondition`] if others were faster
    /// each time.
    pub async fn transact<T, E, F, Fut>(&self, mut run: F) -> Result<T, E>
    where
        // Not `AsyncFnMut`: whoever borrowed anything in it could not spawn the whole.
        F: FnMut(Attempt) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let begun = Instant::now();
        let mut attempts = 0;
        loop {
            let attempt = Attempt::of(self);
            let notes = attempt.notes.clone();
            let said = run(attempt).await;
            let Some(txn) = taken(&notes).txn(said.is_ok()) else {
                return said;
            };
            if self.txn(&txn).await?.succeeded {
                return said;
            }
            attempts += 1;
            let left = self.options.timeout.saturating_sub(begun.elapsed());
            let Some(pause) = pause(attempts, left) else {
                let why = format!("others changed what it had read, {attempts} times");
                return Err(Error::unmet(why).into());
            };
            retry::wait(pause, left).await;
        }
    }
}

/// How long to wait after so many attempts in vain, if there is to be another one.
fn pause(attempts: u32, left: Duration) -> Option<Duration> {
    match retry::decide(Ended::Lost, attempts, None, left, false) {
        Decision::Again(pause) if attempts < MAX_ATTEMPTS => Some(pause),
        _ => None,
    }
}

/// One run of what [`Client::transact`] was given. What is asked of it after that has ended counts for nothing.
#[derive(Debug)]
pub struct Attempt {
    client: Client,
    notes: Arc<Mutex<Notes>>,
}

impl Attempt {
    fn of(client: &Client) -> Self {
        Self {
            client: client.clone(),
            notes: Arc::default(),
        }
    }

    /// The value under `key`, if there is one: what this attempt has left there itself, else what the cluster has. It stays the same for as
    /// long as the attempt goes on.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        if let Some(known) = self.with(|notes| notes.known(&key)) {
            return Ok(known);
        }
        let read = self.client.get(&key).await;
        self.with(|notes| notes.note(key, read))
    }

    /// Leaves `value` to be written under `key`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        let (key, value) = (Bytes::copy_from_slice(key.as_ref()), value.into());
        let put = Operation::put(key.clone(), value.clone());
        self.with(|notes| notes.leave(key, Some(value), put));
    }

    /// The same, for a record that ceases to exist after so many seconds, 1 or more.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>, seconds: u64) {
        let (key, value) = (Bytes::copy_from_slice(key.as_ref()), value.into());
        let put = Operation::put(key.clone(), value.clone()).ttl(seconds);
        self.with(|notes| notes.leave(key, Some(value), put));
    }

    /// Leaves what is under `key` to be removed.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        let key = Bytes::copy_from_slice(key.as_ref());
        self.with(|notes| notes.leave(key.clone(), None, Operation::delete(key)));
    }

    fn with<T>(&self, look: impl FnOnce(&mut Notes) -> T) -> T {
        // What is done under the lock can't panic half-way.
        look(&mut self.notes.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// What an attempt has noted down, once it is over.
fn taken(notes: &Mutex<Notes>) -> Notes {
    let mut notes = notes.lock().unwrap_or_else(PoisonError::into_inner);
    std::mem::take(&mut *notes)
}

/// What an attempt has read, and what it leaves.
#[derive(Debug, Default)]
struct Notes {
    read: BTreeMap<Bytes, Option<Record>>,
    /// For each key the last that is to be done, and the value that is there then.
    left: BTreeMap<Bytes, (Option<Bytes>, Operation)>,
    has_failed: bool,
}

impl Notes {
    /// The value under a key, if the attempt has one; none if it has to ask.
    fn known(&self, key: &Bytes) -> Option<Option<Bytes>> {
        match (self.left.get(key), self.read.get(key)) {
            (Some((value, _)), _) => Some(value.clone()),
            (None, Some(record)) => Some(record.as_ref().map(|record| record.value.clone())),
            (None, None) => None,
        }
    }

    /// Notes down what a read has brought, and returns the value. Of two reads of a key side by side the first counts.
    fn note(&mut self, key: Bytes, read: Result<Option<Record>, Error>) -> Result<Option<Bytes>, Error> {
        self.has_failed |= read.is_err();
        let record = self.read.entry(key).or_insert(read?);
        Ok(record.as_ref().map(|record| record.value.clone()))
    }

    fn leave(&mut self, key: Bytes, value: Option<Bytes>, operation: Operation) {
        self.left.insert(key, (value, operation));
    }

    /// What the cluster is to be asked when the attempt is over, and `is_done` or has ended with an error, which leaves nothing to write. None if
    /// that changes nothing: what was read of a single key was there at one moment, and a read that failed needs no proof.
    fn txn(self, is_done: bool) -> Option<Txn> {
        let left = if is_done { self.left } else { BTreeMap::new() };
        let is_sure = self.read.len() < 2 || (self.has_failed && !is_done);
        if left.is_empty() && is_sure {
            return None;
        }
        let txn = self.read.into_iter().fold(Txn::new(), |txn, (key, record)| {
            let as_read = record.map_or(Condition::Absent, |record| Condition::Revision(record.revision));
            txn.when(key, as_read)
        });
        let operations = left.into_values().map(|(_, operation)| operation);
        Some(operations.fold(txn, Txn::then))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{FakeRouter, reply};

    fn record(revision: u64, value: &str) -> String {
        reply(200, &format!("ETag: \"{revision}\"\r\n"), value)
    }

    /// The answer to a transaction that had so many operations.
    fn transacted(succeeded: bool, operations: usize) -> String {
        let results = vec![r#"{"status":200,"revision":"9"}"#; operations].join(",");
        reply(
            200,
            "",
            &format!("{{\"succeeded\":{succeeded},\"results\":[{results}]}}"),
        )
    }

    fn number(value: Option<Bytes>) -> u64 {
        let value = value.expect("a value");
        let text = str::from_utf8(&value).expect("text");
        text.parse().expect("a number")
    }

    #[tokio::test]
    async fn where_others_were_faster_all_of_it_is_done_again() {
        let replies = vec![
            record(7, "1"),
            transacted(false, 0),
            record(8, "5"),
            transacted(true, 1),
        ];
        let router = FakeRouter::start(replies).await;
        let client = Client::new(&router.address).expect("an address");
        let counted: Result<u64, Error> = client
            .transact(async |txn| {
                let next = number(txn.get("k").await?) + 1;
                txn.put("k", next.to_string());
                assert_eq!(number(txn.get("k").await?), next, "it is not asked for again");
                Ok(next)
            })
            .await;
        assert_eq!(counted.expect("an outcome"), 6);
        let asked = router.asked();
        assert_eq!(asked.len(), 4, "{asked:?}");
        for (txn, revision, value) in [(&asked[1], "7", "2"), (&asked[3], "8", "6")] {
            assert!(txn.starts_with("POST /v1/txn?"), "{txn}");
            assert!(
                txn.contains(&format!(r#""revision_equals":"{revision}""#)),
                "{txn}"
            );
            assert!(txn.contains(&format!(r#""value":"{value}""#)), "{txn}");
        }
    }

    #[tokio::test]
    async fn an_error_rests_on_what_was_there_at_one_moment_too() {
        // Another client moves a coin from one key to the other between the two reads.
        let replies = vec![
            record(7, "1"),
            record(8, "1"),
            transacted(false, 0),
            record(8, "0"),
            record(8, "1"),
            transacted(true, 0),
        ];
        let router = FakeRouter::start(replies).await;
        let client = Client::new(&router.address).expect("an address");
        let refused: Result<(), Error> = client
            .transact(async |txn| {
                let coins = number(txn.get("a").await?) + number(txn.get("b").await?);
                txn.put("a", "gone");
                Err(Error::Nonsense(format!("{coins} coins")))
            })
            .await;
        assert!(
            matches!(&refused, Err(Error::Nonsense(coins)) if coins == "1 coins"),
            "{refused:?}"
        );
        let asked = router.asked();
        assert_eq!(asked.len(), 6, "{asked:?}");
        assert!(
            asked[5].contains(r#""then":[]"#),
            "nothing is written: {}",
            asked[5]
        );
    }

    #[tokio::test]
    async fn what_needs_no_proof_is_not_asked_for() {
        let router = FakeRouter::start(vec![record(7, "1"), reply(403, "", "")]).await;
        let client = Client::new(&router.address).expect("an address");
        let read: Result<u64, Error> = client.transact(async |txn| Ok(number(txn.get("k").await?))).await;
        assert_eq!(read.expect("a value"), 1);
        let refused: Result<u64, Error> = client.transact(async |txn| Ok(number(txn.get("k").await?))).await;
        assert!(matches!(refused, Err(Error::Refused(_))), "{refused:?}");
        assert_eq!(router.asked().len(), 2);
    }

    #[test]
    fn what_was_read_has_to_be_there_still_and_the_last_word_on_a_key_counts() {
        let mut notes = Notes::default();
        let there = Record {
            value: "1".into(),
            revision: 7,
            expires_ms: None,
        };
        let read = notes.note("a".into(), Ok(Some(there.clone())));
        assert_eq!(read.expect("a value").as_deref(), Some(&b"1"[..]));
        let changed = Record { revision: 8, ..there };
        assert!(notes.note("a".into(), Ok(Some(changed))).is_ok());
        assert_eq!(notes.note("b".into(), Ok(None)).expect("an answer"), None);
        notes.leave("a".into(), Some("2".into()), Operation::put("a", "2"));
        notes.leave("a".into(), None, Operation::delete("a"));
        assert_eq!(notes.known(&"a".into()), Some(None), "removed by itself");
        assert_eq!(notes.known(&"c".into()), None);
        let expected = Txn::new()
            .when("a", Condition::Revision(7))
            .when("b", Condition::Absent)
            .then(Operation::delete("a"));
        assert_eq!(notes.txn(true), Some(expected));
    }

    #[test]
    fn attempts_are_bounded_in_number_and_time() {
        let minute = Duration::from_secs(60);
        assert!(pause(1, minute) < pause(5, minute));
        assert_eq!(pause(MAX_ATTEMPTS, minute), None);
        assert_eq!(pause(1, Duration::ZERO), None);
    }
}
