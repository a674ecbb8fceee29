//! Flow control for followers that are far behind.
//!
//! A *stream* sends the appends of one Raft group to one follower. Each stream bounds its own bytes
//! in flight, but a store that was down, or has a slow disk, lags in hundreds of groups. If all of
//! those streams read and sent as much as they may, the leader would do nothing else, and other
//! appends would wait behind them for seconds. So streams to lagging followers share one [`Window`]
//! per store, and read no entries until they hold a permit from it. An append counts against the
//! window with its *weight*: its size, but at least a minimum for each entry. Followers that keep
//! up bypass the window. See `docs/adr/0019-follower-catch-up-limit.md`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_common::env::clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;

use crate::types::LogId;

/// Bytes in flight to all lagging followers on one store. A window four times as large did not
/// speed up catch-up, and cut client throughput to a quarter in the worst second.
pub(super) const WINDOW_BYTES: usize = 8 << 20;

/// Minimum weight of an entry in bytes, because the cost per entry dominates for small entries.
const MIN_ENTRY_WEIGHT: usize = 16 << 10;

/// Maximum weight of an append in bytes. A stream reserves this much before it reads entries.
pub(super) const MAX_APPEND_WEIGHT: usize = WINDOW_BYTES / 2;

/// A follower that lags by less than this many weighted bytes bypasses the window.
const SMALL_LAG: usize = 16 * MIN_ENTRY_WEIGHT;

/// Polling interval for a stream that waits for a permit or holds an unused one. Two events do not
/// wake such a stream: the leader decides to purge entries that its follower lacks, or another
/// stream's disk read ends.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes that may be in flight to one store's lagging followers, granted in FIFO order.
pub(super) type Window = Arc<Semaphore>;

/// An append's share of a [`Window`], held until the response arrives.
pub(super) type Permit = OwnedSemaphorePermit;

/// The leader's estimate of a follower's lag. It carries over from one stream to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Lag {
    /// The follower keeps up, or nothing is known yet.
    #[default]
    Small,
    /// The last append failed, so the lag may be of any size.
    Unknown,
    /// The follower lacks many entries after this one.
    Large(Option<LogId>),
}

impl Lag {
    /// Records that the follower rejected an append of `bytes` because its log lacks `prev`. A new
    /// leader often sees such a conflict from a follower that lacks only a few entries. So if the
    /// lag was small and the append is too, the lag still counts as small.
    pub(super) fn record_conflict(&mut self, prev: Option<LogId>, bytes: usize) {
        if *self != Self::Small || bytes >= SMALL_LAG {
            *self = Self::Large(prev);
        }
    }
}

/// The size and position of an append that was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentAppend {
    pub entries: usize,
    /// Encoded length.
    pub bytes: usize,
    /// The end of the follower's log once it has accepted the append.
    pub last: Option<LogId>,
    /// Number of committed entries after `last`.
    pub remaining: u64,
}

impl SentAppend {
    fn weight(&self) -> usize {
        self.bytes.max(self.entries * MIN_ENTRY_WEIGHT)
    }

    /// Estimates the lag after this append, assuming that the remaining entries are of similar
    /// size.
    fn lag_after(&self) -> Lag {
        let per_entry = self.weight() / self.entries.max(1);
        if self.remaining.saturating_mul(per_entry as u64) < SMALL_LAG as u64 {
            Lag::Small
        } else {
            Lag::Large(self.last)
        }
    }
}

enum PermitRequest {
    Waiting(BoxFuture<'static, Option<Permit>>),
    Granted(Option<Permit>),
}

/// Decides when one stream may take the next append from openraft.
pub(super) struct CatchUp {
    window: Window,
    /// Reads of this group's log that are waiting for the disk.
    disk_reads: TaskTracker,
    /// The permit for the next append, and the timer for `RECHECK_INTERVAL`.
    reservation: Option<(PermitRequest, Pin<Box<clock::Sleep>>)>,
}

impl CatchUp {
    pub(super) fn new(window: Window, disk_reads: TaskTracker) -> Self {
        Self {
            window,
            disk_reads,
            reservation: None,
        }
    }

    /// Returns true if the stream may poll its input, the appends from openraft. Otherwise the task
    /// is woken when it may.
    pub(super) fn poll_admit(&mut self, lag: Lag, context: &mut Context<'_>) -> bool {
        if lag == Lag::Small {
            return true;
        }
        let (reservation, recheck) = self.reservation.get_or_insert_with(|| {
            let permit = self
                .window
                .clone()
                .acquire_many_owned(MAX_APPEND_WEIGHT as u32);
            let waiting = PermitRequest::Waiting(permit.map(Result::ok).boxed());
            (waiting, Box::pin(clock::sleep(RECHECK_INTERVAL)))
        });
        while recheck.poll_unpin(context).is_ready() {
            recheck.as_mut().reset(clock::now() + RECHECK_INTERVAL);
        }
        if let PermitRequest::Waiting(permit) = reservation {
            let Poll::Ready(permit) = permit.poll_unpin(context) else {
                return false;
            };
            *reservation = PermitRequest::Granted(permit);
        }
        true
    }

    /// Returns true if the stream is waiting for a permit.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.reservation, Some((PermitRequest::Waiting(_), _)))
    }

    /// Records that the input has nothing ready. Unless entries are being read from disk, the
    /// follower has caught up in another way, such as by a snapshot, and the permit is released.
    pub(super) fn input_pending(&mut self, lag: &mut Lag) {
        if self.reservation.is_some() && self.disk_reads.is_empty() {
            (self.reservation, *lag) = (None, Lag::Small);
        }
    }

    /// Releases the permit because the input has ended.
    pub(super) fn input_ended(&mut self) {
        self.reservation = None;
    }

    /// Records an append that was sent, and returns its share of the window. The permit was for the
    /// largest possible append, so the rest of it is released.
    pub(super) fn sent(&mut self, lag: &mut Lag, append: SentAppend) -> Option<Permit> {
        if append.entries == 0 {
            return None;
        }
        *lag = append.lag_after();
        match self.reservation.take()?.0 {
            PermitRequest::Granted(permit) => permit?.split(append.weight().min(MAX_APPEND_WEIGHT)),
            PermitRequest::Waiting(_) => None,
        }
    }
}
