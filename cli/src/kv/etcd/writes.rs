//! Groups the source's changes into transactions and batches, and sends them to the target.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Error, Operation, OperationResult, Txn};
use holdfast_common::text::escape;
use holdfast_common::types::limits::{MAX_BATCH_OPS, MAX_TXN_BYTES, MAX_TXN_ITEMS};
use holdfast_grpc::mvccpb::event::EventType;
use holdfast_grpc::mvccpb::{Event, KeyValue};

use super::{PassError, PassResult};
use crate::exit::CliError;

/// Size up to which independent writes are combined into one request.
const REQUEST_BYTES: usize = 1 << 20;
const CONCURRENT_BATCHES: usize = 4;

/// A put or a delete.
pub(super) struct Write {
    pub(super) key: Bytes,
    value: Option<Bytes>,
    /// The lease of a put, or 0.
    pub(super) lease: i64,
}

impl Write {
    /// Copies the key and value, so that the write does not keep a whole response in memory.
    pub(super) fn put(kv: &KeyValue) -> Self {
        Self {
            key: Bytes::copy_from_slice(&kv.key),
            value: Some(Bytes::copy_from_slice(&kv.value)),
            lease: kv.lease,
        }
    }

    pub(super) fn delete(key: Bytes) -> Self {
        Self {
            key,
            value: None,
            lease: 0,
        }
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    fn operation(&self) -> Operation {
        let key = self.key.clone();
        match (self.value.clone(), self.lease.cast_unsigned()) {
            (None, _) => Operation::delete(key),
            (Some(value), 0) => Operation::put(key, value),
            (Some(value), lease) => Operation::put(key, value).lease(lease),
        }
    }

    /// Sends the write on its own. An error names the key.
    pub(super) async fn send(&self, target: &Client) -> PassResult {
        let result = match (self.value.clone(), self.lease.cast_unsigned()) {
            (None, _) => target.delete(&self.key).await,
            (Some(value), 0) => target.put(&self.key, value).await.map(drop),
            (Some(value), lease) => target
                .write(&self.key, value)
                .lease(lease)
                .send()
                .await
                .map(drop),
        };
        result.map_err(|error| match error.into() {
            PassError::Fatal(error) => {
                let key = escape::field(&self.key);
                CliError::new(error.kind(), format!("key {key:.200}: {error}")).into()
            }
            other => other,
        })
    }
}

/// The net effect of consecutive revisions of the source.
#[derive(Default)]
pub(super) struct Group {
    /// The last of the revisions.
    pub(super) revision: i64,
    pub(super) writes: BTreeMap<Bytes, Write>,
    /// Keys created minus keys deleted.
    pub(super) added_keys: i64,
    bytes: usize,
    creates_leased_key: bool,
}

/// Combines whole revisions into transactions, because one request per revision could not keep up
/// with concurrent writers. Leased keys that the source created at different revisions stay in
/// different groups: equal create revisions would give a lock two holders.
pub(super) fn group(events: &[Event]) -> Vec<Group> {
    let changes: Vec<_> = events
        .iter()
        .filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)))
        .collect();

    let (mut groups, mut group) = (Vec::new(), Group::default());
    for revision in changes.chunk_by(|(_, a), (_, b)| a.mod_revision == b.mod_revision) {
        let kvs = || revision.iter().map(|(_, kv)| kv);
        let created = || kvs().filter(|kv| kv.create_revision == kv.mod_revision);
        let bytes: usize = kvs().map(|kv| kv.key.len() + kv.value.len()).sum();
        let creates_leased_key = created().any(|kv| kv.lease != 0);
        let needs_new_group = group.writes.len() + revision.len() > MAX_TXN_ITEMS
            || group.bytes + bytes > REQUEST_BYTES
            || (group.creates_leased_key && creates_leased_key)
            // A key that is deleted and created again needs a new create revision.
            || created().any(|kv| group.writes.contains_key(&kv.key));
        if needs_new_group {
            groups.push(std::mem::take(&mut group));
        }

        group.bytes += bytes;
        group.creates_leased_key |= creates_leased_key;
        group.added_keys += created().count() as i64;
        for (kind, kv) in revision {
            let write = match kind {
                EventType::Put => Write::put(kv),
                EventType::Delete => Write::delete(kv.key.clone()),
            };
            group.revision = kv.mod_revision;
            group.added_keys -= i64::from(write.value.is_none());
            group.writes.insert(kv.key.clone(), write);
        }
    }

    groups.push(group);
    groups.retain(|group| !group.writes.is_empty());
    groups
}

/// Sends writes to distinct keys as one transaction. Returns false if they exceed its limits.
pub(super) async fn send_atomically(target: &Client, writes: &[Write]) -> PassResult<bool> {
    if let [write] = writes {
        return write.send(target).await.map(|()| true);
    }
    if writes.len() > MAX_TXN_ITEMS
        || writes.iter().map(Write::bytes).sum::<usize>() > MAX_TXN_BYTES
    {
        return Ok(false);
    }
    let txn = writes
        .iter()
        .map(Write::operation)
        .fold(Txn::new(), Txn::then);
    match target.txn(&txn).await {
        Ok(_) => Ok(true),
        Err(Error::Rejected(problem)) if problem.status == 413 => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Sends writes to distinct keys, in any order.
pub(super) async fn send_batches(target: &Client, mut writes: &[Write]) -> PassResult {
    let batches = std::iter::from_fn(|| {
        let mut bytes = 0;
        let fitting = writes.iter().take(MAX_BATCH_OPS).take_while(|write| {
            bytes += write.bytes();
            bytes <= REQUEST_BYTES
        });
        let count = fitting.count().max(1);
        writes.split_off(..count)
    });
    stream::iter(batches)
        .map(Ok)
        .try_for_each_concurrent(CONCURRENT_BATCHES, |batch| send_batch(target, batch))
        .await
}

async fn send_batch(target: &Client, writes: &[Write]) -> PassResult {
    let operations: Vec<_> = writes.iter().map(Write::operation).collect();
    let results = match target.batch(&operations).await {
        Err(Error::Rejected(_)) => Vec::new(),
        results => results?,
    };
    // Resend each failed write on its own. The client then retries it with backoff, and an error
    // names the key.
    for (index, write) in writes.iter().enumerate() {
        if matches!(
            results.get(index),
            None | Some(OperationResult::Rejected(_))
        ) {
            write.send(target).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a put, or a delete if `create_revision` is 0.
    fn event(key: &str, create_revision: i64, mod_revision: i64, lease: i64) -> Event {
        let kind = if create_revision == 0 {
            EventType::Delete
        } else {
            EventType::Put
        };
        let key = key.to_owned().into();
        Event {
            r#type: kind.into(),
            kv: Some(KeyValue {
                key,
                create_revision,
                mod_revision,
                lease,
                ..KeyValue::default()
            }),
            prev_kv: None,
        }
    }

    fn summarize(events: &[Event]) -> Vec<(i64, usize, i64)> {
        group(events)
            .iter()
            .map(|group| (group.revision, group.writes.len(), group.added_keys))
            .collect()
    }

    #[test]
    fn groups_preserve_the_order_of_lock_queues() {
        let events = [
            event("a", 1, 1, 0),
            event("a", 1, 2, 0),
            event("lock/7", 3, 3, 7),
            event("lock/5", 4, 4, 5),
            event("a", 0, 5, 0),
            event("a", 6, 6, 0),
        ];
        assert_eq!(summarize(&events), [(3, 2, 2), (5, 2, 0), (6, 1, 1)]);
    }

    #[test]
    fn a_revision_is_never_split() {
        let mut events = vec![event("a", 1, 1, 0)];
        events.extend((0..300).map(|key| event(&key.to_string(), 0, 2, 0)));
        events.push(event("a", 1, 3, 0));
        assert_eq!(summarize(&events), [(1, 1, 1), (2, 300, -300), (3, 1, 0)]);
    }
}
