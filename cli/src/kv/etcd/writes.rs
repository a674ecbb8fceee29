//! Groups the source's changes into transactions and batches, and sends them to the target.
//!
//! The *source* is etcd and the *target* is Holdfast. The leased keys of a lock or an election form
//! a *queue*, and their copies must be created in the same order. The `queues` module gives each
//! such key a *rank*, and a key must be written after those with a lower rank in its queue.
//!
//! A *pass* is one attempt at the copy. If it fails and another one starts, the target may already
//! have copies of the keys.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Error, Operation, OperationResult, Scan, Txn};
use holdfast_common::text::escape;
use holdfast_common::types::limits::{MAX_BATCH_OPS, MAX_TXN_BYTES};
use holdfast_grpc::mvccpb::event::EventType;
use holdfast_grpc::mvccpb::{Event, KeyValue};

use super::queues::{Queues, parent};
use super::{PassError, PassResult};
use crate::exit::CliError;

/// Size up to which independent writes are combined into one request.
const REQUEST_BYTES: usize = 1 << 20;
const CONCURRENT_BATCHES: usize = 8;

/// Number of writes up to which revisions are combined into one transaction.
const GROUP_WRITES: usize = 256;

/// Number of writes above which a revision is not offered to the router as a transaction. Below it,
/// the router's own limit decides.
const MAX_ATOMIC_WRITES: usize = 16_384;

/// A put or a delete.
pub(super) struct Write {
    key: Bytes,
    value: Option<Bytes>,
    /// The lease of a put, or 0.
    lease: i64,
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
    async fn send(&self, target: &Client) -> PassResult {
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

/// A leased key of the source, and the state of its copy.
pub(super) struct LeasedKey {
    pub(super) write: Write,
    /// The create revision at the source.
    pub(super) source_created: u64,
    /// The create revision on the target, or 0 if the key is absent.
    pub(super) created: u64,
    /// True if the target's value and lease are up to date.
    pub(super) is_current: bool,
}

/// Returns the writes that copy `keys`, as rounds that must be sent one after another. The first
/// round deletes the existing copies that are out of order, and each later one writes one rank.
pub(super) fn plan_rounds(mut keys: Vec<LeasedKey>, queues: &mut Queues) -> Vec<Vec<Write>> {
    keys.sort_by_key(|key| key.source_created);
    let mut rounds = vec![Vec::new()];
    // A copy from an earlier pass can stay if it was created after all copies of lower ranks. So
    // track three values for each queue:
    //
    // * `latest`: the highest rank so far.
    // * `floor`: the highest create revision on the target among the ranks below `latest`.
    // * `highest`: the same, including the rank `latest`.
    //
    // A key that must be created counts as `u64::MAX`, so all keys of higher ranks are created
    // again too.
    let mut seen = HashMap::<Bytes, (usize, u64, u64)>::new();
    for leased in keys {
        let key = &leased.write.key;
        let rank = queues.add(key, leased.write.lease);
        let (latest, floor, highest) = seen.entry(key.slice_ref(parent(key))).or_default();
        if rank > *latest {
            (*latest, *floor) = (rank, *highest);
        }

        // Clients use a lock key's create revision as a fencing token, which must never decrease.
        // So the copy's must also exceed the source's.
        let is_in_order = leased.created > leased.source_created.max(*floor);
        *highest = if is_in_order {
            leased.created.max(*highest)
        } else {
            u64::MAX
        };
        if !is_in_order && leased.created != 0 {
            rounds[0].push(Write::delete(key.clone()));
        }
        if !is_in_order || !leased.is_current {
            rounds.resize_with(rounds.len().max(rank + 1), Vec::new);
            rounds[rank].push(leased.write);
        }
    }
    rounds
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
    /// For each queue, the rank of the first key that the group creates in it.
    ranks: HashMap<Bytes, usize>,
}

/// Combines whole revisions into transactions, because one request per revision could not keep up
/// with concurrent writers. A revision starts a new group if it creates a key that `queues` ranks
/// after one in the current group.
pub(super) fn group(events: &[Event], queues: &mut Queues) -> Vec<Group> {
    let changes: Vec<_> = events
        .iter()
        .filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)))
        .collect();

    // A key that these events also delete needs no order. A longer backlog of short-lived locks
    // therefore takes fewer requests per key.
    let mut surviving = HashMap::new();
    for (kind, kv) in &changes {
        if *kind == EventType::Delete {
            surviving.remove(&kv.key);
            queues.remove(&kv.key);
        } else if kv.lease != 0 && kv.create_revision == kv.mod_revision {
            surviving.insert(&kv.key, kv.create_revision);
        }
    }

    // Add each revision to the current group, or start a new group with it.
    let mut groups = Vec::new();
    let mut group = Group::default();
    for revision in changes.chunk_by(|(_, a), (_, b)| a.mod_revision == b.mod_revision) {
        let kvs = || revision.iter().map(|(_, kv)| kv);
        let created = || kvs().filter(|kv| kv.create_revision == kv.mod_revision);
        let bytes: usize = kvs().map(|kv| kv.key.len() + kv.value.len()).sum();
        let ranks: Vec<_> = created()
            .filter(|kv| surviving.get(&kv.key) == Some(&kv.create_revision))
            .map(|kv| {
                (
                    kv.key.slice_ref(parent(&kv.key)),
                    queues.add(&kv.key, kv.lease),
                )
            })
            .collect();
        let must_follow = |(queue, rank): &(Bytes, usize)| {
            group.ranks.get(queue).is_some_and(|first| first < rank)
        };
        let needs_new_group = group.writes.len() + revision.len() > GROUP_WRITES
            || group.bytes + bytes > REQUEST_BYTES
            || ranks.iter().any(must_follow)
            // A key that is deleted and created again needs a new create revision.
            || created().any(|kv| group.writes.contains_key(&kv.key));
        if needs_new_group {
            groups.push(std::mem::take(&mut group));
        }

        group.bytes += bytes;
        for (queue, rank) in ranks {
            group.ranks.entry(queue).or_insert(rank);
        }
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
    if writes.len() > MAX_ATOMIC_WRITES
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
        Err(Error::Rejected(problem)) if matches!(problem.status, 400 | 413) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Sends deletes of existing keys, in key order, as one range delete. Returns false unless it is
/// known to be applied, for example because other keys lie between them.
pub(super) async fn send_as_range_delete(target: &Client, writes: &[Write]) -> PassResult<bool> {
    let only_deletes = writes.iter().all(|write| write.value.is_none());
    let ([first, .., last], true) = (writes, only_deletes) else {
        return Ok(false);
    };

    // A range delete is correct only if the target has no other keys from `first` to `last`.
    let before_last = Scan::between(first.key.clone(), last.key.clone());
    let is_contiguous = target.count(before_last).await?.keys == writes.len() as u64 - 1;
    let Some(record) = target.get(&first.key).await?.filter(|_| is_contiguous) else {
        return Ok(false);
    };

    // After an error, the caller deletes each key. The range delete could still arrive late, but it
    // is conditional on the first key, so it then has no effect.
    let deleted = target.delete_range_if(&first.key, &last.key, record.revision);
    Ok(deleted.await.unwrap_or(false))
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
        group(events, &mut Queues::default())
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
    fn leased_keys_that_cannot_compete_share_a_group() {
        let events = [
            event("events/a", 1, 1, 7),
            event("events/b", 2, 2, 7),
            event("lock/8", 3, 3, 8),
            event("lock/9", 4, 4, 9),
            event("lock/8", 0, 5, 0),
        ];
        assert_eq!(summarize(&events), [(5, 4, 3)]);
    }

    #[test]
    fn copy_writes_queues_together_and_repairs_their_order() {
        // In the source's order, with the create revisions on the target.
        let keys = [
            ("a/1", 20),
            ("a/2", 10),
            ("a/3", 30),
            ("b/4", 0),
            ("b/5", 0),
            ("c/6", 9),
        ];
        let keys = keys
            .into_iter()
            .zip(1..)
            .map(|((key, created), n)| LeasedKey {
                write: Write::put(&event(key, n, n, n).kv.expect("record")),
                source_created: n.unsigned_abs(),
                created,
                is_current: created != 0,
            });
        let rounds = plan_rounds(keys.collect(), &mut Queues::default());
        let names = rounds.iter().map(|round| {
            Vec::from_iter(round.iter().map(|write| escape::field(&write.key))).join(" ")
        });
        assert_eq!(Vec::from_iter(names), ["a/2 a/3", "b/4", "a/2 b/5", "a/3"]);
    }

    #[test]
    fn a_revision_is_never_split() {
        let mut events = vec![event("a", 1, 1, 0)];
        events.extend((0..300).map(|key| event(&key.to_string(), 0, 2, 0)));
        events.push(event("a", 1, 3, 0));
        assert_eq!(summarize(&events), [(1, 1, 1), (2, 300, -300), (3, 1, 0)]);
    }
}
