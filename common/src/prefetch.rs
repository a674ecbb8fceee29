//! Asks for memory before it is needed.
//!
//! A replica is some fifty small pieces of memory. Where hundreds take turns, none of these is in a processor's cache any more when its turn comes again, and
//! code that goes from one to the next waits for each by itself. Asked for together, they come side by side.
//!
//! All of this is hints. An address is never read through, so one that is out of date wastes a few nanoseconds and changes no result. Why it is done this way, and
//! what it gains: `docs/adr/0022-memory-is-asked-for-ahead.md`.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::{hint, ptr};

use bytes::Bytes;

/// What a cache takes at a time, bytes.
const LINE: usize = 64;
/// How much of a long value is asked for, bytes: when more is read the processor sees that by itself.
const FIRST_BYTES: usize = 192;
/// Runs in a row from which a footprint is learnt: enough for each step of a write to be among them.
const LESSON: usize = 8;
/// Runs from one lesson to the next, since memory moves and roles change.
const PERIOD: usize = 512;
/// The same during the first period: what is done right after a start is not what is done from then on.
const FIRST_PERIODS: usize = 64;
/// Most uses that count in one run.
const MOST_USES: usize = 512;

thread_local! {
    static IS_LEARNING: Cell<bool> = const { Cell::new(false) };
    static USED: RefCell<Vec<Extent>> = const { RefCell::new(Vec::new()) };
}

/// Asks for the memory of `value` itself, 4 KiB at most, and does not wait for it.
#[inline]
pub fn ask_for<T: ?Sized>(value: &T) {
    Extent::of(value).ask_for();
}

/// Says that the work at hand uses the memory of `value`, and is likely to the next time. For its [`Footprint`], if it has one.
#[inline]
pub fn uses<T: ?Sized>(value: &T) {
    if is_learning() {
        note(Extent::of(value));
    }
}

/// As [`uses`], of the head of the task that `waker` wakes.
#[inline]
pub fn wakes(waker: &Waker) {
    if is_learning() {
        note(Extent::new(waker.data().addr() / LINE, 1));
    }
}

/// Asks for the beginning of what is about to be read.
#[inline]
pub fn ask_for_first(bytes: &[u8]) {
    ask_for(&bytes[..bytes.len().min(FIRST_BYTES)]);
}

/// Asks for what it takes to clone, read or drop each of these: its first bytes, and the count of its owners. That has no address that could be asked
/// for, so it is read; no such read depends on another, and they wait together.
pub fn ask_for_shared<'a>(values: impl Iterator<Item = &'a Bytes>) {
    let values = values.inspect(|value| ask_for_first(value));
    hint::black_box(values.filter(|value| value.is_unique()).count());
}

/// Whether [`uses`] is listened to at this moment, which is seldom.
#[inline]
pub fn is_learning() -> bool {
    IS_LEARNING.get()
}

#[cold]
fn note(extent: Extent) {
    USED.with_borrow_mut(|used| {
        if extent.lines() > 0 && used.len() < MOST_USES {
            used.push(extent);
        }
    });
}

/// The memory that some recurring work [`uses`], in up to `N` pieces.
///
/// Threads that share one may overwrite what the other has learnt. That is as harmless as any wrong hint, and cheaper than a lock.
#[derive(Debug)]
pub struct Footprint<const N: usize> {
    runs: AtomicUsize,
    /// In order; empty ones last.
    extents: [AtomicUsize; N],
}

impl<const N: usize> Default for Footprint<N> {
    fn default() -> Self {
        Self {
            runs: AtomicUsize::new(0),
            extents: [const { AtomicUsize::new(0) }; N],
        }
    }
}

impl<const N: usize> Footprint<N> {
    /// Asks for all of it.
    pub fn ask_for(&self) {
        self.extents().for_each(Extent::ask_for);
    }

    /// The work is done once more, and now and then learnt from: what this thread uses until the result is dropped. Don't keep that across an await.
    #[inline]
    #[must_use]
    pub fn run(&self) -> Option<Lesson<'_, N>> {
        let runs = self.runs.load(Relaxed);
        self.runs.store(runs.wrapping_add(1), Relaxed);
        let period = if runs < PERIOD { FIRST_PERIODS } else { PERIOD };
        let of_lesson = (runs % period).checked_sub(period - LESSON)?;
        // Within other work that is learnt from, it counts for that.
        (!IS_LEARNING.replace(true)).then(|| Lesson {
            footprint: self,
            is_first: of_lesson == 0,
            _of_this_thread: PhantomData,
        })
    }

    fn extents(&self) -> impl Iterator<Item = Extent> {
        let all = self.extents.iter().map(|extent| Extent(extent.load(Relaxed)));
        all.take_while(|extent| extent.lines() > 0)
    }
}

/// A [run](Footprint::run) that is learnt from.
#[derive(Debug)]
pub struct Lesson<'a, const N: usize> {
    footprint: &'a Footprint<N>,
    /// What was known before is forgotten.
    is_first: bool,
    _of_this_thread: PhantomData<*const ()>,
}

impl<const N: usize> Drop for Lesson<'_, N> {
    #[cold]
    fn drop(&mut self) {
        IS_LEARNING.set(false);
        USED.with_borrow_mut(|used| {
            if !self.is_first {
                used.extend(self.footprint.extents());
            }
            used.sort_unstable();
            used.dedup_by(|next, last| last.take_in(*next));
            let mut learnt = used.drain(..);
            for place in &self.footprint.extents {
                place.store(learnt.next().map_or(0, |extent| extent.0), Relaxed);
            }
        });
    }
}

/// Lines that follow each other: the address of the first, and in the bits that this leaves free how many they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Extent(usize);

impl Extent {
    const MOST_LINES: usize = LINE - 1;

    #[inline]
    fn of<T: ?Sized>(value: &T) -> Self {
        let (address, bytes) = (ptr::from_ref(value).addr(), size_of_val(value));
        let lines = if bytes == 0 {
            0
        } else {
            (address % LINE + bytes).div_ceil(LINE)
        };
        Self::new(address / LINE, lines.min(Self::MOST_LINES))
    }

    fn new(first: usize, lines: usize) -> Self {
        Self(first * LINE + lines)
    }

    fn first(self) -> usize {
        self.0 / LINE
    }

    fn lines(self) -> usize {
        self.0 % LINE
    }

    /// Grows by one that does not begin before it, if there is no gap between them and it has room.
    fn take_in(&mut self, next: Self) -> bool {
        let offset = next.first() - self.first();
        let lines = self.lines().max(offset + next.lines());
        let fits = offset <= self.lines() && lines <= Self::MOST_LINES;
        if fits {
            *self = Self::new(self.first(), lines);
        }
        fits
    }

    #[inline]
    fn ask_for(self) {
        for line in self.first()..self.first() + self.lines() {
            branches::prefetch_read_data::<u8, 0>(ptr::without_provenance(line * LINE));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[repr(align(64))]
    struct Memory([u8; 100 * LINE]);

    static MEMORY: Memory = Memory([0; 100 * LINE]);

    fn line(number: usize) -> &'static [u8] {
        &MEMORY.0[number * LINE..][..LINE]
    }

    fn repeat<const N: usize>(footprint: &Footprint<N>, runs: usize, work: impl Fn(usize)) {
        for number in 0..runs {
            let _run = footprint.run();
            work(number);
        }
    }

    /// Of each piece its first line within [`MEMORY`], and how many it has.
    fn learnt<const N: usize>(footprint: &Footprint<N>) -> Vec<(usize, usize)> {
        let base = Extent::of(line(0)).first();
        let pieces = footprint.extents();
        pieces
            .map(|piece| (piece.first() - base, piece.lines()))
            .collect()
    }

    #[test]
    fn work_of_several_steps_is_learnt_whole_and_neighbours_are_joined() {
        let footprint = Footprint::<4>::default();
        let across_two_lines = &MEMORY.0[LINE - 1..=LINE];
        let steps = [line(7), across_two_lines, line(2), &line(50)[..0]];
        repeat(&footprint, FIRST_PERIODS, |run| uses(steps[run % steps.len()]));
        assert_eq!(learnt(&footprint), [(0, 3), (7, 1)]);
        assert!(!is_learning());
    }

    #[test]
    fn what_is_no_longer_used_is_forgotten() {
        let footprint = Footprint::<4>::default();
        repeat(&footprint, PERIOD, |run| uses(line(run % 2 * 2)));
        repeat(&footprint, PERIOD, |_| uses(line(9)));
        assert_eq!(learnt(&footprint), [(9, 1)]);
    }

    #[test]
    fn pieces_are_bounded_in_length_and_number() {
        let footprint = Footprint::<2>::default();
        let used = [&MEMORY.0[..], line(63), line(70)];
        repeat(&footprint, FIRST_PERIODS, |_| used.into_iter().for_each(uses));
        assert_eq!(learnt(&footprint), [(0, 63), (63, 1)]);
    }

    #[test]
    fn work_within_other_work_counts_for_that() {
        let (outer, inner) = (Footprint::<2>::default(), Footprint::<2>::default());
        repeat(&outer, FIRST_PERIODS, |_| {
            repeat(&inner, 1, |_| uses(line(1)));
            uses(line(5));
        });
        assert_eq!(learnt(&outer), [(1, 1), (5, 1)]);
        assert_eq!(learnt(&inner), []);
    }
}
