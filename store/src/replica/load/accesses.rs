//! Counts the keys and bytes that an applied write has accessed, for its range's load statistics.
//! Performs no I/O.
//!
//! A transaction over several ranges (2PC) counts each key in the range that has it. The keys that
//! it locks before the commit are *secondary*. Their reads count in the `Lock` step, and their
//! writes in the `Finish` step that releases the locks.

use holdfast_common::proto::kv::{Action, Mutation, Record, WriteOutcome};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::key::Key;

use super::LoadTotals;
use crate::fsm::command::Write;

impl LoadTotals {
    /// Returns the reads and writes that `write` performed in its own range. A transaction counts
    /// once for each condition and each executed action. The bookkeeping of 2PC does not count.
    pub(crate) fn of_write(write: &Write, outcome: &WriteOutcome) -> Self {
        let mut totals = Self::default();
        match (&write.mutation, outcome) {
            (Mutation::Put { value, .. }, _) => totals.add_write(&write.key, value.len()),
            (Mutation::Ingest(record), _) => totals.add_write(&write.key, record.value.len()),
            (Mutation::Delete | Mutation::Expire, _) => totals.add_write(&write.key, 0),
            (Mutation::Txn(txn), WriteOutcome::Committed(committed)) => {
                for (key, _) in &txn.conditions {
                    if !write.condition.is_secondary(key) {
                        totals.add_read(key);
                    }
                }
                for action in txn.local_actions(&write.condition, committed.conditions_met) {
                    if action.kind.is_write() {
                        totals.add_writes([action])
                    } else {
                        totals.add_read(&action.key)
                    }
                }
                // Secondary keys that the commit itself has written and released get no `Finish`
                // step, so count them here.
                if let Some(finished) = &committed.finished {
                    let branch = txn.branch(committed.conditions_met).iter();
                    totals.add_writes(branch.filter(|it| finished.contains(it.key.as_ref())));
                }
                totals.add_read_values(committed.reads.as_deref().unwrap_or_default());
            }
            (Mutation::Step(TxnStep::Lock(lock)), WriteOutcome::Locked(locked)) => {
                let conditions = lock.conditions.iter().map(|(key, _)| key);
                for key in conditions.chain(&lock.reads) {
                    totals.add_read(key);
                }
                totals.add_read_values(&locked.reads);
            }
            (Mutation::Step(TxnStep::Finish(finish)), _) => {
                totals.add_writes(finish.writes.actions.iter().map(|(_, action)| action));
            }
            (Mutation::Txn(_) | Mutation::Step(_), _) => {}
        }
        totals
    }

    fn add_writes<'a>(&mut self, actions: impl IntoIterator<Item = &'a Action>) {
        for action in actions.into_iter().filter(|it| it.kind.is_write()) {
            self.writes += 1;
            self.written_bytes += action.size() as u64;
        }
    }

    fn add_write(&mut self, key: &Key, value_bytes: usize) {
        self.writes += 1;
        self.written_bytes += (key.as_bytes().len() + value_bytes) as u64;
    }

    fn add_read(&mut self, key: &Key) {
        self.reads += 1;
        self.read_bytes += key.as_bytes().len() as u64;
    }

    fn add_read_values(&mut self, records: &[Option<Record>]) {
        for record in records.iter().flatten() {
            self.read_bytes += record.value.len() as u64;
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::{ActionKind, CommittedTxn, Condition, Txn};
    use holdfast_common::types::ids::{LeaseId, SessionId};
    use holdfast_common::types::revision::Revision;

    use super::*;

    #[test]
    fn transaction_counts_its_conditions_and_the_executed_branch() {
        let key = Key::new(b"key".to_vec()).expect("valid key");
        let action = |kind| Action {
            key: key.clone(),
            kind,
        };
        let put = ActionKind::Put {
            value: "value".into(),
            ttl_ms: 0,
            lease: LeaseId::NONE,
        };
        let write = Write {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            known_revision: None,
            key: key.clone(),
            condition: Condition::None,
            mutation: Mutation::Txn(Box::new(Txn {
                conditions: vec![(key.clone(), Condition::Exists)],
                then: vec![action(put), action(ActionKind::Delete)],
                otherwise: vec![action(ActionKind::Get)],
            })),
            idempotency_key: None,
            refused_leases: Default::default(),
        };
        let counts = |conditions_met| {
            let outcome = WriteOutcome::Committed(Box::new(CommittedTxn {
                conditions_met,
                revision: Revision::ZERO,
                reads: None,
                finished: None,
            }));
            let totals = LoadTotals::of_write(&write, &outcome);
            (totals.reads, totals.writes, totals.written_bytes)
        };
        assert_eq!(counts(true), (1, 2, 11));
        assert_eq!(counts(false), (2, 0, 0));
    }
}
