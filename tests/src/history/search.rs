//! An independent check of one key's history: a search for an order of its operations that fits their times and what they saw, after
//! Wing and Gong with Lowe's memory of what was tried. It knows values alone: no revision is looked at, but to tell which value a
//! compare-and-set asked for.
//!
//! The search is exponential at worst. It counts its steps, and giving up is a finding.

use std::collections::{HashMap, HashSet};

use super::{Act, Condition, Event, Lifetime, Micros, Outcome};

/// Longest history that is searched.
const MAX_OPERATIONS: usize = 1_000;

/// Most steps of one search; a history of 1,000 operations by 8 clients takes some thousands.
const MAX_STEPS: usize = 300_000;

/// Values by number; 0 is absence.
type Value = usize;

#[derive(Clone, Copy, Debug)]
enum Step {
    Read(Value),
    Put(Value),
    /// Applied if the first is there.
    Swap(Value, Value),
    /// Gone, if it is there: its time is up.
    Expire(Value),
    /// Not applied: something other than this was there, and it is not known what.
    Other(Value),
}

impl Step {
    /// The state after it, unless it can't be in this state.
    fn apply(self, state: Value) -> Option<Value> {
        match self {
            Self::Read(value) => (state == value).then_some(state),
            Self::Put(value) => Some(value),
            Self::Swap(expected, value) => (state == expected).then_some(value),
            Self::Expire(value) => Some(if state == value { 0 } else { state }),
            Self::Other(expected) => (state != expected).then_some(state),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    start: Micros,
    /// The last moment at which it may have taken effect; `Micros::MAX` for one that need not have.
    end: Micros,
    step: Step,
}

/// Whether a history is short enough to be searched.
pub fn fits(events: &[Event]) -> bool {
    (1..=MAX_OPERATIONS).contains(&events.len())
}

/// What is wrong with the history of one key; empty when an order was found.
pub fn check(events: &[Event]) -> Vec<String> {
    match operations(events) {
        Err(wrong) => vec![wrong],
        Ok(operations) => match find_order(&operations, MAX_STEPS) {
            Some(true) => Vec::new(),
            Some(false) => vec!["no order of its operations is linearizable".to_owned()],
            None => vec![format!("the search gave up after {MAX_STEPS} steps")],
        },
    }
}

/// Values by number, and what is known of them.
#[derive(Default)]
struct Values<'a> {
    numbers: HashMap<&'a str, Value>,
    revisions: HashMap<u64, Value>,
    /// When the first reader that saw it was answered.
    seen: HashMap<Value, Micros>,
}

impl<'a> Values<'a> {
    fn of(events: &'a [Event]) -> Self {
        let mut values = Self::default();
        for event in events {
            match &event.act {
                Act::Read(None) | Act::Delete { .. } => {}
                Act::Read(Some(version)) => {
                    let number = values.number(&version.value);
                    values.revisions.insert(version.revision, number);
                    let seen = values.seen.entry(number).or_insert(event.end);
                    *seen = event.end.min(*seen);
                }
                Act::Write { value, outcome, .. } => {
                    let number = values.number(value);
                    if let Outcome::Done(revision) = outcome {
                        values.revisions.insert(*revision, number);
                    }
                }
            }
        }
        values
    }

    fn number(&mut self, value: &'a str) -> Value {
        let next = self.numbers.len() + 1;
        *self.numbers.entry(value).or_insert(next)
    }

    fn asked_for(&self, condition: Condition) -> Result<Option<Value>, String> {
        match condition {
            Condition::None => Ok(None),
            Condition::Absent => Ok(Some(0)),
            Condition::Revision(revision) => match self.revisions.get(&revision) {
                Some(value) => Ok(Some(*value)),
                None => Err(format!("nobody saw the revision {revision} that was asked for")),
            },
        }
    }

    /// What a write of a value, or of absence, did and until when it did it; `None` for nothing.
    fn write(
        &self,
        number: Value,
        condition: Condition,
        outcome: Outcome,
        end: Micros,
    ) -> Result<Option<(Step, Micros)>, String> {
        let asked = self.asked_for(condition)?;
        let applied = asked.map_or(Step::Put(number), |asked| Step::Swap(asked, number));
        Ok(match outcome {
            Outcome::Refused => None,
            Outcome::Done(_) => Some((applied, end)),
            Outcome::Maybe => Some((applied, self.seen.get(&number).copied().unwrap_or(Micros::MAX))),
            Outcome::Failed(None) => Some((Step::Read(0), end)),
            Outcome::Failed(Some(present)) => match (self.revisions.get(&present), asked) {
                (Some(present), _) => Some((Step::Read(*present), end)),
                (None, Some(asked)) => Some((Step::Other(asked), end)),
                (None, None) => return Err("a write failed without a condition".to_owned()),
            },
        })
    }
}

/// The history without revisions, in the order of starts.
fn operations(events: &[Event]) -> Result<Vec<Operation>, String> {
    let values = Values::of(events);
    let mut operations = Vec::with_capacity(events.len());
    for event in events {
        let (step, end) = match &event.act {
            Act::Read(found) => {
                let value = found
                    .as_ref()
                    .map_or(0, |version| values.numbers[&*version.value]);
                (Step::Read(value), event.end)
            }
            Act::Write {
                value,
                lifetime,
                condition,
                outcome,
            } => {
                let number = values.numbers[&**value];
                let Some(written) = values.write(number, *condition, *outcome, event.end)? else {
                    continue;
                };
                let is_failure = matches!(outcome, Outcome::Failed(_));
                if let Some(lifetime) = lifetime.filter(|_| !is_failure) {
                    operations.push(expiry(number, event.start, written.1, lifetime));
                }
                written
            }
            Act::Delete { condition, outcome } => match values.write(0, *condition, *outcome, event.end)? {
                Some(deleted) => deleted,
                None => continue,
            },
        };
        operations.push(Operation {
            start: event.start,
            end,
            step,
        });
    }
    // One that nobody saw may be left out, unless something unknown was met, or it may be why nothing is there.
    if !operations.iter().any(|op| matches!(op.step, Step::Other(_))) {
        let lent: HashSet<Value> = operations
            .iter()
            .filter_map(|op| match op.step {
                Step::Expire(value) => Some(value),
                _ => None,
            })
            .collect();
        operations.retain(|op| {
            op.end != Micros::MAX
                || match op.step {
                    Step::Put(value) | Step::Swap(_, value) => value == 0 || lent.contains(&value),
                    Step::Expire(_) => true,
                    Step::Read(_) | Step::Other(_) => false,
                }
        });
    }
    operations.sort_by_key(|op| op.start);
    Ok(operations)
}

/// The end of a value that was written between `start` and `end`. If it is not there any more by then, that changes nothing.
fn expiry(value: Value, start: Micros, end: Micros, lifetime: Lifetime) -> Operation {
    Operation {
        start: start.saturating_add(lifetime.least),
        end: end.saturating_add(lifetime.most),
        step: Step::Expire(value),
    }
}

/// Whether there is an order; `None` after so many steps.
fn find_order(operations: &[Operation], max_steps: usize) -> Option<bool> {
    let mut left = operations.iter().filter(|op| op.end != Micros::MAX).count();
    let mut done = Done::new(operations.len());
    let mut tried: HashSet<(Done, Value)> = HashSet::new();
    // What was chosen, with the state before it.
    let mut chosen: Vec<(usize, Value)> = Vec::new();
    let (mut state, mut from) = (0, 0);
    for _ in 0..max_steps {
        if left == 0 {
            return Some(true);
        }
        let horizon = horizon(operations, &done);
        let next = (from..operations.len())
            .take_while(|at| operations[*at].start <= horizon)
            .filter(|at| !done.has(*at))
            .find_map(|at| {
                let after = operations[at].step.apply(state)?;
                let mut with = done.clone();
                with.add(at);
                tried.insert((with.clone(), after)).then_some((at, after, with))
            });
        match next {
            Some((at, after, with)) => {
                chosen.push((at, state));
                left -= usize::from(operations[at].end != Micros::MAX);
                (state, done) = (after, with);
                from = done.first;
            }
            None => {
                let Some((at, before)) = chosen.pop() else {
                    return Some(false);
                };
                left += usize::from(operations[at].end != Micros::MAX);
                done.remove(at);
                (state, from) = (before, at + 1);
            }
        }
    }
    None
}

/// The earliest end of those that are left: whatever comes next had begun by then.
fn horizon(operations: &[Operation], done: &Done) -> Micros {
    let mut earliest = Micros::MAX;
    for (at, op) in operations.iter().enumerate().skip(done.first) {
        if op.start > earliest {
            break;
        }
        if !done.has(at) {
            earliest = earliest.min(op.end);
        }
    }
    earliest
}

/// Which operations are done: all before the first that is not, and some beyond.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Done {
    first: usize,
    /// In order.
    beyond: Vec<usize>,
    length: usize,
}

impl Done {
    fn new(length: usize) -> Self {
        Self {
            first: 0,
            beyond: Vec::new(),
            length,
        }
    }

    fn has(&self, at: usize) -> bool {
        at < self.first || self.beyond.binary_search(&at).is_ok()
    }

    fn add(&mut self, at: usize) {
        if let Err(place) = self.beyond.binary_search(&at) {
            self.beyond.insert(place, at);
        }
        let mut passed = 0;
        while self.first < self.length && self.beyond.get(passed) == Some(&self.first) {
            self.first += 1;
            passed += 1;
        }
        self.beyond.drain(..passed);
    }

    fn remove(&mut self, at: usize) {
        if at < self.first {
            let later = at + 1..self.first;
            self.beyond.splice(0..0, later);
            self.first = at;
        } else if let Ok(place) = self.beyond.binary_search(&at) {
            self.beyond.remove(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use Outcome::{Done as Applied, Failed, Maybe, Refused};
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::history::fixtures::{cas, delete, lend, put, read, write};

    fn accepted(events: &[Event]) {
        assert_eq!(check(events), Vec::<String>::new());
    }

    fn refused(events: &[Event]) {
        assert!(!check(events).is_empty(), "{events:?}");
    }

    #[test]
    fn operations_side_by_side_may_take_effect_in_any_order() {
        accepted(&[
            put(0, 9, "a", Applied(20)),
            put(0, 9, "b", Applied(10)),
            read(1, 8, None),
            read(2, 8, Some((10, "b"))),
            read(9, 10, Some((20, "a"))),
            cas(11, 12, 20, "c", Applied(30)),
            cas(11, 13, 20, "d", Failed(Some(30))),
        ]);
    }

    #[test]
    fn a_stale_read_and_a_lost_write_are_refused() {
        refused(&[put(0, 1, "a", Applied(10)), read(2, 3, None)]);
        refused(&[
            put(0, 1, "a", Applied(10)),
            put(2, 3, "b", Applied(20)),
            read(4, 5, Some((10, "a"))),
        ]);
    }

    #[test]
    fn a_lost_update_is_refused() {
        refused(&[
            put(0, 1, "a", Applied(10)),
            cas(2, 5, 10, "b", Applied(20)),
            cas(2, 5, 10, "c", Applied(30)),
        ]);
        refused(&[
            put(0, 1, "a", Applied(10)),
            write(2, 5, "b", Condition::Absent, Applied(20)),
        ]);
    }

    #[test]
    fn what_was_deleted_is_gone_until_it_is_written_again() {
        let gone = |start, end, outcome| delete(start, end, Condition::None, outcome);
        accepted(&[
            put(0, 1, "a", Applied(10)),
            gone(2, 5, Applied(0)),
            read(3, 4, Some((10, "a"))),
            read(6, 7, None),
            gone(8, 9, Applied(0)),
            write(10, 11, "b", Condition::Absent, Applied(20)),
            delete(12, 13, Condition::Revision(10), Failed(Some(20))),
            delete(14, 15, Condition::Revision(20), Applied(0)),
            delete(16, 17, Condition::Revision(20), Failed(None)),
        ]);
        // Back from the dead.
        refused(&[
            put(0, 1, "a", Applied(10)),
            gone(2, 3, Applied(0)),
            read(4, 5, Some((10, "a"))),
        ]);
        // Gone without a reason.
        refused(&[
            put(0, 1, "a", Applied(10)),
            read(2, 3, None),
            gone(4, 5, Applied(0)),
        ]);
        refused(&[put(0, 1, "a", Applied(10)), gone(2, 3, Refused), read(4, 5, None)]);
        // Deleted what it had not asked for.
        refused(&[
            put(0, 1, "a", Applied(10)),
            put(2, 3, "b", Applied(20)),
            delete(4, 5, Condition::Revision(10), Applied(0)),
        ]);
        refused(&[
            put(0, 1, "a", Applied(10)),
            delete(2, 3, Condition::Revision(10), Failed(None)),
        ]);
    }

    #[test]
    fn a_deletion_of_unknown_outcome_may_take_effect_late_once_or_never() {
        let unknown = delete(2, 3, Condition::None, Maybe);
        let before = put(0, 1, "a", Applied(10));
        accepted(&[before.clone(), unknown.clone(), read(4, 5, Some((10, "a")))]);
        accepted(&[
            before.clone(),
            unknown.clone(),
            read(4, 5, Some((10, "a"))),
            read(6, 7, None),
        ]);
        refused(&[
            before,
            unknown,
            read(4, 5, None),
            put(6, 7, "b", Applied(20)),
            read(8, 9, None),
        ]);
    }

    #[test]
    fn what_has_a_time_to_live_is_there_for_so_long_and_no_longer() {
        let lent = lend(0, 10, "a", (100, 120), Applied(10));
        accepted(&[lent.clone(), read(90, 99, Some((10, "a"))), read(131, 132, None)]);
        // Between the bounds it may go at any moment, once.
        accepted(&[
            lent.clone(),
            read(101, 102, Some((10, "a"))),
            read(103, 104, None),
        ]);
        accepted(&[lent.clone(), read(101, 102, None), read(103, 104, None)]);
        refused(&[
            lent.clone(),
            read(101, 102, None),
            read(103, 104, Some((10, "a"))),
        ]);
        refused(&[lent.clone(), read(90, 99, None)]);
        refused(&[lent.clone(), read(131, 132, Some((10, "a")))]);
        // What was written over it does not go with it.
        accepted(&[
            lent.clone(),
            put(50, 51, "b", Applied(20)),
            read(140, 141, Some((20, "b"))),
        ]);
        refused(&[lent.clone(), put(50, 51, "b", Applied(20)), read(140, 141, None)]);
        // Absent is absent, for conditions too.
        accepted(&[lent.clone(), write(140, 141, "b", Condition::Absent, Applied(20))]);
        refused(&[lent, cas(140, 141, 10, "b", Applied(20))]);
        // One of unknown outcome that nobody ever saw may have been there, and gone.
        accepted(&[
            put(0, 1, "a", Applied(10)),
            lend(2, 3, "b", (10, 20), Maybe),
            read(4, 5, Some((10, "a"))),
            read(40, 41, None),
        ]);
        // A write that was not applied does not end anything.
        refused(&[
            put(0, 1, "a", Applied(10)),
            lend(2, 3, "b", (10, 20), Refused),
            read(40, 41, None),
        ]);
    }

    #[test]
    fn an_unknown_outcome_may_take_effect_late_or_never() {
        let unknown = put(0, 1, "a", Maybe);
        accepted(&[unknown.clone(), read(2, 3, None)]);
        accepted(&[unknown.clone(), read(2, 3, None), read(4, 5, Some((10, "a")))]);
        refused(&[unknown, read(2, 3, Some((10, "a"))), read(4, 5, None)]);
    }

    #[test]
    fn what_made_a_condition_fail_may_be_of_unknown_outcome() {
        let events = [
            put(0, 1, "a", Applied(10)),
            put(2, 3, "b", Maybe),
            cas(4, 5, 10, "c", Failed(Some(20))),
        ];
        accepted(&events);
        refused(&[events[0].clone(), events[2].clone()]);
    }

    #[test]
    fn a_refused_write_is_never_seen() {
        refused(&[put(0, 1, "a", Refused), read(2, 3, Some((10, "a")))]);
    }

    #[test]
    fn a_search_that_takes_too_long_is_a_finding() {
        let events: Vec<Event> = (0..12)
            .map(|n| put(0, 9, &n.to_string(), Applied(n + 1)))
            .collect();
        let operations = operations(&events).unwrap();
        assert_eq!(find_order(&operations, 11), None);
        assert_eq!(find_order(&operations, 13), Some(true));
    }

    /// Tries every order of the operations.
    fn tried_all(left: &[Operation], state: Value) -> bool {
        if left.iter().all(|op| op.end == Micros::MAX) {
            return true;
        }
        (0..left.len()).any(|at| {
            let op = left[at];
            if left.iter().any(|other| other.end < op.start) {
                return false;
            }
            let mut rest = left.to_vec();
            rest.remove(at);
            op.step.apply(state).is_some_and(|after| tried_all(&rest, after))
        })
    }

    #[test]
    fn it_finds_what_trying_every_order_finds() {
        let mut random = StdRng::seed_from_u64(7);
        let mut good = 0;
        for _ in 0..20_000 {
            let mut operations: Vec<Operation> = (0..random.random_range(1..=6))
                .map(|number| {
                    let start = random.random_range(0..12);
                    let step = match random.random_range(0..4) {
                        0 => Step::Put(number),
                        1 => Step::Swap(random.random_range(0..6), number),
                        2 => Step::Other(random.random_range(0..6)),
                        _ => Step::Read(random.random_range(0..6)),
                    };
                    let end = match random.random_range(0..6) {
                        0 => Micros::MAX,
                        _ => start + random.random_range(0..6),
                    };
                    Operation { start, end, step }
                })
                .collect();
            operations.sort_by_key(|op| op.start);
            let expected = tried_all(&operations, 0);
            assert_eq!(
                find_order(&operations, MAX_STEPS),
                Some(expected),
                "{operations:?}"
            );
            good += usize::from(expected);
        }
        assert!((2_000..18_000).contains(&good), "{good} of 20,000 had an order");
    }

    #[test]
    fn a_thousand_operations_of_eight_clients_are_searched_in_some_thousand_steps() {
        let mut random = StdRng::seed_from_u64(3);
        // Played on a register: each operation takes effect at its middle.
        let mut operations = Vec::new();
        let mut state = 0;
        for number in 1..=1_000 {
            let at = 10 * number as Micros + 100;
            let step = match random.random_range(0..3) {
                0 => Step::Read(state),
                1 => Step::Put(number),
                _ => Step::Swap(state, number),
            };
            state = step.apply(state).expect("what it saw");
            let (before, after) = (random.random_range(0..40), random.random_range(0..40));
            operations.push(Operation {
                start: at - before,
                end: at + after,
                step,
            });
        }
        operations.sort_by_key(|op| op.start);
        assert_eq!(find_order(&operations, 20_000), Some(true));
    }
}
