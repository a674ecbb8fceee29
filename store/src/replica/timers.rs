//! Enables and disables openraft's heartbeat and election timers for one replica.
//!
//! A hibernated replica runs neither timer, so thousands of idle ranges cause no wake-ups.

use super::Replica;

/// What it depends on. A group begins without ticks.
#[derive(Debug, Default)]
pub(super) struct Ticks {
    /// It [sleeps](super::hibernate_state).
    pub sleeps: bool,
    /// It leads, as far as its [watch](super::monitor) has seen.
    pub leads: bool,
    /// It [may campaign](super::campaign_gate) when its election timeout is over.
    pub campaigns: bool,
}

impl Ticks {
    fn heartbeat_timer(&self) -> bool {
        !self.sleeps && self.leads
    }

    fn election_timer(&self) -> bool {
        !self.sleeps && self.campaigns
    }
}

impl Replica {
    /// Notes a change, and tells the group: under one lock, so that it is told the last one last.
    pub(super) fn set_ticks(&self, change: impl FnOnce(&mut Ticks)) {
        let mut ticks = self.ticks.lock();
        change(&mut ticks);
        let config = self.raft.runtime_config();
        config.elect(ticks.election_timer());
        config.tick(ticks.heartbeat_timer());
    }

    /// Whether its group is woken for its timers.
    #[cfg(test)]
    pub(crate) fn is_ticking(&self) -> bool {
        let ticks = self.ticks.lock();
        ticks.heartbeat_timer() || ticks.election_timer()
    }
}
