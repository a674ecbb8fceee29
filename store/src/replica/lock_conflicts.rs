//! Writes that have met the lock of a transaction. They come again and again until it is gone, and need not go through the log each time:
//! that a key is held is known without it.
//!
//! But a write may have been applied before its key was locked. Then its range knows what became of it, and only the log leads to that. Now a
//! router gives a write that was refused another number, unless it may have been applied; and a client's name stays. So what comes again
//! under the same name goes through the log. If it is refused there, too, it need not come back there for as long as the same transaction
//! holds its key: it can't have been applied since.

use std::collections::HashMap;

use holdfast_common::proto::kv::Error;
use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::ids::RangeId;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use crate::fsm::command::Write;
use crate::storage::keys;

/// Most writes that are remembered for certain. Forgotten, one is taken for another that comes for the first time.
const MAX_REMEMBERED: usize = 4_096;

/// See the module: what a store remembers of them, for all of its ranges.
#[derive(Debug, Default)]
pub(crate) struct Meetings(Mutex<Met>);

/// What a range knows a write by: its session and number, or what the client's name for it comes to.
type Name = (RangeId, u128);

/// By whose lock each was refused by the log; none if it was only refused before it.
#[derive(Debug, Default)]
struct Met {
    recent: HashMap<Name, Option<TxnId>>,
    /// Those who came before the recent ones.
    earlier: HashMap<Name, Option<TxnId>>,
}

impl Meetings {
    /// Whether a write that meets a lock of `txn` may be refused at once. Else it has to go through the log.
    pub(crate) fn may_refuse(&self, range: RangeId, write: &Write, txn: TxnId) -> bool {
        let Some(name) = name(range, write) else {
            return true;
        };
        let mut met = self.0.lock();
        let known = met.recent.get(&name).or_else(|| met.earlier.get(&name));
        match known.copied() {
            Some(refused) => refused == Some(txn),
            None => {
                met.note(name, None);
                true
            }
        }
    }

    /// Takes note of why a write was refused that went through the log.
    pub(crate) fn note(&self, range: RangeId, write: &Write, refused: &Error) {
        if let Error::Locked(holder) = refused
            && let Some(name) = name(range, write)
        {
            self.0.lock().note(name, Some(holder.txn));
        }
    }
}

impl Met {
    fn note(&mut self, name: Name, refused: Option<TxnId>) {
        if self.recent.len() >= MAX_REMEMBERED {
            self.earlier = std::mem::take(&mut self.recent);
        }
        self.recent.insert(name, refused);
    }
}

/// None if the range does not remember what becomes of it.
fn name(range: RangeId, write: &Write) -> Option<Name> {
    let name = match &write.once {
        Some(once) => xxh3_128(&keys::token(write.key.as_bytes(), &once.token)),
        None if write.session.is_some() => u128::from(write.session.0) << 64 | u128::from(write.sequence),
        None => return None,
    };
    Some((range, name))
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::{Condition, Mutation, Once};
    use holdfast_common::proto::txn::Holder;
    use holdfast_common::types::ids::SessionId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    const RANGE: RangeId = RangeId(1);

    fn txn(begun: u64) -> TxnId {
        TxnId {
            begun: Revision(begun),
            router: 1,
        }
    }

    fn write(session: u64, sequence: u64, token: Option<&'static str>) -> Write {
        Write {
            session: SessionId(session),
            sequence,
            finished_below: 0,
            key: Key::new("k").unwrap(),
            condition: Condition::None,
            mutation: Mutation::Delete,
            once: token.map(|token| Once {
                token: token.into(),
                window_ms: 1,
                done: 0,
            }),
        }
    }

    fn locked(begun: u64) -> Error {
        Error::Locked(Box::new(Holder {
            key: Key::new("k").unwrap(),
            txn: txn(begun),
            anchor: Key::new("a").unwrap(),
        }))
    }

    /// For each of some writes of the same key, which come one after the other.
    fn refused(meetings: &Meetings, begun: u64, writes: &[Write]) -> Vec<bool> {
        let may_refuse = |write| meetings.may_refuse(RANGE, write, txn(begun));
        writes.iter().map(may_refuse).collect()
    }

    #[test]
    fn who_comes_again_under_the_same_name_goes_through_the_log_once_for_each_transaction() {
        for again in [
            [write(1, 7, None), write(1, 7, None)],
            [write(1, 7, Some("t")), write(2, 9, Some("t"))],
        ] {
            let meetings = Meetings::default();
            assert_eq!(refused(&meetings, 5, &again), [true, false]);
            meetings.note(RANGE, &again[1], &locked(5));
            assert_eq!(refused(&meetings, 5, &again), [true, true]);
            assert_eq!(refused(&meetings, 6, &again), [false, false]);
            meetings.note(RANGE, &again[1], &locked(6));
            assert_eq!(refused(&meetings, 6, &again), [true, true]);
        }
    }

    #[test]
    fn others_need_not_go_there() {
        let others = [
            write(1, 7, None),
            write(1, 8, None),
            write(2, 7, None),
            write(1, 7, Some("t")),
            write(1, 7, Some("u")),
            // Nobody remembers what became of these.
            write(0, 0, None),
            write(0, 0, None),
        ];
        assert_eq!(refused(&Meetings::default(), 5, &others), [true; 7]);
    }

    #[test]
    fn the_last_ones_are_remembered_and_no_more_than_there_is_room_for() {
        let meetings = Meetings::default();
        let all: Vec<_> = (0..10 * MAX_REMEMBERED as u64)
            .map(|sequence| write(1, sequence, None))
            .collect();
        assert!(!refused(&meetings, 5, &all).contains(&false));
        let met = meetings.0.lock();
        assert!(met.recent.len() + met.earlier.len() <= 2 * MAX_REMEMBERED);
        drop(met);
        let last = &all[all.len() - MAX_REMEMBERED..];
        assert!(!refused(&meetings, 5, last).contains(&true));
    }
}
