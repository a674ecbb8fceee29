//! Split gate: blocks the keys that a pending split moves to the new range.
//!
//! A follower may apply a split, and the new range may elect a leader and serve requests, before
//! the proposing leader applies it. That leader would then miss the new range's writes despite
//! holding a valid lease. So from before the proposal until its outcome is known, keys at or after
//! the split key are not served.
//!
//! If the outcome remains unknown, the gate stays closed until the replica applies an entry of a
//! later term, and with it all committed entries of earlier terms. Merely learning of the later
//! term is not enough, because a read may have been admitted before that.

use holdfast_common::types::key::{Key, Span};
use parking_lot::RwLock;

#[derive(Debug)]
struct PendingSplit {
    term: u64,
    at: Key,
}

/// Split gate of one replica.
#[derive(Debug, Default)]
pub(crate) struct SplitGate(RwLock<Option<PendingSplit>>);

impl SplitGate {
    /// Closes the gate at `at` in `term`, until [`open`](Self::open) is called or an entry of a
    /// later term is applied. `applied_term` is the term of the last applied entry. Returns false
    /// if the gate is already closed.
    pub(crate) fn close(&self, term: u64, applied_term: u64, at: Key) -> bool {
        let mut pending = self.0.write();
        if pending
            .as_ref()
            .is_some_and(|existing| existing.term >= applied_term)
        {
            return false;
        }
        *pending = Some(PendingSplit { term, at });
        true
    }

    /// Opens the gate that was closed in `term`, once the split was applied or definitely will not
    /// be.
    pub(crate) fn open(&self, term: u64) {
        self.0.write().take_if(|pending| pending.term == term);
    }

    /// Returns true if the gate blocks `key`. `applied_term` is called only while the gate is
    /// closed.
    pub(crate) fn blocks_key(&self, key: &[u8], applied_term: impl FnOnce() -> u64) -> bool {
        self.blocks(applied_term, |at| key >= at.as_ref())
    }

    /// Returns true if the gate blocks any part of `span`.
    pub(crate) fn blocks_span(&self, span: &Span, applied_term: impl FnOnce() -> u64) -> bool {
        self.blocks(applied_term, |at| {
            span.end().is_empty() || span.end()[..] > *at.as_ref()
        })
    }

    fn blocks(
        &self,
        applied_term: impl FnOnce() -> u64,
        is_affected: impl FnOnce(&Key) -> bool,
    ) -> bool {
        let pending = self.0.read();
        pending
            .as_ref()
            .is_some_and(|pending| is_affected(&pending.at) && pending.term >= applied_term())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_from_split_key_are_blocked_until_later_term() {
        let gate = SplitGate::default();
        assert!(!gate.blocks_key(b"z", || 3));
        assert!(gate.close(3, 3, Key::new("m").unwrap()));
        assert!(gate.blocks_key(b"m", || 3) && gate.blocks_key(b"z", || 3));
        assert!(!gate.blocks_key(b"l", || 3) && !gate.blocks_key(b"z", || 4));
        gate.open(3);
        assert!(!gate.blocks_key(b"z", || 3));
    }

    #[test]
    fn pending_split_cannot_be_replaced() {
        let gate = SplitGate::default();
        assert!(gate.close(3, 3, Key::new("m").unwrap()));
        assert!(!gate.close(3, 3, Key::new("z").unwrap()));
        assert!(!gate.close(5, 3, Key::new("z").unwrap()));
        assert!(gate.close(5, 5, Key::new("z").unwrap()));
        // A late outcome of the first split must not open the gate for the second.
        gate.open(3);
        assert!(gate.blocks_key(b"z", || 5) && !gate.blocks_key(b"m", || 5));
    }

    #[test]
    fn span_past_split_key_is_blocked() {
        let gate = SplitGate::default();
        assert!(gate.close(3, 3, Key::new("m").unwrap()));
        assert!(gate.blocks_span(&Span::everything(), || 3));
        assert!(gate.blocks_span(&Span::new("a", "mm").unwrap(), || 3));
        assert!(!gate.blocks_span(&Span::new("a", "m").unwrap(), || 3));
        assert!(!gate.blocks_span(&Span::everything(), || 4));
    }
}
