//! Load-based splitting: finds the keys that divide a sample of requests, and detects a single hot
//! key. Performs no I/O.
//!
//! A split key puts each request on the left, on the right or, if it touches keys on both sides,
//! across. A request across costs both ranges. The busier range thus gets its own side plus all
//! requests across, and the best split key minimizes that load. A split is worthwhile only if this
//! is clearly less than the total. That never holds for a single hot key, whose requests all fall
//! on one side.
//!
//! Keys must divide both the older and the newer half of the sample. With ascending keys, the load
//! has already moved past any sampled key, and each split would only leave another idle range.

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

/// Maximum number of parts of one split. Each part costs a scan of the range, and unnecessary parts
/// make write batches smaller until they are merged.
const MAX_PARTS: usize = 16;

/// Minimum number of sampled requests per part.
const MIN_PART_SAMPLES: usize = 32;

/// Analyzes a sample of requests to a range that covers `span`. The sample has the first and the
/// last key of each request, oldest request first.
///
/// The range has been hot for `for_seconds`. `shares` is its load divided by the mean load of a
/// store, and so the number of parts that would spread it evenly.
pub(crate) fn analyze_sample(
    sample: &[KeyBounds],
    span: &Span,
    for_seconds: u32,
    shares: usize,
) -> HotSpot {
    let is_conclusive = sample.len() >= MIN_SAMPLES;
    let top = if is_conclusive { top_key(sample) } else { None };
    let split = if is_conclusive {
        best_split(sample, top.as_ref().map(|(key, _)| key), span, shares)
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

/// Returns the split that most relieves the busier half, if it is worthwhile. `top` is the key with
/// the most point requests.
fn best_split(
    sample: &[KeyBounds],
    top: Option<&Bytes>,
    span: &Span,
    shares: usize,
) -> Option<LoadSplit> {
    // Sort the first and the last keys of the requests, so that a binary search can count the
    // requests on each side of a key.
    let mut firsts: Vec<&[u8]> = sample.iter().map(|(first, _)| first.as_ref()).collect();
    let mut lasts: Vec<&[u8]> = sample.iter().map(|(_, last)| last.as_ref()).collect();
    firsts.sort_unstable();
    lasts.sort_unstable();

    // Splitting just after a popular key may be better than splitting before it.
    let after_top = top.map(|key| keys::successor(key));
    let mut candidates: Vec<&[u8]> = firsts.clone();
    candidates.dedup();
    candidates.extend(after_top.as_deref());

    // Rate each candidate by the load of the busier range.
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
    if !is_worth_it || !divides_both_halves(sample, &[candidate]) {
        return None;
    }

    // A range with the load of several stores would need several rounds of splits in two. So also
    // offer keys that divide it into that many equal parts at once.
    let parts = shares.min(MAX_PARTS).min(sample.len() / MIN_PART_SAMPLES);
    let mut quantiles = Vec::from_iter((1..parts).map(|part| firsts[part * firsts.len() / parts]));
    quantiles.dedup();
    quantiles.retain(inside);
    if quantiles.len() < 2 || !divides_both_halves(sample, &quantiles) {
        quantiles.clear();
    }

    // A long split key could make the split's log entry too large. Replace it with the shortest key
    // that divides the sample in the same way.
    let split_key = |candidate: &[u8]| {
        let at = Key::new(Bytes::copy_from_slice(candidate)).ok()?;
        if candidate.len() <= MAX_AUTO_SPLIT_KEY_BYTES {
            return Some(at);
        }
        let sampled = firsts.iter().chain(&lasts).copied();
        let before = sampled
            .filter(|key| *key < candidate)
            .chain([&span.start()[..]]);
        Some(shortest_separator(before.max()?, &at))
    };
    Some(LoadSplit {
        at: split_key(candidate)?,
        left_percent: to_u8(percent(left, sample.len())),
        right_percent: to_u8(percent(right, sample.len())),
        quantiles: quantiles.into_iter().filter_map(split_key).collect(),
    })
}

/// Returns true if each part between the ascending `keys` gets at least half of an even share, of
/// both the older and the newer requests. Requests across a key count for no part.
fn divides_both_halves(sample: &[KeyBounds], keys: &[&[u8]]) -> bool {
    let part_of = |key: &Bytes| keys.partition_point(|start| *start <= &key[..]);
    sample.chunks(sample.len().div_ceil(2)).all(|half| {
        let mut counts = vec![0; keys.len() + 1];
        for (first, last) in half {
            counts[part_of(first)] += usize::from(part_of(first) == part_of(last));
        }
        counts
            .iter()
            .all(|count| 2 * count * counts.len() >= half.len())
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
        analyze_sample(sample, &Span::everything(), 1, 2)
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

    fn quantiles(sample: &[KeyBounds], shares: usize) -> Vec<String> {
        let split = analyze_sample(sample, &Span::everything(), 1, shares).split;
        Vec::from_iter(split.unwrap().quantiles.iter().map(Key::to_string))
    }

    #[test]
    fn load_of_several_stores_is_divided_at_quantiles() {
        let sample = points((0..1_000).map(|i| format!("{:03}", i % 100)));
        assert_eq!(quantiles(&sample, 4), ["025", "050", "075"]);
        assert_eq!(quantiles(&sample, 2), [""; 0]);
        assert_eq!(quantiles(&sample, usize::MAX).len() + 1, MAX_PARTS);
        assert_eq!(
            quantiles(&sample[..200], 9).len() + 1,
            200 / MIN_PART_SAMPLES
        );
    }

    #[test]
    fn ascending_keys_are_split_only_from_a_rolling_delete() {
        let ascending = points((0..1_000).map(|i| format!("{i:04}")));
        assert_eq!(analyze(&ascending).split, None);

        let rolling = points((0..1_000).map(|i| format!("{:04}", i % 2 * 5_000 + i)));
        assert_eq!(analyze(&rolling).split.unwrap().at.to_string(), "5001");
        assert_eq!(quantiles(&rolling, 8), [""; 0]);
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
        let twice = |half: Vec<KeyBounds>| [half.clone(), half].concat();
        let apart = twice([scans(50, "a", "f"), scans(50, "n", "z")].concat());
        assert_eq!(analyze(&apart).split.unwrap().at.to_string(), "n");
        let mut mixed = scans(20, "a", "z");
        mixed.extend(points((0..80).map(|i| format!("k{i:03}"))));
        let split = analyze(&twice(mixed)).split.unwrap();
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
            let split = analyze_sample(&sample, &span, 1, 2).split.unwrap();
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
        assert_eq!(analyze_sample(&points(keys), &span, 1, 2).split, None);
    }
}
