//! Load-based splitting: finds the split key that halves a sample of requests, and detects a single
//! hot key. Performs no I/O.
//!
//! A split key puts each request on the left, on the right or, if it touches keys on both sides,
//! across. A request across costs both ranges. The busier range thus gets its own side plus all
//! requests across, and the best split key minimizes that load. A split is worthwhile only if this
//! is clearly less than the total. That never holds for a single hot key, whose requests all fall
//! on one side.

use std::collections::HashMap;

use bytes::Bytes;
use holdfast_common::proto::placement::{HotKey, HotSpot, LoadSplit};
use holdfast_common::types::key::{Key, Span};

use super::meter::KeyBounds;
use crate::storage::keys;
use crate::storage::split_check::{MAX_AUTO_SPLIT_KEY_BYTES, shortest_separator};

/// Minimum sample size for a conclusion. At this size, each side's share is known to within five
/// percent.
const MIN_SAMPLES: usize = 100;

/// Maximum share of the busier range, in percent, for a split to be worthwhile.
const MAX_BUSIER_PERCENT: usize = 70;

/// Minimum share of requests, in percent, for a key to count as hot.
const HOT_KEY_PERCENT: usize = 50;

/// Analyzes a sample of requests to a range that covers `span` and has been hot for `for_seconds`.
pub(crate) fn analyze_sample(sample: &[KeyBounds], span: &Span, for_seconds: u32) -> HotSpot {
    let is_conclusive = sample.len() >= MIN_SAMPLES;
    let top = if is_conclusive { top_key(sample) } else { None };
    let split = if is_conclusive {
        best_split(sample, top.as_ref().map(|(key, _)| key), span)
    } else {
        None
    };
    let key = top.filter(|(_, count)| percent(*count, sample.len()) >= HOT_KEY_PERCENT);
    HotSpot {
        duration_seconds: for_seconds,
        is_conclusive,
        split,
        key: key.and_then(|(key, count)| {
            Some(HotKey {
                key: Key::new(key).ok()?,
                percent: to_u8(percent(count, sample.len())),
            })
        }),
    }
}

/// Returns the key with the most point requests, and their number.
fn top_key(sample: &[KeyBounds]) -> Option<(Bytes, usize)> {
    let mut counts: HashMap<&Bytes, usize> = HashMap::new();
    for (first, last) in sample {
        if first == last {
            *counts.entry(first).or_default() += 1;
        }
    }
    let top = counts
        .into_iter()
        .max_by_key(|(key, count)| (*count, std::cmp::Reverse(*key)))?;
    Some((top.0.clone(), top.1))
}

fn best_split(sample: &[KeyBounds], top: Option<&Bytes>, span: &Span) -> Option<LoadSplit> {
    let mut firsts: Vec<&[u8]> = sample.iter().map(|(first, _)| first.as_ref()).collect();
    let mut lasts: Vec<&[u8]> = sample.iter().map(|(_, last)| last.as_ref()).collect();
    firsts.sort_unstable();
    lasts.sort_unstable();

    // Splitting just after a popular key may be better than splitting before it.
    let after_top = top.map(|key| keys::successor(key));
    let mut candidates: Vec<&[u8]> = firsts.clone();
    candidates.dedup();
    candidates.extend(after_top.as_deref());

    let inside = |candidate: &&[u8]| *candidate > span.start().as_ref() && span.contains(candidate);
    let splits = candidates.into_iter().filter(inside).map(|candidate| {
        let left = lasts.partition_point(|last| *last < candidate);
        let right = firsts.len() - firsts.partition_point(|first| *first < candidate);
        let across = sample.len() - left - right;
        // On a tie, prefer a key that was actually requested, since it is more readable.
        let is_synthetic = after_top.as_deref() == Some(candidate);
        (
            left.max(right) + across,
            is_synthetic,
            candidate,
            left,
            right,
        )
    });

    let (busier, _, candidate, left, right) = splits.min()?;
    let is_worth_it = percent(busier, sample.len()) <= MAX_BUSIER_PERCENT;
    is_worth_it.then_some(())?;

    let mut at = Key::new(Bytes::copy_from_slice(candidate)).ok()?;
    if candidate.len() > MAX_AUTO_SPLIT_KEY_BYTES {
        let sampled = firsts.iter().chain(&lasts).copied();
        let before = sampled
            .filter(|key| *key < candidate)
            .chain([&span.start()[..]]);
        at = shortest_separator(before.max()?, &at);
    }
    Some(LoadSplit {
        at,
        left_percent: to_u8(percent(left, sample.len())),
        right_percent: to_u8(percent(right, sample.len())),
    })
}

fn percent(part: usize, whole: usize) -> usize {
    (100 * part).div_ceil(whole.max(1))
}

fn to_u8(percent: usize) -> u8 {
    u8::try_from(percent).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(keys: impl Iterator<Item = String>) -> Vec<KeyBounds> {
        keys.map(|key| (Bytes::from(key.clone()), Bytes::from(key)))
            .collect()
    }

    fn scans(count: usize, first: &str, last: &str) -> Vec<KeyBounds> {
        vec![(Bytes::from(first.to_owned()), Bytes::from(last.to_owned())); count]
    }

    fn analyze(sample: &[KeyBounds]) -> HotSpot {
        analyze_sample(sample, &Span::everything(), 1)
    }

    #[test]
    fn uniform_load_is_halved() {
        let hot_spot = analyze(&points((0..200).map(|i| format!("{:03}", i % 100))));
        let split = hot_spot.split.unwrap();
        assert_eq!(
            (
                split.at.to_string(),
                split.left_percent,
                split.right_percent
            ),
            ("050".into(), 50, 50)
        );
        assert!(hot_spot.key.is_none() && hot_spot.is_conclusive);
    }

    #[test]
    fn skewed_load_is_split_between_hot_keys() {
        // Nine in ten requests go to keys 700 and 701, in equal parts.
        let key = |i: usize| match i % 20 {
            0 | 1 => format!("{:03}", i % 100),
            n => format!("{:03}", 700 + n % 2),
        };
        let split = analyze(&points((0..200).map(key))).split.unwrap();
        assert_eq!(split.at.to_string(), "701");
    }

    #[test]
    fn single_hot_key_is_reported_without_split() {
        let key = |i: usize| {
            if i.is_multiple_of(10) {
                format!("{i:03}")
            } else {
                "hot".into()
            }
        };
        let hot_spot = analyze(&points((0..200).map(key)));
        assert_eq!(hot_spot.split, None);
        let hot = hot_spot.key.unwrap();
        assert_eq!((hot.key.to_string(), hot.percent), ("hot".into(), 90));
    }

    #[test]
    fn hot_key_is_reported_and_split_from_other_load() {
        let key = |i: usize| {
            if i % 5 < 3 {
                "a".into()
            } else {
                format!("b{i:03}")
            }
        };
        let hot_spot = analyze(&points((0..200).map(key)));
        assert_eq!(hot_spot.key.unwrap().percent, 60);
        // The split is after the hot key. Before it, all requests would be on the right.
        assert_eq!(hot_spot.split.unwrap().left_percent, 60);
    }

    #[test]
    fn crossing_scans_count_on_both_sides() {
        assert_eq!(
            analyze(&scans(200, "a", "z")).split,
            None,
            "every scan would hit both ranges"
        );
        let mut apart = scans(100, "a", "f");
        apart.extend(scans(100, "n", "z"));
        assert_eq!(analyze(&apart).split.unwrap().at.to_string(), "n");
        let mut mixed = scans(40, "a", "z");
        mixed.extend(points((0..160).map(|i| format!("k{i:03}"))));
        let split = analyze(&mixed).split.unwrap();
        assert_eq!(
            (split.left_percent, split.right_percent),
            (40, 40),
            "one fifth crosses the split key"
        );
    }

    #[test]
    fn long_split_key_is_shortened() {
        let sample = points((0..200).map(|i| format!("{:03}", i % 100) + &"k".repeat(300)));
        // The preceding key is either a sampled key or the range's start key.
        for (start, at) in [("", "05"), ("05", "050")] {
            let span = Span::new(start, "").unwrap();
            let split = analyze_sample(&sample, &span, 1).split.unwrap();
            assert_eq!((split.at, split.left_percent), (Key::new(at).unwrap(), 50));
        }
    }

    #[test]
    fn small_sample_is_inconclusive() {
        let hot_spot = analyze(&points((0..MIN_SAMPLES - 1).map(|i| format!("{i:03}"))));
        assert!(!hot_spot.is_conclusive && hot_spot.split.is_none() && hot_spot.key.is_none());
    }

    #[test]
    fn split_key_is_inside_range() {
        let span = Span::new("b", "d").unwrap();
        // The sample may still contain requests from before a split.
        let keys = (0..200).map(|i| ["a", "b", "e"][i % 3].to_owned());
        assert_eq!(analyze_sample(&points(keys), &span, 1).split, None);
    }
}
