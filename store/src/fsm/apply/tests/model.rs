//! Property tests: applies random entries of single-key writes, and compares the results with a
//! reference model and between two replicas.
//!
//! Keys, sessions and times come from small sets, so that conflicts, retries and expiries are
//! frequent. `at(ms, n)` is the revision of write `n` in the first entry at time `ms`.

use proptest::prelude::*;

use super::*;

/// A minimal reference model of the behavior that clients rely on.
#[derive(Default)]
struct Model {
    records: BTreeMap<Bytes, kv::Record>,
    last: Revision,
    outcomes: BTreeMap<(u64, u64), WriteOutcome>,
    /// Number of changes to records.
    changes: usize,
}

impl Model {
    fn entry(&mut self, ms: u64, writes: &[Write]) -> WriteResults {
        writes.iter().map(|write| self.write(ms, write)).collect()
    }

    fn write(&mut self, ms: u64, write: &Write) -> Result<WriteOutcome, kv::Error> {
        self.last = self.last.next().max(at(ms, 0));
        // A retry gets its recorded outcome. Session 0 means that the write has no session.
        let write_id = (write.session.0, write.sequence);
        if let Some(outcome) = self
            .outcomes
            .get(&write_id)
            .filter(|_| write.session.is_some())
        {
            return Ok(outcome.clone());
        }

        // A write to a key that is past its expiry time is deferred, so that the leader can expire
        // the key first. An expiry time of 0 means none.
        let key = write.key.as_bytes();
        let revision = self.last;
        let current = self.records.get(key).cloned();
        let current = current.as_ref();
        let is_overdue = current.is_some_and(|old| (1..=ms).contains(&old.expires_ms));
        if is_overdue && write.mutation != Mutation::Expire {
            return Err(kv::Error::Deferred(vec![write.key.clone()]));
        }

        // Evaluate the condition, and then apply the mutation.
        let holds = match &write.condition {
            Condition::None => true,
            Condition::Absent => current.is_none(),
            Condition::Exists => current.is_some(),
            Condition::Revision(revision) => current.is_some_and(|old| old.revision == *revision),
            Condition::Value(value) => current.is_some_and(|old| old.value == *value),
            Condition::Prepared(_) | Condition::Compare(..) => {
                unreachable!("not generated")
            }
        };
        let outcome = match &write.mutation {
            Mutation::Txn(_) | Mutation::Step(_) | Mutation::Ingest(_) => {
                unreachable!("not generated")
            }
            _ if !holds => WriteOutcome::ConditionFailed(current.map(|old| old.revision)),
            Mutation::Put {
                value,
                ttl_ms,
                lease,
            } => {
                let record = kv::Record {
                    revision,
                    create_revision: current.map_or(revision, |old| old.create_revision),
                    version: current.map_or(1, |old| old.version + 1),
                    expires_ms: if *ttl_ms == 0 { 0 } else { ms + ttl_ms },
                    lease: *lease,
                    value: value.clone(),
                };
                match self.records.insert(key.clone(), record) {
                    Some(_) => WriteOutcome::Replaced(revision),
                    None => WriteOutcome::Created(revision),
                }
            }
            Mutation::Expire if !is_overdue => WriteOutcome::WasAbsent,
            Mutation::Delete | Mutation::Expire => match self.records.remove(key) {
                Some(_) => WriteOutcome::Deleted(revision),
                None => WriteOutcome::WasAbsent,
            },
        };
        self.changes += usize::from(self.records.get(key) != current);
        self.outcomes.insert(write_id, outcome.clone());
        Ok(outcome)
    }
}

fn any_write() -> impl Strategy<Value = Write> {
    let condition = prop_oneof![
        4 => Just(Condition::None),
        1 => Just(Condition::Absent),
        1 => Just(Condition::Exists),
        1 => (0u64..40, 0u64..3).prop_map(|(ms, counter)| Condition::Revision(at(ms, counter))),
        1 => (0u8..3).prop_map(|value| Condition::Value(vec![value; 3].into())),
    ];
    let mutation = prop_oneof![
        3 => (0u8..3, prop_oneof![Just(0u64), 1u64..20], 0u64..3).prop_map(|(value, ttl_ms, id)| {
            Mutation::Put { value: vec![value; 3].into(), ttl_ms, lease: LeaseId(id) }
        }),
        1 => Just(Mutation::Delete),
        1 => Just(Mutation::Expire),
    ];
    (0u8..5, 0u64..3, 0u64..40, condition, mutation).prop_map(
        |(key, session, sequence, condition, mutation)| {
            let key = Key::new(vec![b'a' + key]).unwrap();
            Write {
                session: SessionId(session),
                sequence,
                finished_below: 0,
                known_revision: None,
                key,
                condition,
                mutation,
                idempotency_key: None,
                refused_leases: Default::default(),
            }
        },
    )
}

proptest! {
    #[test]
    fn apply_matches_the_model(
        entries in prop::collection::vec(
            (0u64..40, prop::collection::vec(any_write(), 1..8)),
            1..40,
        ),
    ) {
        let mut range = TestRange::new(Span::everything());
        let mut model = Model::default();
        for (ms, writes) in entries {
            let expected = model.entry(ms, &writes);
            let results = range.writes(ms, writes);
            prop_assert_eq!(results, expected);
            // Each change writes one undo row, which is its entry in the MVCC history.
            let undo_rows = range.rows.0.borrow().keys().filter(|key| key[0] == keys::UNDO).count();
            prop_assert_eq!(undo_rows, model.changes);
            prop_assert_eq!(range.state.last_revision, model.last);
            let records = range.records();
            let decoded: BTreeMap<_, _> = records
                .iter()
                .map(|(key, stored)| (key.clone(), record::decode(stored).unwrap()))
                .collect();
            prop_assert_eq!(&decoded, &model.records);
            let size: usize = records.iter().map(|(key, stored)| key.len() + stored.len()).sum();
            prop_assert_eq!(
                (range.state.keys, range.state.size_bytes),
                (records.len() as u64, size as u64)
            );
        }
    }

    /// The same entries produce the same rows, whether a replica keeps its state in memory or
    /// reloads it.
    #[test]
    fn replicas_agree(
        entries in prop::collection::vec(
            (0u64..40, prop::collection::vec(any_write(), 1..8)),
            1..20,
        ),
    ) {
        let mut one = TestRange::new(Span::everything());
        let mut two = TestRange::new(Span::everything());
        for (ms, writes) in entries {
            let command = Command::Writes { header: one.header(ms), writes };
            let (_, copy) = Command::decode(&command.encode(ClusterVersion::V0_3)).unwrap();
            prop_assert_eq!(one.apply(&command).result, two.apply(&copy).result);
            // The second replica restarts after each entry.
            let rows = two.rows.0.borrow().clone();
            let rows = rows
                .iter()
                .filter_map(|(key, row)| Some((keys::decode_outcomes_index(key)?, row.clone())));
            let metas = two.state.sessions.metas();
            two.state.sessions = SessionTable::rebuild(metas, Revision::ZERO, rows).unwrap();
            prop_assert_eq!(&one.state, &two.state);
            prop_assert_eq!(&*one.rows.0.borrow(), &*two.rows.0.borrow());
        }
    }
}
