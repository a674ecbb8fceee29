//! Enables and disables openraft's heartbeat and election timers for one replica.
//!
//! A hibernated replica runs neither timer, so thousands of idle ranges cause no wake-ups.
//!
//! The *campaign gate* controls whether the election timer may fire. It has two rules, of which
//! only the first is needed for safety:
//!
//! * After a restart, the replica may have forgotten a lease that it granted to a leader. The timer
//!   stays off until any such lease has expired. That wait is the *vote embargo*.
//! * Under [`overload`], the store has so many active replicas that heartbeats arrive late, and the
//!   timers would start needless elections. So the timer is *suppressed*. The store's *wake queue*
//!   (`loops::wake_queue`) instead scans all replicas periodically, and starts a limited number of
//!   campaigns through [fast failover](super::failover).

use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

use crate::hibernation::state::overload;
use crate::replica::Replica;

/// The conditions that determine which timers run. Both are initially off.
#[derive(Debug, Default)]
pub(crate) struct TimerState {
    /// True while the replica is [hibernated](super::hibernate_state).
    pub is_hibernated: bool,
    /// True if the replica is the leader, as last seen by its monitor task
    /// (`replica::monitor`).
    pub is_leader: bool,
    /// True if the [campaign gate](CampaignGate) lets the election timer fire.
    pub can_campaign: bool,
}

impl TimerState {
    fn heartbeat_timer(&self) -> bool {
        !self.is_hibernated && self.is_leader
    }

    fn election_timer(&self) -> bool {
        !self.is_hibernated && self.can_campaign
    }
}

/// Suppresses a replica's election timer under overload.
#[derive(Default)]
pub(crate) struct CampaignGate {
    /// True if a message from a leader arrived since the last update.
    leader_contact: AtomicBool,
    state: Mutex<CampaignGateState>,
}

#[derive(Default)]
struct CampaignGateState {
    suppressed: bool,
    /// Time of the last update under overload that found leader contact.
    last_contact: Option<Instant>,
}

impl CampaignGate {
    /// Records an append or heartbeat from a leader.
    pub(crate) fn on_leader_contact(&self) {
        self.leader_contact.store(true, Ordering::Relaxed);
    }
}

impl Replica {
    /// Applies `change` and reconfigures openraft under one lock, so that updates reach it in
    /// order.
    pub(crate) fn update_timers(&self, change: impl FnOnce(&mut TimerState)) {
        let mut timers = self.timers.lock();
        change(&mut timers);
        let config = self.raft.runtime_config();
        config.elect(timers.election_timer());
        config.tick(timers.heartbeat_timer());
    }

    /// Returns true if either timer is running.
    #[cfg(test)]
    pub(crate) fn is_ticking(&self) -> bool {
        let timers = self.timers.lock();
        timers.heartbeat_timer() || timers.election_timer()
    }

    /// Enables the election timer unless overload suppresses it. The caller guarantees that no vote
    /// embargo applies.
    pub(crate) fn allow_elections(&self) {
        let mut state = self.campaign_gate.state.lock();
        state.suppressed = self.should_suppress_campaign(&state);
        self.update_timers(|timers| timers.can_campaign = !state.suppressed);
    }

    /// Starts or stops suppressing the election timer. Call periodically. Under overload, leader
    /// contact is only sampled here, so call much more often than silence is tolerated.
    pub(crate) fn update_campaign_gate(&self, now: Instant) {
        let mut state = self.campaign_gate.state.lock();
        let suppressed = self.should_suppress_campaign(&state);
        if suppressed
            && self
                .campaign_gate
                .leader_contact
                .swap(false, Ordering::Relaxed)
        {
            state.last_contact = Some(now);
        }
        if std::mem::replace(&mut state.suppressed, suppressed) != suppressed {
            // `now` is from the start of the wake queue's scan. The embargo may have ended since
            // then, so read the clock again.
            let can_campaign = !suppressed && !self.in_vote_embargo(clock::now());
            self.update_timers(|timers| timers.can_campaign = can_campaign);
        }
    }

    /// Returns true if the election timer is suppressed and this active replica has had no leader
    /// contact for longer than it [tolerates](overload::tolerates_silence).
    pub(crate) fn is_leader_silent_too_long(&self, now: Instant) -> bool {
        let state = self.campaign_gate.state.lock();
        let is_too_long_ago = |last_contact| {
            !overload::tolerates_silence(now.saturating_duration_since(last_contact))
        };
        state.suppressed
            && !self.campaign_gate.leader_contact.load(Ordering::Relaxed)
            && state.last_contact.is_none_or(is_too_long_ago)
            && !overload::tolerates_silence(self.active_for(now))
    }

    fn should_suppress_campaign(&self, state: &CampaignGateState) -> bool {
        // The system range always keeps its timer, because all writes wait for its election.
        if !self.ctx.hibernation.active_replicas.is_overloaded() || self.is_system() {
            return false;
        }
        // Fast path: nothing changes until the replica wakes, and there may be thousands.
        if state.suppressed && self.is_hibernated() {
            return true;
        }
        // The wake queue starts a campaign only for a replica that follows a leader on another
        // store, or that knows no leader. Any other replica must keep its timer.
        self.leader_store()
            .is_some_and(|store| store != self.ctx.store)
            || self.is_leaderless()
    }
}
