//! Locks and leader elections, compatible with etcd's `concurrency` package.
//!
//! Each contender creates the key `NAME/LEASE`, with its lease ID in hexadecimal. The key with the
//! lowest create revision holds the lock. Every other contender watches the key just before its
//! own. An election is a lock whose keys have values.

use bytes::Bytes;
use futures::stream::{self, Stream, TryStreamExt};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::session::RETRY_DELAY;
use crate::{Client, Condition, Error, Scan, ScanItem, Session, Txn, Watch};

/// A held lock, or the leadership of an election. Dropping it releases it in the background.
///
/// A holder can lose the lock at any time, for example during a pause. Protect writes to Holdfast
/// with [`Lock::guard`], and writes to other systems with [`Lock::token`].
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    entry: QueueEntry,
    /// Revision of the last write to the key.
    revision: u64,
    is_released: bool,
}

/// A contender's key.
#[derive(Clone, Debug)]
struct QueueEntry {
    session: Session,
    key: Bytes,
    create_revision: u64,
}

impl Session {
    /// Waits for a lock. Contenders get it in arrival order. It is not reentrant: a second call on
    /// this session waits too. Dropping the future removes the session from the queue.
    ///
    /// All keys under `name/` count as contenders, so do not nest names.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::is_precondition_failed`] is true if the session was lost or its key
    /// was deleted. [`Error::OutcomeUnknown`] ends the session, since its key could block others.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.campaign(name, Bytes::new()).await
    }

    /// Acquires a lock only if it is free.
    ///
    /// # Errors
    /// See [`Session::lock`].
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>, Error> {
        let name = name.as_ref();
        let Some(lock) = self.enqueue(name, Bytes::new()).await? else {
            return Ok(None);
        };
        match lock.entry.predecessor(name).await? {
            None => Ok(Some(lock)),
            Some(_) => lock.unlock().await.map(|()| None),
        }
    }

    /// Like [`Session::lock`], but publishes `value` for [`Client::leader`].
    ///
    /// # Errors
    /// See [`Session::lock`].
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<Lock, Error> {
        let (name, value) = (name.as_ref(), value.into());
        let acquire = async {
            let lock = loop {
                match self.enqueue(name, value.clone()).await? {
                    Some(lock) => break lock,
                    None => self.client.wait_deleted(&self.key(name), u64::MAX).await?,
                }
            };
            while let Some(other) = retry(|| lock.entry.predecessor(name)).await? {
                self.client
                    .wait_deleted(&other.key, other.record.create_revision)
                    .await?;
            }
            Ok(lock)
        };
        tokio::select! {
            biased;
            () = self.lost() => Err(lost_error()),
            result = acquire => result,
        }
    }

    fn key(&self, name: &[u8]) -> Bytes {
        [name, format!("/{:x}", self.lease()).as_bytes()]
            .concat()
            .into()
    }

    /// Creates this session's key, or returns `None` if it exists.
    async fn enqueue(&self, name: &[u8], value: Bytes) -> Result<Option<Lock>, Error> {
        let session = self.clone();
        let key = self.key(name);
        // If the caller is cancelled, the task still finishes and drops the lock.
        let task = tokio::spawn(async move {
            let put = session.client.write(&key, value).lease(session.lease());
            match put.only_if(Condition::Absent).send().await {
                Ok(response) => Ok(Some(Lock {
                    entry: QueueEntry {
                        session,
                        key,
                        create_revision: response.revision,
                    },
                    revision: response.revision,
                    is_released: false,
                })),
                Err(error) if error.is_precondition_failed() => Ok(None),
                Err(error) if error.is_lease_not_found() => Err(lost_error()),
                Err(error) => {
                    if matches!(error, Error::OutcomeUnknown(_)) {
                        session.abandon();
                    }
                    Err(error)
                }
            }
        });
        task.await
            .map_err(|error| Error::OutcomeUnknown(error.to_string()))?
    }
}

impl Lock {
    /// Returns the fencing token, which is greater than that of every earlier holder. A protected
    /// resource must reject a request with a lower token than one that it has seen.
    pub fn token(&self) -> u64 {
        self.entry.create_revision
    }

    /// Returns the key that exists for as long as the lock is held.
    pub fn key(&self) -> &Bytes {
        &self.entry.key
    }

    /// Adds the condition that this lock is still held. The condition also fails after a later call
    /// to [`Lock::proclaim`], which changes the key's revision.
    pub fn guard(&self, txn: Txn) -> Txn {
        txn.when(self.key().clone(), Condition::Revision(self.revision))
    }

    /// Publishes a new value without an election.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::is_precondition_failed`] is true if the lock was lost. Release the
    /// lock after an unknown outcome or a cancellation, because later guards may fail.
    pub async fn proclaim(&mut self, value: impl Into<Bytes>) -> Result<(), Error> {
        let session = &self.entry.session;
        let put = session
            .client
            .write(self.key(), value)
            .lease(session.lease());
        self.revision = match put.only_if(Condition::Revision(self.revision)).send().await {
            Err(error) if error.is_lease_not_found() => return Err(lost_error()),
            result => result?.revision,
        };
        Ok(())
    }

    /// Waits until the session is lost, the lock's key is deleted, or the credential loses read
    /// access to the key.
    pub async fn lost(&self) {
        let session = &self.entry.session;
        tokio::select! {
            () = session.lost() => {}
            _ = session.client.wait_deleted(self.key(), self.token()) => {}
        }
    }

    /// Releases the lock or resigns the leadership. Succeeds if it was already lost.
    ///
    /// # Errors
    /// See [`Error`]. An error ends the session, so that the lock is released by expiry.
    pub async fn unlock(mut self) -> Result<(), Error> {
        let result = self.entry.clone().delete().await;
        self.is_released = true;
        result
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        match Handle::try_current() {
            _ if self.is_released => {}
            Ok(runtime) => drop(runtime.spawn(self.entry.clone().delete())),
            Err(_) => self.entry.session.abandon(),
        }
    }
}

impl QueueEntry {
    /// Returns the contender just before this one, or `None` if this one holds the lock.
    async fn predecessor(&self, name: &[u8]) -> Result<Option<ScanItem>, Error> {
        let mut queue = self
            .session
            .client
            .queue(contenders(name).keys_only())
            .await?;
        let is_own = |item: &ScanItem| item.record.create_revision == self.create_revision;
        match queue.iter().position(is_own) {
            Some(position) if !self.session.remaining().is_zero() => {
                queue.truncate(position);
                Ok(queue.pop())
            }
            _ => Err(lost_error()),
        }
    }

    async fn delete(self) -> Result<(), Error> {
        let client = &self.session.client;
        let delete = async {
            while let Some(record) = client.get(&self.key).await?
                && record.create_revision == self.create_revision
            {
                match client.delete_if_revision(&self.key, record.revision).await {
                    Err(error) if error.is_precondition_failed() => {}
                    result => return result,
                }
            }
            Ok(())
        };
        delete.await.inspect_err(|_| self.session.abandon())
    }
}

impl Client {
    /// Returns the key and value of an election's leader or a lock's holder. The record's create
    /// revision is its fencing token.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<ScanItem>, Error> {
        Ok(self
            .queue(contenders(name.as_ref()))
            .await?
            .into_iter()
            .next())
    }

    /// Streams the result of [`Client::leader`], at once and whenever it changes. It can skip
    /// short-lived states. It continues after a history compaction, and ends after any other error.
    pub fn observe<N: AsRef<[u8]>>(
        &self,
        name: N,
    ) -> impl Stream<Item = Result<Option<ScanItem>, Error>> + Send + use<N> {
        let state = (self.clone(), contenders(name.as_ref()), None);
        stream::try_unfold(state, |(client, scan, last)| async move {
            loop {
                match client.next_leader(&scan, &last).await {
                    Ok(leader) => return Ok(Some((leader.clone(), (client, scan, Some(leader))))),
                    Err(error) if error.is_compacted() => sleep(RETRY_DELAY).await,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Returns the leader once it differs from the `last` result, or at once if there is none.
    async fn next_leader(
        &self,
        scan: &Scan,
        last: &Option<Option<ScanItem>>,
    ) -> Result<Option<ScanItem>, Error> {
        loop {
            let revision = self.revision().await?.current;
            let queue = self.queue(scan.clone().at(revision)).await?;
            let leader = queue.into_iter().next();
            if last.as_ref() != Some(&leader) {
                return Ok(leader);
            }
            self.wait_changed(scan.clone().into(), revision).await?;
        }
    }

    /// Returns a snapshot of the contenders, in arrival order.
    async fn queue(&self, scan: Scan) -> Result<Vec<ScanItem>, Error> {
        let mut queue: Vec<_> = self.scan(scan).try_collect().await?;
        queue.sort_by_key(|item| item.record.create_revision);
        Ok(queue)
    }

    /// Waits for a change after `revision`.
    async fn wait_changed(&self, watch: Watch, revision: u64) -> Result<(), Error> {
        let mut watch = self
            .watch(watch.keys_only().start_revision(revision + 1))
            .await?;
        while watch
            .try_next()
            .await?
            .is_some_and(|response| response.changes.is_empty())
        {}
        Ok(())
    }

    /// Waits until `key` is absent or was created after `created`.
    async fn wait_deleted(&self, key: &[u8], created: u64) -> Result<(), Error> {
        retry(|| async {
            loop {
                let revision = self.revision().await?.current;
                let record = self.get_at(key, revision).await?;
                if record.is_none_or(|record| record.create_revision > created) {
                    return Ok(());
                }
                self.wait_changed(Watch::key(key), revision).await?;
            }
        })
        .await
    }
}

/// Repeats a read after transient errors. The caller must stop when its session is lost.
async fn retry<T, F: Future<Output = Result<T, Error>>>(read: impl Fn() -> F) -> Result<T, Error> {
    loop {
        match read().await {
            Err(error) if error.is_compacted() || matches!(error, Error::Unavailable(_)) => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}

fn contenders(name: &[u8]) -> Scan {
    Scan::prefix([name, b"/"].concat())
}

fn lost_error() -> Error {
    Error::precondition_failed("the session was lost or its lock key was deleted".to_owned())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::mock_router::{MockRouter, item, reply};

    #[tokio::test]
    async fn observe_continues_after_compaction() {
        let revision = || reply(200, "", r#"{"revision":"9","compact_revision":"1"}"#);
        let scan = |key: &str| {
            let rows = format!("{}\n{{\"next_cursor\":null}}\n", item(key, 7, "v"));
            reply(200, "Holdfast-Revision: 9\r\n", &rows)
        };
        let compacted = || reply(410, "", "");
        // First a scan fails, and later a watch.
        let replies = [
            vec![revision(), compacted()],
            vec![revision(), scan("e/1")],
            vec![revision(), scan("e/1"), compacted()],
            vec![revision(), scan("e/2")],
        ];
        let router = MockRouter::start(replies.concat()).await;
        let client = Client::new(&router.address).expect("create the client");
        let mut leaders = pin!(client.observe("e"));
        for key in ["e/1", "e/2"] {
            let leader = leaders.try_next().await.expect("the stream continues");
            assert_eq!(leader.flatten().expect("a leader exists").key, key);
        }
    }
}
