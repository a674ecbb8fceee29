//! A map for keys that come and go mostly in their order.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::mem;

/// Room for so many values is kept, though nothing needs it.
const SPARE: usize = 32;

/// Values by ascending keys, next to each other in memory. Most come behind all others, are asked for there, and go from the front: none of
/// that takes a search. What comes or goes in between moves the values on its shorter side.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Ordered<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for Ordered<K, V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: Copy + Ord, V> Ordered<K, V> {
    /// How many values there are.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// All of them, in the order of their keys.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (K, &V)> {
        self.0.iter().map(|(key, value)| (*key, value))
    }

    /// All of them, to be changed, in the order of their keys.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (K, &mut V)> {
        self.0.iter_mut().map(|(key, value)| (*key, value))
    }

    /// Whether the key has a value.
    pub(super) fn contains(&self, key: K) -> bool {
        self.place(key).is_ok()
    }

    /// The key's value.
    pub(super) fn get(&self, key: K) -> Option<&V> {
        let at = self.place(key).ok()?;
        Some(&self.0[at].1)
    }

    /// The key's value, to be changed.
    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let at = self.place(key).ok()?;
        Some(&mut self.0[at].1)
    }

    /// The key's value, to be changed; a new one if it has none.
    pub(super) fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        let at = match self.place(key) {
            Ok(at) => at,
            Err(at) => {
                self.0.insert(at, (key, new()));
                at
            }
        };
        &mut self.0[at].1
    }

    /// Gives the key a value, and returns the one that it had.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.place(key) {
            Ok(at) => Some(mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                self.0.insert(at, (key, value));
                None
            }
        }
    }

    /// Takes in many at once, whose keys have no value yet: wherever they belong, the others move once.
    pub(super) fn append(&mut self, new: Vec<(K, V)>) {
        self.0.extend(new);
        self.0.make_contiguous().sort_by_key(|(key, _)| *key);
    }

    /// Takes the key's value out.
    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let at = self.place(key).ok()?;
        let (_, value) = self.0.remove(at)?;
        self.settle();
        Some(value)
    }

    /// Takes the first value out, if it is to go.
    pub(super) fn pop_first_if(&mut self, goes: impl FnOnce(K, &V) -> bool) -> Option<V> {
        let (key, value) = self.0.front()?;
        if !goes(*key, value) {
            return None;
        }
        let (_, value) = self.0.pop_front()?;
        self.settle();
        Some(value)
    }

    /// Lets go of all values but those that are to stay.
    pub(super) fn retain(&mut self, stays: impl Fn(&V) -> bool) {
        self.0.retain(|(_, value)| stays(value));
        self.settle();
    }

    /// Where the key is, or belongs.
    fn place(&self, key: K) -> Result<usize, usize> {
        let Some((last, _)) = self.0.back() else {
            return Err(0);
        };
        match key.cmp(last) {
            Ordering::Greater => Err(self.0.len()),
            Ordering::Equal => Ok(self.0.len() - 1),
            Ordering::Less if self.0[0].0 == key => Ok(0),
            Ordering::Less => self.0.binary_search_by_key(&key, |(key, _)| *key),
        }
    }

    /// Something has gone. Once it is empty it begins again where it lies, in memory that a cache may have. What a burst took is given back: a
    /// store has thousands of these.
    fn settle(&mut self) {
        if self.0.is_empty() {
            self.0.clear();
        }
        let enough = 2 * self.0.len();
        if self.0.capacity() > SPARE.max(2 * enough) {
            self.0.shrink_to(enough);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_is_a_map(steps in prop::collection::vec((0u8..7, 0u8..40), 0..200)) {
            let (mut ordered, mut map) = (Ordered::default(), BTreeMap::new());
            for (at, (step, key)) in steps.into_iter().enumerate() {
                match step {
                    0 | 1 => prop_assert_eq!(ordered.insert(key, at), map.insert(key, at)),
                    2 => {
                        let value = *ordered.get_or_insert_with(key, || at);
                        prop_assert_eq!(value, *map.entry(key).or_insert(at));
                    }
                    3 => prop_assert_eq!(ordered.remove(key), map.remove(&key)),
                    4 => {
                        let first = map.first_entry().filter(|first| *first.key() < key);
                        let first = first.map(|first| first.remove());
                        prop_assert_eq!(ordered.pop_first_if(|first, _| first < key), first);
                    }
                    5 => {
                        ordered.retain(|at| at % 3 > 0);
                        map.retain(|_, at| *at % 3 > 0);
                    }
                    _ => {
                        let new = (key..key + 5).filter(|key| !map.contains_key(key));
                        let new: Vec<_> = new.map(|key| (key, at)).collect();
                        map.extend(new.clone());
                        ordered.append(new);
                    }
                }
                prop_assert_eq!(ordered.get(key), map.get(&key));
                prop_assert!(ordered.iter().eq(map.iter().map(|(key, at)| (*key, at))));
            }
        }
    }

    #[test]
    fn a_burst_leaves_no_room_behind() {
        let mut ordered = Ordered::default();
        for key in 0..10_000 {
            ordered.insert(key, key);
        }
        while ordered.pop_first_if(|key, _| key < 9_990).is_some() {}
        assert_eq!(ordered.len(), 10);
        assert!(ordered.0.capacity() < 100, "{}", ordered.0.capacity());
    }
}
