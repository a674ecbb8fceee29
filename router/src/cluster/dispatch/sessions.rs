//! Write sessions: assigns each write a session and a sequence number for deduplication, and tracks
//! which writes have finished.
//!
//! A range records the outcome of a write under its (session, sequence) until the session declares
//! it finished, so the write can be resent if its response is lost (RIFL; see
//! [`WriteRequest`](holdfast_common::proto::kv::WriteRequest)). Sequence numbers are assigned in
//! order and finish in any order. The smallest unfinished one is the session's *floor*, which every
//! write carries.
//!
//! One slow write holds back its session's floor, which forces ranges to retain all later outcomes.
//! A router therefore uses several sessions concurrently, selected by range, and replaces a session
//! whose window has grown too large. Unfinished writes keep their old session and sequence number,
//! so a retry still finds its outcome.

use std::collections::VecDeque;

use holdfast_common::env::clock;
use holdfast_common::types::ids::{RangeId, SessionId};
use parking_lot::Mutex;

/// Number of active sessions per router. An unresponsive range holds back the floor for 1/64 of the
/// other ranges.
const ACTIVE_SESSIONS: usize = 64;

/// Maximum distance between a session's floor and its next sequence number. This bounds the
/// router's memory, at one byte per number. (A range bounds its own memory by retiring the oldest
/// numbers.) The limit is generous because a replaced session still counts against the small number
/// of sessions that a range retains.
const MAX_WINDOW_LEN: usize = 65_536;

/// The write sessions of this process.
#[derive(Debug)]
pub(crate) struct SessionPool {
    windows: Box<[Mutex<SessionWindow>]>,
}

impl SessionPool {
    /// Creates new sessions with random IDs.
    pub(crate) fn new() -> Self {
        Self {
            windows: (0..ACTIVE_SESSIONS)
                .map(|_| Mutex::new(SessionWindow::new(new_session_id())))
                .collect(),
        }
    }

    /// Assigns an ID to a write that is about to be sent to `range`. Dropping the guard marks the
    /// write finished, so it must be held until no further attempt will be made.
    pub(crate) fn begin(&self, range: RangeId) -> SequenceGuard<'_> {
        let window = &self.windows[(range.0 % ACTIVE_SESSIONS as u64) as usize];
        let id = window.lock().begin(new_session_id);
        SequenceGuard { window, id }
    }
}

fn new_session_id() -> SessionId {
    SessionId(clock::random_id())
}

/// Holds the ID of an in-flight write and marks the write finished on drop.
#[derive(Debug)]
pub(crate) struct SequenceGuard<'a> {
    window: &'a Mutex<SessionWindow>,
    pub id: SessionWriteId,
}

impl Drop for SequenceGuard<'_> {
    fn drop(&mut self) {
        self.window.lock().finish(self.id);
    }
}

/// Identity by which a range deduplicates a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionWriteId {
    /// Session ID.
    pub session: SessionId,
    /// Sequence number within the session.
    pub sequence: u64,
    /// The session's floor: all smaller sequence numbers are finished.
    pub finished_below: u64,
}

/// One session: tracks which sequence numbers from the floor upward are finished. Performs no I/O.
///
/// Invariant: the window is empty, or its first number is unfinished.
///
/// ```text
/// event          floor  finished       sent with the write
/// begin 1, 2, 3  1      [no, no, no]   finished_below = 1
/// finish 2       1      [no, yes, no]
/// finish 1       3      [no]
/// begin 4        3      [no, no]       finished_below = 3
/// ```
///
/// The range that applies write 4 can forget the outcomes of 1 and 2. It must keep that of 3, which
/// the router may still resend.
#[derive(Debug)]
struct SessionWindow {
    session: SessionId,
    floor: u64,
    finished: VecDeque<bool>,
}

impl SessionWindow {
    fn new(session: SessionId) -> Self {
        Self {
            session,
            floor: 1,
            finished: VecDeque::new(),
        }
    }

    fn begin(&mut self, new_session_id: impl FnOnce() -> SessionId) -> SessionWriteId {
        // Start a new session when the window is full. Raising the floor instead would let ranges
        // forget a write that may still be resent.
        if self.finished.len() >= MAX_WINDOW_LEN {
            *self = Self::new(new_session_id());
        }

        let sequence = self.floor + self.finished.len() as u64;
        self.finished.push_back(false);
        SessionWriteId {
            session: self.session,
            sequence,
            finished_below: self.floor,
        }
    }

    fn finish(&mut self, id: SessionWriteId) {
        // The write's session was replaced, so there is no floor to advance.
        if id.session != self.session {
            return;
        }
        let Some(offset) = id.sequence.checked_sub(self.floor) else {
            return;
        };
        if let Some(finished) = self.finished.get_mut(offset as usize) {
            *finished = true;
        }

        // The floor stops at the first unfinished write, whose retry needs its recorded outcome.
        while self.finished.front() == Some(&true) {
            self.finished.pop_front();
            self.floor += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn floor_is_smallest_unfinished_sequence() {
        let sessions = SessionPool::new();
        let range = RangeId(7);
        let first = sessions.begin(range);
        let second = sessions.begin(range);
        let third = sessions.begin(range);
        assert_eq!(
            [&first, &second, &third].map(|guard| guard.id.sequence),
            [1, 2, 3]
        );
        drop(second);
        assert_eq!(
            sessions.begin(range).id.finished_below,
            1,
            "the first write is still in flight"
        );
        drop(first);
        assert_eq!(sessions.begin(range).id.finished_below, 3);
        drop(third);
        let next = sessions.begin(range).id;
        assert_eq!((next.sequence, next.finished_below), (6, 6));
    }

    #[test]
    fn different_ranges_use_different_sessions() {
        let sessions = SessionPool::new();
        let stuck = sessions.begin(RangeId(1));
        let other = sessions.begin(RangeId(2));
        assert_ne!(stuck.id.session, other.id.session);
    }

    #[test]
    fn session_with_full_window_is_replaced() {
        let sessions = SessionPool::new();
        let stuck = sessions.begin(RangeId(1));
        for _ in 1..MAX_WINDOW_LEN {
            assert_eq!(sessions.begin(RangeId(1)).id.session, stuck.id.session);
        }
        let next = sessions.begin(RangeId(1)).id;
        assert_ne!(next.session, stuck.id.session);
        assert_eq!((next.sequence, next.finished_below), (1, 1));
        drop(stuck);
        assert_eq!(
            sessions.begin(RangeId(1)).id.finished_below,
            2,
            "a write of the old session must not move the new floor"
        );
    }

    proptest! {
        /// Compares with a set of unfinished IDs: no ID is issued twice, and no unfinished write is
        /// below its floor.
        #[test]
        fn window_matches_set_model(
            steps in prop::collection::vec(prop::option::of(any::<prop::sample::Index>()), 0..300),
        ) {
            let mut next_session = 1;
            let mut window = SessionWindow::new(SessionId(1));
            let mut unfinished: Vec<SessionWriteId> = Vec::new();
            let mut issued = HashSet::new();
            for step in steps {
                match step {
                    Some(which) if !unfinished.is_empty() => {
                        let id = unfinished.remove(which.index(unfinished.len()));
                        window.finish(id);
                    }
                    _ => {
                        let id = window.begin(|| { next_session += 1; SessionId(next_session) });
                        prop_assert!(issued.insert((id.session, id.sequence)));
                        prop_assert!(id.finished_below <= id.sequence);
                        unfinished.push(id);
                    }
                }
                let current = unfinished.iter().filter(|id| id.session == window.session);
                let smallest = current.map(|id| id.sequence).min();
                prop_assert_eq!(window.floor, smallest.unwrap_or(window.floor));
                prop_assert!(window.finished.len() <= MAX_WINDOW_LEN);
            }
        }
    }
}
