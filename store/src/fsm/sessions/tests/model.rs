//! Checks [`SessionTable`] against a reference model. The table is replicated state, so the
//! outcomes it keeps and the order in which it evicts them must be deterministic.
//!
//! A session's *floor* is the sequence number below which its outcomes are evicted. An outcome is
//! *live* until then. A log entry is *released*, so that its row can be deleted, once it has no
//! live outcome.

use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;

/// A write's session and sequence number.
type WriteKey = (SessionId, u64);

/// The simplest implementation of the session table.
#[derive(Clone, Default)]
struct Model {
    sessions: BTreeMap<SessionId, SessionMeta>,
    /// Each write's log index and outcome.
    outcomes: BTreeMap<WriteKey, (u64, WriteOutcome)>,
    /// Each entry's number of live outcomes and all writes that it recorded, in row order.
    entries: BTreeMap<u64, (usize, Vec<WriteKey>)>,
    /// Entries with no live outcomes left.
    released: Vec<u64>,
}

impl Model {
    fn admit(&mut self, write: WriteId, index: u64, now_ms: u64) -> SessionAdmission {
        if !self.sessions.contains_key(&write.session) {
            self.evict_for_new_session(now_ms);
            let meta = SessionMeta {
                session: write.session,
                floor: 0,
                first_index: index,
                last_used_ms: now_ms,
                last_revision: Revision::ZERO,
            };
            self.sessions.insert(write.session, meta);
        }
        let session = self.sessions.get_mut(&write.session).unwrap();
        session.last_used_ms = now_ms;
        session.floor = session.floor.max(write.finished_below.min(write.sequence));
        let floor = session.floor;
        self.evict_below(write.session, floor);
        match self.outcomes.get(&(write.session, write.sequence)) {
            Some((_, outcome)) => SessionAdmission::Duplicate(outcome.clone()),
            None if write.sequence < floor => SessionAdmission::Retired,
            None => SessionAdmission::New,
        }
    }

    fn record(&mut self, write_id: WriteKey, index: u64, outcome: WriteOutcome) {
        self.outcomes.insert(write_id, (index, outcome));
        let (live, writes) = self.entries.entry(index).or_default();
        *live += 1;
        writes.push(write_id);
    }

    fn merge(&mut self, other: &Self, index: u64) {
        for (id, source) in &other.sessions {
            let target = self.sessions.entry(*id).or_insert(SessionMeta {
                floor: 0,
                first_index: index,
                last_used_ms: 0,
                ..*source
            });
            target.last_used_ms = target.last_used_ms.max(source.last_used_ms);
            target.floor = target.floor.max(source.floor);
            let floor = target.floor;
            self.evict_below(*id, floor);
            for (write_id, (_, outcome)) in other.outcomes.range((*id, floor)..(*id, u64::MAX)) {
                if !self.outcomes.contains_key(write_id) {
                    self.record(*write_id, index, outcome.clone());
                }
            }
        }
        while self.sessions.len() > MAX_SESSIONS {
            // A merge has no time. Seen from the latest possible one, the oldest use is farthest.
            self.evict_lru_session(u64::MAX);
        }
        self.evict_excess_outcomes(index);
    }

    fn evict_for_new_session(&mut self, now_ms: u64) {
        if self.sessions.len() < MAX_SESSIONS {
            return;
        }
        let metas = self.sessions.values();
        let idle = metas.filter(|meta| meta.last_used_ms + SESSION_IDLE_MS <= now_ms);
        let expired: Vec<_> = idle.map(|meta| meta.session).collect();
        if expired.is_empty() {
            self.evict_lru_session(now_ms);
        }
        for id in expired {
            self.evict_session(id);
        }
    }

    /// Evicts the outcomes of the oldest entries. Those of the entry that is being applied stay
    /// even beyond the limit.
    fn evict_excess_outcomes(&mut self, current_index: u64) {
        while self.outcomes.len() > MAX_OUTCOMES {
            let (&oldest, (_, writes)) = self.entries.first_key_value().unwrap();
            if oldest == current_index {
                return;
            }
            for (id, sequence) in writes.clone() {
                // Skip a write whose outcome is already evicted, or is now held by a later entry.
                let cached = self.outcomes.get(&(id, sequence));
                if cached.is_some_and(|(index, _)| *index == oldest) {
                    self.sessions.get_mut(&id).unwrap().floor = sequence + 1;
                    self.evict_below(id, sequence + 1);
                }
            }
        }
    }

    /// Evicts the session whose last use is farthest from `now_ms`. That can be in the future, if
    /// an earlier leader's clock was ahead.
    fn evict_lru_session(&mut self, now_ms: u64) {
        let metas = self.sessions.values();
        let lru =
            metas.min_by_key(|meta| (Reverse(now_ms.abs_diff(meta.last_used_ms)), meta.session));
        let id = lru.unwrap().session;
        self.evict_session(id);
    }

    fn evict_session(&mut self, id: SessionId) {
        self.evict_below(id, u64::MAX);
        self.sessions.remove(&id);
    }

    fn evict_below(&mut self, id: SessionId, floor: u64) {
        let evicted = self.outcomes.range((id, 0)..(id, floor));
        let evicted: Vec<_> = evicted
            .map(|(write_id, (index, _))| (*write_id, *index))
            .collect();
        for (write_id, index) in evicted {
            self.outcomes.remove(&write_id);
            let (live, _) = self.entries.get_mut(&index).unwrap();
            *live -= 1;
            if *live == 0 {
                self.entries.remove(&index);
                self.released.push(index);
            }
        }
    }

    fn row(&self, index: u64) -> Option<Bytes> {
        let (_, writes) = self.entries.get(&index)?;
        let outcomes = writes.iter().filter_map(|write_id| {
            let (entry_index, outcome) = self.outcomes.get(write_id)?;
            (*entry_index == index).then(|| (write_id.0, write_id.1, outcome.clone()))
        });
        Some(encode_row(writes.len(), outcomes))
    }
}

/// Applies the same history to the real table and the model.
#[derive(Clone, Default)]
struct ModelChecker {
    sessions: SessionTable,
    model: Model,
    index: u64,
    now_ms: u64,
}

impl ModelChecker {
    /// Returns a table that is four short of both the session limit and the outcome limit.
    fn nearly_full() -> Self {
        let mut checker = Self::default();

        // 252 of 256 sessions, and 65 * 252 = 16,380 of 16,384 outcomes.
        for sequence in 0..65 {
            let write_ids: Vec<_> = (1..=252)
                .map(|session| write_id(session, sequence, 0))
                .collect();
            checker.apply_entry(1, &write_ids);
        }
        assert_eq!(checker.model.outcomes.len(), MAX_OUTCOMES - 4);
        checker
    }

    fn apply_entry(&mut self, pause_ms: u64, write_ids: &[WriteId]) {
        self.index += 1;
        self.now_ms += pause_ms;
        let index = self.index;
        let now_ms = self.now_ms;
        let mut released = Vec::new();
        for write_id in write_ids {
            let admission = self.sessions.admit(*write_id, index, now_ms, &mut released);
            assert_eq!(
                admission,
                self.model.admit(*write_id, index, now_ms),
                "{write_id:?}"
            );
            if admission == SessionAdmission::New {
                let outcome = created(index, write_id.sequence);
                self.sessions
                    .record(*write_id, index, outcome.clone(), &mut released);
                self.model
                    .record((write_id.session, write_id.sequence), index, outcome);
                self.model.evict_excess_outcomes(index);
            }
        }
        self.compare(&released);
    }

    fn merge(&mut self, other: &Self) {
        self.index += 1;
        let mut released = Vec::new();
        self.sessions
            .merge(&other.sessions, self.index, &mut released);
        self.model.merge(&other.model, self.index);
        self.compare(&released);
        self.sessions.validate().unwrap();
    }

    fn compare(&mut self, released: &[u64]) {
        assert_eq!(released, std::mem::take(&mut self.model.released));
        assert_eq!(self.sessions.row(self.index), self.model.row(self.index));
        assert!(
            self.sessions
                .live_entries()
                .eq(self.model.entries.keys().copied())
        );
        assert!(
            self.sessions
                .metas()
                .eq(self.model.sessions.values().copied())
        );
    }
}

/// Generates entries, each with the time since the previous one. The sessions and sequence numbers
/// lie on both sides of the last ones in `ModelChecker::nearly_full` (252 and 64), so the entries
/// mix duplicates, new writes and new sessions.
fn history() -> impl Strategy<Value = Vec<(u64, Vec<WriteId>)>> {
    let pause_ms = prop_oneof![9 => 0u64..5, 1 => Just(SESSION_IDLE_MS)];
    let finished_below = prop_oneof![9 => Just(0u64), 1 => 0u64..70];
    let write = (200u64..300, 55u64..200, finished_below);
    let write = write.prop_map(|(session, sequence, below)| write_id(session, sequence, below));
    prop::collection::vec((pause_ms, prop::collection::vec(write, 1..6)), 0..30)
}

#[test]
fn write_evicted_and_repeated_in_one_entry_matches_the_model() {
    ModelChecker::default().apply_entry(1, &writes_overflowing_session_limit());
}

static NEARLY_FULL: LazyLock<ModelChecker> = LazyLock::new(ModelChecker::nearly_full);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn session_table_matches_the_model(left in history(), right in history()) {
        let (mut target, mut source) = (NEARLY_FULL.clone(), NEARLY_FULL.clone());
        for (checker, history) in [(&mut target, left), (&mut source, right)] {
            for (pause_ms, write_ids) in history {
                checker.apply_entry(pause_ms, &write_ids);
            }
        }
        target.merge(&source);

        // The merged tables must also agree on a new session, and on a write that raises a floor.
        target.apply_entry(1, &[write_id(300, 1, 0), write_id(252, 300, 100)]);
    }
}
