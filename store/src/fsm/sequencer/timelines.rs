//! The timelines of the sequencer's log, which reveal a rollback of all its replicas
//! (`docs/internals/disk-rollback.md`).
//!
//! If all disks return to snapshots, no replica remembers the lost writes, and the sequencer
//! allocates their revisions again. A backup or a watch that continued by revision would then mix
//! two different histories. So it keeps a *mark*, and asks whether the log still includes it.
//!
//! Each leader starts a *timeline* with a random ID. A mark is a timeline's ID and a count of
//! commands. After a rollback to the snapshot below, the log includes the marks A1 and A2, but
//! neither A3 nor B4, however far it grows:
//!
//! ```text
//! A1 ── A2 ── snapshot ── A3 ── B4
//!                └─────── C3 ── C4 ── C5
//! ```

use holdfast_common::proto::sequencer::{Error, Mark, generation_of, initial_revision};
use holdfast_common::types::revision::Revision;
use serde::{Deserialize, Serialize};

/// Maximum number of timelines. Older marks become unknown.
const MAX_TIMELINES: usize = 128;

/// The last mark of each recent timeline, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timelines(Vec<Mark>);

impl Timelines {
    /// Returns the mark of the last command.
    pub(crate) fn last(&self) -> Mark {
        self.0.last().copied().unwrap_or_default()
    }

    /// Makes `timeline` the current one. A mark's `index` is its count of commands, and continues
    /// from the previous timeline.
    ///
    /// An unsafe recovery, which rebuilds the system range after the loss of its quorum, also loses
    /// marks, but must not look like a rollback. It starts a new `generation` with much higher
    /// revisions. The first index is the first revision of that generation, so `check` can derive a
    /// mark's generation from its index.
    pub(super) fn enter(&mut self, timeline: u64, generation: u64) {
        let index = match self.0.last() {
            Some(last) if last.timeline == timeline => return,
            Some(last) => last.index,
            None => initial_revision(generation).0,
        };
        if self.0.len() >= MAX_TIMELINES {
            self.0.remove(0);
        }
        self.0.push(Mark { timeline, index });
    }

    /// Counts a command in the current timeline, if there is one.
    pub(super) fn advance(&mut self) {
        if let Some(last) = self.0.last_mut() {
            last.index = last.index.saturating_add(1);
        }
    }

    /// Fails unless the log includes `mark`.
    pub(crate) fn check(&self, mark: Mark) -> Result<(), Error> {
        let includes = |end: &Mark| end.timeline == mark.timeline && mark.index <= end.index;
        if self.0.iter().any(includes) {
            return Ok(());
        }

        // A missing mark proves a rollback only if its timeline would still be listed. An older one
        // may have been evicted, and one of another generation is from across an unsafe recovery.
        let generation = |mark: Mark| generation_of(Revision(mark.index));
        match self.0.first() {
            Some(&oldest)
                if oldest.index < mark.index && generation(oldest) == generation(mark) =>
            {
                Err(Error::MarkLost)
            }
            _ => Err(Error::MarkUnknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(log: &mut Timelines, timeline: u64) -> Mark {
        log.enter(timeline, 0);
        log.advance();
        log.last()
    }

    #[test]
    fn lost_marks_never_return() {
        let mut log = Timelines::default();
        let kept = commit(&mut log, 1);
        let mut snapshot = log.clone();
        let lost = [1, 2].map(|timeline| commit(&mut log, timeline));
        for _ in 0..5 {
            assert_eq!(snapshot.check(kept), Ok(()));
            for mark in lost {
                assert_eq!(log.check(mark), Ok(()));
                assert_eq!(snapshot.check(mark), Err(Error::MarkLost));
            }
            commit(&mut snapshot, 3);
        }
    }

    #[test]
    fn overflow_and_unsafe_recovery_are_not_rollbacks() {
        let mut log = Timelines::default();
        let mut recovered = Timelines::default();
        let marks = Vec::from_iter((0..=MAX_TIMELINES as u64).map(|id| commit(&mut log, id)));
        assert_eq!(log.check(marks[0]), Err(Error::MarkUnknown));
        assert_eq!(log.check(marks[1]), Ok(()));
        recovered.enter(u64::MAX, 1);
        assert_eq!(recovered.check(log.last()), Err(Error::MarkUnknown));
        assert_eq!(log.check(recovered.last()), Err(Error::MarkUnknown));
    }
}
