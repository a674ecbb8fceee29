//! An independent linearizability checker for one key: the Wing and Gong search with Lowe's
//! memoization. It looks for an order of the operations that is consistent with their times and
//! results. It works on values, and uses revisions only to identify the value that a
//! compare-and-set refers to.
//!
//! The search is exponential in the worst case. It has a step limit, and reaching the limit is
//! reported as a violation.

use std::collections::{HashMap, HashSet};

use super::{Event, KeyOp, Lifetime, Micros, WriteCondition, WriteOutcome};

/// Maximum number of operations in a searched history.
const MAX_OPERATIONS: usize = 1_000;

/// Step limit of one search. A history of 1,000 operations by 8 clients needs a few thousand.
const MAX_STEPS: usize = 300_000;

/// An interned value. 0 means that the key is absent.
type ValueId = usize;

#[derive(Clone, Copy, Debug)]
enum RegisterOp {
    Read(ValueId),
    Put(ValueId),
    /// Writes the second value. Requires the register to hold the first.
    CompareAndSet(ValueId, ValueId),
    /// Removes the value if the register still holds it, because its TTL has passed.
    Expire(ValueId),
    /// A failed condition: the register held an unidentified value other than this one.
    ReadOtherThan(ValueId),
}

impl RegisterOp {
    /// Returns the state after this operation, or `None` if the operation is impossible in `state`.
    fn apply(self, state: ValueId) -> Option<ValueId> {
        match self {
            Self::Read(value) => (state == value).then_some(state),
            Self::Put(value) => Some(value),
            Self::CompareAndSet(expected, value) => (state == expected).then_some(value),
            Self::Expire(value) => Some(if state == value { 0 } else { state }),
            Self::ReadOtherThan(expected) => (state != expected).then_some(state),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct TimedOp {
    start: Micros,
    /// The latest time at which the operation can have taken effect. `Micros::MAX` if it may never
    /// have.
    end: Micros,
    step: RegisterOp,
}

/// Returns true if the history is non-empty and short enough to search.
pub fn is_searchable(events: &[Event]) -> bool {
    (1..=MAX_OPERATIONS).contains(&events.len())
}

/// Returns the violations in the history of one key. Empty if a linearization exists.
pub fn check(events: &[Event]) -> Vec<String> {
    match operations(events) {
        Err(error) => vec![error],
        Ok(operations) => match find_order(&operations, MAX_STEPS) {
            Some(true) => Vec::new(),
            Some(false) => vec!["the history is not linearizable".to_owned()],
            None => vec![format!(
                "the linearizability search gave up after {MAX_STEPS} steps"
            )],
        },
    }
}

/// The interned values of a history and what was observed about them.
#[derive(Default)]
struct ValueTable<'a> {
    ids: HashMap<&'a str, ValueId>,
    revisions: HashMap<u64, ValueId>,
    /// The earliest end of a read that returned each value.
    seen: HashMap<ValueId, Micros>,
}

impl<'a> ValueTable<'a> {
    fn from_events(events: &'a [Event]) -> Self {
        let mut values = Self::default();
        for event in events {
            match &event.op {
                KeyOp::Read(None) | KeyOp::Delete { .. } => {}
                KeyOp::Read(Some(version)) => {
                    let id = values.intern(&version.value);
                    values.revisions.insert(version.revision, id);
                    let seen = values.seen.entry(id).or_insert(event.end);
                    *seen = event.end.min(*seen);
                }
                KeyOp::Write { value, outcome, .. } => {
                    let id = values.intern(value);
                    if let WriteOutcome::Applied(revision) = outcome {
                        values.revisions.insert(*revision, id);
                    }
                }
            }
        }
        values
    }

    fn intern(&mut self, value: &'a str) -> ValueId {
        let next = self.ids.len() + 1;
        *self.ids.entry(value).or_insert(next)
    }

    fn expected_value(&self, condition: WriteCondition) -> Result<Option<ValueId>, String> {
        match condition {
            WriteCondition::None => Ok(None),
            WriteCondition::Absent => Ok(Some(0)),
            WriteCondition::Revision(revision) => match self.revisions.get(&revision) {
                Some(value) => Ok(Some(*value)),
                None => Err(format!(
                    "a condition expected revision {revision}, which no client observed"
                )),
            },
        }
    }

    /// Converts a write (or a delete, for ID 0) to a register operation and its latest effective
    /// time. Returns `None` for a rejected write.
    fn write_op(
        &self,
        id: ValueId,
        condition: WriteCondition,
        outcome: WriteOutcome,
        end: Micros,
    ) -> Result<Option<(RegisterOp, Micros)>, String> {
        let expected = self.expected_value(condition)?;
        let applied = expected.map_or(RegisterOp::Put(id), |expected| {
            RegisterOp::CompareAndSet(expected, id)
        });
        Ok(match outcome {
            WriteOutcome::Rejected => None,
            WriteOutcome::Applied(_) => Some((applied, end)),
            WriteOutcome::Unknown => {
                Some((applied, self.seen.get(&id).copied().unwrap_or(Micros::MAX)))
            }
            WriteOutcome::ConditionFailed(None) => Some((RegisterOp::Read(0), end)),
            WriteOutcome::ConditionFailed(Some(current)) => {
                match (self.revisions.get(&current), expected) {
                    (Some(current), _) => Some((RegisterOp::Read(*current), end)),
                    (None, Some(expected)) => Some((RegisterOp::ReadOtherThan(expected), end)),
                    (None, None) => {
                        return Err("an unconditional write reported a failed condition".to_owned());
                    }
                }
            }
        })
    }
}

/// Converts a history to register operations without revisions, sorted by start time.
fn operations(events: &[Event]) -> Result<Vec<TimedOp>, String> {
    let values = ValueTable::from_events(events);
    let mut operations = Vec::with_capacity(events.len());
    for event in events {
        let (step, end) = match &event.op {
            KeyOp::Read(version) => {
                let value = version
                    .as_ref()
                    .map_or(0, |version| values.ids[&*version.value]);
                (RegisterOp::Read(value), event.end)
            }
            KeyOp::Write {
                value,
                lifetime,
                condition,
                outcome,
            } => {
                let id = values.ids[&**value];
                let Some(written) = values.write_op(id, *condition, *outcome, event.end)? else {
                    continue;
                };
                let is_failure = matches!(outcome, WriteOutcome::ConditionFailed(_));
                if let Some(lifetime) = lifetime.filter(|_| !is_failure) {
                    operations.push(expiry(id, event.start, written.1, lifetime));
                }
                written
            }
            KeyOp::Delete { condition, outcome } => {
                match values.write_op(0, *condition, *outcome, event.end)? {
                    Some(deleted) => deleted,
                    None => continue,
                }
            }
        };
        operations.push(TimedOp {
            start: event.start,
            end,
            step,
        });
    }
    // Drop writes with an unknown outcome that no read saw. Keep them if a failed condition met an
    // unidentified value, or if they could explain an absent key.
    if !operations
        .iter()
        .any(|op| matches!(op.step, RegisterOp::ReadOtherThan(_)))
    {
        let expiring: HashSet<ValueId> = operations
            .iter()
            .filter_map(|op| match op.step {
                RegisterOp::Expire(value) => Some(value),
                _ => None,
            })
            .collect();
        operations.retain(|op| {
            op.end != Micros::MAX
                || match op.step {
                    RegisterOp::Put(value) | RegisterOp::CompareAndSet(_, value) => {
                        value == 0 || expiring.contains(&value)
                    }
                    RegisterOp::Expire(_) => true,
                    RegisterOp::Read(_) | RegisterOp::ReadOtherThan(_) => false,
                }
        });
    }
    operations.sort_by_key(|op| op.start);
    Ok(operations)
}

/// Returns the expiry of a value written between `start` and `end`. It has no effect if the value
/// was already replaced.
fn expiry(value: ValueId, start: Micros, end: Micros, lifetime: Lifetime) -> TimedOp {
    TimedOp {
        start: start.saturating_add(lifetime.min),
        end: end.saturating_add(lifetime.max),
        step: RegisterOp::Expire(value),
    }
}

/// Returns true if a linearization exists and false if not, or `None` after `max_steps` steps.
fn find_order(operations: &[TimedOp], max_steps: usize) -> Option<bool> {
    let mut remaining = operations.iter().filter(|op| op.end != Micros::MAX).count();
    let mut linearized = LinearizedSet::new(operations.len());
    let mut visited: HashSet<(LinearizedSet, ValueId)> = HashSet::new();
    // The operations linearized so far, each with the state before it.
    let mut stack: Vec<(usize, ValueId)> = Vec::new();
    let (mut state, mut from) = (0, 0);
    for _ in 0..max_steps {
        if remaining == 0 {
            return Some(true);
        }
        let latest_start = earliest_end(operations, &linearized);
        let next = (from..operations.len())
            .take_while(|index| operations[*index].start <= latest_start)
            .filter(|index| !linearized.contains(*index))
            .find_map(|index| {
                let next_state = operations[index].step.apply(state)?;
                let mut extended = linearized.clone();
                extended.insert(index);
                visited
                    .insert((extended.clone(), next_state))
                    .then_some((index, next_state, extended))
            });
        match next {
            Some((index, next_state, extended)) => {
                stack.push((index, state));
                remaining -= usize::from(operations[index].end != Micros::MAX);
                (state, linearized) = (next_state, extended);
                from = linearized.first_pending;
            }
            None => {
                let Some((index, previous_state)) = stack.pop() else {
                    return Some(false);
                };
                remaining += usize::from(operations[index].end != Micros::MAX);
                linearized.remove(index);
                (state, from) = (previous_state, index + 1);
            }
        }
    }
    None
}

/// Returns the earliest end time of the pending operations. The next operation in the order must
/// have started by then.
fn earliest_end(operations: &[TimedOp], linearized: &LinearizedSet) -> Micros {
    let mut earliest = Micros::MAX;
    for (index, op) in operations.iter().enumerate().skip(linearized.first_pending) {
        if op.start > earliest {
            break;
        }
        if !linearized.contains(index) {
            earliest = earliest.min(op.end);
        }
    }
    earliest
}

/// The set of linearized operations: every index below `first_pending`, plus those in `beyond`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LinearizedSet {
    first_pending: usize,
    /// Sorted in ascending order.
    beyond: Vec<usize>,
    length: usize,
}

impl LinearizedSet {
    fn new(length: usize) -> Self {
        Self {
            first_pending: 0,
            beyond: Vec::new(),
            length,
        }
    }

    fn contains(&self, index: usize) -> bool {
        index < self.first_pending || self.beyond.binary_search(&index).is_ok()
    }

    fn insert(&mut self, index: usize) {
        if let Err(position) = self.beyond.binary_search(&index) {
            self.beyond.insert(position, index);
        }
        let mut advanced = 0;
        while self.first_pending < self.length
            && self.beyond.get(advanced) == Some(&self.first_pending)
        {
            self.first_pending += 1;
            advanced += 1;
        }
        self.beyond.drain(..advanced);
    }

    fn remove(&mut self, index: usize) {
        if index < self.first_pending {
            let later = index + 1..self.first_pending;
            self.beyond.splice(0..0, later);
            self.first_pending = index;
        } else if let Ok(position) = self.beyond.binary_search(&index) {
            self.beyond.remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use WriteOutcome::{Applied, ConditionFailed, Rejected, Unknown};
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::history::fixtures::{cas, delete, put, put_with_ttl, read, write};

    fn assert_linearizable(events: &[Event]) {
        assert_eq!(check(events), Vec::<String>::new());
    }

    fn assert_not_linearizable(events: &[Event]) {
        assert!(!check(events).is_empty(), "{events:?}");
    }

    #[test]
    fn concurrent_operations_may_take_effect_in_any_order() {
        assert_linearizable(&[
            put(0, 9, "a", Applied(20)),
            put(0, 9, "b", Applied(10)),
            read(1, 8, None),
            read(2, 8, Some((10, "b"))),
            read(9, 10, Some((20, "a"))),
            cas(11, 12, 20, "c", Applied(30)),
            cas(11, 13, 20, "d", ConditionFailed(Some(30))),
        ]);
    }

    #[test]
    fn detects_stale_read_and_lost_write() {
        assert_not_linearizable(&[put(0, 1, "a", Applied(10)), read(2, 3, None)]);
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            put(2, 3, "b", Applied(20)),
            read(4, 5, Some((10, "a"))),
        ]);
    }

    #[test]
    fn detects_lost_update() {
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            cas(2, 5, 10, "b", Applied(20)),
            cas(2, 5, 10, "c", Applied(30)),
        ]);
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            write(2, 5, "b", WriteCondition::Absent, Applied(20)),
        ]);
    }

    #[test]
    fn deleted_key_is_absent_until_rewritten() {
        let plain_delete = |start, end, outcome| delete(start, end, WriteCondition::None, outcome);
        assert_linearizable(&[
            put(0, 1, "a", Applied(10)),
            plain_delete(2, 5, Applied(0)),
            read(3, 4, Some((10, "a"))),
            read(6, 7, None),
            plain_delete(8, 9, Applied(0)),
            write(10, 11, "b", WriteCondition::Absent, Applied(20)),
            delete(
                12,
                13,
                WriteCondition::Revision(10),
                ConditionFailed(Some(20)),
            ),
            delete(14, 15, WriteCondition::Revision(20), Applied(0)),
            delete(16, 17, WriteCondition::Revision(20), ConditionFailed(None)),
        ]);
        // A deleted value reappears.
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            plain_delete(2, 3, Applied(0)),
            read(4, 5, Some((10, "a"))),
        ]);
        // A value disappears without a delete.
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            read(2, 3, None),
            plain_delete(4, 5, Applied(0)),
        ]);
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            plain_delete(2, 3, Rejected),
            read(4, 5, None),
        ]);
        // A conditional delete removes the wrong revision.
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            put(2, 3, "b", Applied(20)),
            delete(4, 5, WriteCondition::Revision(10), Applied(0)),
        ]);
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            delete(2, 3, WriteCondition::Revision(10), ConditionFailed(None)),
        ]);
    }

    #[test]
    fn unknown_delete_takes_effect_at_most_once() {
        let unknown = delete(2, 3, WriteCondition::None, Unknown);
        let initial = put(0, 1, "a", Applied(10));
        assert_linearizable(&[
            initial.clone(),
            unknown.clone(),
            read(4, 5, Some((10, "a"))),
        ]);
        assert_linearizable(&[
            initial.clone(),
            unknown.clone(),
            read(4, 5, Some((10, "a"))),
            read(6, 7, None),
        ]);
        assert_not_linearizable(&[
            initial,
            unknown,
            read(4, 5, None),
            put(6, 7, "b", Applied(20)),
            read(8, 9, None),
        ]);
    }

    #[test]
    fn ttl_value_expires_within_its_bounds() {
        let ttl_write = put_with_ttl(0, 10, "a", (100, 120), Applied(10));
        assert_linearizable(&[
            ttl_write.clone(),
            read(90, 99, Some((10, "a"))),
            read(131, 132, None),
        ]);
        // Between the bounds the value may expire at any time, but only once.
        assert_linearizable(&[
            ttl_write.clone(),
            read(101, 102, Some((10, "a"))),
            read(103, 104, None),
        ]);
        assert_linearizable(&[
            ttl_write.clone(),
            read(101, 102, None),
            read(103, 104, None),
        ]);
        assert_not_linearizable(&[
            ttl_write.clone(),
            read(101, 102, None),
            read(103, 104, Some((10, "a"))),
        ]);
        assert_not_linearizable(&[ttl_write.clone(), read(90, 99, None)]);
        assert_not_linearizable(&[ttl_write.clone(), read(131, 132, Some((10, "a")))]);
        // The expiry does not remove a later value.
        assert_linearizable(&[
            ttl_write.clone(),
            put(50, 51, "b", Applied(20)),
            read(140, 141, Some((20, "b"))),
        ]);
        assert_not_linearizable(&[
            ttl_write.clone(),
            put(50, 51, "b", Applied(20)),
            read(140, 141, None),
        ]);
        // Conditions also treat an expired key as absent.
        assert_linearizable(&[
            ttl_write.clone(),
            write(140, 141, "b", WriteCondition::Absent, Applied(20)),
        ]);
        assert_not_linearizable(&[ttl_write, cas(140, 141, 10, "b", Applied(20))]);
        // A write with an unknown outcome that was never read may have been applied and then
        // expired.
        assert_linearizable(&[
            put(0, 1, "a", Applied(10)),
            put_with_ttl(2, 3, "b", (10, 20), Unknown),
            read(4, 5, Some((10, "a"))),
            read(40, 41, None),
        ]);
        // A rejected write causes no expiry.
        assert_not_linearizable(&[
            put(0, 1, "a", Applied(10)),
            put_with_ttl(2, 3, "b", (10, 20), Rejected),
            read(40, 41, None),
        ]);
    }

    #[test]
    fn unknown_write_may_take_effect_late_or_never() {
        let unknown = put(0, 1, "a", Unknown);
        assert_linearizable(&[unknown.clone(), read(2, 3, None)]);
        assert_linearizable(&[
            unknown.clone(),
            read(2, 3, None),
            read(4, 5, Some((10, "a"))),
        ]);
        assert_not_linearizable(&[unknown, read(2, 3, Some((10, "a"))), read(4, 5, None)]);
    }

    #[test]
    fn unknown_write_can_explain_a_failed_condition() {
        let events = [
            put(0, 1, "a", Applied(10)),
            put(2, 3, "b", Unknown),
            cas(4, 5, 10, "c", ConditionFailed(Some(20))),
        ];
        assert_linearizable(&events);
        assert_not_linearizable(&[events[0].clone(), events[2].clone()]);
    }

    #[test]
    fn detects_visible_rejected_write() {
        assert_not_linearizable(&[put(0, 1, "a", Rejected), read(2, 3, Some((10, "a")))]);
    }

    #[test]
    fn search_gives_up_at_the_step_limit() {
        let events: Vec<Event> = (0..12)
            .map(|n| put(0, 9, &n.to_string(), Applied(n + 1)))
            .collect();
        let operations = operations(&events).unwrap();
        assert_eq!(find_order(&operations, 11), None);
        assert_eq!(find_order(&operations, 13), Some(true));
    }

    /// Returns true if any order of the operations is a linearization, by trying them all.
    fn brute_force(remaining: &[TimedOp], state: ValueId) -> bool {
        if remaining.iter().all(|op| op.end == Micros::MAX) {
            return true;
        }
        (0..remaining.len()).any(|index| {
            let op = remaining[index];
            if remaining.iter().any(|other| other.end < op.start) {
                return false;
            }
            let mut rest = remaining.to_vec();
            rest.remove(index);
            op.step
                .apply(state)
                .is_some_and(|next_state| brute_force(&rest, next_state))
        })
    }

    #[test]
    fn search_agrees_with_brute_force() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut linearizable = 0;
        for _ in 0..20_000 {
            let mut operations: Vec<TimedOp> = (0..rng.random_range(1..=6))
                .map(|number| {
                    let start = rng.random_range(0..12);
                    let step = match rng.random_range(0..4) {
                        0 => RegisterOp::Put(number),
                        1 => RegisterOp::CompareAndSet(rng.random_range(0..6), number),
                        2 => RegisterOp::ReadOtherThan(rng.random_range(0..6)),
                        _ => RegisterOp::Read(rng.random_range(0..6)),
                    };
                    let end = match rng.random_range(0..6) {
                        0 => Micros::MAX,
                        _ => start + rng.random_range(0..6),
                    };
                    TimedOp { start, end, step }
                })
                .collect();
            operations.sort_by_key(|op| op.start);
            let expected = brute_force(&operations, 0);
            assert_eq!(
                find_order(&operations, MAX_STEPS),
                Some(expected),
                "{operations:?}"
            );
            linearizable += usize::from(expected);
        }
        assert!(
            (2_000..18_000).contains(&linearizable),
            "{linearizable} of 20,000 histories were linearizable"
        );
    }

    #[test]
    fn large_history_needs_few_steps() {
        let mut rng = StdRng::seed_from_u64(3);
        // Generate a valid history by applying each operation to a register within its interval.
        let mut operations = Vec::new();
        let mut state = 0;
        for number in 1..=1_000 {
            let at = 10 * number as Micros + 100;
            let step = match rng.random_range(0..3) {
                0 => RegisterOp::Read(state),
                1 => RegisterOp::Put(number),
                _ => RegisterOp::CompareAndSet(state, number),
            };
            state = step.apply(state).expect("operation is valid in this state");
            let (before, after) = (rng.random_range(0..40), rng.random_range(0..40));
            operations.push(TimedOp {
                start: at - before,
                end: at + after,
                step,
            });
        }
        operations.sort_by_key(|op| op.start);
        assert_eq!(find_order(&operations, 20_000), Some(true));
    }
}
