//! What the clients of a bank did and were told, and whether it can be true.

use std::collections::BTreeMap;

use crate::history::Micros;

/// What every account begins with.
pub(super) const OPENING_AMOUNT: u64 = 100;

/// What stands for a transfer in the values that accounts begin with.
pub(super) const OPENING: &str = "opening";

/// The value of an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Balance {
    pub(super) revision: u64,
    pub(super) amount: u64,
    /// The transfer that has made it so.
    pub(super) transfer: String,
}

impl Balance {
    /// Reads `AMOUNT TRANSFER`.
    pub(super) fn of(revision: Option<u64>, value: &str) -> Option<Self> {
        let (amount, transfer) = value.split_once(' ')?;
        Some(Self {
            revision: revision?,
            amount: amount.parse().ok()?,
            transfer: transfer.to_owned(),
        })
    }
}

/// Accounts that were read at one moment between its start and its end.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) start: Micros,
    pub(super) end: Micros,
    pub(super) found: Vec<(String, Balance)>,
}

/// What a transfer does to one of its accounts.
#[derive(Clone, Debug)]
pub(super) struct Leg {
    pub(super) account: String,
    /// The revision that the account has to have.
    pub(super) after: u64,
}

/// What a client was told of its transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Done; with the revisions of both accounts, as far as they were told.
    Done([Option<u64>; 2]),
    /// Not done: an account had changed.
    Failed,
    /// Certainly not done.
    Refused,
    /// Done, or not, or at some later time.
    Maybe,
}

#[derive(Clone, Debug)]
pub(super) struct Transfer {
    /// No other has the same.
    pub(super) id: String,
    pub(super) legs: [Leg; 2],
    /// When its client had the answer.
    pub(super) end: Micros,
    pub(super) outcome: Outcome,
}

/// All that the clients of a bank did and were told.
#[derive(Clone, Debug, Default)]
pub struct Statement {
    pub(super) transfers: Vec<Transfer>,
    pub(super) readings: Vec<Reading>,
    /// Answers that no fault explains.
    pub(super) unexpected: Vec<String>,
}

impl Statement {
    /// Transfers that were acknowledged.
    pub fn transfers(&self) -> usize {
        let done = |transfer: &&Transfer| matches!(transfer.outcome, Outcome::Done(_));
        self.transfers.iter().filter(done).count()
    }

    /// What can't be true. Empty if
    /// * each transfer that was acknowledged was done once, behind the revisions that it asked for, and each that was refused never;
    /// * whoever asks after anybody has heard of a transfer finds it, and all that came before it, in every account;
    /// * accounts that are read together are as they were at one moment, and nothing is missing.
    ///
    /// Every value has been read by somebody: either the next transfer has asked for its revision, or it was there in the end.
    pub fn violations(&self) -> Vec<String> {
        let books = Books::of(self);
        let transfers = self.transfers.iter();
        let transfers = transfers.flat_map(|transfer| books.misplaced(transfer));
        let torn = self.readings.iter().filter_map(|reading| books.torn(reading));
        let mut violations = self.unexpected.clone();
        violations.extend(transfers.chain(torn).chain(books.outdated(self)));
        violations.extend(books.contradictions);
        violations
    }

    pub(super) fn merge(&mut self, other: Statement) {
        self.transfers.extend(other.transfers);
        self.readings.extend(other.readings);
        self.unexpected.extend(other.unexpected);
    }
}

/// Every value that accounts are known to have had.
#[derive(Default)]
struct Books<'a> {
    /// Of each account, the transfers that have made them, by revision.
    accounts: BTreeMap<&'a str, BTreeMap<u64, &'a str>>,
    /// Of each transfer and account, the revision.
    places: BTreeMap<(&'a str, &'a str), u64>,
    /// Values that exclude each other.
    contradictions: Vec<String>,
}

impl<'a> Books<'a> {
    fn of(statement: &'a Statement) -> Self {
        let mut books = Self::default();
        for (account, balance) in statement.readings.iter().flat_map(|reading| &reading.found) {
            books.enter(account, balance.revision, &balance.transfer);
        }
        for transfer in &statement.transfers {
            let Outcome::Done(revisions) = transfer.outcome else {
                continue;
            };
            for (leg, revision) in transfer.legs.iter().zip(revisions) {
                if let Some(revision) = revision {
                    books.enter(&leg.account, revision, &transfer.id);
                }
            }
        }
        books
    }

    fn enter(&mut self, account: &'a str, revision: u64, transfer: &'a str) {
        let values = self.accounts.entry(account).or_default();
        let present = *values.entry(revision).or_insert(transfer);
        let place = *self.places.entry((transfer, account)).or_insert(revision);
        if present != transfer {
            self.contradictions.push(format!(
                "{account}: revision {revision} is of {present} and of {transfer}"
            ));
        }
        if place != revision {
            self.contradictions.push(format!(
                "{account}: {transfer} was done twice, as {place} and as {revision}"
            ));
        }
    }

    /// What is wrong with where a transfer stands.
    fn misplaced(&self, transfer: &Transfer) -> Vec<String> {
        let place = |leg: &Leg| self.places.get(&(&*transfer.id, &*leg.account)).copied();
        let places = transfer.legs.each_ref().map(place);
        let mut wrong = Vec::new();
        let may_be = matches!(
            (transfer.outcome, places.map(|place| place.is_some())),
            (Outcome::Done(_) | Outcome::Maybe, [true, true])
                | (
                    Outcome::Failed | Outcome::Refused | Outcome::Maybe,
                    [false, false]
                )
        );
        if !may_be {
            wrong.push(format!("{transfer:?} stands in its accounts as {places:?}"));
        }
        for (leg, place) in transfer.legs.iter().zip(places) {
            let Some(place) = place else { continue };
            let before = self.accounts[&*leg.account].range(..place).next_back();
            let before = before.map(|(revision, _)| *revision);
            if before != Some(leg.after) {
                wrong.push(format!(
                    "{}: {} came behind {before:?}, and not behind {}",
                    leg.account, transfer.id, leg.after
                ));
            }
        }
        wrong
    }

    /// What was never there at one moment, of accounts that were read together.
    fn torn(&self, reading: &Reading) -> Option<String> {
        if reading.found.len() < 2 {
            return None;
        }
        let there: u64 = reading.found.iter().map(|(_, balance)| balance.amount).sum();
        let expected = OPENING_AMOUNT * reading.found.len() as u64;
        if there != expected {
            return Some(format!("{there} instead of {expected} in {reading:?}"));
        }
        let mut found = reading.found.iter();
        found.find_map(|(_, balance)| self.lacks(reading, &balance.transfer))
    }

    /// An account that was read as it was before a transfer, together with one that has it.
    fn lacks(&self, reading: &Reading, transfer: &str) -> Option<String> {
        let is_older = |(account, balance): &&(String, Balance)| {
            let place = self.places.get(&(transfer, &**account));
            place.is_some_and(|place| balance.revision < *place)
        };
        let (account, _) = reading.found.iter().find(is_older)?;
        Some(format!("{account} without {transfer} in {reading:?}"))
    }

    /// Answers that were older than what somebody had been told before they were asked for.
    fn outdated(&self, statement: &Statement) -> Vec<String> {
        let known = self.known(statement);
        let mut wrong = Vec::new();
        for reading in &statement.readings {
            for (account, balance) in &reading.found {
                let newer = self.accounts[&**account].range(balance.revision + 1..).next();
                if let Some((_, next)) = newer
                    && known[next] < reading.start
                {
                    wrong.push(format!(
                        "{account}: {next} was known at {} µs, and not found by {reading:?}",
                        known[next]
                    ));
                }
            }
        }
        wrong
    }

    /// When somebody was first told of each transfer, or of one that came after it in an account of its.
    fn known(&self, statement: &Statement) -> BTreeMap<&'a str, Micros> {
        let mut known = BTreeMap::new();
        for transfer in self.accounts.values().flat_map(BTreeMap::values) {
            known.insert(*transfer, Micros::MAX);
        }
        let mut tell = |transfer: &str, at: Micros| {
            if let Some(first) = known.get_mut(transfer) {
                *first = at.min(*first);
            }
        };
        for reading in &statement.readings {
            for (_, balance) in &reading.found {
                tell(&balance.transfer, reading.end);
            }
        }
        for transfer in &statement.transfers {
            if matches!(transfer.outcome, Outcome::Done(_)) {
                tell(&transfer.id, transfer.end);
            }
        }
        loop {
            let mut has_changed = false;
            for values in self.accounts.values() {
                let mut first = Micros::MAX;
                for transfer in values.values().rev() {
                    if let Some(at) = known.get_mut(transfer) {
                        has_changed |= first < *at;
                        first = first.min(*at);
                        *at = first;
                    }
                }
            }
            if !has_changed {
                return known;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A statement of two accounts, `a` and `b`, of which revisions 1 and 2 are the opening.
    fn statement(transfers: Vec<Transfer>, readings: Vec<Reading>) -> Statement {
        Statement {
            transfers,
            readings,
            unexpected: Vec::new(),
        }
    }

    /// From `a` to `b`, behind these revisions.
    fn transfer(id: &str, after: [u64; 2], end: Micros, outcome: Outcome) -> Transfer {
        let [a, b] = after;
        let leg = |account: &str, after| Leg {
            account: account.to_owned(),
            after,
        };
        Transfer {
            id: id.to_owned(),
            legs: [leg("a", a), leg("b", b)],
            end,
            outcome,
        }
    }

    /// Accounts as revision and value.
    fn reading(start: Micros, end: Micros, found: &[(&str, u64, &str)]) -> Reading {
        let found = found.iter().map(|(account, revision, value)| {
            let balance = Balance::of(Some(*revision), value).expect("a balance");
            ((*account).to_owned(), balance)
        });
        Reading {
            start,
            end,
            found: found.collect(),
        }
    }

    fn opening() -> Reading {
        reading(1, 2, &[("a", 1, "100 opening"), ("b", 2, "100 opening")])
    }

    /// After the transfer `t`.
    fn after(start: Micros) -> Reading {
        reading(start, start + 1, &[("a", 11, "90 t"), ("b", 21, "110 t")])
    }

    #[track_caller]
    fn refused(transfers: Vec<Transfer>, readings: Vec<Reading>, why: &str) {
        let found = statement(transfers, readings).violations();
        assert!(found.iter().any(|what| what.contains(why)), "{why}: {found:?}");
    }

    const TOLD: Outcome = Outcome::Done([Some(11), Some(21)]);

    #[test]
    fn what_can_be_true_is_accepted() {
        for outcome in [TOLD, Outcome::Done([Some(11), None]), Outcome::Maybe] {
            let transfers = vec![
                transfer("t", [1, 2], 20, outcome),
                transfer("u", [1, 2], 20, Outcome::Failed),
                transfer("v", [11, 21], 30, Outcome::Refused),
            ];
            // While it is under way, either may be seen.
            let early = reading(12, 15, &[("b", 21, "110 t")]);
            let readings = vec![
                opening(),
                reading(14, 16, &[("a", 1, "100 opening")]),
                early,
                after(40),
            ];
            let found = statement(transfers, readings).violations();
            assert!(found.is_empty(), "{outcome:?}: {found:?}");
        }
    }

    #[test]
    fn transfers_that_were_lost_or_done_against_their_outcome_are_found() {
        let t = |after, outcome| vec![transfer("t", after, 20, outcome)];
        let lost = Outcome::Done([None, None]);
        refused(
            t([1, 2], lost),
            vec![opening()],
            "stands in its accounts as [None, None]",
        );
        for outcome in [Outcome::Failed, Outcome::Refused] {
            refused(
                t([1, 2], outcome),
                vec![opening(), after(40)],
                "stands in its accounts",
            );
        }
        let half = reading(30, 31, &[("a", 11, "90 t")]);
        refused(
            t([1, 2], Outcome::Maybe),
            vec![opening(), half],
            "stands in its accounts",
        );
        refused(
            t([1, 3], TOLD),
            vec![opening()],
            "came behind Some(2), and not behind 3",
        );
        let again = reading(30, 31, &[("a", 15, "90 t")]);
        refused(t([1, 2], TOLD), vec![opening(), again], "was done twice");
    }

    #[test]
    fn an_answer_older_than_what_was_known_is_found() {
        let old = |start| reading(start, start + 1, &[("b", 2, "100 opening")]);
        let t = |end| vec![transfer("t", [1, 2], end, TOLD)];
        refused(t(20), vec![opening(), old(21)], "was known at 20");
        // Somebody has found it in the other account before the transfer was answered.
        let seen = reading(10, 12, &[("a", 11, "90 t")]);
        refused(t(20), vec![opening(), seen, old(13)], "was known at 12");
        // Somebody has found a later one there.
        let mut transfers = t(50);
        transfers.push(Transfer {
            legs: [("a", 11), ("c", 3)].map(|(account, after)| Leg {
                account: account.to_owned(),
                after,
            }),
            ..transfer("u", [0, 0], 50, Outcome::Done([Some(12), Some(31)]))
        });
        let later = reading(10, 12, &[("a", 12, "80 u")]);
        let other = reading(1, 2, &[("c", 3, "100 opening")]);
        refused(
            transfers,
            vec![opening(), other, later, old(13)],
            "b: t was known at 12",
        );
    }

    #[test]
    fn accounts_that_were_never_so_at_one_moment_are_found() {
        let t = || vec![transfer("t", [1, 2], 20, TOLD)];
        let torn = |there| reading(10, 20, &[("a", 11, "90 t"), ("b", 2, there)]);
        refused(t(), vec![opening(), torn("100 opening")], "190 instead of 200");
        refused(t(), vec![opening(), torn("110 opening")], "b without t");
    }
}
