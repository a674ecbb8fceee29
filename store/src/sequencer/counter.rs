//! The in-memory state of the sequencer's leader during one term. Performs no I/O.
//!
//! The leader allocates revisions from memory, up to a *ceiling* that it has committed to the log.
//! It also runs the *sequencer clock*, the elapsed time by which history ages, and periodically
//! logs a *sample* of the current revision and time for the *time index*, which maps times to
//! revisions. See `docs/internals/sequencer.md`.

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::sequencer::{Error, RevisionBounds};
use holdfast_common::types::revision::Revision;

use crate::fsm::sequencer::{Sample, SequencerOp, SequencerState};

/// Number of revisions that the leader reserves ahead.
///
/// A leader change skips the unused ones, so this must not be too large. A restore from a backup
/// has to start above all revisions of the old cluster, and assumes that it used at most 500,000
/// per second, even during repeated elections.
const RESERVED_REVISIONS: u64 = 250_000;

/// Minimum interval between samples for the time index. Rounded up to the next tick, it is about a
/// second.
const SAMPLE_INTERVAL_MS: u64 = 900;

/// Maximum interval between entries while there is history to compact.
const MAX_IDLE_INTERVAL_MS: u64 = 60_000;

/// A time up to this far ahead of the leader's wall clock is treated as the present.
const MAX_FUTURE_MS: u64 = 1_000;

/// The revision counter and the sequencer clock of one term.
///
/// Only the ceiling is replicated, not each allocation:
///
/// ```text
/// event          log entry           current    ceiling    allocated
/// a term starts                      500        500
/// allocate 3     Reserve(250,503)    503        250,503    501 to 503
/// allocate 2                         505        250,503    504 and 505
/// a term starts                      250,503    250,503
/// ```
///
/// The new leader cannot know how far its predecessor counted, so it skips to the ceiling.
#[derive(Debug)]
pub(super) struct Counter {
    pub term: u64,
    /// A random ID of the term. The term's number is not unique, because it can repeat after all
    /// disks were rolled back (`docs/internals/disk-rollback.md`).
    pub timeline: u64,
    /// The sequencer clock as of the last call to [`refresh`](Self::refresh).
    pub clock_ms: u64,
    current: Revision,
    /// The sequencer clock when `current` last changed.
    changed_ms: u64,
    /// An instant by which the sequencer clock had reached `base_ms`.
    base: Instant,
    base_ms: u64,
    /// True once this term has allocated a revision. Until then it reserves none ahead, because the
    /// next leader would have to skip them.
    has_allocated: bool,
}

impl Counter {
    /// Starts a term at the ceiling. `state` must include all entries of earlier terms, and was
    /// applied or loaded at `applied_at`.
    pub(super) fn new(
        term: u64,
        state: &SequencerState,
        applied_at: Instant,
        now: Instant,
    ) -> Self {
        let mut counter = Self {
            term,
            timeline: clock::random_id(),
            clock_ms: 0,
            current: state.ceiling,
            changed_ms: 0,
            base: applied_at,
            base_ms: state.clock_ms,
            has_allocated: false,
        };
        counter.refresh(state, now);
        counter.changed_ms = counter.clock_ms;
        counter
    }

    /// Advances the clock. Call before each use.
    ///
    /// A command that discards all history moves the compact revision above the counter. The
    /// counter then skips to it, so that new revisions are readable.
    pub(super) fn refresh(&mut self, state: &SequencerState, now: Instant) {
        let elapsed_ms = now.saturating_duration_since(self.base).as_millis() as u64;
        self.clock_ms = self.base_ms.saturating_add(elapsed_ms);
        if self.current < state.compact {
            (self.current, self.changed_ms) = (state.compact, self.clock_ms);
        }
    }

    /// Returns the readable revisions.
    pub(super) fn bounds(&self, state: &SequencerState) -> RevisionBounds {
        debug_assert!(
            self.current <= state.ceiling,
            "the next leader would reuse a revision"
        );
        debug_assert!(
            state.compact <= self.current,
            "the counter was not refreshed"
        );
        RevisionBounds {
            current: self.current,
            compact: state.compact,
            retained: state.retained,
            clock_ms: self.clock_ms,
            mark: state.timelines.last(),
            is_restoring: state.is_restoring,
        }
    }

    /// Allocates `count` revisions, or returns the operation that must be committed first.
    /// `wall_ms` is the present time.
    pub(super) fn allocate(
        &mut self,
        state: &SequencerState,
        count: u32,
        wall_ms: u64,
    ) -> Result<RevisionBounds, SequencerOp> {
        // A time before the first sample counts as compacted, so no write may precede that sample.
        if state.index.last().is_none() {
            return Err(SequencerOp::Tick(self.sample(wall_ms)));
        }

        // The next leader starts at the committed ceiling, and would reuse any revision above it.
        let last = self.ahead(count.into());
        if last > state.ceiling {
            return Err(SequencerOp::Reserve(
                self.ahead(u64::from(count) + RESERVED_REVISIONS),
            ));
        }

        (self.current, self.changed_ms, self.has_allocated) = (last, self.clock_ms, true);
        Ok(self.bounds(state))
    }

    /// Raises the current revision, or returns the operation that must be committed first.
    pub(super) fn skip_to(
        &mut self,
        state: &SequencerState,
        revision: Revision,
    ) -> Result<(), SequencerOp> {
        if revision > state.ceiling {
            return Err(SequencerOp::Reserve(revision));
        }
        if revision > self.current {
            (self.current, self.changed_ms) = (revision, self.clock_ms);
        }
        Ok(())
    }

    /// Returns the bounds with the revision that was current at `unix_ms`. `wall_ms` is the present
    /// time.
    pub(super) fn bounds_at(
        &self,
        state: &SequencerState,
        unix_ms: u64,
        wall_ms: u64,
    ) -> Result<RevisionBounds, Error> {
        if unix_ms > wall_ms.saturating_add(MAX_FUTURE_MS) {
            return Err(Error::Future(self.current));
        }
        let found = state.index.revision_at(unix_ms, &self.sample(wall_ms));
        let compact = state.compact;
        let current = found
            .filter(|found| *found >= compact)
            .ok_or(Error::Compacted(compact))?;
        Ok(RevisionBounds {
            current,
            ..self.bounds(state)
        })
    }

    /// Returns the periodic operation that is due, if any.
    pub(super) fn due(&self, state: &SequencerState, wall_ms: u64) -> Option<SequencerOp> {
        // Reserve early, so that allocations rarely wait for a log entry.
        if self.has_allocated && self.ahead(RESERVED_REVISIONS / 2) > state.ceiling {
            return Some(SequencerOp::Reserve(self.ahead(RESERVED_REVISIONS)));
        }

        let since = |ms| self.clock_ms.saturating_sub(ms);
        let needs_sample = state.index.last().is_none_or(|last| {
            last.revision < self.current && since(last.clock_ms) >= SAMPLE_INTERVAL_MS
        });

        // Without writes, the replicated clock advances only by `Tick` entries, and a restart loses
        // the time since the last one. So while history or a hold waits to expire, log one every
        // 60th of the retention time. The interval is also at most the time that this term has
        // logged so far. It therefore starts short and doubles, and the clock advances even if
        // restarts are frequent.
        let interval_ms = (state.retention_ms / 60)
            .min(state.clock_ms.saturating_sub(self.base_ms))
            .clamp(SAMPLE_INTERVAL_MS, MAX_IDLE_INTERVAL_MS);
        let can_expire = state.waits_for_clock(self.current);
        let is_due = needs_sample || (can_expire && since(state.clock_ms) >= interval_ms);
        is_due.then(|| SequencerOp::Tick(self.sample(wall_ms)))
    }

    fn ahead(&self, revisions: u64) -> Revision {
        Revision(self.current.0.saturating_add(revisions))
    }

    /// Returns the current revision with the time at which it became current, on both clocks.
    fn sample(&self, wall_ms: u64) -> Sample {
        Sample {
            revision: self.current,
            clock_ms: self.changed_ms,
            wall_ms: wall_ms.saturating_sub(self.clock_ms - self.changed_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fsm::sequencer::SequencerCommand;

    /// A leader whose wall clock equals the sequencer clock.
    struct Leader {
        state: SequencerState,
        counter: Counter,
        now: Instant,
        entries: usize,
    }

    impl Leader {
        fn start(state: SequencerState) -> Self {
            let now = clock::now();
            Self {
                counter: Counter::new(1, &state, now, now),
                state,
                now,
                entries: 0,
            }
        }

        fn commit(&mut self, op: SequencerOp) {
            let clock_ms = self.counter.clock_ms;
            self.state
                .apply(&SequencerCommand { clock_ms, op })
                .unwrap();
            self.entries += 1;
        }

        fn allocate(&mut self, count: u32) -> Revision {
            let wall_ms = self.counter.clock_ms;
            while let Err(op) = self.counter.allocate(&self.state, count, wall_ms) {
                self.commit(op);
            }
            self.counter.current
        }

        fn expired(&self) -> Revision {
            self.state.expired(self.counter.clock_ms)
        }

        fn advance(&mut self, duration: Duration) {
            self.now += duration;
            self.counter.refresh(&self.state, self.now);
        }

        fn idle(&mut self, seconds: u64) {
            for _ in 0..seconds {
                self.advance(Duration::from_secs(1));
                if let Some(op) = self.counter.due(&self.state, self.counter.clock_ms) {
                    self.commit(op);
                }
            }
        }
    }

    #[test]
    fn ceiling_is_committed_ahead() {
        let mut leader = Leader::start(SequencerState::new(0));
        assert_eq!(leader.allocate(1), Revision(2));
        leader.allocate(200_000);
        leader.idle(1);
        let last = leader
            .counter
            .allocate(&leader.state, 200_000, 1_000)
            .unwrap()
            .current;
        assert!(Leader::start(leader.state).counter.current >= last);
    }

    #[test]
    fn idle_revision_is_retained_and_entries_stop() {
        let mut leader = Leader::start(SequencerState::new(0));
        let old = leader.allocate(1);
        leader.idle(10_000);
        assert!(leader.entries < 80, "{}", leader.entries);
        let new = leader.allocate(1);
        leader.idle(599);
        assert_eq!(leader.expired(), old);
        let at = |ms| {
            leader
                .counter
                .bounds_at(&leader.state, ms, 10_599_000)
                .map(|at| at.current)
        };
        assert_eq!(
            [9_999_999, 10_000_000, 11_000_000].map(at),
            [Ok(old), Ok(new), Err(Error::Future(new))]
        );
        leader.idle(61);
        assert_eq!(leader.expired(), new);
        assert!(leader.state.compact < old, "no store has asked to compact");
    }

    #[test]
    fn time_before_the_first_periodic_sample_is_readable() {
        let mut leader = Leader::start(SequencerState::new(0));
        for case in ["new cluster", "invalidated history"] {
            leader.advance(Duration::from_millis(10));
            let written = leader.allocate(1);
            let time_ms = leader.counter.clock_ms;
            leader.advance(Duration::from_millis(10));
            leader.allocate(1);
            leader.idle(1);
            let Leader { counter, state, .. } = &leader;
            let found = counter.bounds_at(state, time_ms, counter.clock_ms);
            assert!(found.expect(case).current <= written, "{case}");
            leader.commit(SequencerOp::InvalidateHistory);
        }
    }

    #[test]
    fn frequent_restarts_only_delay_compaction() {
        let mut leader = Leader::start(SequencerState::new(0));
        let written = leader.allocate(1);
        for elapsed in (0..1_200).step_by(3) {
            assert!(elapsed >= 600 || leader.expired() < written);
            leader = Leader::start(leader.state);
            leader.idle(3);
        }
        assert!(leader.expired() >= written);
    }
}
