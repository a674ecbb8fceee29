//! The values of changes, of which a router keeps one copy for all its watchers.
//!
//! Stores omit large values from their pages of changes, and send the others *inline*. An omitted
//! value is read when a watcher needs it, into a cache of bounded size. Watchers only copy small
//! pieces out of it. The cache can therefore evict a value that a stalled client has half received,
//! and read it again when that client continues.
//!
//! A key and a revision normally identify a value. The exception is a *rollback*: after the stores'
//! disks are restored from snapshots, the cluster allocates the lost revisions again. A router that
//! detects this discards the cluster's history (`docs/internals/disk-rollback.md`).

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::FeedChange;
use holdfast_common::proto::history::Change;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{MAX_DEADLINE, MAX_VALUE_BYTES};
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};
use tokio_util::task::AbortOnDropHandle;

use super::reader::REQUEST_TIMEOUT;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{RequestError, RequestSender};
use crate::data::kv::point::GetOp;
use crate::problem::ProblemCode;

/// Size in bytes from which an inline value is shared. Each watched span has its own *feed* of
/// changes, so several feeds can receive the same value.
const MIN_SHARED_BYTES: usize = 1024;

/// Time for which a value stays cached even if another read waits for memory.
const MIN_CACHED_TIME: Duration = Duration::from_millis(200);
/// Further time for which it stays cached if no read waits for memory.
const MAX_CACHED_TIME: Duration = Duration::from_secs(10);

/// The error for a second read that contradicts the first. Only a loss of data causes that.
pub(super) const HISTORY_CHANGED: RequestError =
    RequestError::new(ProblemCode::Unavailable, AttemptFailure::InvalidResponse);

/// Values by their key and the revision that wrote them.
type Table<T> = Mutex<HashMap<(Key, Revision), Weak<T>>>;

/// The values that a router's watchers use.
pub(super) struct Values {
    inline: Table<Bytes>,
    omitted: Table<OmittedValue>,
    /// The free bytes of the cache.
    memory: Semaphore,
    /// Asks the tasks that hold cached values to drop them.
    evict: Notify,
}

/// A change that is being delivered.
pub(crate) struct Event {
    /// The change. Its omitted values are empty.
    pub change: Change,
    /// The new and the previous value, if they are omitted.
    pub(super) omitted: [Option<Arc<OmittedValue>>; 2],
}

/// A reference to a value that may or may not be in the cache.
pub(super) struct OmittedValue(Mutex<(ValueRead, Option<CacheEntry>)>);

struct CacheEntry {
    /// `None` during the read. The channel closes when the value is evicted.
    value: watch::Receiver<Option<Result<Bytes, RequestError>>>,
    _task: AbortOnDropHandle<()>,
}

/// The parameters for reading an omitted value from its store.
#[derive(Clone)]
struct ValueRead {
    values: Arc<Values>,
    sender: Arc<RequestSender>,
    key: Key,
    revision: Revision,
    /// The latest known revision at which the key had this value.
    snapshot: Revision,
    len: usize,
}

/// Lets a `Bytes` own a shared value, which keeps the weak reference in `Values::inline` alive.
struct InlineValue(Arc<Bytes>);

impl AsRef<[u8]> for InlineValue {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Values {
    /// Creates a cache of `max_bytes`, or of the size of the largest change if that is more.
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            inline: Table::default(),
            omitted: Table::default(),
            memory: Semaphore::new(max_bytes.clamp(2 * MAX_VALUE_BYTES, Semaphore::MAX_PERMITS)),
            evict: Notify::new(),
        }
    }

    /// Detaches a change from its response, and replaces its values with the shared copies.
    pub(super) fn share(&self, mut item: FeedChange) -> FeedChange {
        item.change = item.change.detached();
        let key = item.change.key.clone();
        for record in item.change.records_mut().into_iter().flatten() {
            if record.value.len() >= MIN_SHARED_BYTES {
                let id = (key.clone(), record.revision);
                let value = &record.value;
                let shared = find_or_insert(&self.inline, id, |it| it == value, || value.clone());
                record.value = Bytes::from_owner(InlineValue(shared));
            }
        }
        item
    }

    /// Returns the event for a change, without reading its omitted values.
    pub(super) fn event(self: &Arc<Self>, sender: &Arc<RequestSender>, item: &FeedChange) -> Event {
        let mut change = item.change.clone();
        let revisions = change.records_mut().map(|it| Some(it?.revision));
        let omitted = [0, 1].map(|index| {
            let len = item.omitted_bytes[index];
            let revision = revisions[index].filter(|_| len > 0)?;
            // Read the previous record just before the change, because its own revision may be
            // compacted.
            let snapshot = revision.max(change.revision.previous());
            let read = ValueRead {
                values: self.clone(),
                sender: sender.clone(),
                key: change.key.clone(),
                revision,
                snapshot,
                len,
            };

            // After a rollback, the same key and revision can have another value. The rollback
            // discards the history, so reuse an entry only if the snapshots of both reads are still
            // retained.
            let reuse = |value: &OmittedValue| {
                let (known, _) = &mut *value.0.lock();
                let is_same = known.snapshot.min(snapshot).next() >= sender.known_retained();
                if is_same {
                    known.snapshot = known.snapshot.max(snapshot);
                }
                is_same
            };
            let create = || OmittedValue(Mutex::new((read, None)));
            Some(find_or_insert(
                &self.omitted,
                (change.key.clone(), revision),
                reuse,
                create,
            ))
        });
        Event { change, omitted }
    }

    /// Waits for room in the cache, and evicts values meanwhile.
    async fn reserve(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let mut reserving = pin!(self.memory.acquire_many(bytes.min(MAX_VALUE_BYTES) as u32));
        loop {
            match clock::timeout(MIN_CACHED_TIME / 8, &mut reserving).await {
                Ok(memory) => return memory.ok(),
                Err(_) => self.evict.notify_waiters(),
            }
        }
    }
}

/// Returns the entry for `id` if it is still in use and `reuse` accepts it, or else a new one.
fn find_or_insert<T>(
    table: &Table<T>,
    id: (Key, Revision),
    reuse: impl FnOnce(&T) -> bool,
    create: impl FnOnce() -> T,
) -> Arc<T> {
    let mut table = table.lock();
    if let Some(found) = table
        .get(&id)
        .and_then(Weak::upgrade)
        .filter(|it| reuse(it))
    {
        return found;
    }

    // Unused entries are removed in amortized constant time.
    if table.len() == table.capacity() {
        table.retain(|_, value| value.strong_count() > 0);
        let live = table.len();
        table.reserve(live);
    }
    let value = Arc::new(create());
    table.insert(id, Arc::downgrade(&value));
    value
}

impl Event {
    /// Returns the change with all its values, which then outlive their eviction from the cache.
    ///
    /// # Errors
    /// An omitted value is no longer retained, or its range is unavailable for a minute.
    pub(crate) async fn load(mut self) -> Result<Change, RequestError> {
        for pair in self.change.records_mut().into_iter().zip(self.omitted) {
            if let (Some(record), Some(value)) = pair {
                record.value = value.get().await?;
            }
        }
        Ok(self.change)
    }

    /// Returns the sizes in bytes of the new and the previous value if they are omitted, or zero.
    pub(crate) fn omitted_bytes(&self) -> [usize; 2] {
        self.omitted
            .each_ref()
            .map(|it| it.as_ref().map_or(0, |it| it.0.lock().0.len))
    }
}

impl OmittedValue {
    /// Returns the value, and reads it unless it is cached. Fails like [`Event::load`].
    pub(super) async fn get(&self) -> Result<Bytes, RequestError> {
        loop {
            if let Ok(value) = self.subscribe().wait_for(Option::is_some).await
                && let Some(value) = &*value
            {
                return value.clone();
            }
        }
    }

    fn subscribe(&self) -> watch::Receiver<Option<Result<Bytes, RequestError>>> {
        let (read, entry) = &mut *self.0.lock();
        // A closed channel means that the value was evicted, so it must be read again.
        entry.take_if(|it| it.value.has_changed().is_err());
        let entry = entry.get_or_insert_with(|| {
            // A task does the read, because this watcher's client may stop polling it.
            let (cached, value) = watch::channel(None);
            let _task = AbortOnDropHandle::new(tokio::spawn(read.clone().cache(cached)));
            CacheEntry { value, _task }
        });
        entry.value.clone()
    }
}

impl ValueRead {
    /// Reads the value, and keeps it in `cached` until it is evicted.
    async fn cache(self, cached: watch::Sender<Option<Result<Bytes, RequestError>>>) {
        // The memory is released between attempts, so that an unavailable range cannot keep it.
        let mut timeout = REQUEST_TIMEOUT;
        let (result, _memory) = loop {
            let memory = self.values.reserve(self.len).await;
            match self.read(timeout).await {
                Err(error)
                    if error.code != ProblemCode::Compacted && timeout < MAX_DEADLINE / 2 =>
                {
                    timeout *= 2
                }
                result => break (result, memory),
            }
        };

        let is_read = result.is_ok();
        cached.send_replace(Some(result));
        clock::sleep(MIN_CACHED_TIME).await;
        if is_read {
            let _ = clock::timeout(MAX_CACHED_TIME, self.values.evict.notified()).await;
        }
        cached.send_replace(None);
    }

    async fn read(&self, timeout: Duration) -> Result<Bytes, RequestError> {
        let sender = &self.sender;
        let deadline = clock::now() + timeout;
        let mut get = GetOp::new(
            sender,
            self.key.clone(),
            Consistency::Snapshot(self.snapshot),
        );
        let found = sender.send(&mut get, deadline).await?.record;

        // After a rollback, another value may have this revision. So check for a rollback now. If
        // there was one, the history is discarded and the snapshot is no longer retained.
        sender.verified_bounds(deadline).await?;
        sender.check_retained(self.snapshot)?;
        found
            .filter(|it| it.revision == self.revision && it.value.len() == self.len)
            .map(|it| it.value)
            .ok_or(HISTORY_CHANGED)
    }
}
