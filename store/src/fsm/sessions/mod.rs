//! Session table: at-most-once writes, by caching their outcomes in the replicated state (RIFL, Lee
//! et al., SOSP 2015; Raft thesis, section 6.3).
//!
//! A write is identified by its session and sequence number. The outcome of its first application
//! is cached; a duplicate gets the same outcome and changes nothing. Each write also carries the
//! session's *floor*, the sequence number below which all its writes are finished. Outcomes below
//! the floor are evicted, and a late duplicate of such a write is rejected
//! ([`SessionAdmission::Retired`]), never applied.
//!
//! On disk, each log entry has one *outcome row* with the outcomes of its writes. An outcome is
//! *live* until it is evicted. An entry without live outcomes is *released*, and the caller then
//! deletes its row. Floors are stored in the *range row*, with the range's descriptor and applied
//! index. Every decision depends only on log entries, so all replicas hold the same table, and the
//! table rebuilt from disk equals the one in memory.
//!
//! # Limits
//!
//! Beyond [`MAX_OUTCOMES`] outcomes, those of the oldest entry are evicted and their sessions'
//! floors are raised. Beyond [`MAX_SESSIONS`] sessions, all sessions idle for [`SESSION_IDLE_MS`]
//! are evicted or, if there are none, the least recently used one. From version 0.5, every entry of
//! writes [evicts the idle sessions](SessionTable::evict_idle).
//!
//! A retry from an evicted session would look like a new write. So the table keeps the highest
//! revision at which any evicted session wrote, and each write carries a *known revision*, which
//! was allocated before its first attempt. If the known revision is the lower one, the write may be
//! a duplicate whose outcome is gone, and it is rejected ([`SessionAdmission::Evicted`]).

mod format;
mod outcome_index;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
pub(crate) use format::without_reads;
use format::{decode_row, encode_row};
use holdfast_common::env::table_limit;
use holdfast_common::proto::kv::WriteOutcome;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::revision::Revision;
use outcome_index::OutcomeIndex;
use serde::{Deserialize, Serialize};

use crate::storage::corruption::Corruption;

/// Maximum number of cached outcomes per range.
pub const MAX_OUTCOMES: usize = 16_384;
/// Maximum number of sessions per range.
pub const MAX_SESSIONS: usize = 256;
/// Time without writes after which a session is idle, in milliseconds.
pub const SESSION_IDLE_MS: u64 = 60 * 60 * 1000;

// Otherwise a session could be evicted as idle while a router still retries one of its writes.
const _: () = assert!(SESSION_IDLE_MS as u128 > MAX_DEADLINE.as_millis());

fn max_sessions() -> usize {
    table_limit(MAX_SESSIONS, 1)
}

fn max_outcomes() -> usize {
    table_limit(MAX_OUTCOMES, 4)
}

/// A range's sessions and their cached write outcomes.
///
/// For example, with one session and one write per entry:
///
/// ```text
/// index  sequence  finished below  admission  floor  cached  outcome rows
/// 10     1         1               New        1      1       10
/// 11     2         1               New        1      1, 2    10, 11
/// 12     1         1               Duplicate  1      1, 2    10, 11
/// 13     3         2               New        2      2, 3    11, 13
/// 14     1         1               Retired    2      2, 3    11, 13
/// ```
#[derive(Clone, Debug, Default)]
pub struct SessionTable {
    sessions: BTreeMap<SessionId, Session>,
    entries: OutcomeIndex,
    evicted_revision: Revision,
}

#[derive(Clone, Debug, PartialEq)]
struct Session {
    floor: u64,
    /// Log index of the entry that created the session. Outcomes in earlier entries belong to an
    /// evicted session with the same ID.
    first_index: u64,
    /// Time of the last write, in milliseconds by the leader's clock.
    last_used_ms: u64,
    /// See [`SessionMeta::last_revision`].
    last_revision: Revision,
    /// Cached outcomes by sequence number.
    outcomes: BTreeMap<u64, CachedOutcome>,
}

#[derive(Clone, Debug, PartialEq)]
struct CachedOutcome {
    index: u64,
    outcome: WriteOutcome,
}

/// The result of checking a write against the session table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionAdmission {
    /// The write is new: apply it and record its outcome.
    New,
    /// The write was already applied, with this outcome.
    Duplicate(WriteOutcome),
    /// The write is below its session's floor and must not be applied.
    Retired,
    /// The write may have been applied in a session that was evicted, and must not be applied now.
    Evicted,
}

/// The part of a session that is stored in the range row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionMeta {
    /// The session ID.
    pub session: SessionId,
    /// All writes with a lower sequence number are finished.
    pub floor: u64,
    /// Log index of the entry that created the session.
    pub first_index: u64,
    /// Time of the last write, in milliseconds.
    pub last_used_ms: u64,
    /// Revision of the last applied write that had a [`WriteId::known_revision`].
    pub last_revision: Revision,
}

impl PartialEq for SessionTable {
    /// Ignores `entries`, which is derived from the sessions.
    fn eq(&self, other: &Self) -> bool {
        self.sessions == other.sessions && self.evicted_revision == other.evicted_revision
    }
}

impl SessionTable {
    /// Returns the highest [`SessionMeta::last_revision`] of any session that this range, or one
    /// that owned its keys before, has evicted.
    pub fn evicted_revision(&self) -> Revision {
        self.evicted_revision
    }

    /// Checks whether a write in the entry at `index` is a duplicate, and advances its session's
    /// floor. Appends the indexes of entries with no live outcomes left to `released`.
    ///
    /// The floor never rises above the write's own sequence number, whatever the write claims.
    pub fn admit(
        &mut self,
        write: WriteId,
        index: u64,
        now_ms: u64,
        released: &mut Vec<u64>,
    ) -> SessionAdmission {
        if !write.session.is_some() {
            return SessionAdmission::New;
        }
        if write.sequence == u64::MAX {
            return SessionAdmission::Retired; // No floor could ever exceed it.
        }

        // A session that wrote after the known revision has been evicted, so this may be a retry
        // whose outcome is gone. Only a cached outcome rules that out. The presence of the session
        // does not: a later write or a merge may have added it again after its eviction.
        let session = self.sessions.get(&write.session);
        let is_cached = |session: &Session| session.outcomes.contains_key(&write.sequence);
        let is_old = |known| known < self.evicted_revision;
        if write.known_revision.is_some_and(is_old) && !session.is_some_and(is_cached) {
            return SessionAdmission::Evicted;
        }

        if session.is_none() && self.sessions.len() >= max_sessions() {
            self.evict_for_new_session(now_ms, released);
        }
        let session = self
            .sessions
            .entry(write.session)
            .or_insert_with(|| Session::new(index, now_ms));
        session.last_used_ms = now_ms;

        // The floor only rises, so a delayed write cannot make a finished one look new again.
        let floor = write.finished_below.min(write.sequence);
        session.advance_floor(floor, &mut self.entries, released);
        match session.outcomes.get(&write.sequence) {
            Some(cached) => SessionAdmission::Duplicate(cached.outcome.clone()),
            None if write.sequence < session.floor => SessionAdmission::Retired,
            None => SessionAdmission::New,
        }
    }

    /// Caches the outcome of a write that [`Self::admit`] reported as new. A transaction's outcome
    /// must not include its reads.
    pub fn record(
        &mut self,
        write: WriteId,
        index: u64,
        outcome: WriteOutcome,
        released: &mut Vec<u64>,
    ) {
        let Some(session) = self.sessions.get_mut(&write.session) else {
            return;
        };

        // Only a write that must not be evaluated twice has to be remembered after an eviction.
        if write.known_revision.is_some() {
            session.last_revision = session.last_revision.max(write.revision);
        }
        session
            .outcomes
            .insert(write.sequence, CachedOutcome { index, outcome });
        self.entries.add(index, write.session, write.sequence);
        while self.entries.live() > max_outcomes() && self.evict_oldest_entry(index, released) {}
    }

    /// Encodes the outcome row of the entry at `index`, if it has live outcomes.
    pub fn row(&self, index: u64) -> Option<Bytes> {
        let writes = self.entries.writes(index)?;
        let outcomes = writes.iter().filter_map(|(id, sequence)| {
            let cached = self.sessions.get(id)?.outcomes.get(sequence)?;
            (cached.index == index).then(|| (*id, *sequence, cached.outcome.clone()))
        });
        Some(encode_row(writes.len(), outcomes))
    }

    /// Encodes all live outcomes in one row, for the child of a split to inherit.
    pub fn combined_row(&self) -> Option<Bytes> {
        let all = self.sessions.iter().flat_map(|(id, session)| {
            let outcomes = session.outcomes.iter();
            outcomes.map(move |(sequence, cached)| (*id, *sequence, cached.outcome.clone()))
        });
        let live = self.entries.live();
        (live > 0).then(|| encode_row(live, all))
    }

    /// Returns a copy of the table with all outcomes attributed to the entry at `index`.
    pub fn clone_for_split(&self, index: u64) -> Self {
        let mut sessions = self.sessions.clone();
        let mut entries = OutcomeIndex::default();
        for (&id, session) in &mut sessions {
            session.first_index = session.first_index.min(index);
            for (&sequence, cached) in &mut session.outcomes {
                cached.index = index;
                entries.add(index, id, sequence);
            }
        }
        Self {
            sessions,
            entries,
            evicted_revision: self.evicted_revision,
        }
    }

    /// Returns the indexes of the entries with live outcomes. Each has an outcome row.
    pub fn live_entries(&self) -> impl Iterator<Item = u64> + '_ {
        self.entries.iter().map(|(index, _)| index)
    }

    /// Merges in another range's table, attributing its outcomes to the entry at `index`. A write
    /// in both tables was inherited from a common parent and is kept once.
    ///
    /// Appends the indexes of entries with no live outcomes left to `released`.
    pub fn merge(&mut self, other: &Self, index: u64, released: &mut Vec<u64>) {
        self.evicted_revision = self.evicted_revision.max(other.evicted_revision);
        for (&id, source) in &other.sessions {
            let target = self
                .sessions
                .entry(id)
                .or_insert_with(|| Session::new(index, 0));
            target.last_used_ms = target.last_used_ms.max(source.last_used_ms);
            target.last_revision = target.last_revision.max(source.last_revision);
            target.advance_floor(source.floor, &mut self.entries, released);
            for (&sequence, cached) in &source.outcomes {
                if sequence < target.floor || target.outcomes.contains_key(&sequence) {
                    continue;
                }
                let outcome = cached.outcome.clone();
                target
                    .outcomes
                    .insert(sequence, CachedOutcome { index, outcome });
                self.entries.add(index, id, sequence);
            }
        }

        // A merge entry has no timestamp. With `u64::MAX`, the earliest last use is evicted first.
        while self.sessions.len() > max_sessions() && self.evict_lru_session(u64::MAX, released) {}
        while self.entries.live() > max_outcomes() && self.evict_oldest_entry(index, released) {}
    }

    /// Returns the session metadata for the range row, ordered by session ID.
    pub fn metas(&self) -> impl ExactSizeIterator<Item = SessionMeta> + '_ {
        self.sessions.iter().map(|(id, session)| SessionMeta {
            session: *id,
            floor: session.floor,
            first_index: session.first_index,
            last_used_ms: session.last_used_ms,
            last_revision: session.last_revision,
        })
    }

    /// Rebuilds the table from the session metadata and the outcome rows, each with its log index.
    pub fn rebuild(
        metas: impl IntoIterator<Item = SessionMeta>,
        evicted_revision: Revision,
        rows: impl IntoIterator<Item = (u64, Bytes)>,
    ) -> Result<Self, Corruption> {
        let mut sessions = Self {
            evicted_revision,
            ..Self::default()
        };
        for meta in metas {
            let restored = Session {
                floor: meta.floor,
                last_revision: meta.last_revision,
                ..Session::new(meta.first_index, meta.last_used_ms)
            };
            sessions.sessions.insert(meta.session, restored);
        }
        for (index, row) in rows {
            sessions.load_row(index, row)?;
        }
        Ok(sessions)
    }

    fn load_row(&mut self, index: u64, row: Bytes) -> Result<(), Corruption> {
        for (id, sequence, outcome) in decode_row(row)? {
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };

            // A row stays until all its outcomes are evicted, so skip those that already are.
            if sequence < session.floor || index < session.first_index {
                continue;
            }
            let cached = CachedOutcome { index, outcome };
            match session.outcomes.get(&sequence) {
                None => {}
                // An entry with very many sessions can evict this one and then evaluate a write
                // without a known revision again. Its row then lists the write twice.
                Some(existing) if *existing == cached => continue,
                Some(_) => {
                    let reason = format!("session {id} has two outcomes for write {sequence}");
                    return Err(Corruption::new("outcome row", reason));
                }
            }
            session.outcomes.insert(sequence, cached);
            self.entries.add(index, id, sequence);
        }
        Ok(())
    }

    /// Evicts the outcomes of the oldest entry by raising their sessions' floors, so those writes
    /// can no longer be retried. Returns false if the current entry is the oldest, or if there is
    /// none.
    fn evict_oldest_entry(&mut self, current_index: u64, released: &mut Vec<u64>) -> bool {
        let Some((oldest, writes)) = self.entries.oldest() else {
            return false;
        };
        if oldest == current_index {
            return false;
        }
        for (id, sequence) in writes.clone() {
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };
            let cached = session.outcomes.get(&sequence);
            if cached.is_some_and(|cached| cached.index == oldest) {
                session.advance_floor(sequence + 1, &mut self.entries, released);
            }
        }
        true
    }

    /// Evicts all idle sessions. Appends the indexes of entries with no live outcomes left to
    /// `released`.
    ///
    /// Each start of a router leaves a session behind. Every entry writes all sessions to the range
    /// row, so they would make writes more expensive as the cluster ages.
    pub fn evict_idle(&mut self, now_ms: u64, released: &mut Vec<u64>) {
        let idle = self
            .sessions
            .iter()
            .filter(|(_, session)| session.last_used_ms.saturating_add(SESSION_IDLE_MS) <= now_ms);
        let expired: Vec<SessionId> = idle.map(|(id, _)| *id).collect();
        for id in expired {
            self.evict_session(id, released);
        }
    }

    /// Evicts all idle sessions or, if there are none, the least recently used one.
    fn evict_for_new_session(&mut self, now_ms: u64, released: &mut Vec<u64>) {
        let before = self.sessions.len();
        self.evict_idle(now_ms, released);
        if self.sessions.len() == before {
            self.evict_lru_session(now_ms, released);
        }
    }

    /// Evicts the least recently used session. Returns false if the table is empty.
    fn evict_lru_session(&mut self, now_ms: u64, released: &mut Vec<u64>) -> bool {
        let sessions = self.sessions.iter();
        let Some((&id, _)) =
            sessions.min_by_key(|(id, session)| (Reverse(session.age_ms(now_ms)), **id))
        else {
            return false;
        };
        self.evict_session(id, released);
        true
    }

    fn evict_session(&mut self, id: SessionId, released: &mut Vec<u64>) {
        if let Some(mut session) = self.sessions.remove(&id) {
            self.evicted_revision = self.evicted_revision.max(session.last_revision);
            session.advance_floor(u64::MAX, &mut self.entries, released);
        }
    }

    /// Checks the table's invariants.
    pub fn validate(&self) -> Result<(), String> {
        let mut live: BTreeMap<u64, usize> = BTreeMap::new();
        for (id, session) in &self.sessions {
            for (&sequence, cached) in &session.outcomes {
                if sequence < session.floor || cached.index < session.first_index {
                    return Err(format!(
                        "session {id}: outcome {sequence} should have been evicted"
                    ));
                }
                *live.entry(cached.index).or_default() += 1;
            }
        }
        let counted: BTreeMap<u64, usize> = self.entries.iter().collect();
        if live != counted || live.values().sum::<usize>() != self.entries.live() {
            return Err("outcome counts do not match the sessions".into());
        }
        Ok(())
    }
}

impl Session {
    /// Creates a session first seen in the entry at `first_index`.
    fn new(first_index: u64, last_used_ms: u64) -> Self {
        Self {
            floor: 0,
            first_index,
            last_used_ms,
            last_revision: Revision::ZERO,
            outcomes: BTreeMap::new(),
        }
    }

    /// Returns the time since the last write. A time in the future counts by its distance too.
    /// Otherwise sessions last used under a clock that was ahead would displace the active ones.
    fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.abs_diff(self.last_used_ms)
    }

    /// Raises the floor to `floor` and evicts the outcomes below it.
    fn advance_floor(&mut self, floor: u64, entries: &mut OutcomeIndex, released: &mut Vec<u64>) {
        if floor <= self.floor {
            return;
        }
        self.floor = floor;
        while let Some(first) = self.outcomes.first_entry()
            && *first.key() < floor
        {
            entries.release(first.remove().index, released);
        }
    }
}

/// A write's identity, and what the table needs to recognize its duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// The session, or [`SessionId::NONE`] if the write is not deduplicated.
    pub session: SessionId,
    /// The sequence number in the session.
    pub sequence: u64,
    /// All of the session's writes with a lower sequence number are finished.
    pub finished_below: u64,
    /// A revision below those of all attempts, or `None` if the write is safe to evaluate twice.
    pub known_revision: Option<Revision>,
    /// The revision of this attempt.
    pub revision: Revision,
}

#[cfg(test)]
mod tests;
