//! A queue that divides service equally among its members, by cost. Performs no I/O.
//!
//! This is surplus round robin (Adiseshu et al., "A Reliable and Scalable Striping Protocol",
//! SIGCOMM 1996): a member is served while it has credit, and pays afterwards. An item of any size
//! is thus served in its member's first turn, and new members cannot starve old ones.

use std::collections::{BTreeMap, VecDeque};

/// Credit that a member receives in each round.
const QUANTUM: i64 = 16 << 10;

/// Members with keys `K`, each with its own queue `Q`.
#[derive(Debug)]
pub(super) struct RoundRobin<K, Q> {
    /// The key of each member, starting with the one whose turn it is.
    turns: VecDeque<K>,
    /// The credit and the queue of each member.
    members: BTreeMap<K, (i64, Q)>,
}

impl<K, Q> Default for RoundRobin<K, Q> {
    fn default() -> Self {
        Self {
            turns: VecDeque::new(),
            members: BTreeMap::new(),
        }
    }
}

impl<K: Copy + Ord, Q: Default> RoundRobin<K, Q> {
    /// Returns the number of members. A member stays until it has paid for its last item.
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the queue of a member.
    pub(super) fn get(&self, key: K) -> Option<&Q> {
        self.members.get(&key).map(|(_, queue)| queue)
    }

    /// Returns the queue of a member. A new member joins at the end of the round.
    pub(super) fn join(&mut self, key: K) -> &mut Q {
        let (_, queue) = self.members.entry(key).or_insert_with(|| {
            self.turns.push_back(key);
            (QUANTUM, Q::default())
        });
        queue
    }

    /// Removes the members for which `keep` returns false.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut Q) -> bool) {
        self.members.retain(|_, (_, queue)| keep(queue));
        self.turns.retain(|key| self.members.contains_key(key));
    }

    /// Returns the next item. `take` removes an item from a member's queue, and returns it with
    /// the amount to charge.
    pub(super) fn pop<T>(
        &mut self,
        mut take: impl FnMut(K, &mut Q) -> Option<(usize, T)>,
    ) -> Option<T> {
        loop {
            let key = *self.turns.front()?;
            let (credit, queue) = self.members.get_mut(&key)?;
            if *credit <= 0 {
                *credit += QUANTUM;
                self.turns.rotate_left(1);
            } else if let Some((charge, item)) = take(key, queue) {
                *credit -= charge as i64;
                return Some(item);
            } else {
                self.turns.pop_front();
                self.members.remove(&key);
            }
        }
    }
}
