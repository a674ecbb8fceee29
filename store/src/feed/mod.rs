//! What has changed in a range lately, for those who watch its keys (`docs/internals/watches.md`).
//!
//! Each replica of a range that is watched has a [`Feed`]: the last changes, in memory, as it applied them. Whoever asks the range's
//! leader is told by a [stream] of his own, which reads the feed at its reader's pace. The others remember, too ([`followers`]), so that any of
//! them can go on when the leader is lost, and tell a leader what it does not remember ([`catch_up`]). While nobody watches there is nothing but
//! a flag, which applying an entry looks at.
//!
//! What an entry has changed is found out by a pure function ([`changes`]), and so is what is remembered of it, for how long, and what
//! a reader gets ([`History`]).
//!
//! **No gap.** A history is complete from its beginning on because every entry says from which revision it came ([`Changed`]): where that
//! is not what the history has reached, something was missed, and it begins anew. And it begins in one of two ways. The first entry does it
//! that is applied after the flag was set, and ends its run. Or a reader does, who has set the flag, then had a majority confirm what is committed, and
//! waited until that was applied: the entry, or run of them, that was under way when he came, and may not have seen the flag, is behind him then.

mod catch_up;
mod changes;
mod compact_revisions;
mod followers;
mod history;
mod manager;
mod retention;
mod stream;
mod watchers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::{Change, FeedRequest, Told};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::catch_up::remind;
pub(crate) use self::followers::run;
use self::history::{Forgotten, Found, History};
pub(crate) use self::manager::Feeds;
pub(crate) use self::retention::Kept;
pub(crate) use self::stream::serve;
use self::watchers::Readers;
use crate::fsm::apply::{Answer, Applied};
use crate::fsm::command::Command;
use crate::fsm::state::RangeState;

/// How long changes are remembered after the last reader has left.
const WANTED: Duration = Duration::from_secs(10 * 60);

/// What a replica remembers of its range's changes, and who reads that. See the module.
#[derive(Default)]
pub(crate) struct Feed {
    /// Whether anything is to be remembered.
    is_kept: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    kept: Option<Kept>,
    readers: Readers,
}

/// What an entry has changed.
pub(crate) struct Changed {
    /// The range's last revision before it.
    before: Revision,
    /// And after it.
    after: Revision,
    /// In the order of their revisions.
    changes: Vec<Change>,
}

/// Why a reader gets no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoMore {
    /// What comes next for him is not remembered.
    Forgotten,
    /// The range has other bounds than when he came, or other rows, or its replica has ended: he is to come again.
    Dismissed,
}

impl From<Forgotten> for NoMore {
    fn from(_: Forgotten) -> Self {
        Self::Forgotten
    }
}

/// For whoever applies entries.
impl Feed {
    /// What applying a command has changed, if that is to be remembered: it is to be [appended](Self::append) when readers see it.
    /// `before` and `after` are the range's last revisions around it.
    pub(crate) fn changed_by(
        &self,
        before: Revision,
        command: &Command,
        applied: &Applied,
        after: Revision,
    ) -> Option<Changed> {
        if !self.is_kept() {
            return None;
        }
        let (Command::Writes { writes, .. }, Answer::Writes(answers)) = (command, &applied.answer) else {
            return None;
        };
        match changes::of_entry((before, after), writes, answers, &applied.rows) {
            Ok(changes) => Some(Changed {
                before,
                after,
                changes,
            }),
            Err(damage) => {
                tracing::error!(%damage, "what an entry has changed is not known: who watches begins anew");
                None
            }
        }
    }

    /// Remembers what an entry has changed, and wakes whom that concerns.
    pub(crate) fn append(&self, changed: Changed) {
        let woken = {
            let mut state = self.state.lock();
            let State { kept, readers } = &mut *state;
            let Some(kept) = kept else { return };
            let concerned = readers.concerned(&changed);
            if kept.append(changed, readers.len()) {
                readers.everybody()
            } else {
                concerned
            }
        };
        woken.iter().for_each(|reader| reader.notify_one());
    }

    /// Wakes all readers: this replica leads the range no more.
    pub(crate) fn wake(&self) {
        let readers = self.state.lock().readers.everybody();
        readers.iter().for_each(|reader| reader.notify_one());
    }

    /// Cuts off what it remembers of the keys from `at` on, for the range that has them now. To be called when the new bounds are seen: who
    /// reads under the old ones is to find all of it.
    pub(crate) fn cut(&self, at: &[u8]) -> Option<Kept> {
        let mut state = self.state.lock();
        let dismissed = state.readers.dismiss();
        let kept = state.kept.as_mut()?;
        let mut right = kept.another();
        if let Some(mut left) = kept.history.take() {
            right.put_back(left.split_off(at));
            kept.put_back(left);
        }
        drop(state);
        dismissed.iter().for_each(|reader| reader.notify_one());
        Some(right)
    }

    /// The range takes over `source`, of which `feed` was remembered, if anything. `last` was its own last revision until then. To be called
    /// before the new bounds are seen: who reads under them is to find both parts.
    pub(crate) fn join(&self, last: Revision, source: &RangeState, feed: Option<Kept>) {
        let mut state = self.state.lock();
        let own = state.kept.take();
        let Some(mut kept) = own.or_else(|| feed.as_ref().map(Kept::another)) else {
            return;
        };
        let right = match feed {
            Some(mut feed) => {
                kept.until = kept.until.max(feed.until);
                feed.history_to(source.last_revision)
            }
            // Since it froze nothing has changed in it.
            None => History::begin(source.last_revision),
        };
        let mut history = kept.history_to(last);
        history.join(source.descriptor.span.start(), right);
        kept.put_back(history);
        kept.shrink();
        state.kept = Some(kept);
        self.is_kept.store(true, Ordering::Relaxed);
        let dismissed = state.readers.dismiss();
        drop(state);
        dismissed.iter().for_each(|reader| reader.notify_one());
    }

    /// Goes on with what was remembered of the range, whose last revision is `last`, before anything more is applied.
    pub(crate) fn resume(&self, mut feed: Kept, last: Revision) {
        let history = feed.history_to(last);
        feed.put_back(history);
        self.state.lock().kept = Some(feed);
        self.is_kept.store(true, Ordering::Relaxed);
    }

    /// Gives away what it remembers: its replica has ended.
    pub(crate) fn take(&self) -> Option<Kept> {
        self.is_kept.store(false, Ordering::Relaxed);
        self.state.lock().kept.take()
    }

    /// Begins anew: the range's rows have come from elsewhere.
    pub(crate) fn forget(&self) {
        let mut state = self.state.lock();
        state.readers.dismiss();
        if let Some(kept) = &mut state.kept {
            kept.forget();
        }
    }
}

/// For whoever reads, or wants it to be there to read.
impl Feed {
    /// Whether changes are remembered.
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    /// Has it remember what changes, until then at least. Whether it did not before.
    fn keep(&self, feeds: &Feeds, until: Instant) -> bool {
        let mut state = self.state.lock();
        let is_new = state.kept.is_none();
        let kept = state.kept.get_or_insert_with(|| Kept::new(feeds.share(), until));
        kept.until = until.max(kept.until);
        self.is_kept.store(true, Ordering::Relaxed);
        is_new
    }

    /// For how long changes are still to be remembered, here and by the other replicas. What nobody wants any more is forgotten, and some
    /// of what others need the room for. To be called regularly.
    fn tend(&self, now: Instant) -> Option<Duration> {
        if !self.is_kept() {
            return None;
        }
        let mut state = self.state.lock();
        let State { kept, readers } = &mut *state;
        let wanted = kept.as_mut()?;
        if !readers.is_empty() {
            wanted.until = now + WANTED;
        }
        if wanted.until <= now {
            self.is_kept.store(false, Ordering::Relaxed);
            *kept = None;
            return None;
        }
        wanted.shrink();
        Some(wanted.until - now)
    }

    /// Whether it has begun to remember.
    fn has_begun(&self) -> bool {
        let state = self.state.lock();
        state.kept.as_ref().is_some_and(|kept| kept.history.is_some())
    }

    /// Begins, unless it has, with what comes after the range's `last` revision. Up to where it has come; none if its replica has ended.
    fn begin(&self, last: impl FnOnce() -> Revision) -> Option<Revision> {
        let mut state = self.state.lock();
        let kept = state.kept.as_mut()?;
        if kept.history.is_none() {
            kept.put_back(History::begin(last()));
        }
        kept.history.as_ref().map(History::through)
    }

    /// Somebody watches these keys. When he has been away, he is not to be too late for what others have changed.
    fn set_apart(&self, span: &Span) {
        let mut state = self.state.lock();
        let kept = state.kept.as_mut();
        if let Some(history) = kept.and_then(|kept| kept.history.as_mut()) {
            history.set_apart(span);
        }
    }

    /// Somebody begins to read: his number, and what wakes him.
    fn enter(&self, span: &Span) -> (u64, Arc<Notify>) {
        self.state.lock().readers.add(span)
    }

    /// A reader has left. What changes is remembered for a while, in case he comes back.
    fn leave(&self, reader: u64) {
        let mut state = self.state.lock();
        state.readers.remove(reader);
        if let Some(kept) = &mut state.kept {
            kept.until = clock::now() + WANTED;
        }
    }

    /// How far a reader has come who was told everything up to `told`.
    fn reached(&self, reader: u64, told: Revision) -> Revision {
        self.state.lock().readers.at(reader, told)
    }

    /// What there is for a reader who was told everything up to `told`, and how many strides the feed has made. He is to read until there is
    /// no more: then he comes along by himself with what does not concern him.
    fn read(&self, reader: u64, told: Revision, request: &FeedRequest) -> Result<(Found, u64), NoMore> {
        let mut state = self.state.lock();
        if state.readers.is_dismissed(reader) {
            return Err(NoMore::Dismissed);
        }
        let at = state.readers.at(reader, told);
        let kept = state.kept.as_ref().ok_or(NoMore::Dismissed)?;
        let history = kept.history.as_ref().ok_or(NoMore::Dismissed)?;
        let found = history.read(&request.span, at, request.keys_only)?;
        let strides = kept.strides;
        if found.told.changes.is_empty() {
            state.readers.at(reader, found.told.through);
        }
        Ok((found, strides))
    }

    /// What it remembers beyond a revision, as much as belongs into one item, for another replica that does not.
    fn recall(&self, request: &FeedRequest, after: Revision) -> Result<Told, Forgotten> {
        let state = self.state.lock();
        let history = state.kept.as_ref().and_then(|kept| kept.history.as_ref());
        let found = history.ok_or(Forgotten)?;
        Ok(found.read(&request.span, after, request.keys_only)?.told)
    }
}

#[cfg(test)]
impl Feed {
    /// Has it remember what changes, and gives what tells how many changes that are since the range's birth; none if some were missed.
    pub(crate) fn count_changes(&self) -> impl Fn() -> Option<usize> {
        self.keep(&Feeds::new(64 << 20), clock::now() + WANTED);
        move || {
            let state = self.state.lock();
            let history = state.kept.as_ref()?.history.as_ref()?;
            let found = history.read(&Span::everything(), Revision::default(), true);
            Some(found.ok()?.told.changes.len())
        }
    }
}

#[cfg(test)]
mod tests;
