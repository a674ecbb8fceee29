//! The state machine's part of [TTL GC](crate::worker::ttl_gc): tracks the earliest expiry time
//! among a range's records and recognizes TTL GC entries.

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_common::proto::kv::{ActionKind, Condition, Mutation};
use holdfast_common::types::ids::SessionId;

use super::command::{Command, Write};

/// A scan is needed: records may have expired long ago.
pub(crate) const UNKNOWN: u64 = 0;

/// No record expires.
pub(crate) const NEVER: u64 = u64::MAX;

/// Lower bound for the earliest expiry among a range's records, in milliseconds since the Unix
/// epoch. It is kept only in memory, so it is unknown after a restart or a Raft snapshot.
#[derive(Debug, Default)]
pub(crate) struct EarliestExpiry(AtomicU64);

impl EarliestExpiry {
    /// Returns the lower bound, [`UNKNOWN`] or [`NEVER`].
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Records that a record may expire at `at_ms`. Call this after the row is visible, so that a
    /// concurrent scan either finds the row or keeps this update.
    pub(crate) fn record(&self, at_ms: u64) {
        self.0.fetch_min(at_ms, Ordering::AcqRel);
    }

    /// Clears the bound for a new scan. Call this before requesting the scan's engine snapshot.
    pub(crate) fn reset(&self) {
        self.0.swap(NEVER, Ordering::AcqRel);
    }
}

/// Returns the shortest TTL that a command may set, in milliseconds, or `None` if it sets none.
pub(crate) fn shortest_ttl(command: &Command) -> Option<u64> {
    match command {
        Command::Writes { writes, .. } => writes.iter().filter_map(ttl).min(),
        _ => None,
    }
}

fn ttl(write: &Write) -> Option<u64> {
    let nonzero = |ttl_ms: u64| (ttl_ms > 0).then_some(ttl_ms);
    match &write.mutation {
        Mutation::Put { ttl_ms, .. } => nonzero(*ttl_ms),
        Mutation::Delete | Mutation::Step(_) => None,
        Mutation::Txn(txn) => {
            let put = txn.actions().filter_map(|action| match &action.kind {
                ActionKind::Put { ttl_ms, .. } => nonzero(*ttl_ms),
                ActionKind::Delete | ActionKind::Get => None,
            });
            put.min()
        }
    }
}

/// Returns true if a command looks like a TTL GC entry. An ordinary command is ruled out by its
/// first write.
pub(crate) fn is_ttl_gc_command(command: &Command) -> bool {
    let Command::Writes { writes, .. } = command else {
        return false;
    };
    let is_gc_delete = |write: &Write| {
        write.session == SessionId::NONE
            && write.condition == Condition::Absent
            && write.mutation == Mutation::Delete
    };
    !writes.is_empty() && writes.iter().all(is_gc_delete)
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
            idempotency_key: None,
        };
        Command::Writes {
            timestamp: Revision::ZERO,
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
        let act = ActionKind::Put {
            value: Bytes::new(),
            ttl_ms,
        };
        Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: Vec::new(),
            otherwise: vec![Action {
                key: key(),
                kind: act,
            }],
        }))
    }

    #[test]
    fn shortest_ttl_ignores_writes_without_a_ttl() {
        assert_eq!(
            shortest_ttl(&Command::ConsistencyCheck { check_id: 1 }),
            None
        );
        assert_eq!(
            shortest_ttl(&writes(vec![put(0), Mutation::Delete, txn(0)])),
            None
        );
        assert_eq!(shortest_ttl(&writes(vec![put(9), put(0), put(7)])), Some(7));
        assert_eq!(shortest_ttl(&writes(vec![put(9), txn(5)])), Some(5));
    }

    #[test]
    fn earliest_expiry_is_unknown_until_scanned() {
        let earliest = EarliestExpiry::default();
        earliest.record(70);
        assert_eq!(earliest.get(), UNKNOWN);
        earliest.reset();
        assert_eq!(earliest.get(), NEVER);
        earliest.record(90);
        earliest.record(70);
        earliest.record(80);
        assert_eq!(earliest.get(), 70);
        earliest.record(UNKNOWN);
        assert_eq!(earliest.get(), UNKNOWN);
    }
}
