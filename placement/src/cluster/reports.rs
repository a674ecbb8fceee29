//! What the stores last said of themselves: the volatile half of what the leading member knows. Pure.
//!
//! Built anew by every new leading member from heartbeats. They are incremental: a heartbeat says what changed since the
//! one before, so a store whose heartbeat was missed is asked for a full one, and until that comes its replicas that are
//! *not* in the report prove nothing ([`Reports::lacks`] is false).

use std::collections::{BTreeMap, HashMap};

use holdfast_common::proto::consistency_check::{Findings, Report};
use holdfast_common::proto::disk::DiskPace;
use holdfast_common::proto::placement::{Capacity, Heartbeat, Leading, PeerProgress, ReplicaReport};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::load::Load;

use super::range_load::Loads;
use super::view::Millis;
use crate::recovery::unknown_stores::Strangers;

/// Ranges that may have gone before what was remembered of them is forgotten.
const SPARE_BOUNDS: usize = 256;

/// How soon the next leader says so, when all is well: after a hand-over, or the split that made its range.
const INTERREGNUM_MS: Millis = 2_000;

/// The last word of every store.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    stores: BTreeMap<StoreId, StoreReport>,
    leaders: HashMap<RangeId, Leader>,
    /// Ranges of which stores tell and that none says to lead, and until when that is no reason to worry.
    vacant: HashMap<RangeId, Millis>,
    /// The bounds version that a range's leader last reported, and when it was first heard.
    bounds: HashMap<RangeId, (u64, Millis)>,
    /// By range, whom its leader does not hear, and since when.
    unheard: HashMap<RangeId, Vec<(ReplicaId, Millis)>>,
    loads: Loads,
    /// By store, the ranges whose replicas differ.
    differ: BTreeMap<StoreId, Vec<Report>>,
    /// Stores whose disks are slow, and when each last said so.
    slow: BTreeMap<StoreId, Millis>,
    /// Stores of which the state knows nothing.
    pub(crate) strangers: Strangers,
}

/// The last word of one store.
#[derive(Clone, Debug)]
pub struct StoreReport {
    /// Its process.
    pub incarnation: u64,
    /// The number of its last heartbeat.
    pub sequence: u64,
    /// Whether `replicas` are all that it has.
    pub complete: bool,
    /// When it was last heard of.
    pub heard: Millis,
    /// Disk space.
    pub capacity: Capacity,
    /// Its replicas.
    pub replicas: BTreeMap<ReplicaId, ReplicaReport>,
}

/// Who leads a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The store.
    pub store: StoreId,
    /// The replica.
    pub replica: ReplicaId,
    /// In which generation of the range: terms begin anew with each.
    pub generation: u64,
    /// Since which term.
    pub term: u64,
}

impl Leader {
    /// Of two that claim to lead, the one for which this is larger is right.
    fn standing(&self) -> (u64, u64) {
        (self.generation, self.term)
    }
}

/// What a heartbeat changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    /// The next heartbeat should say everything.
    pub want_full: bool,
    /// Ranges that are led by another store now, or by none.
    pub leaders: Vec<RangeId>,
}

impl Reports {
    /// Takes a heartbeat.
    pub fn accept(&mut self, heartbeat: &Heartbeat, now: Millis) -> Accepted {
        self.strangers.forget(heartbeat.store);
        let known = self
            .stores
            .get(&heartbeat.store)
            .filter(|known| known.incarnation == heartbeat.incarnation);
        let expected = known.and_then(|known| known.sequence.checked_add(1));
        let mut accepted = Accepted::default();
        if known.is_some_and(|known| heartbeat.sequence <= known.sequence) {
            // A copy, or one that was overtaken: nothing in it is news.
            return accepted;
        }
        let before = self.forget_unless_continued(heartbeat, expected.is_some());
        let led_by_gone = self.led_by(heartbeat.store, &heartbeat.gone);
        let store = self.stores.entry(heartbeat.store).or_insert_with(|| StoreReport {
            incarnation: heartbeat.incarnation,
            sequence: 0,
            complete: false,
            heard: now,
            capacity: Capacity::default(),
            replicas: BTreeMap::new(),
        });
        store.complete = heartbeat.full || (store.complete && expected == Some(heartbeat.sequence));
        (store.sequence, store.heard, store.capacity) = (heartbeat.sequence, now, heartbeat.capacity);
        accepted.want_full = !store.complete;
        for gone in &heartbeat.gone {
            store.replicas.remove(gone);
        }
        store.replicas.extend(
            heartbeat
                .replicas
                .iter()
                .map(|report| (report.replica, report.clone())),
        );

        for report in &heartbeat.replicas {
            self.loads.learn(report);
        }
        let unclaimed = before.into_iter().chain(led_by_gone).map(|range| (range, None));
        let mut claims: BTreeMap<RangeId, Option<Leader>> = unclaimed.collect();
        for report in &heartbeat.replicas {
            let claim = claims.entry(report.descriptor.id).or_default();
            if report.leading.is_some() {
                let version = report.descriptor.epoch.bounds;
                let known = self.bounds.entry(report.descriptor.id).or_insert((version, now));
                if known.0 != version {
                    *known = (version, now);
                }
                *claim = Some(Leader {
                    store: heartbeat.store,
                    replica: report.replica,
                    generation: report.descriptor.epoch.generation(),
                    term: report.term,
                });
            }
        }
        for (range, claim) in claims {
            accepted
                .leaders
                .extend(self.elect(range, heartbeat.store, claim).then_some(range));
            self.note_vacancy(range, heartbeat.full, now);
        }
        for report in &heartbeat.replicas {
            self.note_unheard(report, now);
        }
        if self.bounds.len() > 2 * self.leaders.len() + SPARE_BOUNDS {
            let leaders = &self.leaders;
            self.bounds.retain(|range, _| leaders.contains_key(range));
        }
        accepted
    }

    /// Drops what a store said before, when this heartbeat replaces it all; returns the ranges that it led.
    fn forget_unless_continued(&mut self, heartbeat: &Heartbeat, same_process: bool) -> Vec<RangeId> {
        if same_process && !heartbeat.full {
            return Vec::new();
        }
        self.stores.remove(&heartbeat.store);
        self.leaders
            .iter()
            .filter(|(_, leader)| leader.store == heartbeat.store)
            .map(|(range, _)| *range)
            .collect()
    }

    fn led_by(&self, store: StoreId, replicas: &[ReplicaId]) -> Vec<RangeId> {
        if replicas.is_empty() {
            return Vec::new();
        }
        let led = self
            .leaders
            .iter()
            .filter(|(_, leader)| leader.store == store && replicas.contains(&leader.replica));
        led.map(|(range, _)| *range).collect()
    }

    /// Takes the word of `store` on whether it leads `range`; true if another replica leads than before. Two may claim it
    /// for a moment: the higher term is right.
    fn elect(&mut self, range: RangeId, store: StoreId, claim: Option<Leader>) -> bool {
        let known = self.leaders.get(&range).copied();
        let now = match (known, claim) {
            (Some(known), Some(claim)) if known.store != store && known.standing() > claim.standing() => {
                Some(known)
            }
            (_, Some(claim)) => Some(claim),
            (Some(known), None) if known.store != store => Some(known),
            (_, None) => None,
        };
        match now {
            Some(leader) => self.leaders.insert(range, leader),
            None => self.leaders.remove(&range),
        };
        known.map(|leader| leader.replica) != now.map(|leader| leader.replica)
    }

    /// Notes whether nobody leads `range`. What is first heard in a full heartbeat may have been so for long.
    fn note_vacancy(&mut self, range: RangeId, is_full: bool, now: Millis) {
        if self.leaders.contains_key(&range) {
            self.vacant.remove(&range);
        } else {
            let until = if is_full { now } else { now + INTERREGNUM_MS };
            self.vacant.entry(range).or_insert(until);
        }
    }

    /// Whether a range has been without a leader for a moment only, as far as reports go: those of two stores do not come in one.
    pub fn awaits_leader(&self, range: RangeId, now: Millis) -> bool {
        self.vacant.get(&range).is_some_and(|until| now < *until)
    }

    /// Takes a leader's word on whom it hears. A replica that is cut off may believe that it leads, and hears nobody: its word does not count.
    fn note_unheard(&mut self, report: &ReplicaReport, now: Millis) {
        let range = report.descriptor.id;
        let leader = self.leader(range).map(|leader| leader.replica);
        let Some(leading) = report.leading.as_ref().filter(|_| leader == Some(report.replica)) else {
            return;
        };
        let before = self.unheard.remove(&range).unwrap_or_default();
        let since = |replica: ReplicaId| {
            let known = before.iter().find(|(known, _)| *known == replica);
            known.map_or(now, |(_, since)| *since)
        };
        let silent = leading.peers.iter().filter(|peer| !peer.live);
        let silent: Vec<(ReplicaId, Millis)> =
            silent.map(|peer| (peer.replica, since(peer.replica))).collect();
        if !silent.is_empty() {
            self.unheard.insert(range, silent);
        }
    }

    /// The last word of a store.
    pub fn store(&self, store: StoreId) -> Option<&StoreReport> {
        self.stores.get(&store)
    }

    /// The last word of every store.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, &StoreReport)> {
        self.stores.iter().map(|(id, report)| (*id, report))
    }

    /// Whether a store has a replica.
    pub fn has(&self, store: StoreId, replica: ReplicaId) -> bool {
        self.replica(store, replica).is_some()
    }

    /// Whether a store certainly lacks a replica.
    pub fn lacks(&self, store: StoreId, replica: ReplicaId) -> bool {
        self.store(store)
            .is_some_and(|report| report.complete && !report.replicas.contains_key(&replica))
    }

    /// What every store says of its replica of a range.
    pub fn replicas_of(&self, range: RangeId) -> impl Iterator<Item = (StoreId, &ReplicaReport)> {
        self.stores.iter().flat_map(move |(store, report)| {
            let of_range = report.replicas.values();
            of_range
                .filter(move |replica| replica.descriptor.id == range)
                .map(|replica| (*store, replica))
        })
    }

    /// What a store says of a replica.
    pub fn replica(&self, store: StoreId, replica: ReplicaId) -> Option<&ReplicaReport> {
        self.store(store)?.replicas.get(&replica)
    }

    /// Who leads a range, by the last that was heard.
    pub fn leader(&self, range: RangeId) -> Option<&Leader> {
        self.leaders.get(&range)
    }

    /// What a range's leader says of it.
    pub fn leading(&self, range: RangeId) -> Option<&Leading> {
        let leader = self.leader(range)?;
        self.replica(leader.store, leader.replica)?.leading.as_ref()
    }

    /// The bounds version of a range by its leader's word, and since when this member has known it.
    pub fn bounds(&self, range: RangeId) -> Option<(u64, Millis)> {
        self.bounds.get(&range).copied()
    }

    /// What is asked of a range, as far as it is known.
    pub fn load(&self, range: RangeId) -> Option<Load> {
        self.loads.get(range)
    }

    /// Whether that was measured, rather than concluded from what a range was split from.
    pub fn is_load_measured(&self, range: RangeId) -> bool {
        self.loads.is_measured(range)
    }

    /// Since when a range's leader has heard nothing from one of the others; none if it hears it.
    pub fn unheard(&self, range: RangeId, replica: ReplicaId) -> Option<Millis> {
        let mut unheard = self.unheard.get(&range)?.iter();
        let (_, since) = unheard.find(|(known, _)| *known == replica)?;
        Some(*since)
    }

    /// Forgets what was measured of ranges that are no more.
    pub fn forget_loads(&mut self, exists: impl Fn(RangeId) -> bool) {
        self.unheard.retain(|range, _| exists(*range));
        self.vacant.retain(|range, _| exists(*range));
        self.loads.retain(exists);
    }

    /// Forgets what was said by stores that have left.
    pub fn forget_stores(&mut self, is_there: impl Fn(StoreId) -> bool) {
        self.stores.retain(|store, _| is_there(*store));
        self.differ.retain(|store, _| is_there(*store));
        self.slow.retain(|store, _| is_there(*store));
        self.leaders.retain(|_, leader| is_there(leader.store));
    }

    /// How far a replica is behind, by its leader's word.
    pub fn progress(&self, range: RangeId, replica: ReplicaId) -> Option<PeerProgress> {
        self.leading(range)?
            .peers
            .iter()
            .find(|peer| peer.replica == replica)
            .copied()
    }

    /// Takes a store's word on whether its disk is slow.
    pub fn note_disk_pace(&mut self, pace: DiskPace, now: Millis) {
        match pace.is_slow {
            true => self.slow.insert(pace.store, now),
            false => self.slow.remove(&pace.store),
        };
    }

    /// When a store last said that its disk is slow, unless it has said otherwise since.
    pub fn said_slow(&self, store: StoreId) -> Option<Millis> {
        self.slow.get(&store).copied()
    }

    /// Takes a store's word on which ranges have replicas that differ; true if that is not what it said before.
    pub fn find(&mut self, findings: Findings) -> bool {
        let Findings { store, differ } = findings;
        let before = if differ.is_empty() {
            self.differ.remove(&store)
        } else {
            self.differ.insert(store, differ.clone())
        };
        before.unwrap_or_default() != differ
    }

    /// Ranges whose replicas differ, by the word of every store that counts: of several checks of a range, the latest.
    pub fn differ(&self, counts: impl Fn(StoreId) -> bool) -> BTreeMap<RangeId, &Report> {
        let mut latest: BTreeMap<RangeId, &Report> = BTreeMap::new();
        let told = self.differ.iter().filter(|(store, _)| counts(**store));
        for report in told.flat_map(|(_, reports)| reports) {
            let known = latest.entry(report.range).or_insert(report);
            if known.index < report.index {
                *known = report;
            }
        }
        latest
    }

    /// How many ranges each store leads.
    pub fn leaders_by_store(&self) -> BTreeMap<StoreId, usize> {
        let mut counts = BTreeMap::new();
        for leader in self.leaders.values() {
            *counts.entry(leader.store).or_default() += 1;
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    const S1: StoreId = StoreId(1);
    const S2: StoreId = StoreId(2);

    fn report(replica: u64, range: u64, term: u64, leads: bool) -> ReplicaReport {
        let descriptor = Descriptor {
            id: RangeId(range),
            span: Span::everything(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let leading = Leading {
            size_bytes: 0,
            keys: 0,
            reads_per_second: 0.0,
            writes_per_second: 0.0,
            peers: Vec::new(),
            read_bytes_per_second: 0.0,
            written_bytes_per_second: 0.0,
            is_measured: true,
            hot: None,
        };
        ReplicaReport {
            replica: ReplicaId(replica),
            descriptor,
            term,
            leading: leads.then_some(leading),
        }
    }

    fn beat(
        store: StoreId,
        incarnation: u64,
        sequence: u64,
        full: bool,
        replicas: Vec<ReplicaReport>,
    ) -> Heartbeat {
        Heartbeat {
            store,
            incarnation,
            sequence,
            full,
            capacity: Capacity::default(),
            replicas,
            gone: Vec::new(),
        }
    }

    fn leader(reports: &Reports, range: u64) -> Option<u64> {
        reports.leader(RangeId(range)).map(|leader| leader.replica.0)
    }

    #[test]
    fn a_missed_heartbeat_is_noticed_and_a_full_one_mends_it() {
        let mut reports = Reports::default();
        assert!(
            reports
                .accept(&beat(S1, 1, 5, false, vec![report(1, 1, 1, true)]), 0)
                .want_full,
            "never a full one"
        );
        assert!(!reports.lacks(S1, ReplicaId(9)));
        assert!(
            !reports
                .accept(&beat(S1, 1, 6, true, vec![report(1, 1, 1, true)]), 0)
                .want_full
        );
        assert!(reports.lacks(S1, ReplicaId(9)));
        assert!(
            !reports
                .accept(&beat(S1, 1, 7, false, vec![report(2, 2, 1, false)]), 0)
                .want_full
        );
        assert!(reports.has(S1, ReplicaId(1)) && reports.has(S1, ReplicaId(2)));
        assert!(
            reports.accept(&beat(S1, 1, 9, false, vec![]), 0).want_full,
            "8 is missing"
        );
        assert!(!reports.lacks(S1, ReplicaId(9)), "it may have been in 8");
        assert!(!reports.accept(&beat(S1, 1, 10, true, vec![]), 0).want_full);
        assert!(reports.lacks(S1, ReplicaId(1)), "a full one says everything");
    }

    #[test]
    fn an_overtaken_heartbeat_changes_nothing() {
        let mut reports = Reports::default();
        reports.accept(&beat(S1, 1, 1, true, vec![report(1, 1, 1, false)]), 0);
        reports.accept(&beat(S1, 1, 3, true, vec![report(1, 1, 2, true)]), 0);
        let late = reports.accept(&beat(S1, 1, 2, true, vec![report(1, 1, 1, false)]), 0);
        assert_eq!((late, leader(&reports, 1)), (Accepted::default(), Some(1)));
    }

    #[test]
    fn a_restarted_store_begins_anew() {
        let mut reports = Reports::default();
        reports.accept(
            &beat(
                S1,
                1,
                8,
                true,
                vec![report(1, 1, 1, true), report(2, 2, 1, false)],
            ),
            0,
        );
        let restarted = reports.accept(&beat(S1, 2, 1, true, vec![report(2, 2, 1, false)]), 0);
        assert_eq!(
            (restarted.want_full, restarted.leaders),
            (false, vec![RangeId(1)])
        );
        assert!(reports.lacks(S1, ReplicaId(1)));
        assert_eq!(leader(&reports, 1), None);
    }

    #[test]
    fn of_two_that_claim_to_lead_the_higher_term_is_right() {
        let mut reports = Reports::default();
        reports.accept(&beat(S1, 1, 1, true, vec![report(1, 1, 3, true)]), 0);
        let newer = reports.accept(&beat(S2, 1, 1, true, vec![report(2, 1, 4, true)]), 0);
        assert_eq!(newer.leaders, [RangeId(1)]);
        assert_eq!(leader(&reports, 1), Some(2));
        // The old leader does not know yet, then learns.
        assert_eq!(
            reports
                .accept(&beat(S1, 1, 2, true, vec![report(1, 1, 3, true)]), 0)
                .leaders,
            []
        );
        assert_eq!(
            reports
                .accept(&beat(S1, 1, 3, false, vec![report(1, 1, 4, false)]), 0)
                .leaders,
            []
        );
        assert_eq!(leader(&reports, 1), Some(2));
        assert_eq!(
            reports
                .accept(&beat(S2, 1, 2, false, vec![report(2, 1, 4, false)]), 0)
                .leaders,
            [RangeId(1)]
        );
        assert_eq!(leader(&reports, 1), None);
    }

    #[test]
    fn a_leader_whose_replica_is_gone_leads_no_more() {
        let mut reports = Reports::default();
        reports.accept(&beat(S1, 1, 1, true, vec![report(1, 1, 3, true)]), 0);
        let gone = Heartbeat {
            gone: vec![ReplicaId(1)],
            ..beat(S1, 1, 2, false, vec![])
        };
        assert_eq!(reports.accept(&gone, 0).leaders, [RangeId(1)]);
        assert_eq!(leader(&reports, 1), None);
        assert!(reports.lacks(S1, ReplicaId(1)));
    }

    #[test]
    fn of_several_checks_of_a_range_the_latest_counts_and_silence_takes_word_back() {
        use holdfast_common::proto::consistency_check::{Findings, Report, Verdict};
        let found = |range: u64, index: u64| Report {
            range: RangeId(range),
            check: index,
            index,
            replicas: Vec::new(),
            verdict: Verdict::Differ { suspects: Vec::new() },
        };
        let say = |store, differ| Findings { store, differ };
        let mut reports = Reports::default();
        assert!(reports.find(say(S1, vec![found(7, 40)])));
        assert!(!reports.find(say(S1, vec![found(7, 40)])), "no news");
        assert!(reports.find(say(S2, vec![found(7, 50), found(8, 3)])));
        let known = |reports: &Reports, all: bool| -> Vec<(u64, u64)> {
            let differ = reports.differ(|store| all || store == S1);
            differ
                .values()
                .map(|report| (report.range.0, report.index))
                .collect()
        };
        assert_eq!(known(&reports, true), [(7, 50), (8, 3)]);
        assert_eq!(known(&reports, false), [(7, 40)], "a store that left has no say");
        assert!(reports.find(say(S2, Vec::new())));
        assert!(!reports.find(say(S2, Vec::new())));
        assert_eq!(known(&reports, true), [(7, 40)]);
    }

    #[test]
    fn whom_a_leader_does_not_hear_is_known_and_since_when() {
        let mut reports = Reports::default();
        let led = |replica, term, live| {
            let mut report = report(replica, 1, term, true);
            let silent = PeerProgress {
                replica: ReplicaId(3),
                lag_entries: None,
                live,
            };
            report.leading.as_mut().unwrap().peers.push(silent);
            vec![report]
        };
        let since = |reports: &Reports| reports.unheard(RangeId(1), ReplicaId(3));
        reports.accept(&beat(S1, 1, 1, true, led(1, 5, true)), 10);
        assert_eq!(since(&reports), None);
        reports.accept(&beat(S1, 1, 2, true, led(1, 5, false)), 20);
        reports.accept(&beat(S1, 1, 3, true, led(1, 5, false)), 30);
        assert_eq!(since(&reports), Some(20));
        // One that was deposed and does not know it hears others than the one that leads.
        reports.accept(&beat(S2, 1, 1, true, led(2, 4, true)), 40);
        assert_eq!(since(&reports), Some(20));
        reports.accept(&beat(S2, 1, 2, true, led(2, 6, false)), 50);
        assert_eq!(
            since(&reports),
            Some(20),
            "the next leader does not hear it either"
        );
        reports.accept(&beat(S2, 1, 3, true, led(2, 6, true)), 60);
        assert_eq!(since(&reports), None);
    }

    #[test]
    fn of_stores_that_have_left_nothing_is_kept() {
        let mut reports = Reports::default();
        reports.accept(&beat(S1, 1, 1, true, vec![report(1, 1, 1, true)]), 0);
        reports.accept(&beat(S2, 1, 1, true, vec![report(2, 2, 1, true)]), 0);
        reports.forget_stores(|store| store == S2);
        let known: Vec<StoreId> = reports.stores().map(|(store, _)| store).collect();
        assert_eq!((known, leader(&reports, 1)), (vec![S2], None));
        assert_eq!(leader(&reports, 2), Some(2));
    }
}
