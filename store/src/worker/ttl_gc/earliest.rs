//! When the first of a range's records expires.

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_common::proto::kv::{Act, Mutation};

use crate::fsm::command::{Command, Write};

/// It has to be looked for: some may have expired long ago.
pub(crate) const UNKNOWN: u64 = 0;

/// No record does.
pub(super) const NEVER: u64 = u64::MAX;

/// When the first of a range's records expires, as far as this replica knows: milliseconds since the Unix epoch, and never too late.
/// Kept in memory alone, so a replica that was just started, or got a snapshot, does not know.
#[derive(Debug, Default)]
pub(crate) struct FirstExpiry(AtomicU64);

impl FirstExpiry {
    /// See the type; or [`UNKNOWN`], or [`NEVER`].
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// A record may expire then. To be called when its row is visible: whoever begins to look either finds the row, or this.
    pub(crate) fn note(&self, at_ms: u64) {
        self.0.fetch_min(at_ms, Ordering::AcqRel);
    }

    /// Begins anew. To be called before the view is asked for in which it is looked for.
    pub(crate) fn forget(&self) {
        self.0.swap(NEVER, Ordering::AcqRel);
    }
}

/// The shortest time to live that a command may give a record, milliseconds; none if it gives none.
pub(crate) fn shortest_ttl(command: &Command) -> Option<u64> {
    match command {
        Command::Writes { writes, .. } => writes.iter().filter_map(ttl).min(),
        _ => None,
    }
}

fn ttl(write: &Write) -> Option<u64> {
    let limited = |ttl_ms: u64| (ttl_ms > 0).then_some(ttl_ms);
    match &write.mutation {
        Mutation::Put { ttl_ms, .. } => limited(*ttl_ms),
        Mutation::Delete | Mutation::Step(_) => None,
        Mutation::Txn(txn) => {
            let put = txn.actions().filter_map(|action| match &action.act {
                Act::Put { ttl_ms, .. } => limited(*ttl_ms),
                Act::Delete | Act::Get => None,
            });
            put.min()
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::kv::{Action, Condition, Txn};
    use holdfast_common::types::ids::SessionId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn key() -> Key {
        Key::new("k").unwrap()
    }

    fn writes(mutations: Vec<Mutation>) -> Command {
        let write = |mutation| Write {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            key: key(),
            condition: Condition::None,
            mutation,
            once: None,
        };
        Command::Writes {
            stamp: Revision::ZERO,
            writes: mutations.into_iter().map(write).collect(),
        }
    }

    fn put(ttl_ms: u64) -> Mutation {
        Mutation::Put {
            value: Bytes::new(),
            ttl_ms,
        }
    }

    fn txn(ttl_ms: u64) -> Mutation {
        let act = Act::Put {
            value: Bytes::new(),
            ttl_ms,
        };
        Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: Vec::new(),
            otherwise: vec![Action { key: key(), act }],
        }))
    }

    #[test]
    fn the_shortest_time_to_live_counts_and_none_does_not() {
        assert_eq!(shortest_ttl(&Command::Check { check: 1 }), None);
        assert_eq!(
            shortest_ttl(&writes(vec![put(0), Mutation::Delete, txn(0)])),
            None
        );
        assert_eq!(shortest_ttl(&writes(vec![put(9), put(0), put(7)])), Some(7));
        assert_eq!(shortest_ttl(&writes(vec![put(9), txn(5)])), Some(5));
    }

    #[test]
    fn the_first_is_unknown_until_it_was_looked_for() {
        let first = FirstExpiry::default();
        first.note(70);
        assert_eq!(first.get(), UNKNOWN);
        first.forget();
        assert_eq!(first.get(), NEVER);
        first.note(90);
        first.note(70);
        first.note(80);
        assert_eq!(first.get(), 70);
        first.note(UNKNOWN);
        assert_eq!(first.get(), UNKNOWN);
    }
}
