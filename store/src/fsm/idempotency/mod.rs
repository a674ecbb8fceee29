//! Idempotency keys: deduplicates client retries by caching write outcomes in the replicated state
//! for a limited time.
//!
//! Sessions ([`crate::fsm::sessions`]) make a router's own retries safe. A client may retry through
//! another router, or minutes later, so it identifies the request itself, with an idempotency key.
//! The first write with a given key is applied, and its outcome is cached with a fingerprint of the
//! request. A duplicate gets that outcome and changes nothing. A different write with the same key
//! is rejected.
//!
//! An idempotency key is scoped to the write's user key. Its row is ordered by user key like the
//! records ([`keys::idempotency_key`]), so splits and merges move no rows and a snapshot includes
//! the rows in its span. Every decision depends only on log entries, and the table rebuilt from the
//! rows equals the one in memory.
//!
//! # Limits
//!
//! The router prefixes each key with its *principal*, the user that sent it
//! ([`PrincipalId::scope`]), so one principal's keys never affect another's. A principal holds at
//! most [`MAX_IDEMPOTENCY_KEYS`] keys and [`MAX_BYTES`] bytes per range, and all of them share
//! twice that ([`fair_share::available`]).
//!
//! A key's *window* is the time for which its outcome is kept. No key is evicted to make room
//! before its window ends, because its retry would be applied again. The new write is rejected
//! instead. A client with a high write rate numbers its keys and reports which are finished
//! ([`numbered`]), so that only those in flight are kept. The number below which all of a client's
//! keys are finished is its *floor*.
//!
//! All times are on the sequencer clock, which never runs fast. If it is set back, the windows of
//! the existing keys start again, so that these keys do not stay until the clock has caught up.

mod numbered;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_common::env::table_limit;
use holdfast_common::fair_share;
use holdfast_common::proto;
use holdfast_common::proto::kv::{IdempotencyKey, WriteOutcome};
use holdfast_common::types::principal::PrincipalId;
use numbered::ClientFloors;
use serde::{Deserialize, Serialize};

use super::sessions::without_reads;
use crate::storage::codec;
use crate::storage::corruption::Corruption;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

/// Maximum number of idempotency keys per principal and range.
pub const MAX_IDEMPOTENCY_KEYS: usize = 32_768;
/// Approximate memory limit for a principal's idempotency keys in a range, in bytes.
pub const MAX_BYTES: usize = 12 << 20;

/// Step back of the clock beyond which a key's window starts again, in milliseconds.
const MAX_CLOCK_SETBACK_MS: u64 = 120_000;
/// Approximate memory limit for all of a range's idempotency keys, in bytes.
const MAX_TABLE_BYTES: usize = 2 * MAX_BYTES;
/// Maximum number of expired keys that one entry evicts.
const MAX_EXPIRED_PER_ENTRY: usize = 256;
/// Maximum number of keys that one write evicts because their client has finished them.
const MAX_FINISHED_PER_WRITE: usize = 256;
/// Memory overhead per idempotency key, excluding its own bytes and those of its user key.
const OVERHEAD_BYTES: usize = 280;

const CONTEXT: &str = "idempotency row";

/// A range's idempotency keys and their cached outcomes.
#[derive(Clone, Debug, Default)]
pub struct IdempotencyTable {
    records: BTreeMap<ScopedKey, IdempotencyRecord>,
    /// Has an entry for each principal with records.
    owners: BTreeMap<PrincipalId, OwnedKeys>,
    clients: ClientFloors,
    bytes: usize,
}

/// The keys of one principal.
#[derive(Clone, Debug, Default)]
struct OwnedKeys {
    by_expiry: BTreeSet<(u64, ScopedKey)>,
    bytes: usize,
}

/// An idempotency key (`id`) and the user key that it is scoped to. The default value sorts first.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ScopedKey {
    key: Bytes,
    id: Bytes,
}

impl ScopedKey {
    /// Returns the bytes charged for the key. The minimum also limits the number of keys.
    fn memory_size(&self) -> usize {
        (self.key.len() + self.id.len() + OVERHEAD_BYTES).max(MAX_BYTES / MAX_IDEMPOTENCY_KEYS)
    }

    fn owner(&self) -> PrincipalId {
        PrincipalId::from_scoped(&self.id)
    }

    fn row_key(&self) -> Bytes {
        keys::idempotency_key(&self.key, &self.id)
    }
}

/// The row of an idempotency key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    fingerprint: u128,
    /// Time at which the write was applied, in milliseconds.
    applied_ms: u64,
    /// Time from which the key may be evicted, in milliseconds.
    expires_ms: u64,
    /// The client's floor at the time of the write, or 0 if it sent none.
    done_below: u64,
    outcome: WriteOutcome,
}

/// The result of checking a write against the idempotency table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdempotencyAdmission {
    /// The write is new: apply it and record its outcome.
    New,
    /// The write was already applied, with this outcome.
    Duplicate(WriteOutcome),
    /// The key was used for a different write, or its client has declared it finished.
    Reused,
    /// The principal's share of the table is full, and no key can be evicted yet.
    Full,
}

impl PartialEq for IdempotencyTable {
    /// Compares only the records; the other fields are derived from them.
    fn eq(&self, other: &Self) -> bool {
        self.records == other.records
    }
}

impl IdempotencyTable {
    /// Evicts keys that have expired at `now_ms`, and restarts the windows of those from before a
    /// setback of the clock. Handles up to a fixed number of keys per call.
    pub fn expire(&mut self, now_ms: u64, rows: &mut WriteBatch) {
        for _ in 0..MAX_EXPIRED_PER_ENTRY {
            if !self.evict_expired(now_ms, rows) && !self.restart_window(now_ms, rows) {
                return;
            }
        }
    }

    /// Evicts one expired key. Returns false if there is none.
    fn evict_expired(&mut self, now_ms: u64, rows: &mut WriteBatch) -> bool {
        match self.first_to_expire() {
            Some((expires_ms, key)) if *expires_ms <= now_ms => {
                self.evict(&key.clone(), rows);
                true
            }
            _ => false,
        }
    }

    /// Restarts the window of one key that was recorded in the future. Returns false if it finds
    /// none.
    fn restart_window(&mut self, now_ms: u64, rows: &mut WriteBatch) -> bool {
        let found = self.owners.values().find_map(|owned| {
            let (_, key) = owned.by_expiry.last()?;
            let record = self.records.get(key)?;
            let setback_ms = record.applied_ms.saturating_sub(now_ms);
            (setback_ms > MAX_CLOCK_SETBACK_MS).then(|| (key.clone(), record.clone(), setback_ms))
        });
        let Some((key, mut record, setback_ms)) = found else {
            return false;
        };

        record.applied_ms = now_ms;
        record.expires_ms = record.expires_ms.saturating_sub(setback_ms);
        rows.put(key.row_key(), proto::ROW.encode(&record));
        self.insert(key, record);
        true
    }

    /// Returns the latest expiry time in milliseconds, or `None` if the table is empty.
    pub fn last_expiry_ms(&self) -> Option<u64> {
        let last = self
            .owners
            .values()
            .filter_map(|owned| owned.by_expiry.last());
        last.map(|(expires_ms, _)| *expires_ms).max()
    }

    fn first_to_expire(&self) -> Option<&(u64, ScopedKey)> {
        self.owners
            .values()
            .filter_map(|owned| owned.by_expiry.first())
            .min()
    }

    /// Checks whether a write to `key` is a duplicate. For a new write, evicts expired keys as
    /// needed to make space.
    pub fn admit(
        &mut self,
        key: &[u8],
        idempotency_key: &IdempotencyKey,
        fingerprint: u128,
        now_ms: u64,
        rows: &mut WriteBatch,
    ) -> IdempotencyAdmission {
        let scoped_key = scoped_key(key, &idempotency_key.bytes);
        match self.records.get(&scoped_key) {
            Some(record) if record.expires_ms <= now_ms => self.evict(&scoped_key, rows),
            Some(record) if record.fingerprint == fingerprint => {
                return IdempotencyAdmission::Duplicate(record.outcome.clone());
            }
            Some(_) => return IdempotencyAdmission::Reused,
            None if self.clients.is_done(&scoped_key.id) => return IdempotencyAdmission::Reused,
            None => {}
        }

        // Make room before the write is applied, because its outcome must then be recorded.
        let owner = scoped_key.owner();
        let size = scoped_key.memory_size();
        loop {
            let held = self.owners.get(&owner).map_or(0, |owned| owned.bytes);
            let room = fair_share::available(owner, MAX_TABLE_BYTES, self.bytes, held)
                .min(table_limit(MAX_BYTES, 64 << 10).saturating_sub(held));
            // A client at its limit must still be able to release the keys that it has finished.
            let released = || {
                self.finished_by(idempotency_key)
                    .map(ScopedKey::memory_size)
            };
            if size <= room || size <= room + released().sum::<usize>() {
                return IdempotencyAdmission::New;
            }
            if !self.evict_expired(now_ms, rows) {
                return IdempotencyAdmission::Full;
            }
        }
    }

    /// Returns the keys that recording a write with `key` evicts.
    fn finished_by(&self, key: &IdempotencyKey) -> impl Iterator<Item = &ScopedKey> {
        self.clients
            .finished(&key.bytes, key.done_below)
            .take(MAX_FINISHED_PER_WRITE)
    }

    /// Caches the outcome of a write that [`Self::admit`] reported as new.
    pub fn record(
        &mut self,
        key: &[u8],
        idempotency_key: &IdempotencyKey,
        fingerprint: u128,
        now_ms: u64,
        outcome: &WriteOutcome,
        rows: &mut WriteBatch,
    ) {
        let record = IdempotencyRecord {
            fingerprint,
            applied_ms: now_ms,
            expires_ms: now_ms.saturating_add(idempotency_key.window_ms.max(1)),
            done_below: numbered::number(&idempotency_key.bytes)
                .map_or(0, |number| idempotency_key.done_below.min(number)),
            outcome: without_reads(outcome),
        };
        let scoped_key = scoped_key(key, &idempotency_key.bytes);
        rows.put(scoped_key.row_key(), proto::ROW.encode(&record));
        self.insert(scoped_key, record);
        let finished: Vec<_> = self.finished_by(idempotency_key).cloned().collect();
        for scoped_key in &finished {
            self.evict(scoped_key, rows);
        }
    }

    /// Removes and returns the records of user keys at or after `at`, for the right half of a
    /// split. `start` is the left half's start key.
    ///
    /// A client's floor is stored only in its records. A half that gets none with the latest floor
    /// would accept a late duplicate. So it gets a *marker*: a record at its start key that only
    /// carries the floor.
    #[must_use]
    pub fn split_off(&mut self, start: &[u8], at: &[u8], rows: &mut WriteBatch) -> Self {
        let original = std::mem::take(self);
        let mut left = original.records.clone();
        let right = left.split_off(&scoped_key(at, &[]));
        *self = Self::from_records(left);
        let mut right = Self::from_records(right);

        // The markers of all clients share one copy of each start key.
        let start_keys = [start, at].map(Bytes::copy_from_slice);
        for (prefix, floor, scoped_keys) in original.clients.floors() {
            let records = scoped_keys.filter_map(|scoped_key| original.records.get(scoped_key));
            let Some(last) = records
                .filter(|row| row.done_below == floor)
                .max_by_key(|row| row.expires_ms)
            else {
                continue;
            };
            for (half, start_key) in [&mut *self, &mut right].into_iter().zip(&start_keys) {
                if half.clients.floor(prefix) < floor {
                    let scoped_key = ScopedKey {
                        key: start_key.clone(),
                        id: numbered::floor_marker(prefix, floor),
                    };
                    let marker = IdempotencyRecord {
                        fingerprint: 0,
                        outcome: WriteOutcome::WasAbsent,
                        ..last.clone()
                    };
                    rows.put(scoped_key.row_key(), proto::ROW.encode(&marker));
                    half.insert(scoped_key, marker);
                }
            }
        }
        right
    }

    /// Merges in the table of a merge source. The result may exceed the limits, in which case new
    /// keys are rejected until it shrinks.
    pub fn merge(&mut self, other: Self) {
        for (scoped_key, record) in other.records {
            self.insert(scoped_key, record);
        }
    }

    /// Rebuilds the table from its rows.
    ///
    /// # Errors
    /// Fails if a row cannot be decoded.
    pub fn rebuild(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> Result<Self, Corruption> {
        let mut table = Self::default();
        let mut last = Bytes::new();
        for (key, row) in rows {
            let (key, id) = keys::decode_idempotency_key(&key)
                .ok_or_else(|| Corruption::new(CONTEXT, "malformed key"))?;
            // Rows of the same user key are adjacent. Share one copy of the key among them.
            if key != last {
                last = key;
            }
            let key = last.clone();
            table.insert(ScopedKey { key, id }, codec::decode(&row, CONTEXT)?);
        }
        Ok(table)
    }

    /// Checks the table's invariants for a range with this span.
    pub fn validate(&self, span: &holdfast_common::types::key::Span) -> Result<(), String> {
        if let Some(scoped_key) = self
            .records
            .keys()
            .find(|scoped_key| !span.contains(&scoped_key.key))
        {
            return Err(format!(
                "idempotency key for a user key outside the range: {scoped_key:?}"
            ));
        }
        let indexed = self.owners.values().map(|owned| owned.by_expiry.len());
        if indexed.sum::<usize>() != self.records.len() {
            return Err("the expiry index does not match the idempotency keys".into());
        }
        let mut expected = ClientFloors::default();
        for (scoped_key, record) in &self.records {
            expected.insert(scoped_key, record.done_below);
        }
        if expected != self.clients {
            return Err("the per-client `done_below` index does not match the stored keys".into());
        }
        Ok(())
    }

    fn from_records(records: BTreeMap<ScopedKey, IdempotencyRecord>) -> Self {
        let mut table = Self::default();
        for (scoped_key, record) in records {
            table.insert(scoped_key, record);
        }
        table
    }

    /// Inserts a record, replacing any with the same key.
    fn insert(&mut self, scoped_key: ScopedKey, record: IdempotencyRecord) {
        self.remove(&scoped_key);
        let owned = self.owners.entry(scoped_key.owner()).or_default();
        owned.bytes += scoped_key.memory_size();
        owned
            .by_expiry
            .insert((record.expires_ms, scoped_key.clone()));
        self.clients.insert(&scoped_key, record.done_below);
        self.bytes += scoped_key.memory_size();
        self.records.insert(scoped_key, record);
    }

    /// Removes a record from memory. Returns true if it existed.
    fn remove(&mut self, scoped_key: &ScopedKey) -> bool {
        let Some(record) = self.records.remove(scoped_key) else {
            return false;
        };
        let owner = scoped_key.owner();
        if let Some(owned) = self.owners.get_mut(&owner) {
            owned.bytes -= scoped_key.memory_size();
            owned
                .by_expiry
                .remove(&(record.expires_ms, scoped_key.clone()));
            if owned.by_expiry.is_empty() {
                self.owners.remove(&owner);
            }
        }
        self.clients.remove(scoped_key, record.done_below);
        self.bytes -= scoped_key.memory_size();
        true
    }

    fn evict(&mut self, scoped_key: &ScopedKey, rows: &mut WriteBatch) {
        if self.remove(scoped_key) {
            rows.delete(scoped_key.row_key());
        }
    }
}

/// Copies the bytes, so that the table does not pin the log entry that they came from.
fn scoped_key(key: &[u8], id: &[u8]) -> ScopedKey {
    ScopedKey {
        key: Bytes::copy_from_slice(key),
        id: Bytes::copy_from_slice(id),
    }
}

#[cfg(test)]
mod tests;
