//! Enables and disables openraft's heartbeat and election timers for one replica.
//!
//! A hibernated replica runs neither timer, so thousands of idle ranges cause no wake-ups.

use crate::replica::Replica;

/// The conditions that determine which timers run. Both are initially off.
#[derive(Debug, Default)]
pub(crate) struct TimerState {
    /// True while the replica is [hibernated](super::hibernate_state).
    pub is_hibernated: bool,
    /// True if the replica is the leader, as last seen by its [monitor task](crate::replica::monitor).
    pub is_leader: bool,
    /// True if the [campaign gate](super::campaign_gate) lets the election timer fire.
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
}
