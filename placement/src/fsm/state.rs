//! Replicated state of the placement driver. Performs no I/O.
//!
//! It changes only through [`ClusterState::apply`], in [`crate::fsm::command`]. Fast-changing data
//! (range leaders, range sizes, store liveness) is not replicated: the leader collects it from
//! heartbeats in [`StoreReports`](crate::cluster::reports::StoreReports).

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{ClusterId, MemberId, ReplicaId, StoreId};
use holdfast_common::types::version::VersionState;
use serde::{Deserialize, Serialize};

use super::access::AccessControl;
use super::manual::ManualChanges;
use super::range_map::RangeMap;
use super::rules::{Rule, Rules, parse_label};
use super::settings::ReplicatedSettings;
use crate::operator::Operators;

/// The cluster metadata that all placement members replicate.
///
/// Invariants, which debug builds assert: every ID in use is below its counter; no two
/// live stores, and no two members, share a name or a data directory; each range has at most one
/// running operator; and the invariants of the range map.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterState {
    /// The cluster ID, or `None` before bootstrap.
    pub cluster: Option<ClusterId>,
    /// The cluster version. It has no meaning before bootstrap.
    pub version: VersionState,
    /// The placement members, by ID.
    pub members: BTreeMap<MemberId, MemberRecord>,
    /// IDs of removed members. They are never reused.
    pub removed_members: BTreeSet<MemberId>,
    /// All stores, including removed ones.
    pub stores: BTreeMap<StoreId, StoreRecord>,
    /// The registered routers: the latest process at each HTTP address.
    pub routers: BTreeMap<String, RouterRecord>,
    /// The range map.
    pub map: RangeMap,
    /// Running and recently finished operators.
    pub operators: Operators,
    /// Live settings.
    pub settings: ReplicatedSettings,
    /// Placement rules.
    pub rules: Rules,
    /// Incremented on every change to the settings, the placement rules or the restore record.
    pub settings_version: u64,
    /// The next IDs to allocate.
    pub next_ids: IdCounters,
    /// Users, roles, credentials and the authentication switch.
    pub access: AccessControl,
    /// True if the state was ever restored after a disk rollback.
    pub was_rolled_back: bool,
    /// The backup that was reported last.
    pub backup: Option<BackupStatus>,
    /// The restore from a backup that has started and not finished.
    pub unfinished_restore: Option<RestoreRecord>,
    /// The number of restores that have ended.
    pub finished_restores: u64,
    /// The time at which the first store registered, in milliseconds since the Unix epoch. Restores
    /// derive their revisions from it.
    pub created_ms: Option<u64>,
    /// The result of the last `holdfast server recover`.
    pub recovery: RecoveryRecord,
    /// The hash of the token that opens the admin API after an adoption, which rebuilds a lost
    /// placement driver from the stores but cannot restore the users (see `fsm::adoption`).
    pub adoption_token: Option<[u8; 32]>,
    /// The splits and moves that the schedulers must not undo. A snapshot has them in a section of
    /// their own.
    #[serde(skip)]
    pub manual: ManualChanges,
}

/// The result of `holdfast server recover`. The default means that it has never run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The members that were given up, with the cluster's ID at that time.
    pub replaces: Vec<(ClusterId, MemberId)>,
    /// If exactly one store survived, its ID, and all other old stores were given up. Release 0.4
    /// knows only this case. Otherwise `StoreId::NONE`, and the stores that were given up have the
    /// directory ID 0.
    pub survivor: StoreId,
    /// The stores below this ID existed before the recovery.
    pub first_new_store: StoreId,
}

/// The state that a restore loads into the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// Identifies the cluster that was backed up, and the users and roles that are restored.
    pub source: String,
    /// The revision of that cluster.
    pub revision: u64,
}

/// A completed backup. Used only for monitoring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The last saved revision.
    pub revision: u64,
    /// A time at which that revision was current, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// True if a continuous backup sent the report, so that further reports are expected.
    pub is_continuous: bool,
}

/// The next IDs to allocate. The counters only increase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdCounters {
    /// Next store ID.
    pub store: u64,
    /// Next range or replica ID. Both share one sequence.
    pub range_or_replica: u64,
    /// Next operator ID.
    pub operator: u64,
}

/// Replicated record of a router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterRecord {
    /// Its name. Separate routers may share one.
    pub name: String,
    /// Random ID of its process.
    pub incarnation: u64,
}

/// Replicated record of a placement member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The member name.
    pub name: String,
    /// Random ID of its data directory. A different directory means a different member.
    pub directory_id: u64,
    /// Advertised RPC address.
    pub rpc_address: String,
    /// Advertised admin API address.
    pub http_address: String,
    /// True once the member has announced itself with its ID. Only then is its replica running and
    /// able to receive log entries.
    pub is_running: bool,
    /// True if the member is part of a server, whose store and router have the same name.
    pub is_server: bool,
    /// True once its server's store is decommissioned. It is removed as soon as it has no vote.
    pub is_leaving: bool,
}

impl MemberRecord {
    /// Creates the record of a member that was added but has never started. The first process to
    /// join under this name takes it.
    pub fn reserved(name: &str, rpc_address: &str) -> Self {
        Self {
            name: name.to_owned(),
            rpc_address: rpc_address.to_owned(),
            ..Self::default()
        }
    }

    /// Returns true if the member has never started.
    pub fn is_reserved(&self) -> bool {
        self.directory_id == 0
    }
}

/// Replicated record of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRecord {
    /// The store ID.
    pub id: StoreId,
    /// The store name.
    pub name: String,
    /// Random ID of its data directory, or 0 if a recovery has given the store up.
    pub directory_id: u64,
    /// Advertised RPC address.
    pub rpc_address: String,
    /// HTTP address of its health, metrics and debug endpoints.
    pub http_address: String,
    /// Labels such as `zone=a`.
    pub labels: BTreeMap<String, String>,
    /// The target state.
    pub intent: StoreIntent,
}

/// Target state of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreIntent {
    /// Holds replicas and leaders.
    Active,
    /// Its leaders are transferred away.
    Draining,
    /// Its leaders and replicas are moved away.
    Decommissioning,
    /// No longer part of the cluster. Its name can be reused.
    Removed,
    /// Permanently failed because its data is corrupt or gone. Its replicas are replaced, and its
    /// name can be reused.
    Lost,
}

impl StoreRecord {
    /// Returns the store's failure domain, if it has a `zone` label.
    pub fn zone(&self) -> Option<&String> {
        self.labels.get("zone")
    }

    /// Returns true if the store has a label such as `zone=a`.
    pub fn has_label(&self, label: &str) -> bool {
        parse_label(label)
            .is_some_and(|(name, value)| self.labels.get(name).is_some_and(|own| own == value))
    }

    /// Returns the index of the first of `preferred` that the store has, or `preferred.len()` if it
    /// has none.
    pub fn preference_rank(&self, preferred: &[String]) -> usize {
        let position = preferred.iter().position(|label| self.has_label(label));
        position.unwrap_or(preferred.len())
    }

    /// Returns true if the store is in the cluster and is not leaving it.
    pub fn is_staying(&self) -> bool {
        matches!(self.intent, StoreIntent::Active | StoreIntent::Draining)
    }

    /// Returns true if the store is draining or decommissioning.
    pub fn is_evacuating(&self) -> bool {
        [StoreIntent::Draining, StoreIntent::Decommissioning].contains(&self.intent)
    }

    /// Returns true if the store is removed as soon as it has no replicas.
    pub fn is_leaving(&self) -> bool {
        matches!(
            self.intent,
            StoreIntent::Decommissioning | StoreIntent::Lost
        )
    }

    /// Returns true unless the store is removed or lost. Does not depend on heartbeats.
    pub fn is_alive(&self) -> bool {
        !matches!(self.intent, StoreIntent::Removed | StoreIntent::Lost)
    }
}

impl Default for IdCounters {
    fn default() -> Self {
        Self {
            store: 1,
            range_or_replica: 1,
            operator: 1,
        }
    }
}

/// A violated invariant of the state. Always indicates a bug.
#[cfg(any(test, debug_assertions))]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateInvariantError {
    /// An ID is in use but not below its counter, so it would be allocated again.
    #[error("{0} is in use but was never allocated")]
    UnallocatedId(String),
    /// A value that must be unique is used twice.
    #[error("{0} is used twice")]
    Duplicate(String),
    /// An invariant of the range map is violated.
    #[error(transparent)]
    Map(#[from] super::range_map::MapInvariantError),
}

impl ClusterState {
    /// Returns the stores that have not been removed.
    pub fn present_stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores
            .values()
            .filter(|store| store.intent != StoreIntent::Removed)
    }

    /// Returns the stores that are neither removed nor lost.
    pub fn live_stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores.values().filter(|store| store.is_alive())
    }

    /// Returns true if a store is neither removed nor lost. A store that has left never rejoins.
    pub(crate) fn is_live_store(&self, id: StoreId) -> bool {
        self.stores.get(&id).is_some_and(StoreRecord::is_alive)
    }

    /// Returns the store with this name that is neither removed nor lost.
    pub fn store_named(&self, name: &str) -> Option<&StoreRecord> {
        self.live_stores().find(|store| store.name == name)
    }

    /// Returns the name of a store for messages, or its ID if it has never registered.
    pub fn store_name(&self, id: StoreId) -> String {
        let record = self.stores.get(&id);
        record.map_or_else(|| id.to_string(), |store| store.name.clone())
    }

    /// Returns true if `name` is the name of a server.
    pub fn is_server(&self, name: &str) -> bool {
        let mut members = self.members.values();
        members.any(|member| member.is_server && member.name == name)
    }

    /// Returns the configured number of voters per range. Range health is reported against this
    /// number, so that a shortage of stores stays visible.
    pub fn replication_factor(&self) -> usize {
        usize::from(self.settings.replication_factor)
    }

    /// Returns the configured number of voters of a user range under `rule`.
    pub fn required_voters(&self, rule: Option<&Rule>) -> usize {
        let replicas = rule.and_then(|rule| rule.replicas);
        replicas.map_or(self.replication_factor(), usize::from)
    }

    /// Returns the number of voters that schedulers aim for under `rule`: the configured number,
    /// capped at the number of allowed stores.
    pub fn target_voters(&self, rule: Option<&Rule>) -> usize {
        // A lost store counts until its replicas are replaced, so that a shortage of stores stays
        // visible.
        let stores = self.present_stores();
        let stores = stores.filter(|store| store.intent != StoreIntent::Decommissioning);
        let allowed = stores.filter(|store| rule.is_none_or(|rule| rule.allows(store)));
        allowed.take(self.required_voters(rule)).count()
    }

    /// Returns true if no current or future operator can add this replica to its range. Replica IDs
    /// are allocated when an operator starts, so an allocated ID that is in no running operator
    /// never appears in one again.
    pub fn is_unplanned_replica(&self, replica: ReplicaId) -> bool {
        replica.0 < self.next_ids.range_or_replica
            && !self
                .operators
                .running()
                .any(|operator| operator.involves_replica(replica))
    }

    /// Checks the invariants.
    ///
    /// # Errors
    /// Returns the first violation.
    #[cfg(any(test, debug_assertions))]
    pub fn validate(&self) -> Result<(), StateInvariantError> {
        self.map.validate()?;
        self.validate_counters()?;
        let mut seen = BTreeSet::new();
        let mut check = |description: String| {
            if seen.insert(description.clone()) {
                Ok(())
            } else {
                Err(StateInvariantError::Duplicate(description))
            }
        };
        for store in self.live_stores() {
            check(format!("store name {}", store.name))?;
            check(format!("store directory {}", store.directory_id))?;
        }
        for member in self.members.values() {
            check(format!("member name {}", member.name))?;
        }
        for member in self.members.values().filter(|member| !member.is_reserved()) {
            check(format!("member directory {}", member.directory_id))?;
        }
        for operator in self.operators.running() {
            for range in operator.ranges() {
                check(format!("operator target range {range}"))?;
            }
        }
        Ok(())
    }

    #[cfg(any(test, debug_assertions))]
    fn validate_counters(&self) -> Result<(), StateInvariantError> {
        let check = |kind: &str, id: u64, next: u64| {
            if id >= next {
                return Err(StateInvariantError::UnallocatedId(format!("{kind} {id}")));
            }
            Ok(())
        };

        for id in self.stores.keys() {
            check("store", id.0, self.next_ids.store)?;
        }
        for range in self.map.iter_with_system() {
            check("range", range.id.0, self.next_ids.range_or_replica)?;
            for replica in &range.replicas {
                check("replica", replica.id.0, self.next_ids.range_or_replica)?;
            }
        }
        for operator in self.operators.running() {
            check("operator", operator.id.0, self.next_ids.operator)?;
        }
        Ok(())
    }
}
