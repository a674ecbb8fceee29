use proptest::prelude::*;

use super::*;

/// A minimal reference model of the behavior that clients rely on.
#[derive(Default)]
struct Model {
    records: BTreeMap<Bytes, (Revision, u64, Bytes)>,
    last: Revision,
    outcomes: BTreeMap<(u64, u64), WriteOutcome>,
}

impl Model {
    fn entry(&mut self, ms: u64, writes: &[Write]) -> Vec<WriteOutcome> {
        self.last = Revision(self.last.0 + 1).max(Revision::at_millis(ms));
        let (now, mut assigned) = (self.last.millis(), 0);
        let mut outcomes = Vec::new();
        for write in writes {
            let write_id = (write.session.0, write.sequence);
            if let Some(outcome) = self
                .outcomes
                .get(&write_id)
                .filter(|_| write.session.is_some())
            {
                outcomes.push(outcome.clone());
                continue;
            }
            let key = write.key.as_bytes();
            let current = self
                .records
                .get(key)
                .filter(|(_, expires, _)| *expires == 0 || *expires > now)
                .cloned();
            let holds = match &write.condition {
                Condition::None => true,
                Condition::Absent => current.is_none(),
                Condition::Exists => current.is_some(),
                Condition::Revision(revision) => {
                    current.as_ref().is_some_and(|(at, ..)| at == revision)
                }
                Condition::Value(value) => current.as_ref().is_some_and(|(.., at)| at == value),
                Condition::Locked(_) | Condition::Prepared(_) => unreachable!("not generated"),
            };
            let mut next = || {
                assigned += 1;
                Revision(self.last.0 + assigned - 1)
            };
            let outcome = match (&write.mutation, current) {
                (Mutation::Txn(_) | Mutation::Step(_), _) => unreachable!("not generated"),
                (_, current) if !holds => {
                    WriteOutcome::ConditionFailed(current.map(|(revision, ..)| revision))
                }
                (Mutation::Put { value, ttl_ms }, current) => {
                    let revision = next();
                    let expires = if *ttl_ms == 0 { 0 } else { now + ttl_ms };
                    self.records
                        .insert(key.clone(), (revision, expires, value.clone()));
                    if current.is_some() {
                        WriteOutcome::Replaced(revision)
                    } else {
                        WriteOutcome::Created(revision)
                    }
                }
                (Mutation::Delete, current) => {
                    self.records.remove(key);
                    if current.is_some() {
                        WriteOutcome::Deleted(next())
                    } else {
                        WriteOutcome::WasAbsent
                    }
                }
            };
            self.outcomes.insert(write_id, outcome.clone());
            outcomes.push(outcome);
        }
        self.last = Revision(self.last.0 + assigned.saturating_sub(1));
        outcomes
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
        3 => (0u8..3, prop_oneof![Just(0u64), 1u64..20])
            .prop_map(|(value, ttl_ms)| Mutation::Put { value: vec![value; 3].into(), ttl_ms }),
        1 => Just(Mutation::Delete),
    ];
    (0u8..5, 0u64..3, 0u64..40, condition, mutation).prop_map(
        |(key, session, sequence, condition, mutation)| {
            let key = Key::new(vec![b'a' + key]).unwrap();
            Write {
                session: SessionId(session),
                sequence,
                finished_below: 0,
                key,
                condition,
                mutation,
                idempotency_key: None,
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
        let (mut range, mut model) = (TestRange::new(Span::everything()), Model::default());
        for (ms, writes) in entries {
            let expected = model.entry(ms, &writes);
            let results = range.writes(ms, writes);
            prop_assert_eq!(results, expected.into_iter().map(Ok).collect::<Vec<_>>());
            prop_assert_eq!(range.state.last_revision, model.last);
            let records = range.records();
            let decoded: BTreeMap<_, _> = records
                .iter()
                .map(|(key, stored)| (key.clone(), record::decode(stored).unwrap()))
                .map(|(key, record)| (key, (record.revision, record.expires_ms, record.value)))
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
        let (mut one, mut two) =
            (TestRange::new(Span::everything()), TestRange::new(Span::everything()));
        for (ms, writes) in entries {
            let command = Command::Writes { timestamp: Revision::at_millis(ms), writes };
            let copy = Command::decode(&command.encode()).unwrap();
            prop_assert_eq!(one.apply(&command).result, two.apply(&copy).result);
            // The second replica restarts after each entry.
            let rows = two.rows.0.borrow().clone();
            let rows = rows
                .iter()
                .filter_map(|(key, row)| Some((keys::decode_outcomes_index(key)?, row.clone())));
            two.state.sessions = SessionTable::rebuild(two.state.sessions.metas(), rows).unwrap();
            prop_assert_eq!(&one.state, &two.state);
            prop_assert_eq!(&*one.rows.0.borrow(), &*two.rows.0.borrow());
        }
    }
}
