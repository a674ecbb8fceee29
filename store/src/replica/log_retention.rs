//! How much of its log a replica keeps. Pure.
//!
//! An entry may go once its effects are durable: a *compaction* (what openraft calls building a snapshot; here it syncs
//! the engine and copies nothing) moves that limit up. Behind it a replica keeps little,
//! because SST compactions rewrite the entries that it keeps. A leader keeps more for:
//!
//! * a follower that lags, within bounds; beyond them it gets a snapshot. openraft sends none as long as the follower takes entries, however
//!   few, and keeps the log for it: beyond a second bound, the [horizon](Retention::horizon), it is sent no more of them;
//! * a follower that a snapshot is on its way to: the entries written meanwhile must be there when it has arrived, or it
//!   needs another, and under load never catches up. openraft does not look after that by itself.
//!
//! Bounds are in entries and in bytes, whichever is reached first: one entry may be a megabyte.

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::limits::{LogEntries, log_entries};
use openraft::{Config, SnapshotPolicy};

/// Entries applied since the last compaction that make the next one due.
const COMPACT_ENTRIES: LogEntries = log_entries(1_000, 20);
/// Bytes of them that do.
const COMPACT_BYTES: u64 = 4 << 20;
/// When some replica of the store is due, others with this part of it come along: they share its sync.
const ALONG: u64 = 4;
/// Entries kept for nobody in particular: a follower that stumbled, or what the next leader finds wanting.
const KEEP_ENTRIES: LogEntries = log_entries(1_000, 20);
/// Bytes of them.
const KEEP_BYTES: u64 = 4 << 20;
/// Entries kept for followers that lag. The same bound tells openraft when to prefer a snapshot.
const LAG_ENTRIES: LogEntries = log_entries(20_000, 400);
/// Bytes of them.
const LAG_BYTES: u64 = 16 << 20;
/// Bytes kept for a follower that a snapshot was sent to.
const SENT_BYTES: u64 = 64 << 20;
/// Bytes kept for a follower that takes entries all the time. More than for one that a snapshot was sent to: when it has arrived, that one begins so
/// far behind, and is to catch up.
const TAKEN_BYTES: u64 = 128 << 20;
/// How long it may lack what is older than that. Where much is written a stall of a moment is as much, and a snapshot takes longer than to
/// catch up: what is written meanwhile may be more than is kept for it, and then it would need another.
const TAKEN_TIME: Duration = Duration::from_secs(5);
/// How long a snapshot may take until the entries behind it are kept no longer.
const SENT_TIME: Duration = Duration::from_secs(600);
/// A purge is a write to the log's database: fewer entries wait for more,
const PURGE_ENTRIES: LogEntries = log_entries(256, 6);
/// or for this many bytes.
const PURGE_BYTES: u64 = 1 << 20;
/// Marks in a trail.
const MARKS: usize = 64;

/// Leaves compaction and purging of a group to its replica's owner, who asks a [`Retention`].
pub(crate) fn by_owner(config: Config) -> Config {
    Config {
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: LAG_ENTRIES.get(),
        ..config
    }
}

/// Where a replica's log stands. Positions are indices of last entries, 0 for none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogState {
    /// The last applied entry.
    pub applied: u64,
    /// The last entry whose effects are known to be durable.
    pub compacted: u64,
    /// The last entry that is gone.
    pub purged: u64,
    /// Bytes of the entries applied since the process began.
    pub bytes: u64,
    /// Position of the newest snapshot that was taken for another replica.
    pub sent: u64,
}

/// Whether a compaction is worth its sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Compaction {
    /// Too little to gain.
    No,
    /// If another replica's pays for the sync.
    Along,
    /// Yes.
    Due,
}

/// What is remembered from one look at the log to the next.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    trail: Trail,
    /// The oldest snapshot under way, and when it was first seen.
    under_way: Option<(u64, Instant)>,
    last_sent: u64,
    /// The last entry that was to be purged when that was last asked for.
    last_purge: u64,
    too_old: TooOld,
}

/// The last entry that has [`TAKEN_BYTES`] behind it, as of some time ago.
#[derive(Debug, Default)]
struct TooOld {
    /// For [`TAKEN_TIME`] at least.
    long: u64,
    /// Since then.
    lately: Option<(u64, Instant)>,
}

impl TooOld {
    fn note(&mut self, position: u64, now: Instant) {
        match self.lately {
            Some((_, since)) if now.duration_since(since) < TAKEN_TIME => {}
            lately => {
                self.long = lately.map_or(0, |(position, _)| position);
                self.lately = Some((position, now));
            }
        }
    }
}

impl Retention {
    /// Takes note of where the log stands. `matched`: what each other replica is known to have, when this one leads.
    pub(crate) fn observe(&mut self, log: &LogState, matched: &[u64], now: Instant) {
        self.trail.note(log.applied, log.bytes);
        self.too_old.note(self.trail.position_behind(TAKEN_BYTES), now);
        let over = |(position, since): (u64, Instant)| {
            matched.iter().all(|matched| *matched >= position) || now.duration_since(since) > SENT_TIME
        };
        self.under_way = self.under_way.filter(|under_way| !over(*under_way));
        if log.sent > self.last_sent {
            self.last_sent = log.sent;
            let begun = (log.sent, now);
            self.under_way = self.under_way.or((!over(begun)).then_some(begun));
        }
    }

    /// Whether to compact now.
    pub(crate) fn compaction(&self, log: &LogState) -> Compaction {
        let entries = log.applied.saturating_sub(log.compacted);
        let bytes = self.trail.bytes_behind(log.compacted);
        let reached = |part: u64| entries >= COMPACT_ENTRIES.get() / part || bytes >= COMPACT_BYTES / part;
        if entries == 0 {
            Compaction::No
        } else if reached(1) {
            Compaction::Due
        } else if reached(ALONG) {
            Compaction::Along
        } else {
            Compaction::No
        }
    }

    /// The last entry that is kept for nobody, not even for a follower that is being sent entries from before it: it has been too old for
    /// some seconds. Nothing that is purged only from now on: openraft has to have heard of it, or it would begin to send the same entries again.
    pub(crate) fn horizon(&self) -> u64 {
        self.too_old.long.min(self.last_purge)
    }

    /// The last entry to purge, if enough may go.
    pub(crate) fn purge(&mut self, log: &LogState, matched: &[u64]) -> Option<u64> {
        let beyond = |entries: u64, bytes: u64| {
            log.applied
                .saturating_sub(entries)
                .max(self.trail.position_behind(bytes))
        };
        let mut upto = beyond(KEEP_ENTRIES.get(), KEEP_BYTES).min(log.compacted);
        // Whoever needs what is gone already needs a snapshot, and nothing is gained by waiting.
        let lagging = matched
            .iter()
            .copied()
            .filter(|matched| *matched >= log.purged)
            .min();
        if let Some(lagging) = lagging {
            upto = upto.min(lagging.max(beyond(LAG_ENTRIES.get(), LAG_BYTES)));
        }
        if let Some((position, _)) = self.under_way {
            upto = upto.min(position.max(self.trail.position_behind(SENT_BYTES)));
        }
        let enough = upto >= log.purged + PURGE_ENTRIES.get()
            || (upto > log.purged && self.trail.bytes_between(log.purged, upto) >= PURGE_BYTES);
        if enough {
            self.last_purge = upto;
        }
        enough.then_some(upto)
    }
}

/// Roughly how many bytes of entries had been applied at which position: marks, one a look while there is room, then
/// every second one.
#[derive(Debug, Default)]
struct Trail {
    marks: VecDeque<(u64, u64)>,
}

impl Trail {
    fn note(&mut self, position: u64, bytes: u64) {
        match self.marks.back() {
            Some((last, _)) if *last == position => return,
            // A snapshot from elsewhere may move a replica back to where it was before it forgot its rows.
            Some((last, _)) if *last > position => self.marks.clear(),
            _ => {}
        }
        if self.marks.len() == MARKS {
            let mut keep = false;
            self.marks.retain(|_| {
                keep = !keep;
                keep
            });
        }
        self.marks.push_back((position, bytes));
    }

    fn total(&self) -> u64 {
        self.marks.back().map_or(0, |(_, bytes)| *bytes)
    }

    /// Bytes applied up to `position`, or a little less; what came before the first mark does not count.
    fn at(&self, position: u64) -> u64 {
        let first = || self.marks.front().map(|(_, bytes)| *bytes);
        self.mark_at(position).or_else(first).unwrap_or(0)
    }

    /// Bytes at the last mark up to `position`, if there is one.
    fn mark_at(&self, position: u64) -> Option<u64> {
        let behind = self.marks.partition_point(|(mark, _)| *mark <= position);
        Some(self.marks[behind.checked_sub(1)?].1)
    }

    fn bytes_behind(&self, position: u64) -> u64 {
        self.total() - self.at(position)
    }

    fn bytes_between(&self, from: u64, to: u64) -> u64 {
        self.at(to).saturating_sub(self.at(from))
    }

    /// The newest position known to have at least `bytes` behind it; 0 when there is none.
    fn position_behind(&self, bytes: u64) -> u64 {
        let total = self.total();
        let far = self.marks.partition_point(|(_, at)| total - at >= bytes);
        far.checked_sub(1).map_or(0, |newest| self.marks[newest].0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: u64 = 200;

    /// A log of small entries, looked at every hundred of them.
    struct Log {
        state: LogState,
        retention: Retention,
        now: Instant,
    }

    impl Log {
        fn new() -> Self {
            Self {
                state: LogState::default(),
                retention: Retention::default(),
                now: Instant::now(),
            }
        }

        fn apply(&mut self, entries: u64, entry_bytes: u64, matched: &[u64]) {
            let mut left = entries;
            while left > 0 {
                let step = left.min(100);
                left -= step;
                self.state.applied += step;
                self.state.bytes += step * entry_bytes;
                self.look(matched);
            }
        }

        fn look(&mut self, matched: &[u64]) {
            self.retention.observe(&self.state, matched, self.now);
        }

        /// Nothing is written until what is too old has been so for long.
        fn rest(&mut self, matched: &[u64]) {
            for _ in 0..2 {
                self.now += TAKEN_TIME;
                self.look(matched);
            }
        }

        fn compact(&mut self) {
            self.state.compacted = self.state.applied;
        }

        fn purge(&mut self, matched: &[u64]) -> u64 {
            if let Some(upto) = self.retention.purge(&self.state, matched) {
                assert!(upto > self.state.purged, "a purge goes forward");
                assert!(upto <= self.state.compacted, "only what is durable goes");
                self.state.purged = upto;
            }
            self.state.purged
        }
    }

    #[tokio::test]
    async fn entries_make_a_compaction_due() {
        let mut log = Log::new();
        assert_eq!(log.retention.compaction(&log.state), Compaction::No);
        log.apply(249, ENTRY, &[]);
        assert_eq!(log.retention.compaction(&log.state), Compaction::No);
        log.apply(1, ENTRY, &[]);
        assert_eq!(log.retention.compaction(&log.state), Compaction::Along);
        log.apply(750, ENTRY, &[]);
        assert_eq!(log.retention.compaction(&log.state), Compaction::Due);
        log.compact();
        assert_eq!(log.retention.compaction(&log.state), Compaction::No);
    }

    #[tokio::test]
    async fn a_few_large_entries_make_one_due_too() {
        let mut log = Log::new();
        log.apply(1, 1 << 20, &[]);
        log.compact();
        for _ in 0..3 {
            log.apply(1, 1 << 20, &[]);
            assert_eq!(log.retention.compaction(&log.state), Compaction::Along);
        }
        log.apply(1, 1 << 20, &[]);
        assert_eq!(log.retention.compaction(&log.state), Compaction::Due);
    }

    #[tokio::test]
    async fn little_is_kept_for_nobody() {
        let mut log = Log::new();
        log.apply(10_000, ENTRY, &[]);
        assert_eq!(log.purge(&[]), 0, "nothing is durable yet");
        log.compact();
        assert_eq!(log.purge(&[]), 9_000);
        log.apply(200, ENTRY, &[]);
        log.compact();
        assert_eq!(log.purge(&[]), 9_000, "too few to purge");
    }

    #[tokio::test]
    async fn of_large_entries_fewer_are_kept() {
        let mut log = Log::new();
        for _ in 0..100 {
            log.apply(1, 1 << 20, &[]);
        }
        log.compact();
        let purged = log.purge(&[]);
        assert!(
            (90..=96).contains(&purged),
            "4 MiB are kept, not {}",
            100 - purged
        );
    }

    #[tokio::test]
    async fn a_leader_waits_for_who_lags() {
        let mut log = Log::new();
        let others = [9_990, 3_000];
        log.apply(10_000, ENTRY, &others);
        log.compact();
        assert_eq!(log.purge(&others), 3_000);
        log.apply(30_000, ENTRY, &others);
        log.compact();
        let purged = log.purge(&others);
        assert_eq!(purged, 20_000, "and not for ever");
        assert_eq!(log.purge(&[39_000, 3_000]), 39_000, "it needs a snapshot by now");
    }

    /// openraft purges nothing that it is sending, and goes on sending to whoever takes entries.
    #[tokio::test]
    async fn a_follower_that_takes_less_than_is_written_is_left_behind() {
        let mut log = Log::new();
        let others = [1_000, 10];
        let write = |log: &mut Log, mebibytes| {
            for _ in 0..mebibytes {
                log.apply(1, 1 << 20, &others);
            }
            log.compact();
        };
        write(&mut log, 100);
        log.rest(&others);
        assert!(log.retention.purge(&log.state, &others) > Some(10));
        assert_eq!(
            log.retention.horizon(),
            0,
            "it may yet catch up, as after a snapshot"
        );
        write(&mut log, 100);
        log.now += TAKEN_TIME;
        log.look(&others);
        assert_eq!(log.retention.horizon(), 0, "it may have stalled for a moment");
        log.rest(&others);
        let horizon = log.retention.horizon();
        assert!((50..=72).contains(&horizon), "{horizon}");
    }

    #[tokio::test]
    async fn nobody_is_left_behind_before_openraft_has_heard_of_the_purge() {
        let mut log = Log::new();
        for _ in 0..200 {
            log.apply(1, 1 << 20, &[200, 10]);
        }
        log.rest(&[200, 10]);
        log.compact();
        assert_eq!(log.retention.horizon(), 0);
        let upto = log.retention.purge(&log.state, &[200, 10]);
        assert!(Some(log.retention.horizon()) <= upto);
        assert!(log.retention.horizon() > 10);
    }

    #[tokio::test]
    async fn what_follows_a_snapshot_under_way_is_kept() {
        let mut log = Log::new();
        log.apply(10_000, ENTRY, &[10_000, 0]);
        log.compact();
        assert_eq!(log.purge(&[10_000, 10_000]), 9_000);
        log.apply(1_000, ENTRY, &[11_000, 0]);
        log.compact();
        assert_eq!(
            log.purge(&[11_000, 0]),
            10_000,
            "who has nothing needs a snapshot anyway"
        );
        log.state.sent = 11_000;
        log.apply(50_000, ENTRY, &[61_000, 0]);
        log.compact();
        assert_eq!(log.purge(&[61_000, 0]), 11_000, "until it has arrived");
        // A second one, to somebody else, does not make the first forgotten.
        log.state.sent = 61_000;
        log.look(&[61_000, 0]);
        assert_eq!(log.purge(&[61_000, 0]), 11_000);
        // Installed: from here on it lags like anybody.
        log.look(&[61_000, 11_000]);
        assert_eq!(log.purge(&[61_000, 11_000]), 41_000);
    }

    #[tokio::test]
    async fn a_snapshot_that_never_arrives_is_given_up() {
        let mut log = Log::new();
        log.apply(10_000, ENTRY, &[10_000, 0]);
        log.compact();
        log.purge(&[10_000, 10_000]);
        log.state.sent = 10_000;
        log.look(&[10_000, 0]);
        log.apply(10_000, ENTRY, &[20_000, 0]);
        log.compact();
        assert_eq!(log.purge(&[20_000, 0]), 10_000);
        log.now += SENT_TIME + Duration::from_secs(1);
        log.look(&[20_000, 0]);
        assert_eq!(log.purge(&[20_000, 0]), 19_000);
    }

    #[tokio::test]
    async fn what_is_kept_for_a_snapshot_is_bounded() {
        let mut log = Log::new();
        log.apply(10_000, ENTRY, &[10_000, 0]);
        log.state.sent = 10_000;
        log.look(&[10_000, 0]);
        for _ in 0..1_000 {
            log.apply(1, 1 << 20, &[10_000, 0]);
        }
        log.compact();
        let purged = log.purge(&[10_000, 0]);
        // The marks lie apart by now: up to twice the bound is kept.
        assert!(purged >= 11_000 - 128, "1,000 MiB are not kept: {purged}");
        assert!(purged <= 11_000 - 64);
    }

    #[tokio::test]
    async fn a_replica_that_starts_over_starts_over() {
        let mut log = Log::new();
        log.apply(5_000, ENTRY, &[]);
        log.state.applied = 10;
        log.look(&[]);
        log.apply(100, ENTRY, &[]);
        assert_eq!(log.retention.trail.bytes_behind(10), 100 * ENTRY);
    }
}
