//! Store liveness: tracks which of the stores that local replicas depend on are alive. Performs no
//! I/O.
//!
//! A hibernated follower gets no Raft heartbeats, so it would not notice that its leader has
//! failed. Its store therefore pings the leader's store instead, once for all ranges.
//!
//! A store is watched for as long as some replica needs its status. It is *suspected* once it has
//! not responded for as long as a follower would wait for its leader. Responses carry the process
//! incarnation, because a restarted store has lost both its hibernation state and its leaderships.

use std::collections::HashMap;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

/// Time for which a store stays watched after its status was last needed.
pub(crate) const WATCH_TTL: Duration = Duration::from_secs(10);

/// Liveness of one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LivenessStatus {
    /// The store is not watched, or has not been watched for long enough.
    Unknown,
    /// The store responds, with this incarnation.
    Alive(u64),
    /// The store's response is overdue by this long.
    Suspected(Duration),
}

/// Liveness table of the watched stores.
#[derive(Debug)]
pub(crate) struct StoreLiveness {
    /// Time without a response after which a store is suspected.
    timeout: Duration,
    peers: Mutex<HashMap<StoreId, WatchedStore>>,
}

#[derive(Debug)]
struct WatchedStore {
    incarnation: Option<u64>,
    /// Time of its first response with a changed incarnation.
    restarted_at: Option<Instant>,
    /// Last time it was known to be alive. Initially the time at which watching began.
    last_alive: Instant,
    /// Send time of the last request that it responded to, even if only to report that it cannot
    /// reach this store.
    last_reached: Instant,
    /// Last time its status was needed.
    last_watched: Instant,
    /// True if it was silent at the last call to [`StoreLiveness::take_newly_silent`].
    was_silent: bool,
}

impl StoreLiveness {
    /// Creates a table with no watched stores.
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            peers: Mutex::default(),
        }
    }

    /// Starts or keeps watching `store`.
    pub(crate) fn watch(&self, store: StoreId, now: Instant) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(store).or_insert(WatchedStore {
            incarnation: None,
            restarted_at: None,
            last_alive: now,
            last_reached: now,
            last_watched: now,
            was_silent: false,
        });
        peer.last_watched = now;
    }

    /// Records that `store` was alive at `at`. If responses are reordered, the one with the latest
    /// time wins.
    pub(crate) fn record_alive(&self, store: StoreId, incarnation: u64, at: Instant) {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get_mut(&store)
            && (peer.incarnation.is_none() || at >= peer.last_alive)
        {
            if peer.incarnation.is_some_and(|before| before != incarnation) {
                peer.restarted_at = Some(at);
            }
            peer.incarnation = Some(incarnation);
            peer.last_alive = peer.last_alive.max(at);
        }
    }

    /// Records that `store` responded to a request sent at `at`, possibly with an error.
    pub(crate) fn record_reachable(&self, store: StoreId, at: Instant) {
        if let Some(peer) = self.peers.lock().get_mut(&store) {
            peer.last_reached = peer.last_reached.max(at);
        }
    }

    /// Returns true unless requests from this store to `store` are known to get no response.
    pub(crate) fn is_reachable(&self, store: StoreId, now: Instant) -> bool {
        let peers = self.peers.lock();
        let is_silent =
            |peer: &WatchedStore| now.saturating_duration_since(peer.last_reached) > self.timeout;
        !peers.get(&store).is_some_and(is_silent)
    }

    /// Returns the liveness of `store`.
    pub(crate) fn status(&self, store: StoreId, now: Instant) -> LivenessStatus {
        let peers = self.peers.lock();
        let Some(peer) = peers.get(&store) else {
            return LivenessStatus::Unknown;
        };
        let silence = now.saturating_duration_since(peer.last_alive);
        match peer.incarnation {
            _ if silence > self.timeout => LivenessStatus::Suspected(silence - self.timeout),
            Some(incarnation) => LivenessStatus::Alive(incarnation),
            None => LivenessStatus::Unknown,
        }
    }

    /// Returns true if any store has gone silent since the last call, meaning no response for half
    /// the timeout. The caller then checks that its own Raft log is not stalled, before the store
    /// becomes suspected.
    pub(crate) fn take_newly_silent(&self, now: Instant) -> bool {
        let mut any = false;
        for peer in self.peers.lock().values_mut() {
            let is_silent = now.saturating_duration_since(peer.last_alive) > self.timeout / 2;
            any |= is_silent && !peer.was_silent;
            peer.was_silent = is_silent;
        }
        any
    }

    /// Returns the time since a follower lost its leader, or `None` if it has not. The leader is on
    /// `store`, and the follower has followed it since `leader_since`.
    ///
    /// The leader is lost once its lease has expired. That is when `store` becomes suspected, or
    /// one timeout after a restart of `store` that was observed after `leader_since`.
    pub(crate) fn leader_lost_for(
        &self,
        store: StoreId,
        leader_since: Instant,
        now: Instant,
    ) -> Option<Duration> {
        match self.status(store, now) {
            LivenessStatus::Suspected(since) => Some(since),
            LivenessStatus::Alive(_) | LivenessStatus::Unknown => {
                let restarted_at = self.peers.lock().get(&store)?.restarted_at;
                let restarted_at =
                    restarted_at.filter(|restarted_at| leader_since < *restarted_at)?;
                now.saturating_duration_since(restarted_at)
                    .checked_sub(self.timeout)
            }
        }
    }

    /// Returns true if a restart of `store` was observed within `window`.
    pub(crate) fn restarted_within(&self, store: StoreId, window: Duration, now: Instant) -> bool {
        let peers = self.peers.lock();
        let restarted_at = peers.get(&store).and_then(|peer| peer.restarted_at);
        restarted_at
            .is_some_and(|restarted_at| now.saturating_duration_since(restarted_at) < window)
    }

    /// Returns the stores to ping, and drops those whose status is no longer needed.
    pub(crate) fn watched(&self, now: Instant) -> Vec<StoreId> {
        let mut peers = self.peers.lock();
        peers.retain(|_, peer| now.saturating_duration_since(peer.last_watched) < WATCH_TTL);
        peers.keys().copied().collect()
    }

    /// Discounts a local stall of length `gap`, during which no response could have been received.
    pub(crate) fn discount_stall(&self, gap: Duration) {
        for peer in self.peers.lock().values_mut() {
            peer.last_alive += gap;
            peer.last_reached += gap;
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(750);
    const STORE: StoreId = StoreId(2);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn silent_store_is_suspected_until_it_responds() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        assert_eq!(liveness.status(STORE, start), LivenessStatus::Unknown);
        liveness.watch(STORE, start);
        assert_eq!(
            liveness.status(STORE, start + ms(750)),
            LivenessStatus::Unknown
        );
        assert_eq!(
            liveness.status(STORE, start + ms(751)),
            LivenessStatus::Suspected(ms(1))
        );
        liveness.record_alive(STORE, 7, start + ms(900));
        assert_eq!(
            liveness.status(STORE, start + ms(1_000)),
            LivenessStatus::Alive(7)
        );
        assert_eq!(
            liveness.status(STORE, start + ms(1_751)),
            LivenessStatus::Suspected(ms(101))
        );
    }

    #[test]
    fn error_response_means_reachable_but_not_alive() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        assert!(liveness.is_reachable(STORE, start), "no ping was sent yet");
        liveness.watch(STORE, start);
        liveness.record_alive(STORE, 7, start);
        assert!(!liveness.is_reachable(STORE, start + ms(751)));
        liveness.record_reachable(STORE, start + ms(700));
        assert!(liveness.is_reachable(STORE, start + ms(751)));
        assert_eq!(
            liveness.status(STORE, start + ms(751)),
            LivenessStatus::Suspected(ms(1))
        );
    }

    #[test]
    fn latest_of_reordered_responses_wins() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        liveness.watch(STORE, start);
        liveness.record_alive(STORE, 8, start + ms(200));
        liveness.record_alive(STORE, 7, start + ms(100));
        assert_eq!(
            liveness.status(STORE, start + ms(300)),
            LivenessStatus::Alive(8)
        );
    }

    #[test]
    fn leaders_are_lost_when_store_is_silent_or_restarts() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        assert_eq!(liveness.leader_lost_for(STORE, start, start), None);
        liveness.watch(STORE, start);
        liveness.record_alive(STORE, 7, start);
        assert_eq!(
            liveness.leader_lost_for(STORE, start, start + ms(750)),
            None
        );
        assert_eq!(
            liveness.leader_lost_for(STORE, start, start + ms(850)),
            Some(ms(100))
        );

        liveness.record_alive(STORE, 8, start + ms(1_000));
        assert_eq!(
            liveness.leader_lost_for(STORE, start, start + ms(1_100)),
            None,
            "its leases may still be valid"
        );
        assert!(liveness.restarted_within(STORE, ms(200), start + ms(1_100)));
        assert!(!liveness.restarted_within(STORE, ms(100), start + ms(1_100)));
        liveness.record_alive(STORE, 8, start + ms(1_700));
        assert_eq!(
            liveness.leader_lost_for(STORE, start, start + ms(1_800)),
            Some(ms(50))
        );
        assert_eq!(
            liveness.leader_lost_for(STORE, start + ms(1_500), start + ms(1_800)),
            None,
            "the leader was elected after the restart"
        );
    }

    #[test]
    fn unneeded_store_is_no_longer_watched() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        liveness.watch(STORE, start);
        liveness.watch(StoreId(3), start + ms(5_000));
        assert_eq!(liveness.watched(start + WATCH_TTL), [StoreId(3)]);
        assert_eq!(
            liveness.status(STORE, start + WATCH_TTL),
            LivenessStatus::Unknown
        );
        liveness.record_alive(STORE, 7, start + WATCH_TTL);
        assert_eq!(liveness.watched(start + WATCH_TTL), [StoreId(3)]);
    }

    #[test]
    fn silence_is_reported_once_until_next_response() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        liveness.watch(STORE, start);
        assert!(!liveness.take_newly_silent(start + ms(375)));
        assert!(liveness.take_newly_silent(start + ms(376)));
        assert!(!liveness.take_newly_silent(start + ms(5_000)));
        liveness.record_alive(STORE, 7, start + ms(5_000));
        assert!(!liveness.take_newly_silent(start + ms(5_100)));
        assert!(liveness.take_newly_silent(start + ms(5_400)));
    }

    #[test]
    fn local_pause_does_not_cause_suspicion() {
        let liveness = StoreLiveness::new(TIMEOUT);
        let start = clock::now();
        liveness.watch(STORE, start);
        liveness.record_alive(STORE, 7, start);
        liveness.discount_stall(ms(10_000));
        assert_eq!(
            liveness.status(STORE, start + ms(10_100)),
            LivenessStatus::Alive(7)
        );
    }
}
