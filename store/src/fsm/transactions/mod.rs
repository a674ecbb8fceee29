//! A range's state for cross-range transactions (2PC, `docs/internals/transactions.md`): locks,
//! commit decisions of unfinished transactions, and the abort floor.
//!
//! Each lock and decision has its own row, ordered by user key ([`keys::lock`],
//! [`keys::decision`]), so splits and merges move no rows. The *abort floor* is one timestamp in
//! the range row: no transaction that started at or before it can commit here. The range therefore
//! needs no record of aborted transactions. All changes depend only on log entries, and the state
//! rebuilt from the rows equals the one in memory.
//!
//! A transaction commits in its anchor's range. If it still has to write locked keys afterwards,
//! that range stores a *decision*: the commit record with those *remaining* actions. Any router can
//! then *finish* the keys, which writes and unlocks them.
//!
//! A *span lock* locks all keys of a span. It is stored under its first key and lies within one
//! range. A split cuts it in two. The *range row* is the row with a replica's descriptor and
//! applied index.
//!
//! # Limits
//!
//! Each range is limited by [`MAX_LOCK_BYTES`], [`MAX_DECISION_DISK_BYTES`] and
//! [`MAX_DECISION_MEMORY_BYTES`]. A request that would exceed a limit gets a `Locked` error naming
//! one of the transactions that use the space. Routers then clean up abandoned transactions through
//! normal lock resolution.

pub(crate) mod format;
mod lock_table;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::env::table_limit;
use holdfast_common::proto;
use holdfast_common::proto::kv::{self, Action};
use holdfast_common::proto::txn::{LockInfo, TxnId, TxnTimestamp};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
pub use lock_table::{Lock, LockTable};
use serde::{Deserialize, Serialize};

use crate::storage::corruption::Corruption;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

/// Approximate memory limit for a range's locks, in bytes. A request is always accepted if there
/// are no other locks.
pub const MAX_LOCK_BYTES: usize = 4 << 20;
/// Limit on the on-disk size of a range's decisions and their remaining actions, in bytes. A single
/// decision is always accepted.
pub const MAX_DECISION_DISK_BYTES: usize = 64 << 20;
/// Approximate memory limit for a range's decisions, in bytes.
pub const MAX_DECISION_MEMORY_BYTES: usize = 4 << 20;

/// Memory overhead per lock or decision, excluding the key and anchor bytes.
const OVERHEAD_BYTES: usize = 100;

/// The lowest possible transaction ID.
const MIN_TXN_ID: TxnId = TxnId {
    started_at: TxnTimestamp(0),
    router: 0,
};

/// A range's locks, commit decisions and transaction watermarks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnTable {
    locks: LockTable,
    /// Decisions by anchor key and transaction ID.
    decisions: BTreeMap<(Key, TxnId), TxnDecision>,
    watermarks: TxnWatermarks,
    sizes: TxnTableSizes,
}

/// The transaction state that is stored in the range row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnWatermarks {
    /// Transactions that started at or before this timestamp can no longer commit.
    pub abort_floor: TxnTimestamp,
    /// The highest start timestamp of any transaction that committed here. Unsafe recovery raises
    /// the abort floor to it.
    pub max_committed: TxnTimestamp,
}

/// Space used by locks and decisions, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TxnTableSizes {
    locks: usize,
    /// In-memory size of the decisions.
    decision_memory: usize,
    /// On-disk size of the decisions.
    decision_disk: usize,
}

/// The commit record of a transaction that committed here and still has unfinished keys in other
/// ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnDecision {
    /// True if the transaction's conditions held.
    pub conditions_met: bool,
    /// The revision of all its writes, in all ranges.
    pub revision: Revision,
    /// Size of the decision row's value, in bytes.
    pub bytes: usize,
}

fn lock_memory_size(key: &Key, lock: &Lock) -> usize {
    let span = lock.span.as_ref().map_or(0, |span| {
        span.start().len() + span.end().len() + OVERHEAD_BYTES
    });
    key.as_bytes().len() + lock.anchor.as_bytes().len() + span + OVERHEAD_BYTES
}

fn decision_memory_size(anchor: &Key) -> usize {
    anchor.as_bytes().len() + OVERHEAD_BYTES
}

impl TxnTable {
    /// Returns the empty table of a new range, in which no transaction that started at or before
    /// `floor` can commit.
    pub fn with_abort_floor(floor: TxnTimestamp) -> Self {
        let mut table = Self::default();
        table.raise_floor(floor);
        table
    }

    /// Returns the lock on `key`, if any.
    pub fn lock_on(&self, key: &[u8]) -> Option<&Lock> {
        self.locks.get(key)
    }

    /// Returns the lock table.
    pub fn locks(&self) -> &LockTable {
        &self.locks
    }

    /// Checks that a transaction may still commit.
    ///
    /// # Errors
    /// Fails if it started at or before the abort floor.
    pub fn check_not_aborted(&self, txn: TxnId) -> Result<(), kv::Error> {
        if txn.started_at > self.watermarks.abort_floor {
            Ok(())
        } else {
            Err(self.aborted_error())
        }
    }

    /// Returns the error that makes a router restart its transaction above the abort floor.
    pub fn aborted_error(&self) -> kv::Error {
        let floor = self.watermarks.abort_floor;
        kv::Error::TxnAborted { floor }
    }

    /// Checks that there is capacity for these locks.
    ///
    /// # Errors
    /// If the lock table is full, returns `Locked` for the first lock at or after `near`, wrapping
    /// around.
    pub fn check_lock_capacity(&self, near: &Key, locks: &[(Key, Lock)]) -> Result<(), kv::Error> {
        let sizes = locks.iter().map(|(key, lock)| lock_memory_size(key, lock));
        if self.sizes.locks + sizes.sum::<usize>() <= MAX_LOCK_BYTES {
            return Ok(());
        }
        match self.locks.next_wrapping(near) {
            Some((key, lock)) => Err(lock.conflict_error(key)),
            None => Ok(()),
        }
    }

    /// Checks that there is capacity to store a decision with these remaining actions.
    ///
    /// # Errors
    /// If a limit would be exceeded, returns `Locked` for the first decision at or after `anchor`,
    /// wrapping around.
    pub fn check_decision_capacity(
        &self,
        anchor: &Key,
        remaining: &[(u32, Action)],
    ) -> Result<(), kv::Error> {
        let fits = || {
            self.sizes.decision_disk + format::decision_len(remaining) <= MAX_DECISION_DISK_BYTES
                && self.sizes.decision_memory + decision_memory_size(anchor)
                    <= table_limit(MAX_DECISION_MEMORY_BYTES, 4 * OVERHEAD_BYTES)
        };
        // Without remaining writes, no decision is stored.
        if !has_writes(remaining) || fits() {
            return Ok(());
        }
        let mut following = self.decisions.range((anchor.clone(), MIN_TXN_ID)..);
        match following
            .next()
            .or_else(|| self.decisions.first_key_value())
        {
            Some(((anchor, txn), _)) => Err(kv::Error::Locked(Box::new(LockInfo {
                key: anchor.clone(),
                txn: *txn,
                anchor: anchor.clone(),
                grace_ms: 0,
            }))),
            None => Ok(()),
        }
    }

    /// Adds a lock that starts at `key`. It must not overlap another lock.
    pub fn lock(&mut self, key: &Key, lock: Lock, rows: &mut WriteBatch) {
        debug_assert_eq!(lock.extent(key).start(), key.as_bytes());
        debug_assert_eq!(self.locks.overlapping(&lock.extent(key)).next(), None);

        // The row does not exist: any earlier lock's row was deleted.
        rows.put_new(keys::lock(key.as_bytes()), proto::ROW.encode(&lock));
        self.sizes.locks += lock_memory_size(key, &lock);
        self.locks.insert(key.copied(), lock);
    }

    /// Removes the lock that starts at `key`, if any.
    pub fn unlock(&mut self, key: &Key, rows: &mut WriteBatch) {
        if let Some(lock) = self.locks.remove(key) {
            self.sizes.locks -= lock_memory_size(key, &lock);
            rows.delete(keys::lock(key.as_bytes()));
        }
    }

    /// Releases the keys in `span` that `txn` has locked. A span lock keeps its other keys.
    pub fn release(&mut self, txn: TxnId, span: &Span, rows: &mut WriteBatch) {
        // Cut the span locks that cross either end of `span`, so that each lock is wholly inside or
        // outside it.
        let following = Span::everything().after(span).and_then(|it| it.first_key());
        for bound in [span.first_key(), following].iter().flatten() {
            if self.is_locked_by(txn, bound) {
                self.cut_span_lock(bound, rows);
            }
        }

        let held = self.locks.overlapping(span);
        let held = held.filter(|(key, lock)| lock.txn == txn && span.contains(key.as_ref()));
        for key in Vec::from_iter(held.map(|(key, _)| key.clone())) {
            self.unlock(&key, rows);
        }
    }

    /// Returns true if `txn` holds a lock on `key`.
    pub fn is_locked_by(&self, txn: TxnId, key: &Key) -> bool {
        self.lock_on(key.as_ref())
            .is_some_and(|lock| lock.txn == txn)
    }

    /// Replaces the span lock that crosses `at`, if any, with one lock on each side.
    pub fn cut_span_lock(&mut self, at: &Key, rows: &mut WriteBatch) {
        if let Some((first, lock)) = self.locks.clone().covering(at.as_ref())
            && let Some((left, right)) = lock.extent(first).split_at(&at.copied())
        {
            self.unlock(first, rows);
            for (key, half) in [(first, left), (at, right)] {
                let mut lock = lock.clone();
                lock.span = Some(Arc::new(half));
                self.lock(key, lock, rows);
            }
        }
    }

    /// Returns the decision of a committed transaction that is not finished yet.
    pub fn decision(&self, anchor: &Key, txn: TxnId) -> Option<TxnDecision> {
        self.decisions.get(&(anchor.clone(), txn)).copied()
    }

    /// Records a commit. Stores a decision only if writes remain.
    pub fn record_commit(
        &mut self,
        anchor: &Key,
        txn: TxnId,
        conditions_met: bool,
        revision: Revision,
        remaining: &[(u32, Action)],
        rows: &mut WriteBatch,
    ) {
        debug_assert_eq!(self.check_not_aborted(txn), Ok(()));
        self.watermarks.max_committed = self.watermarks.max_committed.max(txn.started_at);
        if !has_writes(remaining) {
            return;
        }
        let row = format::encode_decision(conditions_met, revision, remaining);
        let bytes = row.len();
        // The row does not exist: a transaction with a decision is never committed again.
        debug_assert_eq!(self.decision(anchor, txn), None);
        rows.put_new(keys::decision(anchor.as_bytes(), txn), row);
        self.sizes.decision_disk += bytes;
        self.sizes.decision_memory += decision_memory_size(anchor);
        let decision = TxnDecision {
            conditions_met,
            revision,
            bytes,
        };
        self.decisions.insert((anchor.copied(), txn), decision);
    }

    /// Raises the abort floor so that `txn` can never commit here.
    pub fn abort(&mut self, txn: TxnId) {
        self.raise_floor(txn.started_at);
    }

    fn raise_floor(&mut self, floor: TxnTimestamp) {
        self.watermarks.abort_floor = self.watermarks.abort_floor.max(floor);
    }

    /// Removes a transaction's decision once all its keys are finished.
    pub fn remove_decision(&mut self, anchor: &Key, txn: TxnId, rows: &mut WriteBatch) {
        if let Some(decision) = self.decisions.remove(&(anchor.clone(), txn)) {
            self.sizes.decision_disk -= decision.bytes;
            self.sizes.decision_memory -= decision_memory_size(anchor);
            rows.delete(keys::decision(anchor.as_bytes(), txn));
        }
    }

    /// Removes and returns the state of the right half of a split. Both halves keep the watermarks.
    #[must_use]
    pub fn split_off(&mut self, at: &Key, rows: &mut WriteBatch) -> Self {
        self.cut_span_lock(at, rows);
        let mut right = Self {
            locks: self.locks.split_off(at),
            decisions: self.decisions.split_off(&(at.clone(), MIN_TXN_ID)),
            watermarks: self.watermarks,
            sizes: TxnTableSizes::default(),
        };
        right.sizes = right.compute_sizes();
        self.sizes = self.compute_sizes();
        right
    }

    /// Merges in the state of a merge source. The result may exceed the limits, in which case new
    /// locks and decisions are rejected until it shrinks.
    pub fn merge(&mut self, other: Self) {
        self.locks.merge(&other.locks);
        self.decisions.extend(other.decisions);
        self.raise_floor(other.watermarks.abort_floor);
        let committed = other.watermarks.max_committed;
        self.watermarks.max_committed = self.watermarks.max_committed.max(committed);
        self.sizes = self.compute_sizes();
    }

    /// The part of the transaction state that is stored in the range row.
    pub fn watermarks(&self) -> TxnWatermarks {
        self.watermarks
    }

    /// Rebuilds the table from its rows and the watermarks in the range row.
    ///
    /// Processes one row at a time: the decision rows can total [`MAX_DECISION_DISK_BYTES`], little
    /// of which stays in memory, and startup rebuilds many ranges concurrently.
    ///
    /// # Errors
    /// Fails if a row cannot be read or decoded.
    pub fn rebuild<E: From<Corruption>>(
        watermarks: TxnWatermarks,
        locks: impl IntoIterator<Item = Result<(Bytes, Bytes), E>>,
        decisions: impl IntoIterator<Item = Result<(Bytes, Bytes), E>>,
    ) -> Result<Self, E> {
        let mut table = Self {
            watermarks,
            ..Self::default()
        };

        for stored in locks {
            let (key, row) = stored?;
            let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
            let key = key.ok_or_else(|| Corruption::new(format::LOCK, "malformed key"))?;
            // A slice would keep a whole SST block in memory.
            let key = key.copied();
            let lock = format::read_lock(&key, row)?;
            table.locks.insert(key, lock);
        }

        for stored in decisions {
            let (key, row) = stored?;
            let decision_key = keys::decode_decision_key(&key);
            let decision_key =
                decision_key.and_then(|(anchor, txn)| Some((Key::new(anchor).ok()?, txn)));
            let decision_key =
                decision_key.ok_or_else(|| Corruption::new(format::DECISION, "malformed key"))?;
            let (decision, _) = format::read_decision(row)?;
            table.decisions.insert(decision_key, decision);
        }

        table.sizes = table.compute_sizes();
        Ok(table)
    }

    /// Checks the table's invariants for a range with this span.
    pub fn validate(&self, span: &Span) -> Result<(), String> {
        let locked = self.locks.iter().map(|(key, _)| key);
        let mut keys = locked.chain(self.decisions.keys().map(|(anchor, _)| anchor));
        if let Some(key) = keys.find(|key| !span.contains(key.as_bytes())) {
            return Err(format!("lock or decision outside the range: {key:?}"));
        }
        let mut previous: Option<Span> = None;
        for (key, lock) in self.locks.iter() {
            let extent = lock.extent(key);
            if !span.covers(&extent) || previous.is_some_and(|it| it.overlaps(&extent)) {
                return Err(format!("lock overlaps another lock or range: {extent}"));
            }
            previous = Some(extent);
        }
        if self.sizes != self.compute_sizes() {
            return Err("tracked sizes do not match the locks and decisions".into());
        }
        Ok(())
    }

    fn compute_sizes(&self) -> TxnTableSizes {
        TxnTableSizes {
            locks: self
                .locks
                .iter()
                .map(|(key, lock)| lock_memory_size(key, lock))
                .sum(),
            decision_memory: self
                .decisions
                .keys()
                .map(|(anchor, _)| decision_memory_size(anchor))
                .sum(),
            decision_disk: self.decisions.values().map(|decision| decision.bytes).sum(),
        }
    }
}

fn has_writes(remaining: &[(u32, Action)]) -> bool {
    remaining.iter().any(|(_, action)| action.kind.is_write())
}

#[cfg(test)]
mod tests;
