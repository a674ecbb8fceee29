//! Which cuts a store has, and how far each has come. Pure.
//!
//! What is not needed any more is returned, to be dropped outside of the lock around all this: once held ranges are, their writes go on.

use std::collections::HashMap;
use std::mem;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{CutId, IDLE_CUT, Refused};
use tokio_util::sync::CancellationToken;

/// Most cuts at a time: each keeps memory, and room on the disk.
const MAX_CUTS: usize = 2;

/// How far a cut has come.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stage<H, T> {
    /// Its ranges are about to be held, or its view to be taken.
    UnderWay,
    /// Its ranges are held.
    Held(H),
    /// Its view was taken.
    Taken {
        /// What is read from.
        taken: T,
        /// When somebody last did.
        read: Instant,
    },
}

/// A cut.
pub(super) struct Cut<H, T> {
    stage: Stage<H, T>,
    /// Cancelled when it is dropped: ends what is under way for it.
    gone: CancellationToken,
}

impl<H, T> Cut<H, T> {
    /// Whether writes wait for it, or are about to.
    fn is_being_made(&self) -> bool {
        !matches!(self.stage, Stage::Taken { .. })
    }
}

impl<H, T> Drop for Cut<H, T> {
    fn drop(&mut self) {
        self.gone.cancel();
    }
}

/// See the module.
pub(super) struct Places<H, T> {
    cuts: HashMap<CutId, Cut<H, T>>,
    is_closed: bool,
}

impl<H, T> Default for Places<H, T> {
    fn default() -> Self {
        Self {
            cuts: HashMap::new(),
            is_closed: false,
        }
    }
}

impl<H, T> Places<H, T> {
    /// Makes room for a cut, and says what tells when it is gone.
    pub(super) fn begin(&mut self, cut: CutId) -> Result<CancellationToken, Refused> {
        if self.is_closed {
            return Err(Refused::Busy("the store is stopping".to_owned()));
        }
        if self.cuts.contains_key(&cut) {
            return Err(Refused::Invalid("there is such a cut already".to_owned()));
        }
        if self.cuts.len() >= MAX_CUTS {
            return Err(Refused::Busy(format!("there are {MAX_CUTS} cuts already")));
        }
        // Else writes that one has held back would wait for the next, and for the one behind that.
        if self.cuts.values().any(Cut::is_being_made) {
            return Err(Refused::Busy("another cut is being made".to_owned()));
        }
        let gone = CancellationToken::new();
        let begun = Cut {
            stage: Stage::UnderWay,
            gone: gone.clone(),
        };
        self.cuts.insert(cut, begun);
        Ok(gone)
    }

    /// Notes how far it has come. What is returned is not needed any more: what it was before, or, if it is gone, what it would be.
    #[must_use]
    pub(super) fn reach(&mut self, cut: CutId, stage: Stage<H, T>) -> Stage<H, T> {
        match self.cuts.get_mut(&cut) {
            Some(known) => mem::replace(&mut known.stage, stage),
            None => stage,
        }
    }

    /// Its held ranges, to take a view of them.
    pub(super) fn take(&mut self, cut: CutId) -> Result<(H, CancellationToken), Refused> {
        let Some(known) = self.cuts.get_mut(&cut) else {
            return Err(Refused::Broken("they are held no more".to_owned()));
        };
        match mem::replace(&mut known.stage, Stage::UnderWay) {
            Stage::Held(held) => Ok((held, known.gone.clone())),
            other => {
                known.stage = other;
                Err(Refused::Invalid("nothing is held for the cut".to_owned()))
            }
        }
    }

    /// Ends it if its ranges are still held.
    #[must_use]
    pub(super) fn end_hold(&mut self, cut: CutId) -> Option<Cut<H, T>> {
        let known = self.cuts.get(&cut)?;
        if matches!(known.stage, Stage::Held(_)) {
            self.cuts.remove(&cut)
        } else {
            None
        }
    }

    /// What was taken, for somebody who reads from it now.
    pub(super) fn read(&mut self, cut: CutId, now: Instant) -> Result<(T, CancellationToken), Refused>
    where
        T: Clone,
    {
        let known = self.cuts.get_mut(&cut).ok_or(Refused::Gone)?;
        match &mut known.stage {
            Stage::Taken { taken, read } => {
                *read = now;
                Ok((taken.clone(), known.gone.clone()))
            }
            Stage::UnderWay | Stage::Held(_) => Err(Refused::Gone),
        }
    }

    /// Whether it was taken, and nobody has read from it for long.
    pub(super) fn is_idle(&self, cut: CutId, now: Instant) -> bool {
        match self.cuts.get(&cut).map(|known| &known.stage) {
            Some(Stage::Taken { read, .. }) => now.saturating_duration_since(*read) >= IDLE_CUT,
            _ => false,
        }
    }

    /// Ends it, however far it has come.
    #[must_use]
    pub(super) fn let_go(&mut self, cut: CutId) -> Option<Cut<H, T>> {
        self.cuts.remove(&cut)
    }

    /// Ends all of them, and lets none begin.
    #[must_use]
    pub(super) fn close(&mut self) -> Vec<Cut<H, T>> {
        self.is_closed = true;
        self.cuts.drain().map(|(_, cut)| cut).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_common::env::clock;

    use super::*;

    const ONE: CutId = CutId(1);

    type Words = Places<&'static str, &'static str>;

    fn taken(read: Instant) -> Stage<&'static str, &'static str> {
        let taken = "view";
        Stage::Taken { taken, read }
    }

    #[test]
    fn a_cut_is_held_then_taken_then_read_until_it_is_let_go() {
        let (mut places, now) = (Words::default(), clock::now());
        let gone = places.begin(ONE).unwrap();
        assert!(matches!(places.take(ONE), Err(Refused::Invalid(_))));
        assert_eq!(places.reach(ONE, Stage::Held("ranges")), Stage::UnderWay);
        assert!(matches!(places.read(ONE, now), Err(Refused::Gone)));
        assert_eq!(places.take(ONE).unwrap().0, "ranges");
        assert!(places.end_hold(ONE).is_none(), "its view is being taken");
        assert_eq!(places.reach(ONE, taken(now)), Stage::UnderWay);
        assert!(places.end_hold(ONE).is_none());
        assert_eq!(places.read(ONE, now).unwrap().0, "view");
        assert!(!gone.is_cancelled());
        drop(places.let_go(ONE));
        assert!(gone.is_cancelled());
        assert!(matches!(places.read(ONE, now), Err(Refused::Gone)));
    }

    /// Whoever asked for it has lost patience.
    #[test]
    fn what_is_held_for_a_cut_that_was_let_go_comes_back() {
        let mut places = Words::default();
        places.begin(ONE).unwrap();
        drop(places.let_go(ONE));
        assert_eq!(places.reach(ONE, Stage::Held("ranges")), Stage::Held("ranges"));
        assert!(matches!(places.take(ONE), Err(Refused::Broken(_))));
    }

    #[test]
    fn a_hold_ends_if_nobody_takes_it() {
        let mut places = Words::default();
        let gone = places.begin(ONE).unwrap();
        let _ = places.reach(ONE, Stage::Held("ranges"));
        assert!(places.end_hold(ONE).is_some());
        assert!(gone.is_cancelled());
        assert!(matches!(places.take(ONE), Err(Refused::Broken(_))));
    }

    #[test]
    fn there_are_few_at_a_time_and_none_in_a_store_that_stops() {
        let mut places = Words::default();
        let gone = places.begin(ONE).unwrap();
        assert!(matches!(places.begin(ONE), Err(Refused::Invalid(_))));
        let _ = places.reach(ONE, taken(clock::now()));
        places.begin(CutId(2)).unwrap();
        let _ = places.reach(CutId(2), taken(clock::now()));
        assert!(matches!(places.begin(CutId(3)), Err(Refused::Busy(_))));
        drop(places.let_go(CutId(2)));
        places.begin(CutId(3)).unwrap();
        assert_eq!(places.close().len(), 2);
        assert!(gone.is_cancelled());
        assert!(matches!(places.begin(ONE), Err(Refused::Busy(_))));
    }

    #[test]
    fn writes_wait_for_one_at_a_time() {
        let mut places = Words::default();
        let is_refused = |places: &mut Words| matches!(places.begin(CutId(2)), Err(Refused::Busy(_)));
        places.begin(ONE).unwrap();
        assert!(is_refused(&mut places), "ranges are about to be held");
        let _ = places.reach(ONE, Stage::Held("ranges"));
        assert!(is_refused(&mut places));
        places.take(ONE).unwrap();
        assert!(is_refused(&mut places), "they are held until the view is taken");
        let _ = places.reach(ONE, taken(clock::now()));
        assert!(!is_refused(&mut places));
    }

    #[test]
    fn one_that_nobody_reads_from_is_idle_after_a_while() {
        let (mut places, begin) = (Words::default(), clock::now());
        places.begin(ONE).unwrap();
        assert!(!places.is_idle(ONE, begin + IDLE_CUT));
        let _ = places.reach(ONE, taken(begin));
        let later = begin + Duration::from_secs(1);
        places.read(ONE, later).unwrap();
        assert!(!places.is_idle(ONE, begin + IDLE_CUT));
        assert!(places.is_idle(ONE, later + IDLE_CUT));
    }
}
