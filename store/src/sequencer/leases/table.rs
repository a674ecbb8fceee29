//! The leader's table of committed leases, with their deadlines. Performs no I/O.
//!
//! Times are on the *lease clock*, which runs only while a leader serves. Every entry carries it,
//! and the next leader continues from the last entry. It can fall behind real time, but never runs
//! ahead.
//!
//! Other terms (`docs/internals/leases.md`):
//!
//! * Keep-alives are not logged, so a new leader restarts each TTL. A *checkpoint* is a logged
//!   deadline, which later leaders keep, so that elections cannot keep an abandoned lease alive.
//! * A *paused* lease was loaded by a restore, and its TTL starts when that ends. This is unrelated
//!   to a *put pause*, which delays puts while a router checks the right to revoke the lease.
//! * An ended lease is *offered* to the routers. One of them *claims* it, and *finishes* it by
//!   deleting its keys and removing it.
//! * The leader evaluates requests in *batches*, and replicates the changed rows of each batch as
//!   one log entry.
//! * A lease's *nonce* distinguishes its grant from other grants of the same ID.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::lease::{
    Error, Lease, LeaseRefusal, LeaseState, LeaseUse, LeaseVerdict, Op, Request,
};
use holdfast_common::types::ids::LeaseId;

use super::removals::RecentRemovals;
use super::usage::Usage;
use crate::fsm::leases::{LeaseCommand, LeaseCounters, LeaseRow, PAUSED};

/// The longest gap between two leadership checks that counts in full. During a longer one the
/// leader was paused or had no quorum, so clients could not renew.
pub(super) const MAX_CLOCK_STEP: Duration = Duration::from_millis(500);

/// Bounds of the interval at which the clock is logged while any lease has a checkpoint.
const MIN_CLOCK_INTERVAL_MS: u64 = 40;
const MAX_CLOCK_INTERVAL_MS: u64 = 60_000;

/// Bounds of the time without a keep-alive after which a lease gets a checkpoint.
const MIN_OVERDUE_MS: u64 = 5_000;
const MAX_OVERDUE_MS: u64 = 300_000;

/// Time for clients to reach a new leader. It extends a checkpoint by at most this much in total.
const ELECTION_GRACE_MS: u64 = 2_000;

/// Time that a router has to delete an ended lease's keys and remove the lease. The leader then
/// offers the lease to the routers again.
const FINISH_TIMEOUT_MS: u64 = 2_000;

/// Time for which a [`PutPause`] delays puts, so that they cannot starve a revocation.
const PUT_PAUSE_MS: u64 = 1_000;

/// Maximum number of leases in a response.
const MAX_LISTED: u32 = 10_000;

/// A committed lease, with the leader's unreplicated deadline and timer.
#[derive(Clone)]
pub(super) struct Entry {
    pub row: LeaseRow,
    /// The expiry time of an open lease, or the time at which it ended. Once it has passed, the
    /// leader never extends it.
    pub deadline_ms: u64,
    /// True if a checkpoint is committed or in flight.
    has_checkpoint: bool,
    /// The time of the lease's next checkpoint, expiry or offer to the routers.
    timer_ms: u64,
    /// The number of times that a router has claimed the ended lease.
    offers: u32,
    pause: Option<PutPause>,
}

/// A router checks that a client may write all keys of a lease before it revokes the lease. If
/// another client attached a key in between, the revocation would delete it unchecked. So the
/// router sets a pause first, and the revocation succeeds only if the lease still has that pause,
/// which proves that it has accepted no put since.
#[derive(Clone, Copy)]
struct PutPause {
    /// Chosen by the leader, so that a delayed request cannot bring back a lost pause.
    id: u64,
    /// The lease refuses puts until this time. A later put removes the pause.
    until_ms: u64,
}

impl Entry {
    /// Returns true if the lease's expiry is due and not yet committed.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.row.state == LeaseState::Open && self.deadline_ms <= now_ms
    }

    fn restart_ttl(&mut self, now_ms: u64) {
        if self.row.is_paused() {
            (self.deadline_ms, self.timer_ms) = (PAUSED, PAUSED);
            return;
        }

        let ttl_ms = ttl_ms(&self.row);
        // Add 1 ms because `now_ms` is rounded down, and a lease must never end early.
        self.deadline_ms = now_ms.saturating_add(ttl_ms).saturating_add(1);
        // Clients renew after a third or half of the TTL, so after two thirds the lease may be
        // abandoned, and the timer logs a checkpoint. A lease with a short TTL expires before that.
        let overdue_ms = (ttl_ms / 3 * 2).clamp(MIN_OVERDUE_MS, MAX_OVERDUE_MS);
        self.timer_ms = if overdue_ms < ttl_ms {
            now_ms + overdue_ms
        } else {
            self.deadline_ms
        };
    }

    /// Returns the sort key for offering ended leases to routers: the least often offered first,
    /// then the most recently ended. Leases whose keys cannot be deleted thus do not delay others.
    fn offer_order(&self, id: LeaseId) -> OfferOrder {
        (self.offers, Reverse(self.deadline_ms), id)
    }
}

type OfferOrder = (u32, Reverse<u64>, LeaseId);

/// All leases, from one load until the leadership ends or a proposal fails.
#[derive(Default)]
pub(super) struct LeaseTable {
    /// The totals of all leases, including the changes of the batch in flight.
    pub usage: Usage,
    /// The recently removed leases, including those of the batch in flight.
    pub removals: RecentRemovals,
    pub committed: LeaseCounters,
    /// True if a restore was in progress when the latest batch began.
    pub is_restoring: bool,
    entries: BTreeMap<LeaseId, Entry>,
    /// The `timer_ms` of each lease, earliest first.
    timers: BTreeSet<(u64, LeaseId)>,
    /// The ended leases that a router can claim now.
    claimable: BTreeSet<OfferOrder>,
    /// The lease clock when the table was loaded. `served` is the time that it has run since.
    started_ms: u64,
    served: Duration,
    /// The time of the last successful leadership check.
    last_confirmed: Option<Instant>,
}

impl LeaseTable {
    /// Creates an empty table that continues from `committed`.
    pub(super) fn new(committed: LeaseCounters) -> Self {
        Self {
            committed,
            removals: RecentRemovals::after(committed.version),
            started_ms: committed.clock_ms,
            ..Self::default()
        }
    }

    /// Adds a stored lease.
    pub(super) fn load(&mut self, id: LeaseId, row: LeaseRow) {
        let mut entry = self.new_entry(row.clone());
        let now_ms = self.now_ms();
        if let Some(checkpoint_ms) = row.checkpoint_ms {
            // Keep the logged deadline, but give the client time to reach this leader. The grace
            // starts no later than the checkpoint, so repeated elections do not add to it.
            let grace_ms = ELECTION_GRACE_MS.min(ttl_ms(&row));
            entry.deadline_ms = checkpoint_ms.max(checkpoint_ms.min(now_ms) + grace_ms);
            entry.timer_ms = entry.deadline_ms;
        } else {
            // The last leader may just have renewed the lease, so it has its whole TTL. An
            // immediate checkpoint keeps the next leader from restarting the TTL again.
            entry.timer_ms = now_ms;
        }
        self.usage.replace(None, Some(&row));
        self.set(id, Some(entry));
    }

    /// Advances the clock. Call it after each successful leadership check.
    pub(super) fn advance(&mut self, now: Instant) {
        let last = self.last_confirmed.replace(now).unwrap_or(now);
        self.served += now.saturating_duration_since(last).min(MAX_CLOCK_STEP);
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.started_ms + self.served.as_millis() as u64
    }

    /// Returns true if the clock must be logged. The next leader continues from the last logged
    /// time, so any unlogged time delays the expiry at a checkpoint. The interval is about an
    /// eighth of the time that this leader has served, which limits that delay.
    pub(super) fn is_clock_due(&self) -> bool {
        let interval_ms = (self.now_ms() - self.started_ms) / 8;
        let interval_ms = interval_ms.clamp(MIN_CLOCK_INTERVAL_MS, MAX_CLOCK_INTERVAL_MS);
        self.usage.checkpoints > 0 && self.now_ms() - self.committed.clock_ms >= interval_ms
    }

    pub(super) fn get(&self, id: LeaseId) -> Option<&Entry> {
        self.entries.get(&id)
    }

    /// Serves a keep-alive or a read from memory. Returns `None` if the request needs a log entry.
    pub(super) fn try_serve(&mut self, request: &Request) -> Result<Option<Lease>, Error> {
        if !matches!(request.op, Op::KeepAlive | Op::Get | Op::Spans | Op::Fence) {
            return Ok(None);
        }
        let entry = self.get(request.id).ok_or(Error::NotFound)?.clone();
        let is_renewal = request.op == Op::KeepAlive;
        if is_renewal {
            // Renew in memory even if the keep-alive needs a log entry, so that the lease does not
            // expire while the request is queued.
            self.renew(request.id);
        }

        // An expiry that is due must be committed before a client sees it. A keep-alive must remove
        // a checkpoint from the log, or the next leader would expire the lease at that old
        // deadline.
        let needs_entry = entry.is_due(self.now_ms()) || (is_renewal && entry.has_checkpoint);
        Ok((!needs_entry).then(|| self.describe(request.id, &entry.row)))
    }

    /// Checks that a lease accepts a key. A lease is open until its end is committed, even after
    /// its deadline: no client can have seen that end. If `nonce` is set, a lease with another one
    /// counts as not found.
    pub(super) fn check(&mut self, put: &LeaseUse, nonce: Option<u64>) -> LeaseVerdict {
        let LeaseUse { id, key } = put;
        if let (Some(nonce), Some(entry)) = (nonce, self.get(*id))
            && entry.row.nonce != nonce
        {
            return Err(LeaseRefusal::NotFound);
        }

        let now_ms = self.now_ms();
        let entry = self.entries.get_mut(id).ok_or(LeaseRefusal::NotFound)?;

        if entry.row.state != LeaseState::Open {
            // A client now waits for this lease, so it goes before others that ended with it.
            if self.claimable.remove(&entry.offer_order(*id)) {
                entry.deadline_ms = now_ms;
                self.claimable.insert(entry.offer_order(*id));
            }
            return Err(LeaseRefusal::Ended);
        }

        entry.pause.take_if(|pause| pause.until_ms <= now_ms);

        // During a pause, `Ended` makes the write be evaluated again. Otherwise the key must be in
        // one of the spans that were registered for the lease.
        match entry.row.spans.contains(key.as_ref()) {
            _ if entry.pause.is_some() => Err(LeaseRefusal::Ended),
            true => Ok(()),
            false => Err(LeaseRefusal::Unregistered),
        }
    }

    /// Extends the pause of a lease, or sets one with `new_id`. Returns its ID.
    pub(super) fn pause_puts(&mut self, lease: LeaseId, new_id: u64) -> Option<u64> {
        let id = new_id;
        let until_ms = self.now_ms() + PUT_PAUSE_MS;
        let entry = self.entries.get_mut(&lease)?;
        let pause = entry.pause.get_or_insert(PutPause { id, until_ms });
        pause.until_ms = pause.until_ms.max(until_ms);
        Some(pause.id)
    }

    /// Returns true if a lease still has the put pause `id`, so that it may be revoked. The pause
    /// then becomes permanent, because no put may be accepted while the revocation commits.
    pub(super) fn keep_pause(&mut self, lease: LeaseId, id: u64) -> bool {
        match self.entries.get_mut(&lease).map(|entry| &mut entry.pause) {
            Some(Some(pause)) if pause.id == id => {
                pause.until_ms = u64::MAX;
                true
            }
            _ => false,
        }
    }

    /// Restarts the TTL in memory, unless the deadline has passed.
    pub(super) fn renew(&mut self, id: LeaseId) {
        let now_ms = self.now_ms();
        if let Some(entry) = self.entries.get_mut(&id)
            && entry.deadline_ms > now_ms
        {
            self.timers.remove(&(entry.timer_ms, id));
            entry.restart_ttl(now_ms);
            self.timers.insert((entry.timer_ms, id));
        }
    }

    /// Returns the wire form of a row, which need not be committed.
    pub(super) fn describe(&self, id: LeaseId, row: &LeaseRow) -> Lease {
        // A grant that is not committed yet has no entry, and reports its whole TTL.
        let remaining_ms = match self.get(id).filter(|entry| entry.row.nonce == row.nonce) {
            _ if row.state != LeaseState::Open => 0,
            Some(entry) => entry.deadline_ms.saturating_sub(self.now_ms()),
            None => u64::MAX,
        };
        Lease {
            id,
            nonce: row.nonce,
            owner: row.owner,
            ttl_seconds: row.ttl_seconds,
            remaining_ms: remaining_ms.min(ttl_ms(row)),
            state: row.state,
        }
    }

    /// Returns the leases above `after`.
    pub(super) fn list(&self, after: LeaseId, limit: u32) -> Vec<Lease> {
        self.entries
            .range((Excluded(after), Unbounded))
            .take(limit.min(MAX_LISTED) as usize)
            .map(|(id, entry)| self.describe(*id, &entry.row))
            .collect()
    }

    pub(super) fn has_claimable(&self) -> bool {
        !self.claimable.is_empty()
    }

    /// Returns ended leases for a router to finish.
    pub(super) fn claim(&mut self, limit: u32) -> Vec<Lease> {
        let mut claimed = Vec::new();
        while claimed.len() < limit.min(MAX_LISTED) as usize
            && let Some((_, _, id)) = self.claimable.pop_first()
            && let Some(mut entry) = self.get(id).cloned()
        {
            entry.offers = entry.offers.saturating_add(1);
            entry.timer_ms = self.now_ms() + FINISH_TIMEOUT_MS;
            claimed.push(self.describe(id, &entry.row));
            self.set(id, Some(entry));
        }
        claimed
    }

    /// Returns up to `limit` leases that are still paused although their restore has ended.
    pub(super) fn ready_to_start(&self, limit: usize) -> Vec<LeaseId> {
        if self.is_restoring {
            return Vec::new();
        }

        // The timer of a paused lease is `PAUSED`, which sorts after all times.
        let timers = self.timers.range((PAUSED, LeaseId(0))..);
        timers.take(limit).map(|(_, id)| *id).collect()
    }

    /// Returns true if a batch has work to do even without requests.
    pub(super) fn needs_batch(&self) -> bool {
        self.has_due_timer() || !self.ready_to_start(1).is_empty()
    }

    fn has_due_timer(&self) -> bool {
        self.timers
            .first()
            .is_some_and(|(ms, _)| *ms <= self.now_ms())
    }

    /// Fires the next timer that is due. If the lease is open, the caller must log its expiry or a
    /// checkpoint.
    pub(super) fn fire_timer(&mut self) -> Option<(LeaseId, Entry)> {
        if !self.has_due_timer() {
            return None;
        }
        let now_ms = self.now_ms();
        let (_, id) = self.timers.pop_first()?;
        let entry = self.entries.get_mut(&id)?;
        if entry.deadline_ms > now_ms {
            (entry.has_checkpoint, entry.timer_ms) = (true, entry.deadline_ms);
            self.timers.insert((entry.timer_ms, id));
        } else if entry.row.state != LeaseState::Open {
            self.claimable.insert(entry.offer_order(id));
        }
        Some((id, entry.clone()))
    }

    /// Updates the table after `command` has been applied.
    pub(super) fn commit(&mut self, command: &LeaseCommand) {
        self.committed = command.counters.unwrap_or(self.committed);
        // A lease keeps its deadline and timer unless the command has replaced it, ended it, or
        // paused or started it. The TTL needs no comparison, because it changes only while the
        // lease is paused.
        let timing = |row: &LeaseRow| (row.nonce, row.state, row.is_paused());
        for (id, row) in &command.leases {
            let entry = row.clone().map(|row| match self.get(*id) {
                Some(old) if timing(&old.row) == timing(&row) => Entry {
                    has_checkpoint: row.checkpoint_ms.is_some(),
                    row,
                    ..*old
                },
                _ => self.new_entry(row),
            });
            self.set(*id, entry);
        }
    }

    /// Returns the entry of a lease that has just entered its state.
    fn new_entry(&self, row: LeaseRow) -> Entry {
        let now_ms = self.now_ms();
        let mut entry = Entry {
            deadline_ms: now_ms,
            has_checkpoint: row.checkpoint_ms.is_some(),
            timer_ms: now_ms,
            offers: 0,
            pause: None,
            row,
        };
        match entry.row.state {
            LeaseState::Open => entry.restart_ttl(now_ms),
            // The router that revoked the lease normally finishes it.
            LeaseState::Revoked => entry.timer_ms += FINISH_TIMEOUT_MS,
            LeaseState::Expired => {}
        }
        entry
    }

    fn set(&mut self, id: LeaseId, entry: Option<Entry>) {
        if let Some(old) = self.entries.remove(&id) {
            self.timers.remove(&(old.timer_ms, id));
            self.claimable.remove(&old.offer_order(id));
        }
        if let Some(entry) = entry {
            self.timers.insert((entry.timer_ms, id));
            self.entries.insert(id, entry);
        }
    }
}

fn ttl_ms(row: &LeaseRow) -> u64 {
    row.ttl_seconds.saturating_mul(1_000)
}
