//! When a replica's group is woken to look at its timers.
//!
//! openraft does that five times in a heartbeat interval, to send heartbeats or to campaign. A replica that may do neither has no use for it, though it is
//! awake: and that is each of thousands after their store was started, whose ticks alone would leave no time for their elections.

use super::Replica;

/// What it depends on. A group begins without ticks.
#[derive(Debug, Default)]
pub(super) struct Ticks {
    /// It [sleeps](super::rest).
    pub sleeps: bool,
    /// It leads, as far as its [watch](super::watch) has seen.
    pub leads: bool,
    /// It [may campaign](super::restraint) when its election timeout is over.
    pub campaigns: bool,
}

impl Ticks {
    fn are_needed(&self) -> bool {
        !self.sleeps && (self.leads || self.campaigns)
    }
}

impl Replica {
    /// Notes a change, and tells the group: under one lock, so that it is told the last one last.
    pub(super) fn set_ticks(&self, change: impl FnOnce(&mut Ticks)) {
        let mut ticks = self.ticks.lock();
        change(&mut ticks);
        let config = self.raft.runtime_config();
        config.elect(ticks.campaigns);
        config.tick(ticks.are_needed());
    }

    /// Whether its group is woken for its timers.
    #[cfg(test)]
    pub(crate) fn is_ticking(&self) -> bool {
        self.ticks.lock().are_needed()
    }
}
