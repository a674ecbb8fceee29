//! The history of a bank workload and its checker.

use std::collections::BTreeMap;

use crate::history::Micros;

/// The opening balance of every account.
pub(super) const OPENING_AMOUNT: u64 = 100;

/// The transfer ID stored with the opening balances.
pub(super) const OPENING_ID: &str = "opening";

/// The value of an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Balance {
    pub(super) revision: u64,
    pub(super) amount: u64,
    /// ID of the transfer that wrote this value.
    pub(super) transfer: String,
}

impl Balance {
    /// Parses a value of the form `AMOUNT TRANSFER_ID`.
    pub(super) fn parse(revision: Option<u64>, value: &str) -> Option<Self> {
        let (amount, transfer) = value.split_once(' ')?;
        Some(Self {
            revision: revision?,
            amount: amount.parse().ok()?,
            transfer: transfer.to_owned(),
        })
    }
}

/// An atomic read of one or more accounts, at some point between `start` and `end`.
#[derive(Clone, Debug)]
pub(super) struct BalanceRead {
    pub(super) start: Micros,
    pub(super) end: Micros,
    pub(super) balances: Vec<(String, Balance)>,
}

/// One of the two accounts in a transfer.
#[derive(Clone, Debug)]
pub(super) struct TransferLeg {
    pub(super) account: String,
    /// The transfer applies only if the account has this revision.
    pub(super) expected_revision: u64,
}

/// The outcome of a transfer, as reported to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferOutcome {
    /// Applied. Holds the new revision of each account, if the response included it.
    Applied([Option<u64>; 2]),
    /// Not applied, because an account had changed.
    ConditionFailed,
    /// Definitely not applied.
    Rejected,
    /// May have been applied, or may be applied later.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Transfer {
    /// Unique within a run.
    pub(super) id: String,
    pub(super) legs: [TransferLeg; 2],
    /// Time at which the client received the response.
    pub(super) end: Micros,
    pub(super) outcome: TransferOutcome,
}

/// All operations of the bank clients, with their results.
#[derive(Clone, Debug, Default)]
pub struct BankHistory {
    pub(super) transfers: Vec<Transfer>,
    pub(super) reads: Vec<BalanceRead>,
    /// Responses that no injected fault can explain.
    pub(super) unexpected: Vec<String>,
}

impl BankHistory {
    /// Returns the number of acknowledged transfers.
    pub fn transfers(&self) -> usize {
        let is_applied =
            |transfer: &&Transfer| matches!(transfer.outcome, TransferOutcome::Applied(_));
        self.transfers.iter().filter(is_applied).count()
    }

    /// Checks the history and returns the violations. There are none if:
    ///
    /// * each acknowledged transfer was applied exactly once, directly after its expected
    ///   revisions, and no rejected transfer was applied;
    /// * a read that starts after any client has observed a transfer sees it, and all earlier
    ///   transfers, in every account;
    /// * accounts that are read together form a consistent snapshot with the correct total.
    ///
    /// The check relies on every value having been read: either the next transfer was conditional
    /// on its revision, or the final read saw it.
    pub fn violations(&self) -> Vec<String> {
        let ledger = Ledger::from_history(self);
        let transfers = self.transfers.iter();
        let transfers = transfers.flat_map(|transfer| ledger.check_transfer(transfer));
        let torn_reads = self
            .reads
            .iter()
            .filter_map(|read| ledger.check_atomic_read(read));
        let mut violations = self.unexpected.clone();
        violations.extend(
            transfers
                .chain(torn_reads)
                .chain(ledger.check_stale_reads(self)),
        );
        violations.extend(ledger.contradictions);
        violations
    }

    pub(super) fn merge(&mut self, other: BankHistory) {
        self.transfers.extend(other.transfers);
        self.reads.extend(other.reads);
        self.unexpected.extend(other.unexpected);
    }
}

/// Every value that each account is known to have had.
#[derive(Default)]
struct Ledger<'a> {
    /// Per account, the ID of the transfer that wrote each revision.
    accounts: BTreeMap<&'a str, BTreeMap<u64, &'a str>>,
    /// The revision written by each (transfer, account) pair.
    revisions: BTreeMap<(&'a str, &'a str), u64>,
    /// Observations that contradict each other.
    contradictions: Vec<String>,
}

impl<'a> Ledger<'a> {
    fn from_history(history: &'a BankHistory) -> Self {
        let mut ledger = Self::default();
        for (account, balance) in history.reads.iter().flat_map(|read| &read.balances) {
            ledger.record(account, balance.revision, &balance.transfer);
        }
        for transfer in &history.transfers {
            let TransferOutcome::Applied(revisions) = transfer.outcome else {
                continue;
            };
            for (leg, revision) in transfer.legs.iter().zip(revisions) {
                if let Some(revision) = revision {
                    ledger.record(&leg.account, revision, &transfer.id);
                }
            }
        }
        ledger
    }

    fn record(&mut self, account: &'a str, revision: u64, transfer: &'a str) {
        let values = self.accounts.entry(account).or_default();
        let existing = *values.entry(revision).or_insert(transfer);
        let first_revision = *self
            .revisions
            .entry((transfer, account))
            .or_insert(revision);
        if existing != transfer {
            self.contradictions.push(format!(
                "{account}: revision {revision} was written by both {existing} and {transfer}"
            ));
        }
        if first_revision != revision {
            self.contradictions.push(format!(
                "{account}: {transfer} was applied twice, at revisions {first_revision} and \
                 {revision}"
            ));
        }
    }

    /// Checks that a transfer's writes match its reported outcome and directly follow its expected
    /// revisions.
    fn check_transfer(&self, transfer: &Transfer) -> Vec<String> {
        let revision =
            |leg: &TransferLeg| self.revisions.get(&(&*transfer.id, &*leg.account)).copied();
        let revisions = transfer.legs.each_ref().map(revision);
        let mut violations = Vec::new();
        let matches_outcome = matches!(
            (
                transfer.outcome,
                revisions.map(|revision| revision.is_some())
            ),
            (
                TransferOutcome::Applied(_) | TransferOutcome::Unknown,
                [true, true]
            ) | (
                TransferOutcome::ConditionFailed
                    | TransferOutcome::Rejected
                    | TransferOutcome::Unknown,
                [false, false]
            )
        );
        if !matches_outcome {
            violations.push(format!(
                "{transfer:?} appears in its accounts at revisions {revisions:?}"
            ));
        }
        for (leg, revision) in transfer.legs.iter().zip(revisions) {
            let Some(revision) = revision else { continue };
            let previous = self.accounts[&*leg.account].range(..revision).next_back();
            let previous = previous.map(|(revision, _)| *revision);
            if previous != Some(leg.expected_revision) {
                violations.push(format!(
                    "{}: {} follows revision {previous:?}, expected {}",
                    leg.account, transfer.id, leg.expected_revision
                ));
            }
        }
        violations
    }

    /// Checks that accounts read together form a consistent snapshot.
    fn check_atomic_read(&self, read: &BalanceRead) -> Option<String> {
        if read.balances.len() < 2 {
            return None;
        }
        let total: u64 = read
            .balances
            .iter()
            .map(|(_, balance)| balance.amount)
            .sum();
        let expected = OPENING_AMOUNT * read.balances.len() as u64;
        if total != expected {
            return Some(format!(
                "total is {total} instead of {expected} in {read:?}"
            ));
        }
        let mut balances = read.balances.iter();
        balances.find_map(|(_, balance)| self.check_transfer_visible(read, &balance.transfer))
    }

    /// Checks that a read that saw `transfer` in one account did not see an older value of its
    /// other account.
    fn check_transfer_visible(&self, read: &BalanceRead, transfer: &str) -> Option<String> {
        let is_older = |(account, balance): &&(String, Balance)| {
            let revision = self.revisions.get(&(transfer, &**account));
            revision.is_some_and(|revision| balance.revision < *revision)
        };
        let (account, _) = read.balances.iter().find(is_older)?;
        Some(format!(
            "{account} is missing transfer {transfer} in {read:?}"
        ))
    }

    /// Finds reads that missed a transfer that some client had observed before the read started.
    fn check_stale_reads(&self, history: &BankHistory) -> Vec<String> {
        let first_observed = self.first_observed_times(history);
        let mut violations = Vec::new();
        for read in &history.reads {
            for (account, balance) in &read.balances {
                let newer = self.accounts[&**account]
                    .range(balance.revision + 1..)
                    .next();
                if let Some((_, next)) = newer
                    && first_observed[next] < read.start
                {
                    violations.push(format!(
                        "{account}: {next} was observed at {} µs but is missing from the later \
                         {read:?}",
                        first_observed[next]
                    ));
                }
            }
        }
        violations
    }

    /// Returns the earliest time at which any client observed each transfer, or a later transfer on
    /// one of its accounts.
    fn first_observed_times(&self, history: &BankHistory) -> BTreeMap<&'a str, Micros> {
        let mut first_observed = BTreeMap::new();
        for transfer in self.accounts.values().flat_map(BTreeMap::values) {
            first_observed.insert(*transfer, Micros::MAX);
        }
        let mut observe = |transfer: &str, at: Micros| {
            if let Some(first) = first_observed.get_mut(transfer) {
                *first = at.min(*first);
            }
        };
        for read in &history.reads {
            for (_, balance) in &read.balances {
                observe(&balance.transfer, read.end);
            }
        }
        for transfer in &history.transfers {
            if matches!(transfer.outcome, TransferOutcome::Applied(_)) {
                observe(&transfer.id, transfer.end);
            }
        }
        loop {
            let mut changed = false;
            for values in self.accounts.values() {
                let mut first = Micros::MAX;
                for transfer in values.values().rev() {
                    if let Some(at) = first_observed.get_mut(transfer) {
                        changed |= first < *at;
                        first = first.min(*at);
                        *at = first;
                    }
                }
            }
            if !changed {
                return first_observed;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a history. Tests use accounts `a` and `b`, whose opening balances have revisions 1
    /// and 2.
    fn history(transfers: Vec<Transfer>, reads: Vec<BalanceRead>) -> BankHistory {
        BankHistory {
            transfers,
            reads,
            unexpected: Vec::new(),
        }
    }

    /// Builds a transfer from `a` to `b` that is conditional on these revisions.
    fn transfer(
        id: &str,
        expected_revision: [u64; 2],
        end: Micros,
        outcome: TransferOutcome,
    ) -> Transfer {
        let [a, b] = expected_revision;
        let leg = |account: &str, expected_revision| TransferLeg {
            account: account.to_owned(),
            expected_revision,
        };
        Transfer {
            id: id.to_owned(),
            legs: [leg("a", a), leg("b", b)],
            end,
            outcome,
        }
    }

    /// Builds a read from (account, revision, value) tuples.
    fn read(start: Micros, end: Micros, balances: &[(&str, u64, &str)]) -> BalanceRead {
        let balances = balances.iter().map(|(account, revision, value)| {
            let balance = Balance::parse(Some(*revision), value).expect("parse the balance");
            ((*account).to_owned(), balance)
        });
        BalanceRead {
            start,
            end,
            balances: balances.collect(),
        }
    }

    fn opening() -> BalanceRead {
        read(1, 2, &[("a", 1, "100 opening"), ("b", 2, "100 opening")])
    }

    /// Builds a read that sees transfer `t`.
    fn read_after_transfer(start: Micros) -> BalanceRead {
        read(start, start + 1, &[("a", 11, "90 t"), ("b", 21, "110 t")])
    }

    #[track_caller]
    fn assert_violation(transfers: Vec<Transfer>, reads: Vec<BalanceRead>, reason: &str) {
        let violations = history(transfers, reads).violations();
        assert!(
            violations
                .iter()
                .any(|violation| violation.contains(reason)),
            "{reason}: {violations:?}"
        );
    }

    const APPLIED: TransferOutcome = TransferOutcome::Applied([Some(11), Some(21)]);

    #[test]
    fn valid_history_is_accepted() {
        for outcome in [
            APPLIED,
            TransferOutcome::Applied([Some(11), None]),
            TransferOutcome::Unknown,
        ] {
            let transfers = vec![
                transfer("t", [1, 2], 20, outcome),
                transfer("u", [1, 2], 20, TransferOutcome::ConditionFailed),
                transfer("v", [11, 21], 30, TransferOutcome::Rejected),
            ];
            // While the transfer is in flight, a read may see the old or the new value.
            let early = read(12, 15, &[("b", 21, "110 t")]);
            let reads = vec![
                opening(),
                read(14, 16, &[("a", 1, "100 opening")]),
                early,
                read_after_transfer(40),
            ];
            let violations = history(transfers, reads).violations();
            assert!(violations.is_empty(), "{outcome:?}: {violations:?}");
        }
    }

    #[test]
    fn detects_transfers_that_contradict_their_outcome() {
        let t = |expected_revisions, outcome| vec![transfer("t", expected_revisions, 20, outcome)];
        let lost = TransferOutcome::Applied([None, None]);
        assert_violation(
            t([1, 2], lost),
            vec![opening()],
            "appears in its accounts at revisions [None, None]",
        );
        for outcome in [TransferOutcome::ConditionFailed, TransferOutcome::Rejected] {
            assert_violation(
                t([1, 2], outcome),
                vec![opening(), read_after_transfer(40)],
                "appears in its accounts",
            );
        }
        let partial = read(30, 31, &[("a", 11, "90 t")]);
        assert_violation(
            t([1, 2], TransferOutcome::Unknown),
            vec![opening(), partial],
            "appears in its accounts",
        );
        assert_violation(
            t([1, 3], APPLIED),
            vec![opening()],
            "follows revision Some(2), expected 3",
        );
        let duplicate = read(30, 31, &[("a", 15, "90 t")]);
        assert_violation(
            t([1, 2], APPLIED),
            vec![opening(), duplicate],
            "was applied twice",
        );
    }

    #[test]
    fn detects_stale_reads() {
        let old = |start| read(start, start + 1, &[("b", 2, "100 opening")]);
        let t = |end| vec![transfer("t", [1, 2], end, APPLIED)];
        assert_violation(t(20), vec![opening(), old(21)], "was observed at 20");
        // A read saw the transfer in the other account before it was acknowledged.
        let seen = read(10, 12, &[("a", 11, "90 t")]);
        assert_violation(t(20), vec![opening(), seen, old(13)], "was observed at 12");
        // A read saw a later transfer in the other account.
        let mut transfers = t(50);
        transfers.push(Transfer {
            legs: [("a", 11), ("c", 3)].map(|(account, expected_revision)| TransferLeg {
                account: account.to_owned(),
                expected_revision,
            }),
            ..transfer(
                "u",
                [0, 0],
                50,
                TransferOutcome::Applied([Some(12), Some(31)]),
            )
        });
        let later = read(10, 12, &[("a", 12, "80 u")]);
        let other = read(1, 2, &[("c", 3, "100 opening")]);
        assert_violation(
            transfers,
            vec![opening(), other, later, old(13)],
            "b: t was observed at 12",
        );
    }

    #[test]
    fn detects_torn_reads() {
        let t = || vec![transfer("t", [1, 2], 20, APPLIED)];
        let torn = |value| read(10, 20, &[("a", 11, "90 t"), ("b", 2, value)]);
        assert_violation(
            t(),
            vec![opening(), torn("100 opening")],
            "190 instead of 200",
        );
        assert_violation(
            t(),
            vec![opening(), torn("110 opening")],
            "b is missing transfer t",
        );
    }
}
