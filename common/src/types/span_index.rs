//! An interval tree that finds the spans that contain a key or overlap a span.
//!
//! It is a treap ordered by start key, in which each node has the greatest end key of its subtree.
//! An update, and each result of a lookup, takes logarithmic expected time.

use std::cmp::Ordering;
use std::iter;

use bytes::Bytes;

use super::key::Span;

/// A set of spans with unique IDs. The spans may overlap. The *system span*, which stands for the
/// sequencer's range and contains no key, must not be added.
pub struct SpanIndex<T> {
    root: Tree<T>,
    /// State of the generator of priorities.
    random: u64,
}

type Tree<T> = Option<Box<Node<T>>>;

struct Node<T> {
    span: Span,
    id: T,
    /// At least the priorities of the children.
    priority: u32,
    /// The greatest end key in this subtree. An empty end key is unbounded.
    max_end: Bytes,
    left: Tree<T>,
    right: Tree<T>,
}

impl<T> Default for SpanIndex<T> {
    fn default() -> Self {
        Self {
            root: None,
            random: rand::random(),
        }
    }
}

impl<T: Copy + Ord> SpanIndex<T> {
    /// Adds a span under an ID that is not in the index.
    pub fn insert(&mut self, span: Span, id: T) {
        // Knuth's linear congruential generator.
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let (lower, upper) = split(self.root.take(), (span.start(), id));
        let node = Box::new(Node {
            max_end: span.end().clone(),
            span,
            id,
            priority: (self.random >> 32) as u32,
            left: None,
            right: None,
        });
        self.root = join(join(lower, Some(node)), upper);
    }

    /// Removes a span, if it is present.
    pub fn remove(&mut self, span: &Span, id: T) {
        // `split` drops the node that matches.
        let (lower, upper) = split(self.root.take(), (span.start(), id));
        self.root = join(lower, upper);
    }

    /// Returns the IDs of the spans that contain `key`, in start key order.
    pub fn containing(&self, key: &Bytes) -> impl Iterator<Item = T> {
        self.ending_after(key, move |start| start <= key)
    }

    /// Returns the IDs of the spans that overlap `span`, in start key order.
    pub fn overlapping(&self, span: &Span) -> impl Iterator<Item = T> {
        self.ending_after(span.start(), move |start| {
            !span.is_system() && is_before(start, span.end())
        })
    }

    /// Returns the spans that end after `key`, up to the first start key that fails `is_started`.
    fn ending_after(
        &self,
        key: &Bytes,
        is_started: impl Fn(&Bytes) -> bool,
    ) -> impl Iterator<Item = T> {
        // Visit the nodes in order, and skip each subtree whose spans all end at or before `key`.
        let mut next = self.root.as_deref();
        let mut ancestors = Vec::new();
        let in_order = iter::from_fn(move || {
            while let Some(node) = next.filter(|node| is_before(key, &node.max_end)) {
                ancestors.push(node);
                next = node.left.as_deref();
            }
            let node = ancestors.pop()?;
            next = node.right.as_deref();
            Some(node)
        });
        in_order
            .take_while(move |node| is_started(node.span.start()))
            .filter(move |node| is_before(key, node.span.end()))
            .map(|node| node.id)
    }
}

/// Divides a tree into the nodes before and after `at`. Drops the node at `at`.
fn split<T: Copy + Ord>(tree: Tree<T>, at: (&Bytes, T)) -> (Tree<T>, Tree<T>) {
    let Some(mut node) = tree else {
        return (None, None);
    };
    match (node.span.start(), node.id).cmp(&at) {
        Ordering::Equal => (node.left, node.right),
        Ordering::Less => {
            let (lower, upper) = split(node.right.take(), at);
            node.right = lower;
            (Some(with_max_end(node)), upper)
        }
        Ordering::Greater => {
            let (lower, upper) = split(node.left.take(), at);
            node.left = upper;
            (lower, Some(with_max_end(node)))
        }
    }
}

/// Joins two trees. All nodes of `lower` must precede those of `upper`.
fn join<T>(lower: Tree<T>, upper: Tree<T>) -> Tree<T> {
    match (lower, upper) {
        (None, tree) | (tree, None) => tree,
        (Some(mut lower), Some(upper)) if lower.priority >= upper.priority => {
            lower.right = join(lower.right.take(), Some(upper));
            Some(with_max_end(lower))
        }
        (lower, Some(mut upper)) => {
            upper.left = join(lower, upper.left.take());
            Some(with_max_end(upper))
        }
    }
}

/// Recomputes `max_end` after the node's children have changed.
fn with_max_end<T>(mut node: Box<Node<T>>) -> Box<Node<T>> {
    let mut end = node.span.end();
    for child in [&node.left, &node.right] {
        if let Some(child) = child
            && !end.is_empty()
            && is_before(end, &child.max_end)
        {
            end = &child.max_end;
        }
    }
    node.max_end = end.clone();
    node
}

/// Returns true if `key` is before the end key `end`, which is unbounded if it is empty.
fn is_before(key: &Bytes, end: &Bytes) -> bool {
    end.is_empty() || key < end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_agrees_with_a_linear_search() {
        let span = |n: u8| match n % 70 {
            69 => Span::new(vec![n], "").unwrap(),
            _ => Span::new(vec![n], vec![n + 1 + n % 7 * 5]).unwrap(),
        };
        let mut index = SpanIndex::default();
        (0..200).rev().for_each(|n| index.insert(span(n), n));
        // These have equal start keys.
        (200..250).for_each(|id| index.insert(span(69), id));
        (200..250).for_each(|id| index.remove(&span(69), id));
        for probe in (0..220).map(span) {
            let overlapping = (0..200).filter(|n| span(*n).overlaps(&probe));
            assert!(index.overlapping(&probe).eq(overlapping));
            let containing = (0..200).filter(|n| span(*n).contains(probe.start()));
            assert!(index.containing(probe.start()).eq(containing));
        }
    }
}
