//! Raft log retention and truncation (log GC). [`LogRetention`] decides when to checkpoint and how
//! far to truncate the log, and performs no I/O. The replica carries out its decisions.
//!
//! An entry can be purged once its effects are durable. A *checkpoint* advances that limit.
//! openraft calls this building a snapshot, but here it only syncs the engine and copies nothing.
//! An entry that is purged while it is still in the memtable never has to be written to an SST, so
//! a leader retains entries only for:
//!
//! * A lagging follower, up to a limit beyond which it gets a snapshot. openraft sends no snapshot
//!   and keeps the log as long as the follower accepts entries, however slowly. So entries before a
//!   second limit, the [purge watermark](LogRetention::purge_watermark), are no longer sent.
//! * A follower with a snapshot in flight. The entries written meanwhile must still exist when the
//!   snapshot arrives. Otherwise it needs another one and never catches up under load. openraft
//!   does not handle this.
//!
//! A follower may become the leader, and would then need the same entries for the others. So the
//! leader sends the index up to which it has *released* entries, meaning that it no longer keeps
//! them for any follower, and followers purge only that far. If the log of a store exceeds its disk
//! budget, each replica retains only an equal *share* of that budget for lagging followers.
//!
//! Limits apply to both entries and bytes, whichever is reached first, since one entry can be a
//! megabyte.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::types::limits::{LogEntryCount, log_entries};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config, SnapshotPolicy};

use super::Replica;
use crate::metrics::WakeCause;

/// Number of entries applied since the last checkpoint that make the next one due.
const CHECKPOINT_ENTRIES: LogEntryCount = log_entries(1_000, 20);
/// The same threshold in bytes, for all active replicas together.
pub(crate) const CHECKPOINT_BYTES: u64 = 4 << 20;
/// When one replica's checkpoint is due, others that have reached their threshold divided by this
/// value share its sync.
const PIGGYBACK_DIVISOR: u64 = 4;
/// Maximum number of entries retained for lagging followers. Also openraft's threshold for
/// preferring a snapshot.
const LAG_ENTRIES: LogEntryCount = log_entries(20_000, 400);
/// The same limit in bytes.
const LAG_BYTES: u64 = 16 << 20;
/// A snapshot of a large range is costly, so such a range retains more: both lag limits are
/// multiplied by the range's size divided by this.
const LAG_RANGE_BYTES: u64 = 64 << 20;
/// Upper bound of that multiplier.
const MAX_LAG_FACTOR: u64 = 4;
/// Bounds on [`LogPositions::snapshot_retain_bytes`].
const SNAPSHOT_RETAIN_BYTES: (u64, u64) = (64 << 20, 512 << 20);
/// A follower that is still receiving entries may lag by this multiple of
/// [`LogPositions::snapshot_retain_bytes`]. After a snapshot it starts up to that many bytes
/// behind, and it must be able to catch up.
const WATERMARK_FACTOR: u64 = 2;
/// Time for which a follower may exceed that limit. Under heavy writes a brief stall is enough to
/// exceed it, and a snapshot takes longer than catching up. The writes during the snapshot might
/// then exceed their own limit and require another one.
const WATERMARK_DELAY: Duration = Duration::from_secs(5);
/// Maximum time for which entries are retained for a snapshot in flight.
const SNAPSHOT_RETAIN_TIME: Duration = Duration::from_secs(600);
/// Minimum number of entries per purge, since each purge is a write to the log database.
const PURGE_ENTRIES: LogEntryCount = log_entries(256, 6);
/// A purge of fewer entries also proceeds if it frees this many bytes.
const PURGE_BYTES: u64 = 128 << 10;
/// Time for which `checkpoint_and_purge` waits for its checkpoint. If that takes longer, the
/// store's periodic tick purges the entries.
const CHECKPOINT_WAIT: Duration = Duration::from_millis(200);
/// Time for which a purge of the whole log waits for a follower to receive its entries.
const FOLLOWER_GRACE: Duration = Duration::from_secs(5);
/// Time after which a purge of the whole log fails.
const FULL_PURGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time between two attempts during a purge of the whole log.
const FULL_PURGE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of marks in a [`LogSizeIndex`].
const MAX_MARKS: usize = 64;

/// Disables openraft's automatic snapshots and purging, so that the store triggers them according
/// to [`LogRetention`].
pub(crate) fn with_manual_truncation(config: Config) -> Config {
    Config {
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: LAG_ENTRIES.get(),
        ..config
    }
}

/// Positions in a replica's Raft log. Each is an entry index, or 0 for none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogPositions {
    /// Last applied entry.
    pub applied: u64,
    /// Last entry whose effects are known to be durable.
    pub checkpointed: u64,
    /// Last purged entry.
    pub purged: u64,
    /// Total bytes of the entries applied since the process started.
    pub bytes: u64,
    /// Index of the latest snapshot taken for another replica.
    pub snapshot_sent: u64,
    /// Index of the latest snapshot that a receiver has accepted.
    pub snapshot_accepted: u64,
    /// Approximate size of the range.
    pub range_bytes: u64,
    /// Last entry that a leader has released.
    pub released: u64,
    /// True on the leader.
    pub is_leader: bool,
}

impl LogPositions {
    /// Returns the maximum bytes retained for a follower with a snapshot in flight. A larger range
    /// takes longer to send, so more is written meanwhile.
    fn snapshot_retain_bytes(&self) -> u64 {
        let (min, max) = SNAPSHOT_RETAIN_BYTES;
        self.range_bytes.clamp(min, max)
    }
}

/// Whether a checkpoint is worth an engine sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CheckpointNeed {
    /// Too little to gain.
    No,
    /// Worthwhile only if another replica's checkpoint pays for the sync. Holds the bytes to gain.
    Piggyback(u64),
    /// Worth a sync of its own.
    Due,
}

/// Log retention state of one replica.
#[derive(Debug, Default)]
pub(crate) struct LogRetention {
    sizes: LogSizeIndex,
    /// Index of the oldest snapshot in flight, and the time it was first observed.
    snapshot_in_flight: Option<(u64, Instant)>,
    /// The highest [`LogPositions::snapshot_sent`] that was observed.
    last_sent: u64,
    /// Index of the most recently requested purge.
    last_purge: u64,
    watermark: DelayedWatermark,
}

/// The index of the last entry that is further from the log's end than [`WATERMARK_FACTOR`] allows.
/// It takes effect with a delay, so that a follower can recover from a brief stall.
#[derive(Debug, Default)]
struct DelayedWatermark {
    /// Value from at least [`WATERMARK_DELAY`] ago.
    effective: u64,
    /// Next value, and the time it was recorded.
    pending: Option<(u64, Instant)>,
}

impl DelayedWatermark {
    fn record(&mut self, index: u64, now: Instant) {
        match self.pending {
            Some((_, since)) if now.duration_since(since) < WATERMARK_DELAY => {}
            pending => {
                self.effective = pending.map_or(0, |(index, _)| index);
                self.pending = Some((index, now));
            }
        }
    }
}

impl LogRetention {
    /// Records the current log positions. On a leader, `matched` holds the match index of every
    /// other replica.
    pub(crate) fn observe(&mut self, log: &LogPositions, matched: &[u64], now: Instant) {
        self.sizes.record(log.applied, log.bytes);
        self.watermark.record(
            self.sizes
                .tail_position(WATERMARK_FACTOR * log.snapshot_retain_bytes()),
            now,
        );

        // A snapshot is in flight until all followers have reached its index, or until it times
        // out. Only the oldest is tracked, because retaining its entries also retains those of
        // later ones.
        let is_done = |(index, since): (u64, Instant)| {
            matched.iter().all(|matched| *matched >= index)
                || now.duration_since(since) > SNAPSHOT_RETAIN_TIME
        };
        self.snapshot_in_flight = self
            .snapshot_in_flight
            .filter(|snapshot_in_flight| !is_done(*snapshot_in_flight));
        if log.snapshot_sent > self.last_sent {
            self.last_sent = log.snapshot_sent;
            let snapshot = (log.snapshot_sent, now);
            self.snapshot_in_flight = self
                .snapshot_in_flight
                .or((!is_done(snapshot)).then_some(snapshot));
        }
    }

    /// Returns whether to checkpoint now.
    pub(crate) fn checkpoint_need(&self, log: &LogPositions) -> CheckpointNeed {
        let entries = log.applied.saturating_sub(log.checkpointed);
        let bytes = self.sizes.bytes_after(log.checkpointed);
        let reached = |divisor: u64| {
            entries >= CHECKPOINT_ENTRIES.get() / divisor || bytes >= CHECKPOINT_BYTES / divisor
        };
        if entries == 0 {
            CheckpointNeed::No
        } else if reached(1) {
            CheckpointNeed::Due
        } else if reached(PIGGYBACK_DIVISOR) || bytes >= PURGE_BYTES {
            CheckpointNeed::Piggyback(bytes)
        } else {
            CheckpointNeed::No
        }
    }

    /// Returns the index up to which entries are not retained even for a follower that is still
    /// receiving them, because they have exceeded the limit for several seconds. It never passes
    /// the last requested purge: openraft must already know of the purge, or it would start sending
    /// the same entries again.
    pub(crate) fn purge_watermark(&self) -> u64 {
        self.watermark.effective.min(self.last_purge)
    }

    /// Returns the index up to which entries are released: no longer kept for any other replica. At
    /// most `share` bytes are kept for a lagging one, unless it is receiving a snapshot.
    fn release_index(&self, log: &LogPositions, matched: &[u64], share: Option<u64>) -> u64 {
        // Find the slowest follower. A new leader has no match index yet for some, such as the old
        // leader, and assumes that they need every entry that was not released. It ignores a
        // follower that needs purged entries, because that one gets a snapshot anyway.
        let slowest = if log.is_leader {
            let known = matched.iter().map(|it| {
                if *it == 0 {
                    log.released.max(log.purged)
                } else {
                    *it
                }
            });
            known
                .filter(|it| *it >= log.purged)
                .min()
                .unwrap_or(log.applied)
        } else {
            log.released
        };

        // Keep the entries for that follower only within the limits.
        let factor = (log.range_bytes / LAG_RANGE_BYTES).clamp(1, MAX_LAG_FACTOR);
        let by_entries = log.applied.saturating_sub(factor * LAG_ENTRIES.get());
        let by_bytes = self.sizes.tail_position(factor * LAG_BYTES);
        // The sizes of the entries from before a restart are unknown, so they exceed any share.
        let by_share = share.map_or(0, |share| {
            self.sizes.tail_position(share).max(self.sizes.first())
        });
        let upto = slowest
            .max(by_entries)
            .max(by_bytes)
            .max(by_share)
            .min(log.applied);

        // Keep the entries after a snapshot in flight. openraft also takes snapshots for followers
        // that are down or busy, so `share` still applies until a receiver has accepted it.
        self.snapshot_in_flight.map_or(upto, |(index, _)| {
            let by_share = if log.snapshot_accepted >= index {
                0
            } else {
                by_share
            };
            let by_bytes = self.sizes.tail_position(log.snapshot_retain_bytes());
            upto.min(index.max(by_bytes).max(by_share))
        })
    }

    /// Returns the index up to which to purge, if enough of the `released` entries can be purged.
    /// One is enough if `is_urgent`.
    fn purge_index(&mut self, log: &LogPositions, released: u64, is_urgent: bool) -> Option<u64> {
        let upto = released.min(log.checkpointed);
        let enough = upto > log.purged
            && (is_urgent
                || upto >= log.purged + PURGE_ENTRIES.get()
                || self.sizes.bytes_between(log.purged, upto) >= PURGE_BYTES);
        if enough {
            self.last_purge = upto;
        }

        enough.then_some(upto)
    }
}

/// Approximate map from log index to cumulative applied bytes. Each observation adds one such pair,
/// a *mark*. When the map is full it drops one, so that the error stays proportional to the
/// distance from the log's end.
#[derive(Debug, Default)]
struct LogSizeIndex {
    marks: VecDeque<(u64, u64)>,
}

impl LogSizeIndex {
    fn record(&mut self, index: u64, bytes: u64) {
        match self.marks.back() {
            Some((last, _)) if *last == index => return,
            // A snapshot can move the applied index backwards, for a replica that had discarded its
            // data.
            Some((last, _)) if *last > index => self.marks.clear(),
            _ => {}
        }
        self.marks.push_back((index, bytes));

        if self.marks.len() > MAX_MARKS {
            // Drop the mark whose two neighbors have the most similar distances from the log's end,
            // as a ratio scaled by 1024. `PURGE_BYTES` is added to each distance, because those far
            // below the smallest limit need no precision.
            let distance = |mark: usize| bytes - self.marks[mark].1 + PURGE_BYTES;
            let gap_without = |mark: &usize| distance(mark - 1) * 1024 / distance(mark + 1);
            let closest = (1..MAX_MARKS).min_by_key(gap_without);
            self.marks.remove(closest.unwrap_or(1));
        }
    }

    fn first(&self) -> u64 {
        self.marks.front().map_or(0, |(index, _)| *index)
    }

    fn total(&self) -> u64 {
        self.marks.back().map_or(0, |(_, bytes)| *bytes)
    }

    /// Returns the bytes applied up to `index`, rounded down to a mark. Entries before the first
    /// mark don't count.
    fn bytes_at(&self, index: u64) -> u64 {
        let first = || self.marks.front().map(|(_, bytes)| *bytes);
        self.mark_at(index).or_else(first).unwrap_or(0)
    }

    /// Returns the bytes at the last mark at or before `index`, if any.
    fn mark_at(&self, index: u64) -> Option<u64> {
        let count = self.marks.partition_point(|(mark, _)| *mark <= index);
        Some(self.marks[count.checked_sub(1)?].1)
    }

    fn bytes_after(&self, index: u64) -> u64 {
        self.total() - self.bytes_at(index)
    }

    fn bytes_between(&self, from: u64, to: u64) -> u64 {
        self.bytes_at(to).saturating_sub(self.bytes_at(from))
    }

    /// Returns the latest index known to be followed by at least `bytes`, or 0 if there is none.
    fn tail_position(&self, bytes: u64) -> u64 {
        let total = self.total();
        let count = self.marks.partition_point(|(_, at)| total - at >= bytes);
        count
            .checked_sub(1)
            .map_or(0, |newest| self.marks[newest].0)
    }
}

impl Replica {
    /// Records the log state and returns whether a checkpoint is needed. Call periodically.
    pub(crate) fn checkpoint_need(&self, now: Instant) -> CheckpointNeed {
        // Two tasks call this. Without the lock, one could record an older state after a newer one,
        // which looks like a snapshot and erases the known sizes.
        let mut retention = self.retention.lock();
        let (log, matched) = self.log_state();
        retention.observe(&log, &matched, now);
        retention.checkpoint_need(&log)
    }

    /// Starts a checkpoint, unless one is in progress.
    pub(crate) async fn checkpoint(&self) {
        // An error means that the group has stopped, which its monitor task handles.
        let _ = self.raft.trigger().snapshot().await;
    }

    /// Purges the log entries that are no longer needed. If `share` is set, at most that many bytes
    /// are kept for lagging followers.
    pub(crate) async fn purge_log(&self, share: Option<u64>) {
        self.purge_released(share, false).await;
    }

    /// Makes the applied entries durable, and purges those that no follower needs, however few.
    pub(crate) async fn checkpoint_and_purge(&self) {
        let before = self.log_state().0;
        if before.applied > before.checkpointed {
            self.checkpoint().await;
            let mut changes = self.metrics.clone();
            let checkpointed = async {
                while self.log_state().0.checkpointed == before.checkpointed
                    && changes.changed().await.is_ok()
                {}
            };
            let _ = clock::timeout(CHECKPOINT_WAIT, checkpointed).await;
        }

        // A snapshot may have been sent meanwhile, whose receiver needs the entries after it.
        self.checkpoint_need(clock::now());
        self.purge_released(None, true).await;
    }

    async fn purge_released(&self, share: Option<u64>, is_urgent: bool) {
        let (log, matched) = self.log_state();
        let upto = {
            let mut retention = self.retention.lock();
            self.purge_watermark.set(retention.purge_watermark());
            let released = retention.release_index(&log, &matched, share);
            if log.is_leader {
                self.purge_watermark.release(released);
            }
            retention.purge_index(&log, released, is_urgent)
        };
        if let Some(upto) = upto {
            // The monitor task handles errors here too.
            let _ = self.raft.trigger().purge_log(upto).await;
        }
    }

    /// Applies all writes that were acknowledged before the call, and purges their entries, even if
    /// a follower that is behind will then need a snapshot. Returns false if the replica stops, or
    /// if that takes longer than [`FULL_PURGE_TIMEOUT`].
    pub(crate) async fn purge_whole_log(self: &Arc<Self>) -> bool {
        let started = clock::now();
        let has_failed = || self.is_stopped() || started.elapsed() >= FULL_PURGE_TIMEOUT;
        while self.catch_up_with_leader().await.is_none() {
            if has_failed() {
                return false;
            }
            clock::sleep(FULL_PURGE_INTERVAL).await;
        }

        let last = self.metrics.borrow_watched().last_log_index.unwrap_or(0);
        let last = last.max(self.log_state().0.applied);
        let mut changes = self.metrics.clone();
        loop {
            let (log, matched) = self.log_state();
            if log.purged >= last {
                return true;
            }
            if has_failed() {
                return false;
            }

            // A healthy follower needs only a moment, which saves it a snapshot.
            let is_replicated = matched.iter().all(|matched| *matched >= last);
            if log.applied >= last && log.checkpointed < last {
                self.checkpoint().await;
            } else if log.checkpointed >= last
                && (is_replicated || started.elapsed() >= FOLLOWER_GRACE)
            {
                {
                    let mut retention = self.retention.lock();
                    retention.last_purge = retention.last_purge.max(last);
                }
                // The monitor task handles errors.
                let _ = self.raft.trigger().purge_log(last).await;
            }
            let _ = clock::timeout(FULL_PURGE_INTERVAL, changes.changed()).await;
        }
    }

    /// Returns the index of the last entry that was purged from the log, or 0.
    pub(crate) fn purged_index(&self) -> u64 {
        let purged = self.metrics.borrow_watched().purged;
        purged.map_or(0, |id| id.index)
    }

    /// Takes the next step toward purging the log up to the applied entry `index`: a checkpoint, or
    /// the purge. A leader waits until its followers have that entry, so that none needs a
    /// snapshot.
    pub(crate) async fn purge_up_to(self: &Arc<Self>, index: u64) {
        let (log, matched) = self.log_state();
        if log.checkpointed < index {
            self.checkpoint().await;
        } else if matched.iter().any(|matched| *matched < index) {
            // A hibernated leader would not send the missing entries.
            self.wake(WakeCause::Step);
        } else {
            {
                let mut retention = self.retention.lock();
                retention.last_purge = retention.last_purge.max(index);
            }
            // The monitor task handles errors.
            let _ = self.raft.trigger().purge_log(index).await;
        }
    }

    /// Returns the log positions and, on a leader, the match indexes of the other replicas.
    fn log_state(&self) -> (LogPositions, Vec<u64>) {
        let range_bytes = self.shared.read().size_bytes;
        let metrics = self.metrics.borrow_watched();
        let log = LogPositions {
            applied: metrics.last_applied.map_or(0, |id| id.index),
            checkpointed: metrics.snapshot.map_or(0, |id| id.index),
            purged: metrics.purged.map_or(0, |id| id.index),
            bytes: self.shared.log_bytes(),
            snapshot_sent: self.shared.snapshot_sent(),
            snapshot_accepted: self.shared.snapshot_accepted(),
            released: self.purge_watermark.released(),
            is_leader: metrics.replication.is_some(),
            range_bytes,
        };
        let others = metrics.replication.iter().flatten();
        let matched = others
            .filter(|(id, _)| **id != self.id)
            .map(|(id, matched)| (*id, matched.map_or(0, |id| id.index)))
            // Replication to a follower is paused while its disk is almost full or its compactions
            // are far behind. Retain nothing for such a follower if it needs a snapshot anyway.
            .filter(|(id, matched)| *matched >= log.purged || !self.is_replication_paused(*id))
            .map(|(_, matched)| matched)
            .collect();
        (log, matched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY_BYTES: u64 = 200;

    /// A simulated log that is observed every 100 entries.
    struct TestLog {
        share: Option<u64>,
        state: LogPositions,
        retention: LogRetention,
        now: Instant,
    }

    impl TestLog {
        fn new() -> Self {
            Self {
                state: LogPositions {
                    is_leader: true,
                    ..LogPositions::default()
                },
                share: None,
                retention: LogRetention::default(),
                now: Instant::now(),
            }
        }

        fn apply(&mut self, entries: u64, entry_bytes: u64, matched: &[u64]) {
            let mut remaining = entries;
            while remaining > 0 {
                let step = remaining.min(100);
                remaining -= step;
                self.state.applied += step;
                self.state.bytes += step * entry_bytes;
                self.observe(matched);
            }
        }

        fn observe(&mut self, matched: &[u64]) {
            self.retention.observe(&self.state, matched, self.now);
        }

        /// Idles until the purge watermark delay has passed.
        fn wait_for_watermark(&mut self, matched: &[u64]) {
            for _ in 0..2 {
                self.now += WATERMARK_DELAY;
                self.observe(matched);
            }
        }

        fn checkpoint(&mut self) {
            self.state.checkpointed = self.state.applied;
        }

        fn request_purge(&mut self, matched: &[u64]) -> Option<u64> {
            let released = self
                .retention
                .release_index(&self.state, matched, self.share);
            self.retention.purge_index(&self.state, released, false)
        }

        fn purge(&mut self, matched: &[u64]) -> u64 {
            if let Some(upto) = self.request_purge(matched) {
                assert!(upto > self.state.purged, "a purge must advance");
                assert!(
                    upto <= self.state.checkpointed,
                    "only durable entries may be purged"
                );
                self.state.purged = upto;
            }
            self.state.purged
        }
    }

    #[tokio::test]
    async fn large_range_retains_more_for_a_snapshot() {
        for (range_bytes, is_retained) in [(1 << 20, false), (512 << 20, true)] {
            let mut log = TestLog::new();
            log.apply(5_000, ENTRY_BYTES, &[]);
            log.checkpoint();
            log.purge(&[]);
            (log.state.range_bytes, log.state.snapshot_sent) = (range_bytes, 5_000);
            log.apply(3_000, 100 << 10, &[0]);
            log.checkpoint();
            assert_eq!(log.purge(&[0]) <= 5_000, is_retained);

            // The follower has installed the snapshot, and now needs those entries.
            log.wait_for_watermark(&[5_000]);
            log.purge(&[5_000]);
            assert_eq!(log.retention.purge_watermark() <= 5_000, is_retained);
        }
    }

    #[tokio::test]
    async fn entry_count_makes_checkpoint_due() {
        let mut log = TestLog::new();
        assert_eq!(
            log.retention.checkpoint_need(&log.state),
            CheckpointNeed::No
        );
        log.apply(249, ENTRY_BYTES, &[]);
        assert_eq!(
            log.retention.checkpoint_need(&log.state),
            CheckpointNeed::No
        );
        log.apply(1, ENTRY_BYTES, &[]);
        assert_eq!(
            log.retention.checkpoint_need(&log.state),
            CheckpointNeed::Piggyback(150 * ENTRY_BYTES)
        );
        log.apply(750, ENTRY_BYTES, &[]);
        assert_eq!(
            log.retention.checkpoint_need(&log.state),
            CheckpointNeed::Due
        );
        log.checkpoint();
        assert_eq!(
            log.retention.checkpoint_need(&log.state),
            CheckpointNeed::No
        );
    }

    #[tokio::test]
    async fn entry_bytes_make_checkpoint_due() {
        let mut log = TestLog::new();
        log.apply(1, 1 << 20, &[]);
        log.checkpoint();
        for mib in 1..=3 {
            log.apply(1, 1 << 20, &[]);
            assert_eq!(
                log.retention.checkpoint_need(&log.state),
                CheckpointNeed::Piggyback(mib << 20)
            );
        }
        log.apply(1, 1 << 20, &[]);
        assert_eq!(
            log.retention.checkpoint_need(&log.state),
            CheckpointNeed::Due
        );
    }

    #[tokio::test]
    async fn nothing_durable_is_kept_without_followers() {
        let mut log = TestLog::new();
        log.apply(10_000, ENTRY_BYTES, &[]);
        assert_eq!(log.purge(&[]), 0, "nothing is durable yet");
        log.checkpoint();
        assert_eq!(log.purge(&[]), 10_000);
        log.apply(200, ENTRY_BYTES, &[]);
        log.checkpoint();
        assert_eq!(log.purge(&[]), 10_000, "too few entries to purge");
    }

    #[tokio::test]
    async fn share_of_the_budget_limits_what_a_lagging_follower_costs() {
        let mut log = TestLog::new();
        for _ in 0..10 {
            log.apply(1, 1 << 20, &[2]);
        }
        log.checkpoint();
        assert_eq!(log.purge(&[2]), 2);
        log.share = Some(3 << 20);
        assert_eq!(log.purge(&[2]), 7);
    }

    #[tokio::test]
    async fn share_covers_entries_from_before_a_restart() {
        let mut log = TestLog::new();
        log.state.applied = 5_000;
        log.checkpoint();
        log.observe(&[1_000]);
        assert_eq!(log.purge(&[1_000]), 1_000);
        log.share = Some(1 << 20);
        assert_eq!(log.purge(&[1_000]), 5_000);
    }

    #[tokio::test]
    async fn only_an_accepted_snapshot_exceeds_the_share() {
        for (accepted, purged) in [(0, 1_007), (1_000, 1_000)] {
            let mut log = TestLog::new();
            log.share = Some(3 << 20);
            log.apply(1_000, ENTRY_BYTES, &[0]);
            (log.state.snapshot_sent, log.state.snapshot_accepted) = (1_000, accepted);
            for _ in 0..10 {
                log.apply(1, 1 << 20, &[0]);
            }
            log.checkpoint();
            assert_eq!(log.purge(&[0]), purged);
        }
    }

    #[tokio::test]
    async fn leader_retains_entries_for_lagging_follower() {
        let mut log = TestLog::new();
        let matched = [9_990, 3_000];
        log.apply(10_000, ENTRY_BYTES, &matched);
        log.checkpoint();
        assert_eq!(log.purge(&matched), 3_000);
        log.apply(30_000, ENTRY_BYTES, &matched);
        log.checkpoint();
        let purged = log.purge(&matched);
        assert_eq!(purged, 20_000, "retention is bounded");
        assert_eq!(
            log.purge(&[39_000, 3_000]),
            39_000,
            "the follower now needs a snapshot"
        );
    }

    #[tokio::test]
    async fn new_leader_retains_entries_for_the_old_one() {
        for (range_bytes, lag_entries) in [(1 << 20, 20_000), (512 << 20, 80_000)] {
            let mut log = TestLog::new();
            log.state.range_bytes = range_bytes;
            (log.state.is_leader, log.state.released) = (false, 4_000);
            log.apply(5_000, ENTRY_BYTES, &[]);
            log.checkpoint();
            assert_eq!(
                log.purge(&[]),
                4_000,
                "a follower keeps what is not released"
            );
            log.state.is_leader = true;

            log.apply(lag_entries - 1_000, ENTRY_BYTES, &[0]);
            log.checkpoint();
            assert_eq!(log.purge(&[0]), 4_000);

            // Beyond the limit, the follower needs a snapshot.
            log.apply(500, ENTRY_BYTES, &[0]);
            log.checkpoint();
            assert_eq!(log.purge(&[0]), 4_500);
        }
    }

    #[test]
    fn size_index_finds_a_tail_that_was_written_slowly() {
        let mut sizes = LogSizeIndex::default();
        for index in 1..=100_000 {
            sizes.record(index, index << 15);
        }
        for bytes in [CHECKPOINT_BYTES, LAG_BYTES, 512 << 20] {
            let tail = (100_000 - sizes.tail_position(bytes)) << 15;
            assert!((bytes..bytes * 3 / 2).contains(&tail), "{tail} for {bytes}");
        }
    }

    /// openraft never purges entries that it is sending, and keeps sending to any follower that
    /// accepts them.
    #[tokio::test]
    async fn watermark_passes_persistently_slow_follower() {
        let mut log = TestLog::new();
        let matched = [1_000, 10];
        let write = |log: &mut TestLog, mebibytes| {
            for _ in 0..mebibytes {
                log.apply(1, 1 << 20, &matched);
            }
            log.checkpoint();
        };
        write(&mut log, 100);
        log.wait_for_watermark(&matched);
        assert!(log.request_purge(&matched) > Some(10));
        assert_eq!(
            log.retention.purge_watermark(),
            0,
            "the follower may still catch up, as after a snapshot"
        );
        write(&mut log, 100);
        log.now += WATERMARK_DELAY;
        log.observe(&matched);
        assert_eq!(
            log.retention.purge_watermark(),
            0,
            "the follower may have stalled briefly"
        );
        log.wait_for_watermark(&matched);
        let watermark = log.retention.purge_watermark();
        assert!((50..=72).contains(&watermark), "{watermark}");
    }

    #[tokio::test]
    async fn watermark_does_not_pass_requested_purge() {
        let mut log = TestLog::new();
        for _ in 0..200 {
            log.apply(1, 1 << 20, &[200, 10]);
        }
        log.wait_for_watermark(&[200, 10]);
        log.checkpoint();
        assert_eq!(log.retention.purge_watermark(), 0);
        let upto = log.request_purge(&[200, 10]);
        assert!(Some(log.retention.purge_watermark()) <= upto);
        assert!(log.retention.purge_watermark() > 10);
    }

    #[tokio::test]
    async fn entries_after_in_flight_snapshot_are_kept() {
        let mut log = TestLog::new();
        log.apply(10_000, ENTRY_BYTES, &[10_000, 0]);
        log.checkpoint();
        assert_eq!(log.purge(&[10_000, 10_000]), 10_000);
        log.apply(1_000, ENTRY_BYTES, &[11_000, 0]);
        log.checkpoint();
        assert_eq!(
            log.purge(&[11_000, 0]),
            10_000,
            "the follower has no match index"
        );
        log.state.snapshot_sent = 11_000;
        log.apply(50_000, ENTRY_BYTES, &[61_000, 0]);
        log.checkpoint();
        assert_eq!(
            log.purge(&[61_000, 0]),
            11_000,
            "kept until the snapshot arrives"
        );
        // A second snapshot, to another follower, does not replace the first.
        log.state.snapshot_sent = 61_000;
        log.observe(&[61_000, 0]);
        assert_eq!(log.purge(&[61_000, 0]), 11_000);
        // Once the snapshot is installed, the normal lag limit applies.
        log.observe(&[61_000, 11_000]);
        assert_eq!(log.purge(&[61_000, 11_000]), 41_000);
    }

    #[tokio::test]
    async fn snapshot_retention_times_out() {
        let mut log = TestLog::new();
        log.apply(10_000, ENTRY_BYTES, &[10_000, 0]);
        log.checkpoint();
        log.purge(&[10_000, 10_000]);
        log.state.snapshot_sent = 10_000;
        log.observe(&[10_000, 0]);
        log.apply(30_000, ENTRY_BYTES, &[40_000, 0]);
        log.checkpoint();
        assert_eq!(log.purge(&[40_000, 0]), 10_000);
        log.now += SNAPSHOT_RETAIN_TIME + Duration::from_secs(1);
        log.observe(&[40_000, 0]);
        assert_eq!(log.purge(&[40_000, 0]), 20_000);
    }

    #[tokio::test]
    async fn snapshot_retention_is_bounded_in_bytes() {
        let mut log = TestLog::new();
        log.apply(10_000, ENTRY_BYTES, &[10_000, 0]);
        log.state.snapshot_sent = 10_000;
        log.observe(&[10_000, 0]);
        for _ in 0..1_000 {
            log.apply(1, 1 << 20, &[10_000, 0]);
        }
        log.checkpoint();
        let purged = log.purge(&[10_000, 0]);
        // The marks are sparse by now, so up to twice the limit is kept.
        assert!(
            purged >= 11_000 - 128,
            "too much was kept: purged only up to {purged}"
        );
        assert!(purged <= 11_000 - 64);
    }

    #[tokio::test]
    async fn size_index_resets_when_applied_index_regresses() {
        let mut log = TestLog::new();
        log.apply(5_000, ENTRY_BYTES, &[]);
        log.state.applied = 10;
        log.observe(&[]);
        log.apply(100, ENTRY_BYTES, &[]);
        assert_eq!(log.retention.sizes.bytes_after(10), 100 * ENTRY_BYTES);
    }
}
