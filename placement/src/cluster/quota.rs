//! Derives the use of storage quotas from the sizes that range leaders report. Performs no I/O.
//!
//! Ranges are split at the bounds of every rule, so the size under a prefix is a sum of range
//! sizes. While a size is missing, the sum is a lower bound. It can then show that a quota is
//! exceeded, but not that it no longer is.

use std::collections::BTreeSet;

use holdfast_common::proto::placement::LeaderStats;
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;

use super::view::ClusterView;

/// The size of the live records in a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    /// False if `bytes` may omit a part of the span.
    is_complete: bool,
}

/// Returns the usage of `span`.
pub(crate) fn usage(span: &Span, view: &ClusterView<'_>) -> Usage {
    let ranges = view.state.map.iter_from(span.start());
    let inside = ranges.take_while(|range| span.covers(&range.span));

    // A range that is skipped leaves a gap before the next one, or at the end.
    let (mut bytes, mut end, mut has_gap) = (0_u64, None, false);
    for (range, stats) in inside.filter_map(|range| Some((range, leader_stats(range, view)?))) {
        // A new leader may not have applied its whole log yet.
        has_gap |= !stats.is_measured || range.span.start() != end.unwrap_or(span.start());
        bytes = bytes.saturating_add(stats.size_bytes);
        end = Some(range.span.end());
    }
    Usage {
        bytes,
        is_complete: !has_gap && end == Some(span.end()),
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
    let (mut names, mut has_changed) = (BTreeSet::new(), false);
    for rule in view.state.rules.iter() {
        let Some(quota) = rule.quota else { continue };
        let used = usage(&rule.span, view);
        let is_exceeded = used.bytes >= quota.max_bytes || (quota.is_exceeded && !used.is_complete);
        has_changed |= is_exceeded != quota.is_exceeded;
        names.extend(is_exceeded.then(|| rule.name.clone()));
    }
    has_changed.then_some(names)
}
