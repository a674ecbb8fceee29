//! The fence of a split under way.
//!
//! A follower may apply a split, and the new range be elected and serve there, before the leader that proposed the split
//! applies it here. The new range then takes writes that this leader, lease and all, would not know of. So from before
//! the proposal until its outcome is known, what lies at or beyond the split key is not served.
//!
//! When the outcome stays unknown, the fence stays until the replica has applied an entry of a later term, and with it every one of earlier terms
//! that counts. Not just until it hears of that term: a read may have been let in before.

use holdfast_common::types::key::{Key, Span};
use parking_lot::RwLock;

#[derive(Debug)]
struct Raised {
    term: u64,
    at: Key,
}

/// The fence of one replica.
#[derive(Debug, Default)]
pub(crate) struct Fence(RwLock<Option<Raised>>);

impl Fence {
    /// Raises the fence at `at`, in `term`, until [`lower`](Self::lower) or until an entry of a later term is applied; that of the last one that was
    /// is `applied`. False while one stands.
    pub(crate) fn raise(&self, term: u64, applied: u64, at: Key) -> bool {
        let mut raised = self.0.write();
        if raised.as_ref().is_some_and(|standing| standing.term >= applied) {
            return false;
        }
        *raised = Some(Raised { term, at });
        true
    }

    /// Lowers that of `term`: the split was applied or certainly will not be.
    pub(crate) fn lower(&self, term: u64) {
        self.0.write().take_if(|raised| raised.term == term);
    }

    /// Whether `key` is behind it. `applied` is asked for the term of the last applied entry only while a fence is raised.
    pub(crate) fn hides(&self, key: &[u8], applied: impl FnOnce() -> u64) -> bool {
        self.stands(applied, |at| key >= at.as_ref())
    }

    /// Whether some of `span` is behind it.
    pub(crate) fn cuts(&self, span: &Span, applied: impl FnOnce() -> u64) -> bool {
        self.stands(applied, |at| {
            span.end().is_empty() || span.end()[..] > *at.as_ref()
        })
    }

    fn stands(&self, applied: impl FnOnce() -> u64, before: impl FnOnce(&Key) -> bool) -> bool {
        let raised = self.0.read();
        raised
            .as_ref()
            .is_some_and(|raised| before(&raised.at) && raised.term >= applied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lies_at_or_beyond_the_key_is_hidden_until_a_later_term_is_applied() {
        let fence = Fence::default();
        assert!(!fence.hides(b"z", || 3));
        assert!(fence.raise(3, 3, Key::new("m").unwrap()));
        assert!(fence.hides(b"m", || 3) && fence.hides(b"z", || 3));
        assert!(!fence.hides(b"l", || 3) && !fence.hides(b"z", || 4));
        fence.lower(3);
        assert!(!fence.hides(b"z", || 3));
    }

    #[test]
    fn a_fence_whose_split_may_still_be_applied_gives_way_to_no_other() {
        let fence = Fence::default();
        assert!(fence.raise(3, 3, Key::new("m").unwrap()));
        assert!(!fence.raise(3, 3, Key::new("z").unwrap()));
        assert!(!fence.raise(5, 3, Key::new("z").unwrap()));
        assert!(fence.raise(5, 5, Key::new("z").unwrap()));
        // What is told late of the first split.
        fence.lower(3);
        assert!(fence.hides(b"z", || 5) && !fence.hides(b"m", || 5));
    }

    #[test]
    fn a_span_that_reaches_beyond_the_key_is_cut() {
        let fence = Fence::default();
        assert!(fence.raise(3, 3, Key::new("m").unwrap()));
        assert!(fence.cuts(&Span::everything(), || 3));
        assert!(fence.cuts(&Span::new("a", "mm").unwrap(), || 3));
        assert!(!fence.cuts(&Span::new("a", "m").unwrap(), || 3));
        assert!(!fence.cuts(&Span::everything(), || 4));
    }
}
