//! Problems with TLS files and revocations, as reported by the processes. Performs no I/O.
//!
//! This also tracks the recovery of the revoked certificates after an *adoption*, in which a new
//! placement driver takes over existing stores. It starts without that list, and collects it from
//! the stores' copies.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;

use super::view::Millis;

/// Time for which a problem must last. Replacing a certificate and its key takes two steps, and a
/// new list reaches the processes at different times.
const MIN_DURATION_MS: Millis = 2_000;

/// Time after its last report at which a problem has ended. Processes report every second.
const TTL_MS: Millis = 4_000;

/// Maximum number of processes with one kind of problem, and of characters in a description.
const MAX_PROCESSES: usize = 64;
const MAX_DETAIL_CHARS: usize = 512;

/// What this leader has learned about the certificates of other processes.
#[derive(Debug, Default)]
pub(crate) struct TlsReports {
    /// The reasons why files fail to reload.
    pub(crate) reload_errors: LastingProblems,
    /// For each process, the number of revoked certificates that it has sent but that were not
    /// added to the replicated list.
    pub(crate) unreplicated: LastingProblems,
    /// True once enough stores have [confirmed](Self::confirm) the revoked certificates.
    pub(crate) has_store_revocations: bool,
    confirmed_by: BTreeSet<StoreId>,
}

impl TlsReports {
    /// Records that the cluster has all revoked certificates of `store`.
    ///
    /// A store that was down has an old copy, so one store is not enough. The list counts as
    /// complete once the confirmed stores are a majority of the voters of any of the `ranges`.
    /// Whenever that range was available, at least one of them was up.
    pub(crate) fn confirm<'a>(
        &mut self,
        store: StoreId,
        mut ranges: impl Iterator<Item = &'a Descriptor>,
    ) {
        self.confirmed_by.insert(store);
        let has_majority = |range: &Descriptor| {
            let confirmed = range
                .voters()
                .filter(|it| self.confirmed_by.contains(&it.store));
            2 * confirmed.count() > range.voters().count()
        };
        self.has_store_revocations = self.has_store_revocations || ranges.any(has_majority);
    }
}

/// Problems that are reported for as long as they last, by process name.
#[derive(Debug, Default)]
pub(crate) struct LastingProblems(BTreeMap<String, Problem>);

#[derive(Debug)]
struct Problem {
    first_reported: Millis,
    last_reported: Millis,
    detail: String,
}

impl Problem {
    fn is_current(&self, now: Millis) -> bool {
        now.saturating_sub(self.last_reported) < TTL_MS
    }
}

impl LastingProblems {
    /// Records a report of the process `name`.
    pub(crate) fn record(&mut self, name: &str, detail: &str, now: Millis) {
        self.0.retain(|_, problem| problem.is_current(now));
        let earlier = self.0.remove(name);
        if self.0.len() < MAX_PROCESSES {
            let problem = Problem {
                first_reported: earlier.map_or(now, |it| it.first_reported),
                last_reported: now,
                detail: detail.chars().take(MAX_DETAIL_CHARS).collect(),
            };
            self.0.insert(name.to_owned(), problem);
        }
    }

    /// Returns the process name and the description of each problem that has lasted until `now`.
    pub(super) fn current(&self, now: Millis) -> impl Iterator<Item = (&str, &str)> {
        let lasting = self.0.iter().filter(move |(_, it)| {
            it.is_current(now) && it.last_reported >= it.first_reported + MIN_DURATION_MS
        });
        lasting.map(|(name, problem)| (name.as_str(), problem.detail.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_counts_only_while_it_is_repeated() {
        let mut problems = LastingProblems::default();
        problems.record("a", "first", 0);
        assert_eq!(problems.current(MIN_DURATION_MS).count(), 0);
        problems.record("a", "second", MIN_DURATION_MS);
        assert!(problems.current(MIN_DURATION_MS).eq([("a", "second")]));

        let later = MIN_DURATION_MS + TTL_MS;
        assert_eq!(problems.current(later).count(), 0);
        problems.record("a", "third", later);
        assert_eq!(problems.current(later).count(), 0);
    }
}
