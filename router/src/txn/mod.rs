//! Transactions, over however many ranges hold their keys (`docs/internals/transactions.md`).
//!
//! Where one range has them all, a transaction is a write like any other. Else the range of the smallest key, the **anchor**, decides. What
//! lies in other ranges is locked before, and written after that, key by key.
//!
//! * `attempt` does all this once, under one id; `across` begins anew where it came to nothing. They decide by pure functions.
//! * `order` says which ranges are asked for locks at the same time, and what follows from their answers. Pure.
//! * `steps` are the requests that it takes.
//! * `finish` writes and lets go of locked keys.
//! * `abandoned` deals with locks that others have left behind.
//! * `clock` gives the ids. Pure.

mod attempt;
mod clock;
mod coordinator;
mod lock_order;
mod lock_resolver;
mod requests;
mod secondaries;

use std::collections::BTreeMap;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Act, Committed, Condition, Once, Record, Txn};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use tokio_util::sync::CancellationToken;

pub(crate) use self::lock_resolver::{Transactions, meet, see_to};
use crate::dispatch::retry::{Code, Failure};
use crate::dispatch::sender::{Failed, Sender};

/// What became of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Done {
    /// Whether the conditions held, and so which branch was taken.
    pub held: bool,
    /// The largest that it has given or seen; none if not all of them are known.
    pub revision: Option<Revision>,
    /// One for each action of the branch taken.
    pub results: Vec<Told>,
}

/// What became of an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Told {
    /// The record has this revision, if that is known.
    Written(Option<Revision>),
    /// There is no record any more.
    Removed,
    /// What was read.
    Found(Option<Record>),
}

/// Takes room for so many bytes of what was read, in all; false if there is none. Dropped, it gives the room back.
type HasRoom = Box<dyn FnMut(usize) -> bool + Send>;

/// Carries out a transaction that names at least one key. `room` is kept until nothing of it is left to do, also when nobody waits any more;
/// `has_room` takes some for what it has read and holds while it waits for other ranges.
///
/// # Errors
/// As with any write: nothing was applied, unless the code is [`Code::OutcomeUnknown`].
pub(crate) async fn carry_out(
    sender: &Sender,
    txn: Txn,
    once: Option<Once>,
    deadline: Instant,
    room: impl Send + 'static,
    has_room: impl FnMut(usize) -> bool + Send + 'static,
) -> Result<Done, Failed> {
    let Some(job) = Job::new(txn, once, deadline) else {
        return Err(Failed::new(Code::Internal, Failure::Invalid));
    };
    let last = job.keys.last().unwrap_or(&job.anchor);
    if sender.lie_together(job.anchor.as_bytes(), last.as_bytes())
        && let Some(done) = at_once(sender, &job).await?
    {
        return Ok(done);
    }
    coordinator::carry_out(sender, job, room, Box::new(has_room)).await
}

/// Carries it out if one range has all keys. Under a client's name this also tells what became of it before, over however many ranges that
/// was. None if it did neither.
async fn at_once(sender: &Sender, job: &Job) -> Result<Option<Done>, Failed> {
    match requests::commit(sender, job, Condition::None).await {
        Ok(committed) => {
            let done = Done::new(&job.txn, &Condition::None, committed, Elsewhere::default());
            Ok(Some(done))
        }
        Err(failed) if failed.code == Code::CrossRange => Ok(None),
        Err(failed) => Err(failed),
    }
}

/// What is to be carried out.
struct Job {
    txn: Txn,
    /// The client's name for it.
    once: Option<Once>,
    /// Every key once, ascending.
    keys: Vec<Key>,
    /// The first of them.
    anchor: Key,
    deadline: Instant,
    /// Cancelled when nobody waits for it any more.
    client_gone: CancellationToken,
}

impl Job {
    fn new(txn: Txn, once: Option<Once>, deadline: Instant) -> Option<Self> {
        let mut keys: Vec<Key> = txn.keys().cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        let anchor = keys.first()?.clone();
        Some(Self {
            txn,
            once,
            keys,
            anchor,
            deadline,
            client_gone: CancellationToken::new(),
        })
    }
}

/// What is known of a transaction's keys in other ranges than its anchor's.
#[derive(Debug, Default)]
struct Elsewhere {
    /// What either branch reads.
    reads: BTreeMap<Key, Option<Record>>,
    /// Which revision was given with each key that was written; zero where there was nothing to remove.
    given: BTreeMap<Key, Revision>,
}

impl Done {
    /// Puts together what the anchor's range says and what is known from `elsewhere`: of the keys that `condition` defers.
    fn new(txn: &Txn, condition: &Condition, committed: Committed, mut elsewhere: Elsewhere) -> Self {
        let Committed {
            held,
            revision,
            reads,
        } = committed;
        // Of what was carried out before over several ranges, no revision is remembered.
        let own = Some(revision).filter(|revision| *revision != Revision::ZERO);
        let (mut reads, mut largest) = (reads.into_iter(), own);
        let mut results = Vec::with_capacity(txn.branch(held).len());
        for action in txn.branch(held) {
            let is_own = !condition.defers(&action.key);
            let given = if is_own {
                own
            } else {
                elsewhere.given.get(&action.key).copied()
            };
            let (told, seen) = match &action.act {
                Act::Put { .. } => (Told::Written(given), given),
                Act::Delete => (Told::Removed, given),
                Act::Get => {
                    let record = if is_own {
                        reads.next().flatten()
                    } else {
                        elsewhere.reads.remove(&action.key).flatten()
                    };
                    let seen = record.as_ref().map_or(Revision::ZERO, |record| record.revision);
                    (Told::Found(record), Some(seen))
                }
            };
            largest = largest.zip(seen).map(|(largest, seen)| largest.max(seen));
            results.push(told);
        }
        Self {
            held,
            revision: largest,
            results,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::kv::Action;
    use holdfast_common::proto::txn::{Prepared, TxnId};

    use super::*;

    fn key(name: &'static str) -> Key {
        Key::new(name).expect("a key")
    }

    fn record(revision: u64) -> Record {
        Record {
            revision: Revision(revision),
            expires_ms: 0,
            value: Bytes::new(),
        }
    }

    /// Reads, writes and removes a key here, and one from "m" on.
    fn txn() -> Txn {
        let put = Act::Put {
            value: Bytes::new(),
            ttl_ms: 0,
        };
        let acts = [
            ("a", Act::Get),
            ("z", Act::Get),
            ("b", put.clone()),
            ("y", put),
            ("c", Act::Delete),
            ("x", Act::Delete),
        ];
        let action = |(name, act)| Action { key: key(name), act };
        Txn {
            conditions: Vec::new(),
            then: acts.into_iter().map(action).collect(),
            otherwise: Vec::new(),
        }
    }

    fn done(given: &[(&'static str, u64)]) -> Done {
        let condition = Condition::Prepared(Box::new(Prepared {
            txn: TxnId {
                begun: Revision(1),
                router: 1,
            },
            from: key("m"),
            held: true,
        }));
        let committed = Committed {
            held: true,
            revision: Revision(20),
            reads: vec![Some(record(10))],
        };
        let elsewhere = Elsewhere {
            reads: BTreeMap::from([(key("z"), Some(record(40)))]),
            given: given
                .iter()
                .map(|(name, revision)| (key(name), Revision(*revision)))
                .collect(),
        };
        Done::new(&txn(), &condition, committed, elsewhere)
    }

    #[test]
    fn what_ranges_tell_is_put_together_in_the_order_of_the_branch() {
        let expected = |written| {
            vec![
                Told::Found(Some(record(10))),
                Told::Found(Some(record(40))),
                Told::Written(Some(Revision(20))),
                Told::Written(written),
                Told::Removed,
                Told::Removed,
            ]
        };
        let all = done(&[("x", 0), ("y", 30)]);
        assert_eq!(all.results, expected(Some(Revision(30))));
        assert_eq!(all.revision, Some(Revision(40)), "the largest, if only seen");
        let some = done(&[("x", 50)]);
        assert_eq!((some.results, some.revision), (expected(None), None));
        let others = done(&[("y", 30)]);
        assert_eq!(others.revision, None, "the removal has one that is not known");
    }

    #[test]
    fn a_repetition_without_a_revision_tells_none() {
        let mut txn = txn();
        txn.then.retain(|action| action.act.writes());
        let committed = Committed {
            held: true,
            revision: Revision::ZERO,
            reads: Vec::new(),
        };
        let done = Done::new(&txn, &Condition::None, committed, Elsewhere::default());
        let written = || Told::Written(None);
        let expected = vec![written(), written(), Told::Removed, Told::Removed];
        assert_eq!((done.revision, done.results), (None, expected));
    }

    #[test]
    fn the_smallest_key_is_the_anchor() {
        let job = Job::new(txn(), None, holdfast_common::env::clock::now()).expect("keys");
        assert_eq!((job.anchor, job.keys.len()), (key("a"), 6));
    }
}
