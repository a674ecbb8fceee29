//! Mock stores, which execute steps instantly, and the actual state of their ranges.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_common::proto::placement::{
    Capacity, LeaderStats, PeerProgress, ReplicaReport, Step, StepError, StoreHeartbeat,
    VoterChange,
};
use holdfast_common::proto::recovery::RecoverRequest;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};

use super::traffic::MockTraffic;
use crate::operator::step::voter_ids;

/// Size of every store's disk, in bytes.
const DISK_BYTES: u64 = 1000 << 30;

/// All stores of a mock cluster.
#[derive(Default)]
pub(crate) struct MockStores {
    /// The store that reports a slow disk.
    pub(crate) slow: Option<StoreId>,
    /// The actual state of each range.
    pub(crate) ranges: BTreeMap<RangeId, MockRange>,
    /// The replicas of each running store. A store without an entry sends no heartbeats.
    pub(crate) running: BTreeMap<StoreId, BTreeMap<ReplicaId, RangeId>>,
    /// The replicas of each stopped store.
    pub(crate) stopped: BTreeMap<StoreId, BTreeMap<ReplicaId, RangeId>>,
    /// The destroyed replicas.
    pub(crate) tombstones: BTreeSet<ReplicaId>,
    /// Outdated reports that a store sends for its lagging replicas.
    pub(crate) stale_reports: BTreeMap<StoreId, Vec<ReplicaReport>>,
    /// If true, membership changes stall in the joint configuration, as if the leader had crashed.
    pub(crate) stall_in_joint: bool,
    /// Errors returned for splits, in order, instead of executing them. The last error repeats.
    pub(crate) split_errors: VecDeque<StepError>,
    /// Size of a record. At 0, ranges report no keys.
    pub(crate) record_bytes: u64,
    /// The keys of the records, if a test tracks them. All records have the same size, so a split
    /// without a key is at the median of those in its range.
    pub(crate) records: BTreeSet<Key>,
    /// The simulated load.
    pub(crate) traffic: MockTraffic,
    /// Bytes that each store could fill if it were empty. Defaults to the whole disk.
    pub(crate) usable_bytes: BTreeMap<StoreId, u64>,
    /// Followers that receive no entries, with the bytes that each had at that point.
    pub(crate) stalled: BTreeMap<ReplicaId, u64>,
    /// Size of the MVCC history that every range reports, in bytes.
    pub(crate) history_bytes: u64,
}

/// The actual state of a range.
#[derive(Clone, Debug)]
pub(crate) struct MockRange {
    pub(crate) descriptor: Descriptor,
    pub(crate) leader: Option<ReplicaId>,
    pub(crate) term: u64,
    pub(crate) size_bytes: u64,
    /// Lag of every follower, in log entries.
    pub(crate) lag: u64,
}

impl MockStores {
    /// Returns a full heartbeat of a store.
    pub(crate) fn heartbeat(
        &self,
        store: StoreId,
        incarnation: u64,
        sequence: u64,
    ) -> StoreHeartbeat {
        let replicas_on_store = self.running[&store].iter();
        let stale_reports = self.stale_reports.get(&store).cloned().unwrap_or_default();
        let replicas_on_store = replicas_on_store
            .filter(|(replica, _)| stale_reports.iter().all(|stale| stale.replica != **replica));
        let mut replicas: Vec<_> = replicas_on_store
            .map(|(replica, range)| self.report(*replica, *range))
            .collect();
        replicas.extend(stale_reports);
        StoreHeartbeat {
            versions: Default::default(),
            is_slow: self.slow == Some(store),
            store,
            incarnation,
            sequence,
            full: true,
            capacity: self.capacity(store),
            replicas,
            removed_replicas: Vec::new(),
            utilization: self.traffic.utilization(store, &self.ranges),
            seen: Default::default(),
        }
    }

    fn capacity(&self, store: StoreId) -> Capacity {
        let bytes = self.running[&store].iter().filter_map(|(replica, range)| {
            let current = self.ranges.get(range)?.size_bytes;
            Some(self.stalled.get(replica).copied().unwrap_or(current))
        });
        let used = bytes.sum();
        let usable_bytes = self.usable_bytes.get(&store).copied().unwrap_or(DISK_BYTES);
        Capacity {
            total: DISK_BYTES,
            used,
            available: usable_bytes.saturating_sub(used),
        }
    }

    pub(crate) fn report(&self, replica: ReplicaId, range: RangeId) -> ReplicaReport {
        let Some(mock_range) = self.ranges.get(&range) else {
            return uninitialized_report(replica, range);
        };
        let mut descriptor = mock_range.descriptor.clone();
        if descriptor.replica(replica).is_none() {
            descriptor.replicas.clear();
            descriptor.epoch = Epoch::default();
        }
        let stats = (mock_range.leader == Some(replica)).then(|| LeaderStats {
            size_bytes: mock_range.size_bytes,
            history_bytes: self.history_bytes,
            keys: mock_range
                .size_bytes
                .checked_div(self.record_bytes)
                .unwrap_or(0),
            reads_per_second: if mock_range.descriptor.span.is_system() {
                self.traffic.sequencer_calls
            } else {
                self.traffic.reads_of(mock_range)
            },
            writes_per_second: self.traffic.reads_of(mock_range) * self.traffic.writes_per_read,
            peers: self.peers(mock_range, replica),
            read_bytes_per_second: 0.0,
            written_bytes_per_second: 0.0,
            apply_percent: (self.traffic.reads_of(mock_range) * self.traffic.apply_cost) as u8,
            is_measured: self.traffic.is_measured(range),
            hot: self.traffic.hot_spot(mock_range),
        });
        ReplicaReport {
            replica,
            descriptor,
            term: mock_range.term,
            leader_stats: stats,
            served: None,
        }
    }

    fn peers(&self, mock_range: &MockRange, leader: ReplicaId) -> Vec<PeerProgress> {
        let others = mock_range
            .descriptor
            .replicas
            .iter()
            .filter(|replica| replica.id != leader);
        let progress = |peer: &Replica| {
            let live = self.is_live(peer);
            let stalled_lag = self.stalled.get(&peer.id).map(|_| 100_000);
            PeerProgress {
                replica: peer.id,
                lag_entries: live.then_some(stalled_lag.unwrap_or(mock_range.lag)),
                match_index: 0,
                live,
            }
        };
        others.map(progress).collect()
    }

    /// Returns true if a replica exists on a running store.
    pub(crate) fn is_live(&self, replica: &Replica) -> bool {
        self.running
            .get(&replica.store)
            .is_some_and(|replicas_on_store| replicas_on_store.contains_key(&replica.id))
    }

    /// Stops a store.
    pub(crate) fn stop(&mut self, store: StoreId) {
        if let Some(replicas_on_store) = self.running.remove(&store) {
            self.stopped.insert(store, replicas_on_store);
        }
        self.elect_leaders();
    }

    /// Restarts a stopped store.
    pub(crate) fn restart(&mut self, store: StoreId) {
        if let Some(replicas_on_store) = self.stopped.remove(&store) {
            self.running.insert(store, replicas_on_store);
        }
        self.elect_leaders();
    }

    /// Elects a new leader for every range that has lost its leader but has a quorum.
    pub(crate) fn elect_leaders(&mut self) {
        for range in self.ranges.keys().copied().collect::<Vec<_>>() {
            let descriptor = &self.ranges[&range].descriptor;
            let live: Vec<ReplicaId> = descriptor
                .voters()
                .filter(|voter| self.is_live(voter))
                .map(|voter| voter.id)
                .collect();
            let has_quorum = 2 * live.len() > descriptor.voters().count();
            let mock_range = self.range_mut(range);
            let next_leader = if has_quorum {
                mock_range
                    .leader
                    .filter(|id| live.contains(id))
                    .or(live.first().copied())
            } else {
                None
            };
            if mock_range.leader != next_leader {
                (mock_range.leader, mock_range.term) = (next_leader, mock_range.term + 1);
            }
        }
    }

    /// Executes a step on a store, unless the store is stopped or the step no longer applies to it.
    pub(crate) fn execute(&mut self, store: StoreId, step: Step) {
        if !self.running.contains_key(&store) {
            return;
        }
        match step {
            Step::CreateFirst { range, replica } => {
                self.create_initial(store, range, replica, Span::everything())
            }
            Step::CreateSystem { range, replica } => {
                self.create_initial(store, range, replica, Span::system())
            }
            Step::CreateReplica { range, replica } => self.create(store, range, replica),
            Step::Recover { range, request } => self.recover(store, range, &request),
            Step::DestroyReplica { replica, .. } | Step::Fence { replica, .. } => {
                self.tombstones.insert(replica);
                self.running.entry(store).or_default().remove(&replica);
            }
            Step::AddLearner { range, replica } if self.is_leader(store, range) => self
                .change_members(range, |members| {
                    if members.iter().all(|member| member.id != replica.id) {
                        members.push(replica);
                    }
                }),
            Step::ChangeVoters { range, change } if self.is_leader(store, range) => {
                self.change_voters(range, &change)
            }
            Step::TransferLeader { range, to } if self.is_leader(store, range) => {
                let mock_range = &self.ranges[&range];
                if mock_range
                    .descriptor
                    .replica(to)
                    .is_some_and(|to| to.role == Role::Voter && self.is_live(to))
                {
                    let mock_range = self.range_mut(range);
                    (mock_range.leader, mock_range.term) = (Some(to), mock_range.term + 1);
                }
            }
            Step::Split {
                range,
                bounds,
                at,
                right,
                replicas,
            } if self.is_leader(store, range) && self.split_errors.is_empty() => {
                self.split(range, bounds, at, right, &replicas);
            }
            Step::Merge { range, bounds } if self.is_leader(store, range) => {
                self.merge(range, bounds)
            }
            _ => {}
        }
    }

    /// Returns a store's response to a step.
    pub(crate) fn respond(&mut self, step: &Step) -> Result<(), StepError> {
        let errors = &mut self.split_errors;
        let error = match step {
            Step::Split { .. } if errors.len() > 1 => errors.pop_front(),
            Step::Split { .. } => errors.front().cloned(),
            _ => None,
        };
        error.map_or(Ok(()), Err)
    }

    /// Executes an unsafe recovery: replaces the surviving replica `request.from`, if there is one,
    /// with `request.to`, which becomes the range's only replica.
    fn recover(&mut self, store: StoreId, range: RangeId, request: &RecoverRequest) {
        let replicas_on_store = self.running.entry(store).or_default();
        let is_done =
            replicas_on_store.contains_key(&request.to) || self.tombstones.contains(&request.to);
        if is_done || (replicas_on_store.remove(&request.from).is_none() && request.from.is_some())
        {
            return;
        }
        replicas_on_store.insert(request.to, range);
        self.tombstones.insert(request.from);
        let before = self.ranges.get(&range);
        let (size_bytes, lag) = before.map_or((0, 0), |before| (before.size_bytes, before.lag));
        let replicas = vec![Replica {
            id: request.to,
            store,
            role: Role::Voter,
        }];
        let descriptor = Descriptor {
            id: range,
            span: request.span.clone(),
            epoch: request.epoch,
            replicas,
        };
        let mock_range = MockRange {
            descriptor,
            leader: Some(request.to),
            term: 1,
            size_bytes,
            lag,
        };
        self.ranges.insert(range, mock_range);
    }

    fn is_leader(&self, store: StoreId, range: RangeId) -> bool {
        let Some(mock_range) = self.ranges.get(&range) else {
            return false;
        };
        let leader = mock_range
            .leader
            .and_then(|leader| mock_range.descriptor.replica(leader));
        leader.is_some_and(|leader| leader.store == store)
    }

    fn create_initial(&mut self, store: StoreId, range: RangeId, id: ReplicaId, span: Span) {
        if self.ranges.contains_key(&range) {
            return;
        }
        self.create(store, range, id);
        let replicas = vec![Replica {
            id,
            store,
            role: Role::Voter,
        }];
        let descriptor = Descriptor {
            id: range,
            span,
            epoch: Epoch {
                bounds: 1,
                membership: 1,
            },
            replicas,
        };
        self.ranges.insert(
            range,
            MockRange {
                descriptor,
                leader: Some(id),
                term: 1,
                size_bytes: 0,
                lag: 0,
            },
        );
    }

    /// Creates a replica, unless it is tombstoned or the store already has a replica of the range.
    fn create(&mut self, store: StoreId, range: RangeId, replica: ReplicaId) {
        let is_tombstoned = self.tombstones.contains(&replica);
        let replicas_on_store = self.running.entry(store).or_default();
        if !is_tombstoned && replicas_on_store.values().all(|other| *other != range) {
            replicas_on_store.insert(replica, range);
        }
    }

    /// Leaves a joint configuration, if the range is in one. Then applies `change`, unless it was
    /// planned for other voters, promotes a non-member, or removes the leader or all voters.
    fn change_voters(&mut self, range: RangeId, change: &VoterChange) {
        let promote = &change.promote;
        let remove = &change.remove;
        if self.ranges[&range].descriptor.is_joint() {
            self.change_members(range, |members| {
                members.retain(|member| member.role != Role::Outgoing)
            });
        }
        let mock_range = &self.ranges[&range];
        if voter_ids(&mock_range.descriptor) != change.from {
            return;
        }
        let are_members = promote
            .iter()
            .all(|id| mock_range.descriptor.replica(*id).is_some());
        let keeps_a_voter = mock_range
            .descriptor
            .voters()
            .any(|voter| !remove.contains(&voter.id));
        if !are_members
            || !keeps_a_voter
            || mock_range
                .leader
                .is_some_and(|leader| remove.contains(&leader))
        {
            return;
        }
        let stall_in_joint = self.stall_in_joint;
        self.change_members(range, |members| {
            members.retain(|member| {
                !remove.contains(&member.id) || (stall_in_joint && member.role == Role::Voter)
            });
            for member in members {
                if promote.contains(&member.id) {
                    member.role = Role::Voter;
                } else if remove.contains(&member.id) {
                    member.role = Role::Outgoing;
                }
            }
        });
    }

    pub(crate) fn range_mut(&mut self, range: RangeId) -> &mut MockRange {
        self.ranges.get_mut(&range).unwrap()
    }

    pub(crate) fn change_members(
        &mut self,
        range: RangeId,
        change: impl FnOnce(&mut Vec<Replica>),
    ) {
        let descriptor = &mut self.range_mut(range).descriptor;
        let before = descriptor.replicas.clone();
        change(&mut descriptor.replicas);
        if descriptor.replicas != before {
            descriptor.epoch.membership += 1;
        }
    }

    /// Merges the range into its left neighbor, if both are on the same stores and all its
    /// replicas are live.
    fn merge(&mut self, source: RangeId, bounds: u64) {
        let right = self.ranges[&source].descriptor.clone();
        let mut others = self.ranges.values();
        let left = others.find_map(|mock_range| {
            mock_range
                .descriptor
                .span
                .join(&right.span)
                .map(|span| (mock_range, span))
        });
        let Some((left, span)) = left else { return };
        let stores = |range: &Descriptor| -> BTreeSet<StoreId> {
            range.replicas.iter().map(|replica| replica.store).collect()
        };
        let target = left.descriptor.id;
        let is_colocated = stores(&left.descriptor) == stores(&right);
        let all_live = right.replicas.iter().all(|replica| self.is_live(replica));
        let is_stable = !left.descriptor.is_joint() && !right.is_joint() && left.leader.is_some();
        if right.epoch.bounds != bounds || !is_colocated || !all_live || !is_stable {
            return;
        }
        let size = self.ranges[&source].size_bytes;
        self.ranges.remove(&source);
        for replicas_on_store in self.running.values_mut().chain(self.stopped.values_mut()) {
            replicas_on_store.retain(|_, range| *range != source);
        }
        let left = self.range_mut(target);
        left.size_bytes += size;
        left.descriptor.span = span;
        left.descriptor.epoch.bounds = left.descriptor.epoch.bounds.max(bounds + 1) + 1;
    }

    /// Splits a range. A stopped store gets no replica of the right half, as if it later learned of
    /// the split from a snapshot.
    fn split(
        &mut self,
        range: RangeId,
        bounds: u64,
        at: Option<Key>,
        right: RangeId,
        ids: &[(StoreId, ReplicaId)],
    ) {
        let span = &self.ranges[&range].descriptor.span;
        let records = Vec::from_iter(
            self.records
                .iter()
                .filter(|key| span.contains(key.as_bytes())),
        );
        let at = at.or_else(|| records.get(records.len() / 2).copied().cloned());
        let at = at.unwrap_or_else(|| Key::new("m").unwrap());
        let left = self.range_mut(range);
        let members: BTreeSet<StoreId> = left
            .descriptor
            .replicas
            .iter()
            .map(|replica| replica.store)
            .collect();
        let Some((left_span, right_span)) = left.descriptor.span.split_at(&at) else {
            return;
        };
        let requested: BTreeSet<StoreId> = ids.iter().map(|(store, _)| *store).collect();
        if left.descriptor.epoch.bounds != bounds
            || left.descriptor.is_joint()
            || requested != members
        {
            return;
        }
        left.descriptor.span = left_span;
        left.descriptor.epoch.bounds += 1;
        let leader = left
            .leader
            .and_then(|leader| left.descriptor.replica(leader))
            .map(|leader| leader.store);
        // As on a real store, the new range's membership version starts at 5 (`INITIAL_LOG_INDEX`).
        let mut right_range = left.clone();
        (
            right_range.descriptor.id,
            right_range.descriptor.span,
            right_range.descriptor.epoch.membership,
        ) = (right, right_span, 5);
        for replica in &mut right_range.descriptor.replicas {
            replica.id = ids
                .iter()
                .find(|(store, _)| *store == replica.store)
                .unwrap()
                .1;
            if let Some(replicas_on_store) = self.running.get_mut(&replica.store) {
                replicas_on_store.insert(replica.id, right);
            }
        }
        right_range.leader = leader
            .and_then(|store| right_range.descriptor.replica_on(store))
            .map(|replica| replica.id);
        self.ranges.insert(right, right_range);
    }
}

/// Returns the report of a replica that was created after its range was merged away.
fn uninitialized_report(replica: ReplicaId, range: RangeId) -> ReplicaReport {
    let descriptor = Descriptor {
        id: range,
        span: Span::everything(),
        epoch: Epoch::default(),
        replicas: Vec::new(),
    };
    ReplicaReport {
        replica,
        descriptor,
        term: 0,
        leader_stats: None,
        served: None,
    }
}
