//! A full memtable that waits before it is written out, so that its rows can be given up first.
//!
//! Of a log's entries hardly any is needed for longer than a second or two. Written out at once, most of a memtable would go into a table, and
//! through merges, only to be left out there. So it is set aside and waits twice: until its rows are *ripe*, which is when the next memtable is half
//! full or [`RIPE_AFTER`] later; and then for whoever knows which of them can go, who is given a [`Respite`]. All waiting ends when the next memtable is full, too.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use fjall::AbstractTree as _;
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// By then the follower that nobody waits for has had its entries, and every follower has heard that they are committed.
const RIPE_AFTER: Duration = Duration::from_millis(1_500);

/// A full memtable is not written out before this is dropped, unless the next one is full as well.
#[derive(Debug)]
pub struct Respite(SyncSender<Event>);

impl Drop for Respite {
    fn drop(&mut self) {
        // There is room for all that is ever sent; whoever is gone has written the memtable out.
        let _ = self.0.try_send(Event::Over);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Ripe,
    Over,
}

/// Who is given the respites of a keyspace, if anybody. Clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Respites(Arc<Mutex<Option<mpsc::Sender<Respite>>>>);

impl Respites {
    /// Has all further ones go here. Without a receiver memtables are written out at once.
    #[must_use]
    pub fn subscribe(&self) -> mpsc::Receiver<Respite> {
        let (sender, receiver) = mpsc::channel(1);
        *self.0.lock() = Some(sender);
        receiver
    }

    /// Gives one that holds nothing up: a simulated disk has no memtables.
    #[cfg(feature = "simulation")]
    pub fn pretend(&self) {
        if let Some(taker) = &*self.0.lock() {
            let _ = taker.try_send(Respite(sync_channel(0).0));
        }
    }

    /// Begins the wait of the memtable that `keyspace` has now: the part of who commits, and that of a thread for it.
    pub(super) fn begin(&self, keyspace: &fjall::Keyspace) -> Option<(Successor, Wait)> {
        let taker = self.0.lock().clone().filter(|taker| !taker.is_closed())?;
        let (sender, events) = sync_channel(3);
        let successor = Successor {
            of: keyspace.tree.active_memtable().id(),
            is_half_full: false,
            respite: Respite(sender.clone()),
        };
        let respite = Respite(sender);
        Some((
            successor,
            Wait {
                events,
                respite,
                taker,
            },
        ))
    }
}

/// Tells a memtable that waits how the next one fills. Dropped, the wait is over.
pub(super) struct Successor {
    /// The id of the one that waits.
    of: u64,
    is_half_full: bool,
    respite: Respite,
}

impl Successor {
    /// Looks at the memtable that is written to, which is full at `bound` bytes. Whether the last one may go on waiting.
    pub(super) fn has_room(&mut self, keyspace: &fjall::Keyspace, bound: u64) -> bool {
        let active = keyspace.tree.active_memtable();
        if active.id() == self.of {
            return true;
        }
        if !self.is_half_full && active.size() > bound / 2 {
            self.is_half_full = true;
            let _ = self.respite.0.try_send(Event::Ripe);
        }
        active.size() <= bound
    }
}

/// The wait of one memtable.
pub(super) struct Wait {
    events: Receiver<Event>,
    respite: Respite,
    taker: mpsc::Sender<Respite>,
}

impl Wait {
    /// Blocks until the memtable is to be written out.
    pub(super) fn run(self) {
        let is_over = self.events.recv_timeout(RIPE_AFTER) == Ok(Event::Over);
        if !is_over && self.taker.try_send(self.respite).is_ok() {
            while self.events.recv() == Ok(Event::Ripe) {}
        }
    }
}
