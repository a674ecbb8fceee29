//! Whether a replica campaigns when its election timeout is over.
//!
//! It does not while it may be bound by a promise that it does not remember (`host::grace`), and it holds back in a [crowd], where whoever has to
//! [stands](super::failover) in turn. Only the first is about safety.

use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

use super::Replica;
use crate::hibernate::overload;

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
    /// The last look in a crowd that found that a leader was heard from.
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
        state.holds_back = self.holds_back(&state);
        self.set_ticks(|ticks| ticks.campaigns = !state.holds_back);
    }

    /// Has it hold back, or no longer. To be called regularly; in a crowd, once a heartbeat interval.
    pub(crate) fn mind_restraint(&self, now: Instant) {
        let mut state = self.restraint.state.lock();
        let holds_back = self.holds_back(&state);
        if holds_back && self.restraint.heard.swap(false, Ordering::Relaxed) {
            state.content = Some(now);
        }
        if std::mem::replace(&mut state.holds_back, holds_back) != holds_back {
            // The present, not the beginning of the look: it may have been allowed to since.
            let may = !holds_back && !self.is_bound(clock::now());
            self.set_ticks(|ticks| ticks.campaigns = may);
        }
    }

    /// Whether it holds back, and has been awake without a word from a leader for longer than it [bears](overload::bears).
    pub(crate) fn is_forsaken(&self, now: Instant) -> bool {
        let state = self.restraint.state.lock();
        let is_too_long_ago = |content| !overload::bears(now.saturating_duration_since(content));
        state.holds_back
            && !self.restraint.heard.load(Ordering::Relaxed)
            && state.content.is_none_or(is_too_long_ago)
            && !overload::bears(self.up_for(now))
    }

    fn holds_back(&self, state: &State) -> bool {
        if !self.site.dormitory.crowd.is_there() {
            return false;
        }
        // Nothing changes for it until it wakes, and there may be thousands.
        if state.holds_back && self.is_still() {
            return true;
        }
        // Nobody else is ever roused, so all others keep their timers.
        self.leading_store().is_some_and(|store| store != self.site.store) || self.is_leaderless()
    }
}
