//! Decides which leased keys must keep their creation order.
//!
//! etcd's locks and elections form a *queue* of leased keys, ordered by create revision. A copy
//! gets a new create revision, and a wrong or equal one would give a lock two holders. Keeping two
//! keys in order takes two consecutive requests, which is too slow for all leased keys. The import
//! therefore orders only keys that can compete:
//!
//! * They have the same parent, which is the key up to its last `/`, and different leases.
//! * They are named after their lease, as in etcd's recipes, or there are at most
//!   [`MAX_CUSTOM_QUEUE`] of them. More are taken to be a registry.
//!
//! Each key gets a *rank* within its queue. Keys with the same rank may be written together, and a
//! higher rank must be written later.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;

/// Number of keys per parent that keep their order whatever their names are.
const MAX_CUSTOM_QUEUE: usize = 256;

/// The possible lock queues, by parent.
#[derive(Default)]
pub(super) struct Queues(HashMap<Bytes, Queue>);

#[derive(Default)]
struct Queue {
    /// The existing keys that keep their order.
    ordered: BTreeSet<Bytes>,
    /// The rank of the newest key.
    rank: usize,
    /// The lease of the keys with that rank, or `None` if their order does not matter.
    owner: Option<i64>,
}

impl Queues {
    /// Adds the newest leased key and returns its rank. The key must be created after those with
    /// the same [`parent`] and a lower rank.
    pub(super) fn add(&mut self, key: &[u8], lease: i64) -> usize {
        let queue = self.0.entry(Bytes::copy_from_slice(parent(key)));
        let queue = queue.or_default();
        let is_ordered = queue.ordered.len() < MAX_CUSTOM_QUEUE
            || key.ends_with(format!("/{lease:x}").as_bytes());
        if is_ordered {
            queue.ordered.insert(Bytes::copy_from_slice(key));
        }

        let owner = is_ordered.then_some(lease);
        queue.rank += usize::from(owner != queue.owner);
        queue.owner = owner;
        queue.rank
    }

    /// Records the deletion of any key.
    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some(queue) = self.0.get_mut(parent(key))
            && queue.ordered.remove(key)
            && queue.ordered.is_empty()
        {
            self.0.remove(parent(key));
        }
    }
}

/// Returns the prefix that a key shares with its competitors.
pub(super) fn parent(key: &[u8]) -> &[u8] {
    let parent = &key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
    // etcd's read-write lock has one queue under two prefixes.
    let lock = parent.strip_suffix(b"/read");
    lock.or(parent.strip_suffix(b"/write")).unwrap_or(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_possible_competitors_get_different_ranks() {
        let last_rank = |key: fn(i64) -> String, lease: fn(i64) -> i64| {
            let mut queues = Queues::default();
            let ranks = (1..=1_000).map(|n| queues.add(key(n).as_bytes(), lease(n)));
            ranks.max().expect("ranks")
        };
        assert_eq!(last_rank(|n| format!("lock/{n:x}"), |n| n), 1_000);
        assert_eq!(last_rank(|n| format!("nodes/n{n}"), |n| n), 257);
        assert_eq!(last_rank(|n| format!("nodes/{n}/address"), |n| n), 1);
        assert_eq!(last_rank(|n| format!("events/e{n}"), |_| 7), 2);
    }

    #[test]
    fn a_short_queue_stays_ordered_as_its_keys_are_replaced() {
        let key = |n: usize| format!("lock/{}/n{n}", ["read", "write"][n % 2]);
        let mut queues = Queues::default();
        for n in 1..=1_000 {
            assert_eq!(queues.add(key(n).as_bytes(), n as i64), n);
            queues.remove(key(n - 1).as_bytes());
        }
        queues.remove(key(1_000).as_bytes());
        assert!(queues.0.is_empty());
    }
}
