//! Whether a replica campaigns when its election timeout is over.
//!
//! It does not while it may be bound by a promise that it does not remember (`host::grace`), nor while it [holds back](crowd::holds_back) in a crowd.
//! Only the first is about safety. When its leader's store is lost it [stands](super::succession) without any timeout.

use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::clock::{self, Instant};
use parking_lot::Mutex;

use super::Replica;
use crate::hibernate::crowd;

/// See the module.
#[derive(Default)]
pub(super) struct Restraint {
    /// A leader was heard from since the last look.
    heard: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    holds_back: bool,
    /// The last look in a crowd that found it asleep, or that a leader was heard from.
    content: Option<Instant>,
}

impl Restraint {
    /// Entries or a heartbeat have come.
    pub(super) fn hear(&self) {
        self.heard.store(true, Ordering::Relaxed);
    }
}

impl Replica {
    /// Lets it campaign, unless it holds back: it is bound by nothing.
    pub(crate) fn allow_elections(&self) {
        let mut state = self.restraint.state.lock();
        state.holds_back = self.holds_back(&mut state, clock::now());
        self.raft.runtime_config().elect(!state.holds_back);
    }

    /// Has it hold back, or no longer. To be called regularly; in a crowd, once a heartbeat interval.
    pub(crate) fn mind_restraint(&self, now: Instant) {
        let mut state = self.restraint.state.lock();
        let holds_back = self.holds_back(&mut state, now);
        if std::mem::replace(&mut state.holds_back, holds_back) != holds_back {
            // The present, not the beginning of the look: it may have been allowed to since.
            let may = !holds_back && !self.is_bound(clock::now());
            self.raft.runtime_config().elect(may);
        }
    }

    fn holds_back(&self, state: &mut State, now: Instant) -> bool {
        if !self.site.dormitory.crowd.is_there() {
            return false;
        }
        // Nothing changes for it until it wakes, and there may be thousands.
        if state.holds_back && self.is_still() {
            return true;
        }
        if self.leading_store().is_none_or(|store| store == self.site.store) {
            return false;
        }
        if self.restraint.heard.swap(false, Ordering::Relaxed) || self.is_still() {
            state.content = Some(now);
        }
        let up = self.up_for(now);
        let since = |content| now.saturating_duration_since(content).min(up);
        crowd::holds_back(state.content.map_or(up, since))
    }
}
