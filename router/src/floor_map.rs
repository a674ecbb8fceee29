//! An ordered map of byte strings that is asked for the last entry at or before a key, all the time, and seldom grows. Pure.
//!
//! Between two requests a router's caches are taken by sockets and headers, so a search costs the memory that it touches. This one goes over an array
//! of the keys' first eight bytes, as numbers, and looks at whole keys only where those are alike: the *heads* of Graefe and Larson, "B-tree indexes
//! and CPU caches" (2001), there called poor man's normalized keys. A key that comes or goes moves those behind it, 48 bytes each.

use smallvec::SmallVec;

/// The first eight bytes of a key, filled up with zeros. A smaller head means a smaller key; equal ones say nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Head(u64);

impl Head {
    pub(crate) fn of(key: &[u8]) -> Self {
        let short = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
        Self(u64::from_be_bytes(
            key.first_chunk().copied().unwrap_or_else(short),
        ))
    }
}

/// See the module. Invariant: the three are equally long, and in the order of the keys.
#[derive(Clone, Debug)]
pub(crate) struct FloorMap<V> {
    heads: Vec<Head>,
    keys: Vec<SmallVec<[u8; 24]>>,
    values: Vec<V>,
}

impl<V> Default for FloorMap<V> {
    fn default() -> Self {
        Self {
            heads: Vec::new(),
            keys: Vec::new(),
            values: Vec::new(),
        }
    }
}

impl<V> FloorMap<V> {
    /// The value of the last key that is not behind `key`.
    pub(crate) fn at_or_before(&self, key: &[u8]) -> Option<&V> {
        match self.search(key) {
            Ok(at) => self.values.get(at),
            Err(before) => self.values[..before].last(),
        }
    }

    /// The values of the keys before `key`, and of the others.
    pub(crate) fn split_at(&self, key: &[u8]) -> (&[V], &[V]) {
        let (Ok(before) | Err(before)) = self.search(key);
        self.values.split_at(before)
    }

    /// All values, in the order of their keys.
    pub(crate) fn values(&self) -> &[V] {
        &self.values
    }

    /// Gives `key` this value. Nothing is moved if it had one.
    pub(crate) fn insert(&mut self, key: &[u8], value: V) {
        match self.search(key) {
            Ok(at) => self.values[at] = value,
            Err(at) => {
                self.heads.insert(at, Head::of(key));
                self.keys.insert(at, SmallVec::from_slice(key));
                self.values.insert(at, value);
            }
        }
    }

    /// Takes `key` out, if it is there.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Ok(at) = self.search(key) {
            self.heads.remove(at);
            self.keys.remove(at);
            self.values.remove(at);
        }
    }

    /// Where `key` is, or would be.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let head = Head::of(key);
        let first = self.heads.partition_point(|other| *other < head);
        if self.heads.get(first) != Some(&head) {
            return Err(first);
        }
        let alike = self.heads[first..].partition_point(|other| *other == head);
        let found = self.keys[first..][..alike].binary_search_by(|other| other[..].cmp(key));
        found.map(|at| first + at).map_err(|at| first + at)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Keys that end, or begin to differ, on either side of a head's end; many of them in zeros.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let shared = prop::sample::select(vec![0, 6, 8, 30]);
        let rest = prop::collection::vec(prop::sample::select(vec![0, 1, 255]), 0..4);
        (shared, rest).prop_map(|(shared, rest)| [vec![1; shared], rest].concat())
    }

    proptest! {
        #[test]
        fn it_answers_as_a_tree_does(steps in prop::collection::vec((key(), prop::bool::weighted(0.7), key()), 0..100)) {
            let (mut map, mut tree) = (FloorMap::default(), BTreeMap::new());
            for (value, (key, comes, asked)) in steps.into_iter().enumerate() {
                if comes {
                    map.insert(&key, value);
                    tree.insert(key, value);
                } else {
                    map.remove(&key);
                    tree.remove(&key);
                }
                prop_assert!(map.values().iter().eq(tree.values()));
                let floor = tree.range(..=asked.clone()).next_back();
                prop_assert_eq!(map.at_or_before(&asked), floor.map(|(_, value)| value));
                prop_assert_eq!(map.split_at(&asked).0.len(), tree.range(..asked).count());
            }
        }
    }
}
