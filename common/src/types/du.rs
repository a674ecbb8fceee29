//! Keys and bytes by child prefix, for `holdfast kv du`. Performs no I/O.
//!
//! A *child* of a prefix is a longer prefix that ends at the next separator, such as `/`, or a key
//! without one. To bound the work, a store divides a range into *parts* of about one SST block, and
//! measures only a sample of them.
//!
//! For example, take 1,000 parts and a budget of 100. One part contains the end of `a/` and the
//! start of `b/`, so it is measured. Of the others, one in ten is measured and counts ten times.

use std::cmp::Reverse;
use std::ops::AddAssign;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::key::Span;

/// Maximum number of children that a request can list.
pub const MAX_CHILDREN: u64 = 1_000;

/// Maximum number of blocks that a request can ask one range to read. They hold about 16 MiB.
pub const MAX_BLOCKS: usize = 1_024;

/// Maximum total length of the names of the largest children, in bytes.
const MAX_NAME_BYTES: usize = 256 << 10;

/// An amount of live data, before replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The number of keys.
    pub keys: u64,
    /// The length of the keys and their values.
    pub bytes: u64,
    /// True unless every key was counted.
    pub estimated: bool,
}

impl Usage {
    /// Returns the estimate for `count` parts like this one.
    fn times(self, count: u64) -> Self {
        Self {
            keys: self.keys.saturating_mul(count),
            bytes: self.bytes.saturating_mul(count),
            estimated: true,
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.estimated = self.estimated || other.estimated;
    }
}

/// The usage of a span by child.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breakdown {
    /// Children by their full names. A child with an estimate of zero keys was not seen in any
    /// sample, but may have keys.
    pub children: Vec<(Bytes, Usage)>,
    /// All keys that `children` does not count.
    pub other: Usage,
}

impl Breakdown {
    /// Returns the usage of the whole span.
    pub fn total(&self) -> Usage {
        let mut total = self.other;
        self.children.iter().for_each(|child| total += child.1);
        total
    }

    /// Makes the estimates add up to `total`, which the caller knows more accurately. The estimated
    /// children are scaled down if the children exceed it, and `other` gets the rest.
    pub fn fit(&mut self, total: Usage) {
        let shrink = |amount: u64, total: u64, sum: u64| {
            let scaled = u128::from(amount) * u128::from(total.min(sum));
            scaled.div_ceil(u128::from(sum.max(1))) as u64
        };
        self.other = Usage::default();
        let listed = self.total();
        for (_, usage) in self.children.iter_mut().filter(|child| child.1.estimated) {
            usage.keys = shrink(usage.keys, total.keys, listed.keys);
            usage.bytes = shrink(usage.bytes, total.bytes, listed.bytes);
        }
        self.other = Usage {
            keys: total.keys.saturating_sub(listed.keys),
            bytes: total.bytes.saturating_sub(listed.bytes),
            estimated: true,
        };
    }
}

/// The separator unless a request has another.
pub const DEFAULT_SEPARATOR: u8 = b'/';

/// A prefix, and the byte at which its children end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parent {
    /// The prefix.
    pub prefix: Bytes,
    /// The last byte of each child prefix.
    pub separator: u8,
}

impl Parent {
    /// Returns `prefix` with the [`DEFAULT_SEPARATOR`].
    pub fn new(prefix: impl Into<Bytes>) -> Self {
        Self {
            prefix: prefix.into(),
            separator: DEFAULT_SEPARATOR,
        }
    }

    /// Returns the child that contains `key`, unless that is the key alone.
    fn child_prefix<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.strip_prefix(&self.prefix[..])?;
        let end = rest.iter().position(|byte| *byte == self.separator)?;
        Some(&key[..=self.prefix.len() + end])
    }

    /// Returns the child that contains all of `span`.
    pub fn enclosing_child(&self, span: &Span) -> Option<Bytes> {
        let child = span.start().slice_ref(self.child_prefix(span.start())?);
        Span::prefix(child.clone()).covers(span).then_some(child)
    }
}

/// A part to measure, which represents a group of adjacent parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The part.
    pub span: Span,
    group: Span,
    /// The number of parts in the group.
    weight: u64,
}

/// Chooses among the adjacent `parts`: all if there are at most `budget`, and otherwise at most a
/// few times that many. `required` lists the positions of parts to include, in ascending order.
pub fn choose_samples(
    parent: &Parent,
    parts: &[Span],
    required: &[usize],
    budget: usize,
) -> Vec<Sample> {
    let stride = parts.len().div_ceil(budget.max(1));
    let mut children = Vec::from_iter(parts.iter().map(|part| parent.enclosing_child(part)));

    // `children` has `None` for each part that is not within one child prefix. Measuring all those
    // parts finds every child. If there are too many, only the children that fill a whole group of
    // `stride` parts are estimated.
    let finds_all = children.iter().filter(|child| child.is_none()).count() <= budget / 2;
    for run in children.chunk_by_mut(|one, other| one == other) {
        if !finds_all && run.len() < stride {
            run.fill(None);
        }
    }

    // Divide the parts into groups of at most `stride` that have the same entry in `children`. A
    // part that must be measured is a group of its own. Then choose one part of each group.
    let is_required =
        |at: usize| (finds_all && children[at].is_none()) || required.binary_search(&at).is_ok();
    let positions = Vec::from_iter(0..parts.len());
    let runs = positions.chunk_by(|&one, &next| {
        children[one] == children[next] && !is_required(one) && !is_required(next)
    });
    let groups = runs.flat_map(|run| run.chunks(stride));
    let samples = groups.map(|group| {
        // A fixed offset could fall in step with a pattern in the sizes of the parts.
        let weight = group.len() as u64;
        let offset = xxh3_64(&(group[0] as u64).to_le_bytes()) % weight;
        Sample {
            span: parts[group[offset as usize]].clone(),
            group: parts[group[0]].covering(&parts[group[group.len() - 1]]),
            weight,
        }
    });
    samples.collect()
}

/// Adds up usage in key order, in bounded memory. It keeps the largest children. It also keeps the
/// first and the last one, which may continue in adjacent spans.
#[derive(Debug)]
pub struct Tally {
    parent: Parent,
    limit: usize,
    sum: Breakdown,
    /// The number of children that the last pruning kept.
    kept: usize,
}

impl Tally {
    /// Creates a tally of the `limit` largest children of `parent`.
    pub fn new(parent: Parent, limit: u64) -> Self {
        Self {
            parent,
            limit: limit.min(MAX_CHILDREN) as usize,
            sum: Breakdown::default(),
            kept: 0,
        }
    }

    /// Adds `usage` to the child that contains `key`.
    pub fn add(&mut self, key: &[u8], usage: Usage) {
        let name = self.parent.child_prefix(key).unwrap_or(key);
        let children = &mut self.sum.children;
        match children.last_mut() {
            Some((last, sum)) if last[..] == *name => *sum += usage,
            _ => children.push((Bytes::copy_from_slice(name), usage)),
        }
        // Pruning sorts the list, so wait until that has doubled.
        if children.len() > 2 * self.kept + 64 {
            self.prune();
        }
    }

    /// Adds the result of [`finish`](Self::finish) for the next span.
    pub fn merge(&mut self, next: Breakdown) {
        self.sum.other += next.other;
        for (name, usage) in next.children {
            self.add(&name, usage);
        }
    }

    /// Adds the estimate for the next group, given the usage of its sample.
    pub fn extrapolate(&mut self, sample: &Sample, measured: Breakdown) {
        if sample.weight == 1 {
            return self.merge(measured);
        }
        let total = measured.total();
        if let Some(child) = self.parent.enclosing_child(&sample.group) {
            return self.add(&child, total.times(sample.weight));
        }

        // The group spans several children. Those in its unmeasured parts have unknown names, so
        // their estimate goes to `other`.
        self.sum.other += total.times(sample.weight - 1);

        // A child at a bound of the group or of the sample may continue in the unmeasured parts, so
        // its count is not exact. The calls must be in key order.
        self.mark_estimated(sample.group.start());
        self.mark_estimated(sample.span.start());
        self.merge(measured);
        self.mark_estimated(sample.span.end());
        self.mark_estimated(sample.group.end());
    }

    /// Records that the child prefix that contains `bound`, if any, may have uncounted keys.
    pub fn mark_estimated(&mut self, bound: &[u8]) {
        if self.parent.child_prefix(bound).is_some() {
            self.add(bound, Usage::default().times(1));
        }
    }

    /// Returns the children in key order, for another tally.
    pub fn finish(mut self) -> Breakdown {
        self.prune();
        self.sum
    }

    /// Returns the children that have keys, largest first.
    pub fn largest(self) -> Breakdown {
        let limit = self.limit;
        let mut sum = self.finish();
        sum.children.sort_by_key(|child| Reverse(child.1.bytes));
        let with_keys = sum.children.iter().take_while(|child| child.1.keys > 0);
        let listed = with_keys.count().min(limit);
        for (_, usage) in sum.children.drain(listed..) {
            sum.other += usage;
        }
        sum
    }

    /// Moves all children into `other`, except for the `limit` largest, the first and the last.
    fn prune(&mut self) {
        let children = std::mem::take(&mut self.sum.children);
        let count = children.len();
        let mut by_size = Vec::from_iter(0..count);
        by_size.sort_by_key(|&at| Reverse(children[at].1.bytes));

        let mut is_large = vec![false; count];
        let mut name_bytes = 0;
        for at in by_size.into_iter().take(self.limit) {
            name_bytes += children[at].0.len();
            is_large[at] = name_bytes <= MAX_NAME_BYTES;
        }
        for (at, child) in children.into_iter().enumerate() {
            if is_large[at] || at == 0 || at == count - 1 {
                self.sum.children.push(child)
            } else {
                self.sum.other += child.1;
            }
        }
        self.kept = self.sum.children.len();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns sorted keys: `count` under each of the names.
    fn keys(children: impl IntoIterator<Item = (String, usize)>) -> Vec<Bytes> {
        let under = |(name, count)| (0..count).map(move |n| Bytes::from(format!("{name}{n:06}")));
        let mut keys = Vec::from_iter(children.into_iter().flat_map(under));
        keys.sort();
        keys
    }

    /// Measures keys of 10 bytes in parts of 10 keys. Also returns the number of parts read.
    fn du(keys: &[Bytes], limit: u64, budget: usize) -> (Breakdown, usize) {
        let mut bounds = Vec::from_iter(keys.iter().step_by(10).cloned());
        bounds[0] = Bytes::new();
        bounds.push(Bytes::new());
        let span = |pair: &[Bytes]| Span::new(pair[0].clone(), pair[1].clone()).unwrap();
        let parts = Vec::from_iter(bounds.windows(2).map(span));

        let samples = choose_samples(&Parent::new(""), &parts, &[], budget);
        let mut tally = Tally::new(Parent::new(""), limit);
        for sample in &samples {
            let mut part = Tally::new(Parent::new(""), limit);
            let first = keys.partition_point(|key| key < sample.span.start());
            for key in keys[first..].iter().take(10) {
                part.add(key, usage(1, false));
            }
            tally.extrapolate(sample, part.finish());
        }
        (tally.largest(), samples.len())
    }

    fn usage(keys: u64, estimated: bool) -> Usage {
        Usage {
            keys,
            bytes: 10 * keys,
            estimated,
        }
    }

    #[test]
    fn child_ends_at_the_first_slash_after_the_prefix() {
        for (prefix, key, child) in [
            ("", "a/b/c", Some("a/")),
            ("a/", "a/b/c", Some("a/b/")),
            ("a", "a/b", Some("a/")),
            ("a/", "a//", Some("a//")),
            ("a/", "a/", None),
            ("a/", "a/b", None),
            ("a/", "b/c/d", None),
        ] {
            let found = Parent::new(prefix).child_prefix(key.as_bytes());
            assert_eq!(found, child.map(str::as_bytes), "{key}");
        }
    }

    #[test]
    fn data_within_the_budget_is_exact() {
        let keys = keys((0..300).map(|n| (format!("{n}/"), 1 + n % 150)));
        let (found, _) = du(&keys, 2, keys.len());
        let largest = ["149/", "299/"].map(|name| (Bytes::from(name), usage(150, false)));
        assert_eq!(found.children, largest);
        assert_eq!(found.total(), usage(keys.len() as u64, false));
    }

    #[test]
    fn small_child_between_large_ones_is_exact() {
        let sizes = [("a/", 50_003), ("b/", 3), ("c/", 20_004)];
        let (found, read) = du(&keys(sizes.map(|(name, n)| (name.into(), n))), 10, 50);
        let expected = [("a/", 50_003, true), ("c/", 20_004, true), ("b/", 3, false)];
        let expected = expected.map(|(name, n, is_estimate)| (name.into(), usage(n, is_estimate)));
        assert_eq!(found.children, expected);
        assert_eq!(found.other, Usage::default());
        assert!(read <= 55, "{read}");
    }

    #[test]
    fn large_child_is_found_among_tiny_ones_and_flat_keys() {
        let mut sizes = BTreeMap::from_iter((0..10_000).map(|n| (format!("{n}/"), 1 + n % 15)));
        sizes.extend([("5000/".into(), 9_000), ("6flat".into(), 30_000)]);
        let keys = keys(sizes.clone());
        let (found, read) = du(&keys, 1_000, 100);
        assert!(read <= 110, "{read}");

        let (name, large) = &found.children[0];
        assert!(name == "5000/" && large.estimated && large.keys.abs_diff(9_000) <= 20);
        assert!(found.other.estimated);
        assert!(found.total().keys.abs_diff(keys.len() as u64) <= 2_000);

        // A small child is not extrapolated, and is an estimate if only a part was counted.
        for (name, listed) in &found.children[1..] {
            let size = sizes.get(str::from_utf8(name).unwrap()).unwrap_or(&1);
            assert!(listed.keys <= *size as u64, "{name:?}");
            assert!(listed.estimated || listed.keys == *size as u64, "{name:?}");
        }
        assert!(found.children[1..].iter().any(|child| child.1.estimated));
    }

    #[test]
    fn estimates_are_fitted_to_the_total() {
        for (total, child, other) in [(100, 60, 40), (30, 30, 0)] {
            let mut found = Breakdown {
                children: vec![("a/".into(), usage(60, true))],
                other: usage(900, true),
            };
            found.fit(usage(total, true));
            assert_eq!(found.children[0].1, usage(child, true));
            assert_eq!(found.other, usage(other, true));
        }
    }

    #[test]
    fn long_names_are_bounded() {
        let mut tally = Tally::new(Parent::new(""), u64::MAX);
        for n in 0..2_000 {
            tally.add(format!("{n:04096}").as_bytes(), usage(1, false));
            assert!(tally.sum.children.len() <= 200);
        }
        assert_eq!(tally.largest().total(), usage(2_000, false));
    }
}
