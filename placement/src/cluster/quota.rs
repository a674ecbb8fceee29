//! Derives the use of storage quotas from the sizes that range leaders report. Performs no I/O.
//!
//! A quota is part of a placement *rule*, which applies to a key prefix. Ranges are split at the
//! bounds of every rule, so the size under a prefix is a sum of range sizes.
//!
//! Some sizes may be unknown, for example during an election, and the sum is then too low. If only
//! that sum counted, a full prefix would accept puts again at each election. But if the quota
//! stayed exceeded until all sizes are known, it could reject puts for as long as the merges after
//! a large delete take. So a quota becomes exceeded by the known sizes alone, and stays exceeded
//! while the unknown ranges could still fill it.
//!
//! Overwrites add no live bytes, but their MVCC history could fill the disks. A prefix therefore
//! has an *allowance* of [`HISTORY_FACTOR`] times its quota in recent history, and routers slow its
//! puts above that. History is *recent* for the retention time, `history_retention_seconds`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_common::proto::access::HistoryLimit;
use holdfast_common::proto::placement::LeaderStats;
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;

use super::view::{ClusterView, Millis};
use crate::fsm::rules::Quota;

/// The history that a prefix may add per retention time, as a multiple of its quota.
const HISTORY_FACTOR: u64 = 4;

/// The minimum of that allowance, so that small quotas do not slow locks and counters.
const MIN_HISTORY_BYTES: u64 = 16 << 20;

/// The size of the live records in a span, and of their history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Usage {
    bytes: u64,
    history_bytes: u64,
    /// The number of ranges whose size `bytes` may omit.
    unknown_ranges: u64,
    /// True if the ranges are split at both bounds of the span.
    is_split: bool,
}

impl Usage {
    /// Returns true if puts must be rejected, given that no range exceeds `max_range_bytes`.
    fn exceeds(self, quota: Quota, max_range_bytes: u64) -> bool {
        let omitted = if quota.is_exceeded {
            self.unknown_ranges.saturating_mul(max_range_bytes)
        } else {
            0
        };
        self.bytes.saturating_add(omitted) >= quota.max_bytes
    }
}

/// Returns the size of `span` to show to users. Returns `None` until the ranges are split at its
/// bounds, and while a sum of zero may only be due to unknown sizes.
pub(crate) fn used_bytes(span: &Span, view: &ClusterView<'_>) -> Option<u64> {
    let usage = usage(span, view);
    let has_size = usage.bytes > 0 || usage.unknown_ranges == 0;
    (usage.is_split && has_size).then_some(usage.bytes)
}

/// Returns true if [`used_bytes`] may omit ranges, such as those without a quorum.
pub(crate) fn is_lower_bound(span: &Span, view: &ClusterView<'_>) -> bool {
    used_bytes(span, view).is_some() && usage(span, view).unknown_ranges > 0
}

/// Returns the usage of `span`.
fn usage(span: &Span, view: &ClusterView<'_>) -> Usage {
    let ranges = view.state.map.iter_from(span.start());
    let (mut bytes, mut unknown_ranges, mut end) = (0_u64, 0, None);
    let (mut has_start, mut history_bytes) = (false, 0_u64);
    for range in ranges.take_while(|range| span.covers(&range.span)) {
        // Count a gap before this range as one unknown range. Either a range crosses the start of
        // the span, or only one half of a split has been reported.
        unknown_ranges += u64::from(range.span.start() != end.unwrap_or(span.start()));
        end = Some(range.span.end());
        has_start |= range.span.start() == span.start();

        // A new leader may not have applied its whole log yet, so its size can be too low.
        let stats = leader_stats(range, view);
        unknown_ranges += u64::from(stats.is_none_or(|stats| !stats.is_measured));
        bytes = bytes.saturating_add(stats.map_or(0, |stats| stats.size_bytes));
        history_bytes = history_bytes.saturating_add(stats.map_or(0, |stats| stats.history_bytes));
    }
    let has_end = end == Some(span.end());
    Usage {
        bytes,
        history_bytes,
        unknown_ranges: unknown_ranges + u64::from(!has_end),
        is_split: has_start && has_end,
    }
}

/// Returns the stats of a range, unless its leader has reported none for these bounds.
fn leader_stats<'a>(range: &Descriptor, view: &ClusterView<'a>) -> Option<&'a LeaderStats> {
    let leader = view.reports.leader(range.id)?;
    let report = view.reports.replica(leader.store, leader.replica)?;
    let stats = report.leader_stats.as_ref()?;
    (report.descriptor.span == range.span).then_some(stats)
}

/// Returns the rules whose quotas are exceeded, if that differs from the replicated state.
pub(crate) fn next_exceeded(view: &ClusterView<'_>) -> Option<BTreeSet<String>> {
    // Assume that an unknown range has up to twice the split size. But no range is split while
    // there is no placement leader, so assume no bound until a new leader has all reports.
    let max_range_bytes = if view.has_all_reports() {
        view.state.settings.split_bytes.saturating_mul(2)
    } else {
        u64::MAX
    };

    let (mut names, mut has_changed) = (BTreeSet::new(), false);
    for rule in view.state.rules.iter() {
        let Some(quota) = rule.quota else { continue };
        let is_exceeded = usage(&rule.span, view).exceeds(quota, max_range_bytes);
        has_changed |= is_exceeded != quota.is_exceeded;
        names.extend(is_exceeded.then(|| rule.name.clone()));
    }
    has_changed.then_some(names)
}

/// The part of a prefix's history that counts toward its allowance.
///
/// The reported size includes history past the retention time, which stores keep only while they
/// have room. So this is a leaky bucket: it rises with the reported size, and falls by one
/// allowance per retention time.
#[derive(Clone, Copy, Debug, Default)]
struct RecentHistory {
    bytes: f64,
    reported_bytes: u64,
    updated_at: Millis,
}

impl RecentHistory {
    fn update(self, reported_bytes: u64, allowance: u64, retention_ms: u64, now: Millis) -> Self {
        let elapsed = now.saturating_sub(self.updated_at) as f64;
        let expired = allowance as f64 * elapsed / retention_ms.max(1) as f64;
        let added = reported_bytes.saturating_sub(self.reported_bytes) as f64;

        // After a leader change or a split, the reported size can jump, and old history then counts
        // as added. The cap limits the harm: a prefix that adds no history is back within its
        // allowance after one retention time.
        let cap = reported_bytes.min(allowance.saturating_mul(2)) as f64;
        Self {
            bytes: ((self.bytes - expired).max(0.0) + added).min(cap),
            reported_bytes,
            updated_at: now,
        }
    }
}

/// The leader's record of the history under each quota.
#[derive(Debug, Default)]
pub(crate) struct HistoryTracker {
    recent: BTreeMap<Bytes, RecentHistory>,
    /// The prefixes whose puts must be slowed.
    pub(crate) limits: Vec<HistoryLimit>,
}

impl HistoryTracker {
    /// Returns the record after the reports in `view`.
    pub(crate) fn next(&self, view: &ClusterView<'_>) -> Self {
        let retention_seconds = view.state.settings.history_retention_seconds.max(1);
        let routers = view.state.routers.len().max(1) as u64;
        let mut next = Self::default();
        for rule in view.state.rules.iter() {
            let Some(quota) = rule.quota else { continue };
            let (usage, prefix) = (usage(&rule.span, view), rule.span.start());

            let allowance = quota.max_bytes.saturating_mul(HISTORY_FACTOR);
            let allowance = allowance.max(MIN_HISTORY_BYTES);
            let recent = self.recent.get(prefix).copied().unwrap_or_default();
            let retention_ms = retention_seconds.saturating_mul(1_000);
            let recent = recent.update(usage.history_bytes, allowance, retention_ms, view.now);
            next.recent.insert(prefix.clone(), recent);

            // Slow the prefix if its recent history exceeds the allowance, or if its live records
            // exceed the quota by more than the allowance. Each router gets an equal part of the
            // rate.
            let excess = usage.bytes.saturating_sub(quota.max_bytes);
            if excess.max(recent.bytes as u64) > allowance {
                next.limits.push(HistoryLimit {
                    rule: rule.name.clone(),
                    prefix: prefix.clone(),
                    bytes_per_second: allowance / retention_seconds / routers,
                });
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_stops_counting_after_the_retention_time() {
        let mut recent = RecentHistory::default();
        for (now, reported, expected) in [
            (0, 90, 90.0),
            (500, 150, 100.0),
            (500, 9_000, 200.0),
            (1_500, 9_000, 100.0),
            (1_500, 30, 30.0),
            (9_000, 30, 0.0),
        ] {
            recent = recent.update(reported, 100, 1_000, now);
            assert_eq!(recent.bytes, expected, "{reported} at {now}");
        }
    }

    #[test]
    fn unknown_ranges_keep_a_quota_exceeded_only_if_they_could_fill_it() {
        for (is_exceeded, bytes, unknown_ranges, max_range_bytes, expected) in [
            (false, 100, 5, 10, true),
            (false, 99, 5, 10, false),
            (true, 50, 5, 10, true),
            (true, 49, 5, 10, false),
            (true, 1, 2, u64::MAX, true),
            (true, 99, 0, u64::MAX, false),
        ] {
            let usage = Usage {
                bytes,
                history_bytes: 0,
                unknown_ranges,
                is_split: true,
            };
            let quota = Quota {
                max_bytes: 100,
                is_exceeded,
            };
            assert_eq!(usage.exceeds(quota, max_range_bytes), expected, "{usage:?}");
        }
    }
}
