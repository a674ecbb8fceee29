//! Key-space heatmap: a history of load by key range and time. Uses bounded memory and performs no
//! I/O.
//!
//! Time is divided into columns: one minute each for the last two hours and ten minutes each before
//! that, one day in total. A column has one row per range, from the range's start key to the start
//! of the next row. With more than [`MAX_ROWS`] ranges, the least loaded neighbors share a row.
//! Row boundaries can therefore differ between columns.
//!
//! A query uses the same buckets for all columns: the union of their boundaries, coalesced in the
//! same way. A row's load is divided evenly among the buckets that it covers.
//!
//! The placement leader builds the heatmap from the replicas' request counts, and keeps it until it
//! loses leadership.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_api::stats::HeatmapMetric;
use holdfast_common::types::load::Load;

/// Maximum number of rows in a column, and of buckets in a query result.
pub const MAX_ROWS: usize = 256;

/// Width of a recent column, in seconds.
const FINE_SECS: u64 = 60;

/// Number of recent columns retained.
const MAX_FINE_COLUMNS: usize = 120;

/// Width of an old column, in seconds.
const COARSE_SECS: u64 = 600;

/// Number of old columns retained.
const MAX_COARSE_COLUMNS: usize = 132;

/// Maximum total size of the boundary keys of all columns. The oldest columns are evicted first.
const MAX_KEY_BYTES: usize = 16 << 20;

fn rate(metric: HeatmapMetric, load: &Load) -> f64 {
    match metric {
        HeatmapMetric::Reads => load.reads,
        HeatmapMetric::Writes => load.writes,
        HeatmapMetric::ReadBytes => load.read_bytes,
        HeatmapMetric::WrittenBytes => load.written_bytes,
    }
}

/// Load of the keys from `start` to the start of the next row.
#[derive(Clone, Debug, PartialEq)]
struct HeatmapRow {
    start: Bytes,
    /// Load integrated over the observed time (rate times seconds).
    sum: Load,
}

/// The rows of one time interval.
#[derive(Clone, Debug)]
struct HeatmapColumn {
    /// Start of the interval, in seconds since the Unix epoch.
    start: u64,
    /// Length of the interval, in seconds.
    length: u64,
    /// Seconds of the interval that were observed.
    observed: f64,
    rows: Vec<HeatmapRow>,
}

/// Load history kept by the placement leader.
#[derive(Debug, Default)]
pub struct Heatmap {
    /// Oldest first. The last column is still being filled.
    columns: VecDeque<HeatmapColumn>,
}

/// Result of a heatmap query, ready for rendering.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HeatmapGrid {
    /// Start key of each bucket, in key order. A bucket ends where the next starts; the last one
    /// ends at the end of the key space.
    pub buckets: Vec<Bytes>,
    /// Start time and length of each column, in seconds.
    pub times: Vec<(u64, u64)>,
    /// Mean rate over the observed time, indexed by column and then by bucket.
    pub values: Vec<Vec<f64>>,
}

impl Heatmap {
    /// Records the load of each range for the `seconds` before `now` (seconds since the Unix
    /// epoch). `ranges` yields start keys and loads in key order.
    pub fn observe(&mut self, now: u64, seconds: f64, ranges: impl Iterator<Item = (Bytes, Load)>) {
        let rows = ranges.map(|(start, load)| HeatmapRow {
            start,
            sum: load.scaled(seconds),
        });
        let rows = coalesce(rows.collect());
        let start = now - now % FINE_SECS;
        // If the clock was set back, drop the columns that are now in the future.
        while self.columns.back().is_some_and(|last| last.start > start) {
            self.columns.pop_back();
        }
        match self.columns.back_mut() {
            Some(last) if start < last.start + last.length => last.add(rows, seconds),
            _ => {
                self.columns.push_back(HeatmapColumn {
                    start,
                    length: FINE_SECS,
                    observed: seconds,
                    rows,
                });
                self.downsample();
            }
        }
    }

    /// Folds the oldest one-minute column into a ten-minute column when there are too many, and
    /// evicts columns beyond the age and memory limits.
    fn downsample(&mut self) {
        let is_fine = |column: &HeatmapColumn| column.length == FINE_SECS;
        if self.columns.iter().filter(|column| is_fine(column)).count() > MAX_FINE_COLUMNS
            && let Some(index) = self.columns.iter().position(is_fine)
            && let Some(minute) = self.columns.remove(index)
        {
            let start = minute.start - minute.start % COARSE_SECS;
            match index
                .checked_sub(1)
                .and_then(|previous| self.columns.get_mut(previous))
            {
                Some(coarse) if coarse.start == start => coarse.add(minute.rows, minute.observed),
                _ => self.columns.insert(
                    index,
                    HeatmapColumn {
                        start,
                        length: COARSE_SECS,
                        ..minute
                    },
                ),
            }
        }

        while self.columns.len() > MAX_FINE_COLUMNS + MAX_COARSE_COLUMNS
            || self.key_bytes() > MAX_KEY_BYTES
        {
            if self.columns.pop_front().is_none() {
                return;
            }
        }
    }

    fn key_bytes(&self) -> usize {
        let rows = self.columns.iter().flat_map(|column| &column.rows);
        rows.map(|row| row.start.len()).sum()
    }

    /// Returns the heatmap for the time from `from` to `to`, in seconds since the Unix epoch.
    pub fn query(&self, metric: HeatmapMetric, from: u64, to: u64) -> HeatmapGrid {
        let overlaps =
            |column: &&HeatmapColumn| column.start < to && column.start + column.length > from;
        let columns: Vec<&HeatmapColumn> = self.columns.iter().filter(overlaps).collect();
        let mut rows = Vec::new();
        for column in &columns {
            rows = overlay(&rows, &column.rows);
        }
        let buckets: Vec<Bytes> = coalesce(rows).into_iter().map(|row| row.start).collect();
        let values = columns.iter().map(|column| {
            let sums = distribute(&column.rows, &buckets);
            sums.into_iter()
                .map(|sum| rate(metric, &sum) / column.observed.max(f64::MIN_POSITIVE))
                .collect()
        });
        HeatmapGrid {
            values: values.collect(),
            times: columns
                .iter()
                .map(|column| (column.start, column.length))
                .collect(),
            buckets,
        }
    }
}

impl HeatmapColumn {
    fn add(&mut self, rows: Vec<HeatmapRow>, seconds: f64) {
        self.observed += seconds;
        self.rows = coalesce(overlay(&self.rows, &rows));
    }
}

/// Adds two sets of rows, using the union of their boundaries. A row's load is divided evenly among
/// its parts.
fn overlay(one: &[HeatmapRow], other: &[HeatmapRow]) -> Vec<HeatmapRow> {
    let bounds = |rows: &[HeatmapRow]| rows.iter().map(|row| row.start.clone()).collect::<Vec<_>>();
    if one.is_empty() {
        return other.to_vec();
    }
    let mut all = bounds(one);
    // Deduplication keeps the existing keys and their allocations. Most boundaries are the same in
    // every sample.
    all.extend(bounds(other));
    all.sort();
    all.dedup();
    let mut sums = distribute(one, &all);
    for (sum, addend) in sums.iter_mut().zip(distribute(other, &all)) {
        *sum = sum.plus(&addend);
    }
    let rows = all.into_iter().zip(sums);
    rows.map(|(start, sum)| HeatmapRow { start, sum }).collect()
}

/// Distributes the load of `rows` over `buckets`, where row boundaries may fall inside buckets. A
/// row is divided among the buckets that it overlaps.
fn distribute(rows: &[HeatmapRow], buckets: &[Bytes]) -> Vec<Load> {
    let mut values = vec![Load::default(); buckets.len()];
    for (i, row) in rows.iter().enumerate() {
        let first = buckets
            .partition_point(|bucket| *bucket <= row.start)
            .max(1)
            - 1;
        let end = rows.get(i + 1).map_or(buckets.len(), |next_row| {
            buckets.partition_point(|bucket| *bucket < next_row.start)
        });
        let count = end.saturating_sub(first).max(1);
        let share = row.sum.scaled(1.0 / count as f64);
        for value in values.iter_mut().skip(first).take(count) {
            *value = value.plus(&share);
        }
    }
    values
}

/// Reduces the rows to at most [`MAX_ROWS`] by repeatedly merging the least loaded neighbors. Loads
/// are compared in *units*, a weighted sum of reads, writes and bytes.
fn coalesce(mut rows: Vec<HeatmapRow>) -> Vec<HeatmapRow> {
    while rows.len() > MAX_ROWS {
        // Each sweep merges pairs whose load is among the `excess` lowest, so a few sweeps suffice
        // for any number of rows.
        let excess = rows.len() - MAX_ROWS;
        let mut pairs: Vec<f64> = rows
            .windows(2)
            .map(|pair| pair[0].sum.units() + pair[1].sum.units())
            .collect();
        let (_, limit, _) = pairs.select_nth_unstable_by(excess - 1, f64::total_cmp);
        let limit = *limit;

        let mut output: Vec<HeatmapRow> = Vec::with_capacity(rows.len());
        let mut merged = 0;
        let mut just_merged = false;
        for row in rows {
            match output.last_mut() {
                Some(last)
                    if !just_merged
                        && merged < excess
                        && last.sum.units() + row.sum.units() <= limit =>
                {
                    last.sum = last.sum.plus(&row.sum);
                    (merged, just_merged) = (merged + 1, true);
                }
                _ => {
                    output.push(row);
                    just_merged = false;
                }
            }
        }
        rows = output;
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600;

    fn reads(reads: f64) -> Load {
        Load {
            reads,
            ..Load::default()
        }
    }

    fn ranges(loads: &[(&'static str, f64)]) -> impl Iterator<Item = (Bytes, Load)> {
        loads
            .iter()
            .map(|(start, load)| (Bytes::from_static(start.as_bytes()), reads(*load)))
    }

    fn query_all(heatmap: &Heatmap) -> HeatmapGrid {
        heatmap.query(HeatmapMetric::Reads, 0, u64::MAX)
    }

    #[test]
    fn column_holds_the_time_weighted_mean() {
        let mut heatmap = Heatmap::default();
        heatmap.observe(600, 1.0, ranges(&[("", 10.0), ("m", 0.0)]));
        heatmap.observe(603, 3.0, ranges(&[("", 30.0), ("m", 4.0)]));
        heatmap.observe(661, 1.0, ranges(&[("", 7.0), ("m", 0.0)]));
        let grid = query_all(&heatmap);
        assert_eq!(grid.buckets, ["", "m"]);
        assert_eq!(grid.times, [(600, 60), (660, 60)]);
        assert_eq!(grid.values, [[25.0, 3.0], [7.0, 0.0]]);
        assert_eq!(
            heatmap.query(HeatmapMetric::Reads, 0, 660).times,
            [(600, 60)]
        );
        assert_eq!(
            heatmap.query(HeatmapMetric::Reads, 660, 661).times,
            [(660, 60)]
        );
        assert_eq!(
            heatmap.query(HeatmapMetric::Writes, 0, 660).values,
            [[0.0, 0.0]]
        );
    }

    #[test]
    fn split_aligns_buckets_and_preserves_sums() {
        let mut heatmap = Heatmap::default();
        heatmap.observe(60, 1.0, ranges(&[("", 8.0), ("t", 1.0)]));
        heatmap.observe(120, 1.0, ranges(&[("", 2.0), ("g", 6.0), ("t", 1.0)]));
        let grid = query_all(&heatmap);
        assert_eq!(grid.buckets, ["", "g", "t"]);
        assert_eq!(grid.values, [[4.0, 4.0, 1.0], [2.0, 6.0, 1.0]]);
        // The same holds within one column.
        heatmap.observe(121, 1.0, ranges(&[("", 9.0)]));
        let sums: Vec<f64> = query_all(&heatmap)
            .values
            .iter()
            .map(|column| column.iter().sum())
            .collect();
        assert_eq!(sums, [9.0, 9.0]);
    }

    #[test]
    fn hole_in_range_map_has_no_load() {
        let mut heatmap = Heatmap::default();
        heatmap.observe(60, 1.0, ranges(&[("b", 3.0)]));
        heatmap.observe(61, 1.0, ranges(&[("", 1.0), ("b", 5.0)]));
        assert_eq!(query_all(&heatmap).values, [[0.5, 4.0]]);
    }

    fn many_ranges(count: usize, hot: usize) -> impl Iterator<Item = (Bytes, Load)> {
        (0..count).map(move |i| {
            let load = if i == hot { 1_000.0 } else { 1.0 };
            (Bytes::from(format!("{i:06}")), reads(load))
        })
    }

    #[test]
    fn hot_ranges_keep_their_own_row() {
        let mut heatmap = Heatmap::default();
        heatmap.observe(60, 1.0, many_ranges(5_000, 3_210));
        let grid = query_all(&heatmap);
        assert_eq!(grid.buckets.len(), MAX_ROWS);
        let hottest = grid.values[0].iter().copied().fold(0.0, f64::max);
        assert_eq!(hottest, 1_000.0);
        assert_eq!(grid.values[0].iter().sum::<f64>(), 5_999.0);
    }

    #[test]
    fn one_day_is_retained_with_old_columns_downsampled() {
        let mut heatmap = Heatmap::default();
        let start = 1_000 * HOUR;
        for minute in 0..48 * 60 {
            heatmap.observe(start + minute * 60, 60.0, ranges(&[("", 6.0)]));
        }
        let grid = query_all(&heatmap);
        assert_eq!(grid.times.len(), MAX_FINE_COLUMNS + MAX_COARSE_COLUMNS);
        let first = grid.times[0].0;
        let last = grid.times[MAX_FINE_COLUMNS + MAX_COARSE_COLUMNS - 1].0;
        let retained = last - first;
        assert!(
            (23 * HOUR..=25 * HOUR).contains(&retained),
            "{} hours",
            retained / HOUR
        );
        assert!(
            grid.times
                .windows(2)
                .all(|pair| pair[0].0 + pair[0].1 == pair[1].0)
        );
        assert!(
            grid.values
                .iter()
                .all(|column| (column[0] - 6.0).abs() < 1e-6)
        );
    }

    #[test]
    fn long_keys_shorten_history_to_bound_memory() {
        let mut heatmap = Heatmap::default();
        for minute in 0..60 {
            let keys = (0..200).map(|i| {
                let mut key = vec![b'k'; 4_000];
                key.extend_from_slice(format!("{i:03}").as_bytes());
                (Bytes::from(key), reads(1.0))
            });
            heatmap.observe(minute * 60, 60.0, keys);
        }
        assert!(heatmap.key_bytes() <= MAX_KEY_BYTES);
        assert!(heatmap.columns.len() >= 10);
    }

    #[test]
    fn clock_rollback_drops_only_future_columns() {
        let mut heatmap = Heatmap::default();
        for (now, reads) in [
            (60, 1.0),
            (90_000, 7.0),
            (90_060, 7.0),
            (61, 3.0),
            (120, 5.0),
        ] {
            heatmap.observe(now, 1.0, ranges(&[("", reads)]));
        }
        let grid = query_all(&heatmap);
        assert_eq!(grid.times, [(60, 60), (120, 60)]);
        assert_eq!(grid.values, [[2.0], [5.0]]);
    }

    #[test]
    fn clock_rollback_by_hours_continues_in_coarse_column() {
        let mut heatmap = Heatmap::default();
        (0..180).for_each(|minute| heatmap.observe(minute * FINE_SECS, 60.0, ranges(&[("", 1.0)])));
        heatmap.observe(15 * FINE_SECS, 60.0, ranges(&[("", 1.0)]));
        heatmap.observe(20 * FINE_SECS, 60.0, ranges(&[("", 1.0)]));
        assert_eq!(
            query_all(&heatmap).times,
            [(0, 600), (600, 600), (1_200, 60)]
        );
    }
}
