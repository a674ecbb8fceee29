//! The locks of a range: which of its keys transactions hold, and who has to wait for that. The log changes them; requests that go around
//! it see them as of the last entry that may be known ([`crate::fsm::applied_state`]). Pure.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use holdfast_common::proto::kv::{self, Condition, Mutation, Txn};
use holdfast_common::proto::txn::{Holder, TxnId, TxnStep};
use holdfast_common::types::key::{Key, Span};

use crate::fsm::command::Write;

/// Most locks of a piece.
const PIECE_LOCKS: usize = 128;

/// A key that is held for a transaction: nobody else writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The transaction.
    pub txn: TxnId,
    /// Its smallest key: the range that has it decides.
    pub anchor: Key,
    /// Readers have to wait, too.
    pub hides: bool,
}

impl Lock {
    /// What somebody else who asks for the key is told.
    pub fn met(&self, key: &Key) -> kv::Error {
        kv::Error::Locked(self.holder(key))
    }

    /// Who holds the key.
    pub(crate) fn holder(&self, key: &Key) -> Box<Holder> {
        Box::new(Holder {
            key: key.clone(),
            txn: self.txn,
            anchor: self.anchor.clone(),
        })
    }
}

/// Locks by their keys. A clone costs next to nothing and stays as it is: it is whoever changes locks that copies them first, once for each
/// entry that does, and only the pieces that they are in. There may be tens of thousands.
#[derive(Clone, Debug, Default)]
pub struct Locks(Arc<Vec<Piece>>);

/// Locks whose keys are next to each other, at least one. Pieces lie in the order of their keys.
type Piece = Arc<BTreeMap<Key, Lock>>;

impl PartialEq for Locks {
    /// How they lie in pieces depends on how they came.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Locks {}

impl Locks {
    /// The lock on a key, if there is one.
    pub fn on(&self, key: &[u8]) -> Option<&Lock> {
        self.0.get(self.place(key))?.get(key)
    }

    /// Whether no key is locked.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All of them, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Lock)> {
        self.0.iter().flat_map(|piece| piece.iter())
    }

    /// Whether one of the two is a clone of the other, and neither was changed since: no lock has come or gone in between.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The first key of `span` that readers must not see, if they come from its start; or from its end.
    pub fn first_hidden(&self, span: &Span, reverse: bool) -> Option<(&Key, &Lock)> {
        let mut hidden = self.hidden(span);
        if reverse {
            hidden.next_back()
        } else {
            hidden.next()
        }
    }

    /// The keys of `span` that readers must not see.
    pub fn hidden(&self, span: &Span) -> impl DoubleEndedIterator<Item = (&Key, &Lock)> {
        let (end, count) = match span.end() {
            end if end.is_empty() => (Bound::Unbounded, self.0.len()),
            end => (Bound::Excluded(&end[..]), self.place(end) + 1),
        };
        let bounds = (Bound::Included(&span.start()[..]), end);
        let pieces = self.0.iter().take(count).skip(self.place(span.start()));
        let within = pieces.flat_map(move |piece| piece.range::<[u8], _>(bounds));
        within.filter(|(_, lock)| lock.hides)
    }

    /// Whether a write need not wait for any of its keys.
    ///
    /// # Errors
    /// A transaction holds one of them.
    pub fn admit(&self, write: &Write) -> Result<(), kv::Error> {
        match (&write.condition, &write.mutation) {
            // It comes for the lock itself.
            (Condition::Locked(_), _) => Ok(()),
            (_, Mutation::Put { .. } | Mutation::Delete) => self.admit_all([&write.key]),
            (condition, Mutation::Txn(txn)) => self.admit_txn(condition, txn),
            (_, Mutation::Step(TxnStep::Lock(lock))) => self.admit_all(lock.keys()),
            (_, Mutation::Step(TxnStep::Keep | TxnStep::Decide(_) | TxnStep::Forget(_))) => Ok(()),
        }
    }

    /// Whether all of these keys are free.
    ///
    /// # Errors
    /// A transaction holds one of them.
    pub(crate) fn admit_all<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Result<(), kv::Error> {
        let mut met = keys
            .into_iter()
            .filter_map(|key| Some(self.on(key.as_ref())?.met(key)));
        met.next().map_or(Ok(()), Err)
    }

    /// Whether a transaction may read and write its keys here, those that its condition does not defer. One that writes a key waits for
    /// everybody who holds it; one that only reads it, for those who may write it.
    ///
    /// # Errors
    /// A transaction holds one of them.
    pub(crate) fn admit_txn(&self, condition: &Condition, txn: &Txn) -> Result<(), kv::Error> {
        let tested = txn.conditions.iter().map(|(key, _)| (key, false));
        let acted_on = txn.actions().map(|action| (&action.key, action.act.writes()));
        for (key, writes) in tested.chain(acted_on) {
            if let Some(lock) = self.on(key.as_ref())
                && (writes || lock.hides)
                && !condition.defers(key)
            {
                return Err(lock.met(key));
            }
        }
        Ok(())
    }

    /// The first lock at or behind a key, else the first of all.
    pub(super) fn near(&self, key: &Key) -> Option<(&Key, &Lock)> {
        let pieces = self.0.iter().skip(self.place(key.as_bytes()));
        let mut behind = pieces.flat_map(|piece| piece.range::<Key, _>(key..));
        behind.next().or_else(|| self.iter().next())
    }

    pub(super) fn insert(&mut self, key: Key, lock: Lock) {
        let place = self.place(key.as_bytes());
        let pieces = Arc::make_mut(&mut self.0);
        let Some(piece) = pieces.get_mut(place) else {
            pieces.push(Arc::new(BTreeMap::from([(key, lock)])));
            return;
        };
        let piece = Arc::make_mut(piece);
        piece.insert(key, lock);
        if piece.len() > PIECE_LOCKS
            && let Some(middle) = piece.keys().nth(PIECE_LOCKS / 2).cloned()
        {
            let behind = piece.split_off(&middle);
            pieces.insert(place + 1, Arc::new(behind));
        }
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Lock> {
        let place = self.place(key.as_bytes());
        let pieces = Arc::make_mut(&mut self.0);
        let piece = Arc::make_mut(pieces.get_mut(place)?);
        let lock = piece.remove(key);
        if piece.is_empty() {
            pieces.remove(place);
        }
        lock
    }

    /// Takes out the locks from a key on.
    pub(super) fn split_off(&mut self, at: &Key) -> Self {
        let (whole, mut right) = (std::mem::take(self), Self::default());
        for (key, lock) in whole.iter() {
            let part = if key < at { &mut *self } else { &mut right };
            part.insert(key.clone(), lock.clone());
        }
        right
    }

    /// Takes over those of other keys.
    pub(super) fn absorb(&mut self, other: &Self) {
        for (key, lock) in other.iter() {
            self.insert(key.clone(), lock.clone());
        }
    }

    /// Where the piece is that has a key, if any has.
    fn place(&self, key: &[u8]) -> usize {
        let begins_by = |piece: &Piece| {
            let first = piece.keys().next();
            first.is_some_and(|first| first.as_bytes()[..] <= *key)
        };
        self.0.partition_point(begins_by).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::revision::Revision;
    use proptest::prelude::*;

    use super::*;

    fn key(number: u16) -> Key {
        Key::new(format!("{number:05}")).unwrap()
    }

    fn lock(hides: bool) -> Lock {
        Lock {
            txn: TxnId {
                begun: Revision(1),
                router: 1,
            },
            anchor: key(0),
            hides,
        }
    }

    proptest! {
        #[test]
        fn all_pieces_are_as_one(
            changes in prop::collection::vec((0u16..900, any::<bool>()), 0..3_000),
            (at, length) in (0u16..900, 1u16..900),
        ) {
            let (mut locks, mut all) = (Locks::default(), BTreeMap::new());
            for (number, hides) in changes {
                // Who holds a key lets it go.
                let held = all.remove(&key(number));
                prop_assert_eq!(locks.remove(&key(number)), held.clone());
                if held.is_none() {
                    all.insert(key(number), lock(hides));
                    locks.insert(key(number), lock(hides));
                }
            }
            prop_assert!(locks.iter().eq(&all));
            prop_assert_eq!(locks.on(key(at).as_ref()), all.get(&key(at)));
            let near = all.range(key(at)..).next().or_else(|| all.first_key_value());
            prop_assert_eq!(locks.near(&key(at)), near);
            let span = Span::new(key(at), key(at + length)).unwrap();
            let mut hidden = all.range(key(at)..key(at + length)).filter(|(_, lock)| lock.hides);
            prop_assert_eq!(locks.first_hidden(&span, true), hidden.clone().next_back());
            prop_assert_eq!(locks.first_hidden(&span, false), hidden.next());

            let mut left = locks.clone();
            let right = left.split_off(&key(at));
            prop_assert!(left.iter().eq(all.range(..key(at))) && right.iter().eq(all.range(key(at)..)));
            left.absorb(&right);
            prop_assert_eq!(left, locks);
        }
    }

    /// Each entry that locked a key, or let one go, copied all locks of its range.
    #[test]
    fn a_change_copies_few_locks() {
        let mut locks = Locks::default();
        (0..10_000).for_each(|number| locks.insert(key(number), lock(true)));
        let before = locks.clone();
        locks.remove(&key(5_000));
        let is_kept = |piece: &&Piece| before.0.iter().any(|old| Arc::ptr_eq(old, piece));
        let copied = locks.0.iter().filter(|piece| !is_kept(piece));
        assert_eq!(
            copied.map(|piece| piece.len()).sum::<usize>(),
            PIECE_LOCKS / 2 - 1
        );
    }
}
