//! The disk budget: one count of the free space, to which every write is charged.
//!
//! A delete takes space before it frees any. It adds a log entry, a tombstone and history, and the
//! record stays until reclamation rewrites its file. That rewrite needs free space too. If deletes
//! ran at full speed on a full store, they would use that space, and nothing could ever be freed.
//!
//! So each kind of write has a *limit*, and runs at full speed only while more than that is free:
//!
//! ```text
//! free space
//!   │  all writes run
//!   ├─ the reserve        leaders reject puts (see the disk guard)
//!   ├─ Limits::puts       replicated puts slow down
//!   ├─ Limits::deletes    deletes slow down; the rest is for flushes and reclamation
//!   ├─ MIN_FREE_BYTES     no command enters the log of a user range
//!   └─ 0                  votes, membership changes and the system range still write
//! ```
//!
//! The *reserve* is the free space below which a store rejects new puts. Puts that other leaders
//! have already accepted still arrive through replication.
//!
//! Once deletes have slowed down, reclamation raises the free space above their limit, and the next
//! deletes run. A large delete thus proceeds in steps.
//!
//! Below its limit a write is slowed down and not stopped, because there may be nothing to reclaim
//! until more is deleted. Such writes share an *allowance*, a small part of the free space for each
//! second.
//!
//! Charges are estimates. Each measurement of the disk replaces them with the real figure.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Free bytes that new log entries must leave.
pub(crate) const MIN_FREE_BYTES: u64 = 18 << 20;

/// Free bytes that all other charged writes must leave.
const MIN_FREE_BYTES_TO_FINISH: u64 = 8 << 20;

// Otherwise a store that accepts no more entries could neither apply those that it has nor destroy
// replicas, and would never free space.
const _: () = assert!(MIN_FREE_BYTES_TO_FINISH < MIN_FREE_BYTES);

/// The allowance for one second is the free space divided by this. History can be dropped after
/// about 15 s, by when the allowance has used at most a fifth of the space.
const ALLOWANCE_DIVISOR: u64 = 64;

/// The free space below the limit for deletes is meant for reclamation, which needs hundreds of
/// megabytes for one step on a large disk. Once writes have used half of that space, the allowance
/// for one second is at most this many bytes.
const LAST_ALLOWANCE_BYTES: u64 = 1 << 20;

/// The space below the limit for deletes is meant for reclamation, but puts may use that limit
/// divided by this. Some puts are still being replicated when the disk fills, and the deletes
/// behind them in the log cannot arrive until they do. A longer backlog of puts must wait.
const PUT_OVERDRAFT_DIVISOR: u64 = 4;

/// What a write is for, which selects its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// A log entry that adds data.
    Put,
    /// Any other log entry, such as a delete or the last step of a transaction.
    Delete,
    /// A write that the log has already decided, such as applying an entry or destroying a replica.
    Finish,
}

/// The free space above which writes run at full speed, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// For [`WriteKind::Put`].
    pub(crate) puts: u64,
    /// For all other writes.
    pub(crate) deletes: u64,
}

/// The accounting of the budget. Performs no I/O.
#[derive(Debug)]
struct Balance {
    /// The free bytes at the last measurement, less the charges since then.
    free: u64,
    /// The bytes of all [`Reservation`]s.
    reserved: u64,
    limits: Limits,
    /// Bytes that writes below their limit may use. The last of them can make it negative.
    allowance: i64,
    /// Bytes of puts that were admitted since the free space fell below the limit for deletes.
    put_overdraft: u64,
    /// True if a write has been below the limit for deletes since the last measurement.
    is_short: bool,
    /// The value of `is_short` at the last measurement.
    was_short: bool,
}

impl Balance {
    /// Returns the free bytes that would remain after writing `bytes`.
    fn free_after(&self, bytes: u64) -> u64 {
        self.free
            .saturating_sub(self.reserved)
            .saturating_sub(bytes)
    }

    /// Charges `bytes` and returns true, if a write of this kind may proceed.
    fn admit(&mut self, kind: WriteKind, bytes: u64) -> bool {
        let (limit, min_free) = match kind {
            WriteKind::Put => (self.limits.puts, MIN_FREE_BYTES),
            WriteKind::Delete => (self.limits.deletes, MIN_FREE_BYTES),
            WriteKind::Finish => (self.limits.deletes, MIN_FREE_BYTES_TO_FINISH),
        };
        let left = self.free_after(bytes);
        self.is_short |= left < self.limits.deletes;
        if left < min_free || (left < limit && self.allowance <= 0) {
            return false;
        }
        if kind == WriteKind::Put && left < self.limits.deletes {
            if self.put_overdraft >= self.limits.deletes / PUT_OVERDRAFT_DIVISOR {
                return false;
            }
            self.put_overdraft += bytes;
        }
        self.charge(bytes, limit);
        true
    }

    /// Charges `bytes`, and takes the part of them that is below `limit` from the allowance.
    fn charge(&mut self, bytes: u64, limit: u64) {
        let below_limit = bytes.min(limit.saturating_sub(self.free_after(bytes)));
        self.allowance = self.allowance.saturating_sub_unsigned(below_limit);
        self.free = self.free.saturating_sub(bytes);
    }

    /// Records a measurement, which is `elapsed` after the previous one.
    fn update(&mut self, free: u64, limits: Limits, elapsed: Duration) {
        if free >= limits.deletes {
            self.put_overdraft = 0;
        }
        // The allowance normally leaves half of the space for reclamation untouched. Once that half
        // is reached, a small allowance remains, so that deletes never stop completely.
        let usual = free.saturating_sub(limits.deletes / 2) / ALLOWANCE_DIVISOR;
        let last = (free / ALLOWANCE_DIVISOR).min(LAST_ALLOWANCE_BYTES);
        let per_second = usual.max(last) as i64;
        let earned = (per_second as f64 * elapsed.as_secs_f64()) as i64;
        self.allowance = self.allowance.saturating_add(earned).min(per_second);
        self.free = free;
        self.limits = limits;
        self.was_short = std::mem::take(&mut self.is_short);
    }
}

/// The budget of one store. It admits every write until the first [`update`](Self::update).
#[derive(Debug)]
pub(crate) struct DiskBudget {
    balance: Mutex<Balance>,
    refused: Notify,
    updated: Notify,
}

impl Default for DiskBudget {
    fn default() -> Self {
        Self {
            balance: Mutex::new(Balance {
                free: u64::MAX,
                reserved: 0,
                limits: Limits::default(),
                allowance: 0,
                put_overdraft: 0,
                is_short: false,
                was_short: false,
            }),
            refused: Notify::new(),
            updated: Notify::new(),
        }
    }
}

impl DiskBudget {
    /// Charges `bytes` and returns true, if a write of this kind may proceed now. The engine
    /// charges the rows that are written to it, so a caller that writes to the engine passes 0
    /// bytes and only checks.
    pub(crate) fn try_admit(&self, kind: WriteKind, bytes: u64) -> bool {
        let is_admitted = self.balance.lock().admit(kind, bytes);
        if !is_admitted {
            self.refused.notify_one();
        }
        is_admitted
    }

    /// Waits until [`try_admit`](Self::try_admit) succeeds. On a disk that stays full, that is
    /// never.
    pub(crate) async fn admit(&self, kind: WriteKind, bytes: u64) {
        loop {
            let updated = self.updated();
            if self.try_admit(kind, bytes) {
                return;
            }
            updated.await;
        }
    }

    /// Charges `bytes` that are written regardless of the budget.
    pub(crate) fn charge(&self, bytes: u64) {
        let mut balance = self.balance.lock();
        let limit = balance.limits.deletes;
        balance.charge(bytes, limit);
    }

    /// Returns the bytes that can be written before deletes slow down.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let balance = self.balance.lock();
        balance.free_after(balance.limits.deletes)
    }

    /// Returns true if `bytes` can be written without slowing down any kind of write.
    pub(crate) fn is_above_limits(&self, bytes: u64) -> bool {
        let balance = self.balance.lock();
        balance.free_after(bytes) >= balance.limits.puts
    }

    /// Returns true if new log entries still fit, however slowly they are admitted.
    pub(crate) fn has_min_free(&self) -> bool {
        self.balance.lock().free_after(0) >= MIN_FREE_BYTES
    }

    /// Sets aside `bytes` for a write that cannot be slowed down or undone, such as an ingestion.
    /// Returns `None` unless they are [spare](Self::spare_bytes).
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let mut balance = self.balance.lock();
        if bytes > balance.free_after(balance.limits.deletes) {
            return None;
        }
        balance.reserved += bytes;
        let budget = self.clone();
        Some(Reservation { budget, bytes })
    }

    /// Records that the disk has `free` bytes, `elapsed` after the previous measurement.
    pub(crate) fn update(&self, free: u64, limits: Limits, elapsed: Duration) {
        self.balance.lock().update(free, limits, elapsed);
        self.updated.notify_waiters();
    }

    /// Returns true if writes reached the limit for deletes between the last two measurements.
    pub(crate) fn delays_writes(&self) -> bool {
        self.balance.lock().was_short
    }

    /// Completes at the first [`update`](Self::update) after this call.
    pub(crate) fn updated(&self) -> impl Future<Output = ()> + '_ {
        self.updated.notified()
    }

    /// Waits until a write is refused. The caller then measures the disk early, because the charges
    /// are estimates and there may be room after all. Only one task may call it.
    pub(crate) async fn refused(&self) {
        self.refused.notified().await;
    }
}

/// Disk space that other writes cannot use until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<DiskBudget>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // The bytes are written by now, and the last measurement may have missed them.
        let mut balance = self.budget.balance.lock();
        balance.reserved -= self.bytes;
        balance.free = balance.free.saturating_sub(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::WriteKind::{Delete, Finish, Put};
    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMITS: Limits = Limits {
        puts: 300 * MIB,
        deletes: 128 * MIB,
    };

    /// Returns the MiB that are admitted, in writes of 1 MiB, until one is refused.
    fn admit_all(budget: &DiskBudget, kind: WriteKind) -> usize {
        (0..).take_while(|_| budget.try_admit(kind, MIB)).count()
    }

    #[test]
    fn each_kind_runs_until_its_limit() {
        let budget = DiskBudget::default();
        budget.update(400 * MIB, LIMITS, Duration::ZERO);
        assert_eq!(admit_all(&budget, Put), 100);
        assert_eq!(admit_all(&budget, Delete), 172);
        for delays_writes in [true, false] {
            budget.update(138 * MIB, LIMITS, Duration::ZERO);
            assert_eq!(budget.delays_writes(), delays_writes);
        }
        assert_eq!(admit_all(&budget, Delete), 10);
    }

    #[test]
    fn writes_below_their_limit_share_an_allowance() {
        let budget = DiskBudget::default();
        budget.update(128 * MIB, LIMITS, Duration::from_secs(60));
        assert_eq!(admit_all(&budget, Put), 1, "at most one second is saved up");
        assert_eq!(admit_all(&budget, Delete), 0);

        // A large write is admitted at once, and paid for afterwards.
        budget.update(128 * MIB, LIMITS, Duration::from_secs(1));
        assert!(budget.try_admit(Delete, 3 * MIB));
        for expected in [0, 0, 1] {
            budget.update(128 * MIB, LIMITS, Duration::from_secs(1));
            assert_eq!(admit_all(&budget, Delete), expected);
        }
    }

    #[test]
    fn endless_writes_never_fill_the_disk() {
        let budget = DiskBudget::default();
        let mut free = 400 * MIB;
        for (kind, min_free) in [(Delete, MIN_FREE_BYTES), (Finish, MIN_FREE_BYTES_TO_FINISH)] {
            for _ in 0..1_000 {
                budget.update(free, LIMITS, Duration::from_secs(1));
                free -= admit_all(&budget, kind) as u64 * MIB;
            }
            assert_eq!(free, min_free);
        }
    }

    /// Returns the free bytes after `seconds` of writes on a disk on which nothing is reclaimed.
    fn free_after(seconds: u64, kind: WriteKind, limits: Limits) -> u64 {
        let budget = DiskBudget::default();
        let mut free = limits.puts;
        for _ in 0..seconds {
            budget.update(free, limits, Duration::from_secs(1));
            free -= admit_all(&budget, kind) as u64 * MIB;
        }
        free
    }

    #[test]
    fn writes_leave_a_large_store_the_space_for_reclamation() {
        let limits = Limits {
            puts: 8_000 * MIB,
            deletes: 4_000 * MIB,
        };
        assert_eq!(free_after(3_600, Put, limits), 3_000 * MIB);
        assert!(free_after(1_200, Delete, limits) > 1_000 * MIB);
    }

    #[test]
    fn reserved_space_outlasts_measurements() {
        let budget = Arc::new(DiskBudget::default());
        budget.update(228 * MIB, LIMITS, Duration::ZERO);
        let reservation = budget.try_reserve(60 * MIB).expect("it fits");
        budget.update(228 * MIB, LIMITS, Duration::ZERO);
        assert!(budget.try_reserve(41 * MIB).is_none());
        drop(reservation);
        budget.update(228 * MIB, LIMITS, Duration::ZERO);
        assert_eq!(budget.spare_bytes(), 100 * MIB);
    }
}
