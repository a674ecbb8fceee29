//! The samples of the last day, at three resolutions, and the latest events.
//!
//! A *sample* holds the cluster's request rates and latencies over one interval (see
//! `stats::sample`). Each resolution is one *series*, and the events are another.
//!
//! Every member has a history in memory. The leader adds to its own, and the other voters copy what
//! they lack. It therefore survives a failover and a rolling restart, but not a restart of all
//! voters at once. It is not in the Raft log, which would otherwise never be idle.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use holdfast_common::proto::stats::{HistoryItem, HistoryRequest, HistorySeries};
use serde::Serialize;

/// Size at which a response to a follower is complete. The follower then asks again.
const MAX_COPY_BYTES: usize = 256 << 10;

/// Returns the number of items that a series keeps.
fn capacity(series: HistorySeries) -> usize {
    match series {
        // Fifteen minutes, six hours and one day.
        HistorySeries::Recent => 450,
        HistorySeries::Minutes => 360,
        HistorySeries::FiveMinutes => 288,
        HistorySeries::Events => 500,
    }
}

/// The time and the JSON text of the items of each series, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(BTreeMap<HistorySeries, VecDeque<(u64, Bytes)>>);

impl History {
    /// Appends `item` as JSON.
    pub(crate) fn record(&mut self, series: HistorySeries, at_ms: u64, item: &impl Serialize) {
        // Strings, numbers and maps with string keys always serialize.
        let json = serde_json::to_vec(item).unwrap_or_default();
        self.push(HistoryItem {
            series,
            at_ms,
            json: json.into_boxed_slice().into(),
        });
    }

    /// Appends an item, and evicts the oldest of a full series.
    pub(crate) fn push(&mut self, item: HistoryItem) {
        let items = self.0.entry(item.series).or_default();
        // Keep the items in order if the wall clock was set back.
        while items.back().is_some_and(|(at_ms, _)| *at_ms >= item.at_ms) {
            items.pop_back();
        }
        items.push_back((item.at_ms, item.json));
        if items.len() > capacity(item.series) {
            items.pop_front();
        }
    }

    /// Returns the items of `series` at the given `times`, oldest first.
    pub(crate) fn list(
        &self,
        series: HistorySeries,
        times: RangeInclusive<u64>,
    ) -> Vec<(u64, Bytes)> {
        let items = self.0.get(&series).into_iter().flatten();
        items
            .filter(|(at_ms, _)| times.contains(at_ms))
            .cloned()
            .collect()
    }

    /// Returns the time of the newest item of `series`.
    pub(crate) fn newest_ms(&self, series: HistorySeries) -> Option<u64> {
        Some(self.0.get(&series)?.back()?.0)
    }

    /// Returns the series for a query that starts at `from_ms`. That is `Minutes`, unless it has
    /// evicted samples that the query needs: it is full, and its oldest sample is more than one
    /// minute after `from_ms`. The query then gets the coarser `FiveMinutes`.
    pub(crate) fn series_covering(&self, from_ms: u64) -> HistorySeries {
        match self.0.get(&HistorySeries::Minutes) {
            Some(items)
                if items.len() == capacity(HistorySeries::Minutes)
                    && items
                        .front()
                        .is_some_and(|(at_ms, _)| *at_ms > from_ms.saturating_add(60_000)) =>
            {
                HistorySeries::FiveMinutes
            }
            _ => HistorySeries::Minutes,
        }
    }

    /// Returns the request for the items that are newer than those of this history.
    pub(crate) fn request(&self) -> HistoryRequest {
        let newest = self
            .0
            .iter()
            .filter_map(|(series, items)| Some((*series, items.back()?.0)));
        newest.collect()
    }

    /// Returns the oldest of the items that the sender of `request` lacks.
    pub(crate) fn respond(&self, request: &HistoryRequest) -> Vec<HistoryItem> {
        let mut response = Vec::new();
        let mut bytes = 0;
        for (&series, items) in &self.0 {
            let newest = request.get(&series).copied();
            for (at_ms, json) in items.iter().filter(|(at_ms, _)| Some(*at_ms) > newest) {
                if bytes >= MAX_COPY_BYTES {
                    return response;
                }
                bytes += json.len();
                response.push(HistoryItem {
                    series,
                    at_ms: *at_ms,
                    json: json.clone(),
                });
            }
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use HistorySeries::{FiveMinutes, Minutes, Recent};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn series_are_bounded_and_a_query_uses_the_finest_that_covers_it() {
        let mut history = History::default();
        for at_ms in (60_000..=25 * HOUR_MS).step_by(60_000) {
            history.record(Minutes, at_ms, &at_ms);
        }
        assert_eq!(history.list(Minutes, 0..=u64::MAX).len(), 360);
        assert_eq!(history.series_covering(19 * HOUR_MS), Minutes);
        assert_eq!(history.series_covering(18 * HOUR_MS), FiveMinutes);

        // The clock is set back.
        history.record(Minutes, 24 * HOUR_MS, &"later");
        let newest = history.list(Minutes, 24 * HOUR_MS..=u64::MAX);
        assert_eq!(newest, [(24 * HOUR_MS, Bytes::from(r#""later""#))]);
    }

    #[test]
    fn follower_copies_everything_in_bounded_responses() {
        let mut leader = History::default();
        for at_ms in 1..=100 {
            leader.record(Recent, at_ms, &"x".repeat(10_000));
            leader.record(Minutes, at_ms, &at_ms);
        }
        let mut follower = History::default();
        let mut responses = 0;
        while let items = leader.respond(&follower.request())
            && !items.is_empty()
        {
            responses += 1;
            items.into_iter().for_each(|item| follower.push(item));
        }
        assert_eq!((responses, follower.0), (4, leader.0));
    }
}
