//! Checks [`Sessions`] against a reference model. The table is replicated state, so the outcomes it
//! keeps and the order in which it evicts them must be deterministic.

use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;

/// The session and the number of a write.
type Name = (SessionId, u64);

/// The simplest implementation of the session table.
#[derive(Clone, Default)]
struct Model {
    sessions: BTreeMap<SessionId, Floor>,
    /// Of each write: its entry and its outcome.
    outcomes: BTreeMap<Name, (u64, WriteOutcome)>,
    /// How many live outcomes each entry has, and all writes that it remembered, in the order of its row.
    entries: BTreeMap<u64, (usize, Vec<Name>)>,
    /// Entries that have none any more.
    forgotten: Vec<u64>,
}

impl Model {
    fn admit(&mut self, write: WriteName, index: u64, now_ms: u64) -> Admission {
        if !self.sessions.contains_key(&write.session) {
            self.make_room_for_session(now_ms);
            let floor = Floor {
                session: write.session,
                floor: 0,
                since: index,
                used_ms: now_ms,
            };
            self.sessions.insert(write.session, floor);
        }
        let session = self.sessions.get_mut(&write.session).unwrap();
        session.used_ms = session.used_ms.max(now_ms);
        session.floor = session.floor.max(write.finished_below.min(write.sequence));
        let floor = session.floor;
        self.forget_below(write.session, floor);
        match self.outcomes.get(&(write.session, write.sequence)) {
            Some((_, outcome)) => Admission::Repeated(outcome.clone()),
            None if write.sequence < floor => Admission::Retired,
            None => Admission::New,
        }
    }

    fn remember(&mut self, name: Name, index: u64, outcome: WriteOutcome) {
        self.outcomes.insert(name, (index, outcome));
        let (live, writes) = self.entries.entry(index).or_default();
        *live += 1;
        writes.push(name);
    }

    fn absorb(&mut self, other: &Self, index: u64) -> bool {
        for (id, theirs) in &other.sessions {
            let ours = self.sessions.entry(*id).or_insert(Floor {
                floor: 0,
                since: index,
                used_ms: 0,
                ..*theirs
            });
            ours.used_ms = ours.used_ms.max(theirs.used_ms);
            ours.floor = ours.floor.max(theirs.floor);
            let floor = ours.floor;
            self.forget_below(*id, floor);
            for (name, (_, outcome)) in other.outcomes.range((*id, floor)..(*id, u64::MAX)) {
                if !self.outcomes.contains_key(name) {
                    self.remember(*name, index, outcome.clone());
                }
            }
        }
        let are_too_many = self.sessions.len() > MAX_SESSIONS;
        while self.sessions.len() > MAX_SESSIONS {
            self.forget_idlest();
        }
        self.make_room_for_outcomes(index);
        are_too_many
    }

    fn make_room_for_session(&mut self, now_ms: u64) {
        if self.sessions.len() < MAX_SESSIONS {
            return;
        }
        let floors = self.sessions.values();
        let idle = floors.filter(|floor| floor.used_ms + SESSION_IDLE_MS <= now_ms);
        let leaving: Vec<_> = idle.map(|floor| floor.session).collect();
        if leaving.is_empty() {
            self.forget_idlest();
        }
        for id in leaving {
            self.forget_session(id);
        }
    }

    fn make_room_for_outcomes(&mut self, present: u64) {
        while self.outcomes.len() > MAX_OUTCOMES {
            let (&oldest, (_, writes)) = self.entries.first_key_value().unwrap();
            if oldest == present {
                return;
            }
            for (id, sequence) in writes.clone() {
                let remembered = self.outcomes.get(&(id, sequence));
                if remembered.is_some_and(|(index, _)| *index == oldest) {
                    self.sessions.get_mut(&id).unwrap().floor = sequence + 1;
                    self.forget_below(id, sequence + 1);
                }
            }
        }
    }

    fn forget_idlest(&mut self) {
        let floors = self.sessions.values();
        let idlest = floors.min_by_key(|floor| (floor.used_ms, floor.session));
        let id = idlest.unwrap().session;
        self.forget_session(id);
    }

    fn forget_session(&mut self, id: SessionId) {
        self.forget_below(id, u64::MAX);
        self.sessions.remove(&id);
    }

    fn forget_below(&mut self, id: SessionId, floor: u64) {
        let gone = self.outcomes.range((id, 0)..(id, floor));
        let gone: Vec<_> = gone.map(|(name, (index, _))| (*name, *index)).collect();
        for (name, index) in gone {
            self.outcomes.remove(&name);
            let (live, _) = self.entries.get_mut(&index).unwrap();
            *live -= 1;
            if *live == 0 {
                self.entries.remove(&index);
                self.forgotten.push(index);
            }
        }
    }

    fn row(&self, index: u64) -> Option<Bytes> {
        let (_, writes) = self.entries.get(&index)?;
        let outcomes = writes.iter().filter_map(|name| {
            let (of, outcome) = self.outcomes.get(name)?;
            (*of == index).then(|| (name.0, name.1, outcome.clone()))
        });
        Some(encode_row(writes.len(), outcomes))
    }
}

/// One history, remembered in both ways.
#[derive(Clone, Default)]
struct Both {
    sessions: Sessions,
    model: Model,
    index: u64,
    now_ms: u64,
}

impl Both {
    /// As many sessions and outcomes as there may be, but for four.
    fn crowded() -> Self {
        let mut both = Self::default();
        for sequence in 0..65 {
            let names: Vec<_> = (1..=252).map(|session| name(session, sequence, 0)).collect();
            both.entry(1, &names);
        }
        assert_eq!(both.model.outcomes.len(), MAX_OUTCOMES - 4);
        both
    }

    fn entry(&mut self, pause_ms: u64, names: &[WriteName]) {
        self.index += 1;
        self.now_ms += pause_ms;
        let (index, now_ms, mut forgotten) = (self.index, self.now_ms, Vec::new());
        for name in names {
            let admission = self.sessions.admit(*name, index, now_ms, &mut forgotten);
            assert_eq!(admission, self.model.admit(*name, index, now_ms), "{name:?}");
            if admission == Admission::New {
                let outcome = created(index, name.sequence);
                self.sessions
                    .remember(*name, index, outcome.clone(), &mut forgotten);
                self.model.remember((name.session, name.sequence), index, outcome);
                self.model.make_room_for_outcomes(index);
            }
        }
        self.compare(&forgotten);
    }

    fn absorb(&mut self, other: &Self) {
        self.index += 1;
        let mut forgotten = Vec::new();
        let are_too_many = self.sessions.absorb(&other.sessions, self.index, &mut forgotten);
        assert_eq!(are_too_many, self.model.absorb(&other.model, self.index));
        self.compare(&forgotten);
        self.sessions.validate().unwrap();
    }

    fn compare(&mut self, forgotten: &[u64]) {
        assert_eq!(forgotten, std::mem::take(&mut self.model.forgotten));
        assert_eq!(self.sessions.row(self.index), self.model.row(self.index));
        assert!(self.sessions.entries().eq(self.model.entries.keys().copied()));
        assert!(self.sessions.floors().eq(self.model.sessions.values().copied()));
    }
}

/// Entries, each with the time since the one before. Their sessions are some of those that there are, and some more.
fn history() -> impl Strategy<Value = Vec<(u64, Vec<WriteName>)>> {
    let pause_ms = prop_oneof![9 => 0u64..5, 1 => Just(SESSION_IDLE_MS)];
    let finished_below = prop_oneof![9 => Just(0u64), 1 => 0u64..70];
    let write = (200u64..300, 55u64..200, finished_below);
    let write = write.prop_map(|(session, sequence, below)| name(session, sequence, below));
    prop::collection::vec((pause_ms, prop::collection::vec(write, 1..6)), 0..30)
}

#[test]
fn earlier_builds_name_a_write_twice_that_its_own_entry_forgot() {
    Both::default().entry(1, &more_sessions_than_there_may_be());
}

static CROWDED: LazyLock<Both> = LazyLock::new(Both::crowded);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn earlier_builds_remember_the_same(left in history(), right in history()) {
        let (mut ours, mut theirs) = (CROWDED.clone(), CROWDED.clone());
        for (both, history) in [(&mut ours, left), (&mut theirs, right)] {
            for (pause_ms, names) in history {
                both.entry(pause_ms, &names);
            }
        }
        ours.absorb(&theirs);
        ours.entry(1, &[name(300, 1, 0), name(252, 300, 100)]);
    }
}
