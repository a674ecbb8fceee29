//! Raft commands of the placement driver, and how each changes the replicated state. Performs no
//! I/O.
//!
//! Every member applies the same commands in the same order, so the result must depend only on the
//! command and the state. Apply reads no clock: a command that needs the time carries it. Any
//! command may be proposed twice (after a lost response or a leader change); the duplicate either
//! has no effect or is rejected.
//!
//! Members may run different releases, so a change to these rules or their limits must depend on
//! the state's version. Policy therefore belongs on the leader: it plans operators and validates
//! settings and placement rules. Apply reads no setting.
//!
//! Some commands recover from a loss of this state. An *adoption* (`adoption.rs`) starts a new
//! placement driver for the stores of an existing cluster. A *rollback* (`rollback.rs`) is a
//! restart from an older copy of the disk. `member_slot.rs` explains the *slot* and the
//! *generation* in a member ID.

use std::collections::BTreeSet;

use holdfast_common::proto::access::{AccessChange, AccessError, Generation};
use holdfast_common::proto::placement::{
    Error, JoinRequest, JoinResponse, MemberKind, RegisterRequest, RegisterResponse,
};
use holdfast_common::proto::rollback::IdWatermarks;
use holdfast_common::types::ids::{ClusterId, MemberId, OperatorId, RangeId, StoreId};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::version::{ClusterVersion, VersionState};
use serde::{Deserialize, Serialize};

use super::member_slot::MemberSlot;
use super::operator_start::Plan;
use super::rules::{Rule, RuleError, Rules};
use super::settings::SettingValues;
use super::state::{
    BackupStatus, ClusterState, IdCounters, MemberRecord, RestoreRecord, RouterRecord, StoreIntent,
    StoreRecord,
};
use crate::operator::OperatorStatus;

/// Maximum number of registered routers.
pub(crate) const MAX_ROUTERS: usize = 4_096;

/// Maximum length of a name, address or label, in bytes.
const MAX_TEXT_BYTES: usize = 255;

/// A command in the placement driver's Raft log. Commands are the only way to change the state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster. Sets the cluster ID and the first member. A member ID with
    /// a nonzero generation adopts an existing cluster that has lost its placement driver.
    Bootstrap {
        /// The new cluster's ID.
        cluster: ClusterId,
        /// ID of the bootstrapping member.
        member_id: MemberId,
        /// The bootstrapping member.
        member: MemberRecord,
        /// The first settings.
        settings: SettingValues,
        /// The first cluster version.
        version: ClusterVersion,
    },
    /// Admits a placement member, or updates its addresses.
    AdmitMember(JoinRequest),
    /// Removes a placement member.
    RemoveMember {
        /// Name of the member.
        name: String,
    },
    /// Registers a store, or updates its addresses and labels.
    RegisterStore {
        /// The store's request.
        store: RegisterRequest,
        /// Wall-clock time in milliseconds.
        now_ms: u64,
    },
    /// Merges range descriptors reported by replicas into the map.
    UpdateRanges(Vec<Descriptor>),
    /// Starts operators, unless their plan is stale.
    StartOperators(Plan),
    /// Marks an operator step as finished.
    AdvanceOperator {
        /// The operator.
        id: OperatorId,
        /// Index of the finished step.
        step: usize,
        /// Wall-clock time in milliseconds.
        now_ms: u64,
    },
    /// Ends an operator.
    EndOperator {
        /// The operator.
        id: OperatorId,
        /// The final status.
        status: OperatorStatus,
        /// Wall-clock time in milliseconds.
        now_ms: u64,
    },
    /// Sets a store's target state. A store can be removed only if it is decommissioning or lost,
    /// and holds no replicas.
    SetStoreIntent {
        /// The store.
        store: StoreId,
        /// The target state.
        intent: StoreIntent,
    },
    /// Replaces the settings if their version still matches (compare-and-set).
    UpdateSettings {
        /// The version that the new settings are based on.
        expected_version: u64,
        /// The new settings, already validated.
        settings: SettingValues,
    },
    /// Changes the access rules. The second field is the wall-clock time in milliseconds and a
    /// random nonce, by which a retry is recognized.
    ChangeAccess(Box<AccessChange>, Generation),
    /// Marks a store as permanently lost because its data is corrupt.
    MarkStoreLost {
        /// The store.
        store: StoreId,
        /// The data directory ID that the store registered with.
        directory_id: u64,
    },
    /// Reserves slots, under these member IDs, for placement members that have yet to join.
    ReserveMembers(Vec<(MemberId, MemberRecord)>),
    /// Registers a router, replacing any earlier process at its address.
    RegisterRouter {
        /// Its HTTP address.
        address: String,
        /// The router.
        router: RouterRecord,
    },
    /// Removes a router, unless another process has replaced it.
    RemoveRouter {
        /// Random ID of its process.
        incarnation: u64,
    },
    /// Recovers from a disk rollback with the state that a store retained. The result is
    /// [`PlacementResult::Applied`], with false if none of that state is newer.
    RestoreState {
        /// The IDs that the store has seen.
        ids: IdWatermarks,
        /// True if the store last saw authentication on.
        auth_required: bool,
        /// Wall-clock time in milliseconds.
        now_ms: u64,
    },
    /// Records the start of a restore from a backup. The result is [`PlacementResult::Applied`],
    /// with false if another restore is unfinished.
    BeginRestore(RestoreRecord),
    /// Records the end of a restore from a backup.
    EndRestore,
    /// Records the hash of the token that an adoption has written to its data directory.
    SetAdoptionToken([u8; 32]),
    /// Adds a placement rule, or replaces the one with its name.
    SetRule(Box<Rule>),
    /// Deletes the placement rule with this name.
    DeleteRule(String),
    /// Records a completed backup.
    ReportBackup(BackupStatus),
    /// Raises the cluster version to at least this state.
    RaiseVersion(VersionState),
    /// Like `SetRule`, with a quota in bytes. Since 0.4.
    SetRuleWithQuota(Box<Rule>, u64),
    /// Marks the quotas of exactly these rules as exceeded. Since 0.4.
    SetExceededQuotas(BTreeSet<String>),
}

impl Command {
    /// Returns the command that sets `rule`, including its quota.
    pub fn set_rule(mut rule: Rule) -> Self {
        match rule.quota.take() {
            Some(quota) => Self::SetRuleWithQuota(Box::new(rule), quota.max_bytes),
            None => Self::SetRule(Box::new(rule)),
        }
    }
}

/// Result of applying a [`Command`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PlacementResult {
    /// The command took effect, now or earlier.
    Done,
    /// Result of `AdmitMember`.
    Joined(Result<JoinResponse, Error>),
    /// Result of `RegisterStore`.
    Registered(Result<RegisterResponse, Error>),
    /// Result of `EndOperator`, `RemoveMember`, `SetStoreIntent` and `MarkStoreLost`: true if the
    /// target exists and the change is allowed. For `ReserveMembers`: true if the slots were free.
    /// For `UpdateSettings`: true if the version matched.
    /// For `StartOperators`: false if the plan was stale.
    /// For `RegisterRouter`: false if there are too many routers.
    Applied(bool),
    /// Result of `ChangeAccess`: the ID of a new user or credential, or else 0.
    Access(Result<u64, AccessError>),
    /// Result of `SetRule`, `SetRuleWithQuota` and `DeleteRule`.
    Rule(Result<(), RuleError>),
}

/// The parts of the state that a command changed, used to notify watchers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateChanges {
    /// New or updated ranges.
    pub ranges: Vec<RangeId>,
    /// Ranges that no longer exist.
    pub removed_ranges: Vec<RangeId>,
    /// New or updated stores.
    pub stores: Vec<StoreId>,
    /// True if operators or settings changed.
    pub scheduling: bool,
    /// True if the access rules or the exceeded quotas may have changed.
    pub access: bool,
}

impl IdCounters {
    /// Returns true if all IDs in `descriptor` have been allocated.
    pub fn are_allocated(&self, descriptor: &Descriptor) -> bool {
        let replicas = descriptor.replicas.iter().map(|replica| replica.id.0);
        let mut ids = replicas.chain([descriptor.id.0]);
        ids.all(|id| (1..self.range_or_replica).contains(&id))
    }
}

impl ClusterState {
    /// Applies a command.
    pub fn apply(&mut self, command: &Command, changes: &mut StateChanges) -> PlacementResult {
        match command {
            Command::Bootstrap {
                cluster,
                member_id,
                member,
                settings,
                version,
            } => {
                if self.cluster.is_none() {
                    self.version = VersionState::at(*version);
                    self.cluster = Some(*cluster);
                    self.members.insert(*member_id, member.clone());
                    self.settings = settings.clone().into();
                    if let generation @ 1.. = MemberSlot::generation(*member_id) {
                        self.adopt(generation);
                    }
                }
                PlacementResult::Done
            }
            Command::RaiseVersion(version) => {
                self.version = self.version.merge(*version);
                PlacementResult::Done
            }
            Command::AdmitMember(join) => PlacementResult::Joined(self.admit_member(join)),
            Command::RemoveMember { name } => PlacementResult::Applied(self.remove_member(name)),
            Command::RegisterStore { store, now_ms } => {
                self.created_ms.get_or_insert(*now_ms);
                PlacementResult::Registered(self.register_store(store, changes))
            }
            Command::RegisterRouter { address, router } => {
                PlacementResult::Applied(self.register_router(address, router))
            }
            Command::RemoveRouter { incarnation } => {
                self.routers
                    .retain(|_, other| other.incarnation != *incarnation);
                PlacementResult::Done
            }
            Command::ReportBackup(status) => {
                self.backup = Some(*status);
                PlacementResult::Done
            }
            Command::UpdateRanges(descriptors) => {
                self.update_ranges(descriptors, changes);
                PlacementResult::Done
            }
            Command::StartOperators(plan) => {
                changes.scheduling = self.start_operators(plan);
                PlacementResult::Applied(changes.scheduling)
            }
            Command::AdvanceOperator { id, step, now_ms } => {
                changes.scheduling = true;
                if self.operators.advance(*id, *step, *now_ms) {
                    self.record_manual_move(*id, *now_ms);
                }
                PlacementResult::Done
            }
            Command::EndOperator { id, status, now_ms } => {
                changes.scheduling = true;
                PlacementResult::Applied(self.operators.end(*id, status.clone(), *now_ms))
            }
            Command::SetStoreIntent { store, intent } => {
                PlacementResult::Applied(self.set_store_intent(*store, *intent, changes))
            }
            Command::UpdateSettings {
                expected_version,
                settings,
            } => {
                changes.scheduling = true;
                PlacementResult::Applied(self.update_settings(*expected_version, settings))
            }
            Command::SetRule(rule) => {
                self.update_rules(changes, |rules| rules.set(rule.with_quota(None)))
            }
            Command::SetRuleWithQuota(rule, max_bytes) => {
                let rule = rule.with_quota(Some(*max_bytes));
                self.update_rules(changes, |rules| rules.set(rule))
            }
            Command::SetExceededQuotas(names) => {
                changes.access = true;
                self.rules.set_exceeded(names);
                PlacementResult::Done
            }
            Command::DeleteRule(name) => self.update_rules(changes, |rules| rules.delete(name)),
            Command::ChangeAccess(change, now) => {
                changes.access = true;
                PlacementResult::Access(self.access.apply(change, *now))
            }
            // Both restore commands raise the settings version, which makes earlier plans stale.
            Command::BeginRestore(restore) => {
                self.settings_version = self.settings_version.saturating_add(1);
                let recorded = self
                    .unfinished_restore
                    .get_or_insert_with(|| restore.clone());
                PlacementResult::Applied(*recorded == *restore)
            }
            Command::SetAdoptionToken(hash) => {
                self.adoption_token = Some(*hash);
                PlacementResult::Done
            }
            Command::EndRestore => {
                self.settings_version = self.settings_version.saturating_add(1);
                self.finished_restores += u64::from(self.unfinished_restore.take().is_some());
                PlacementResult::Done
            }
            Command::MarkStoreLost {
                store,
                directory_id,
            } => PlacementResult::Applied(self.mark_store_lost(*store, *directory_id, changes)),
            Command::RestoreState {
                ids,
                auth_required,
                now_ms,
            } => PlacementResult::Applied(self.restore(*ids, *auth_required, *now_ms, changes)),
            Command::ReserveMembers(members) => {
                PlacementResult::Applied(self.reserve_members(members))
            }
        }
    }

    /// Returns the cluster ID, unless the sender of a request has `claimed` another.
    pub(crate) fn check_cluster(&self, claimed: Option<ClusterId>) -> Result<ClusterId, Error> {
        let local = self.cluster.ok_or(Error::NotBootstrapped)?;
        match claimed {
            Some(remote) if remote != local => Err(Error::WrongCluster { local, remote }),
            _ => Ok(local),
        }
    }

    /// Admits a member, or updates a known one.
    ///
    /// A member keeps its ID as long as it keeps its data directory. Without the directory it has
    /// lost its votes, so the ID must never vote again. The name is rejected until the member is
    /// removed, and then gets a new ID.
    fn admit_member(&mut self, join: &JoinRequest) -> Result<JoinResponse, Error> {
        let cluster = self.check_cluster(join.identity.map(|(cluster, _)| cluster))?;

        let member = MemberRecord {
            name: join.name.clone(),
            directory_id: join.directory_id,
            rpc_address: join.rpc_address.clone(),
            http_address: join.http_address.clone(),
            is_running: join.identity.is_some(),
            is_server: join.kind != MemberKind::Separate,
            is_leaving: false,
        };
        let has_store = self.store_named(&join.name).is_some();
        let was_removed = join.identity.is_some_and(|(_, id)| self.was_removed(id));
        let existing = self
            .members
            .iter_mut()
            .find(|(_, existing)| existing.name == join.name);
        let member_id = match (existing, join.identity) {
            // The same directory has announced itself again, or a new one takes a reserved slot.
            (Some((member_id, existing)), claimed_identity)
                if existing.directory_id == join.directory_id
                    || (existing.is_reserved() && claimed_identity.is_none()) =>
            {
                // The server has moved, so its router's old address is obsolete too.
                if existing.is_server && existing.rpc_address != member.rpc_address {
                    self.routers.retain(|_, router| router.name != join.name);
                }
                *existing = MemberRecord {
                    is_running: existing.is_running || member.is_running,
                    is_leaving: existing.is_leaving,
                    ..member
                };
                *member_id
            }

            // The sender claims an ID that this state does not list for it, and has no record of
            // removing. The leader's disk may have been rolled back to before the sender joined, so
            // return an error that it retries.
            (_, Some((_, id))) if !was_removed => {
                return Err(Error::Unavailable(format!(
                    "member {id} is unknown to a leader whose disk may have been rolled back"
                )));
            }
            // The member was removed, or its name belongs to another directory. A removed member of
            // a server whose store is still in the cluster can rejoin under a new ID.
            (None, Some(_)) if member.is_server && has_store => return Err(Error::MustRejoin),
            (_, Some(_)) if member.is_server => return Err(Error::ServerRemoved(member.name)),
            (Some(_), _) | (None, Some(_)) => {
                return Err(Error::MemberReplaced { name: member.name });
            }
            (None, None) => {
                self.check_address_is_free(join)?;
                let member_id = self.member_id_for(join)?;
                self.members.insert(member_id, member);
                member_id
            }
        };

        Ok(JoinResponse {
            version: self.version,
            cluster,
            member: member_id,
        })
    }

    /// Returns true if a removal or an adoption has ended the membership of `id`.
    fn was_removed(&self, id: MemberId) -> bool {
        self.removed_members.contains(&id) || MemberSlot::generation(id) < self.first_generation()
    }

    /// Returns the lowest generation of any present or removed member. It is 0 unless the cluster
    /// was adopted, and lower generations then belong to the lost placement driver.
    fn first_generation(&self) -> u64 {
        let ids = self.members.keys().chain(&self.removed_members);
        ids.map(|id| MemberSlot::generation(*id))
            .min()
            .unwrap_or_default()
    }

    /// Rejects a new member at the address of another, whose messages it would receive.
    pub(crate) fn check_address_is_free(&self, join: &JoinRequest) -> Result<(), Error> {
        let Some(owner) = self
            .members
            .values()
            .find(|it| it.rpc_address == join.rpc_address && it.name != join.name)
        else {
            return Ok(());
        };
        Err(Error::Invalid(format!(
            "the address {} belongs to {}: correct --advertise, or take that name to replace it",
            join.rpc_address, owner.name
        )))
    }

    /// Chooses the ID of a new member. A separate member's slot is its position in `join.members`.
    /// A server takes the first free slot after those.
    fn member_id_for(&self, join: &JoinRequest) -> Result<MemberId, Error> {
        let name = &join.name;
        let mut slots = MemberSlot::all();
        let is_free =
            |slot: &MemberSlot| self.members.keys().all(|id| MemberSlot::of(*id) != *slot);
        let (slot, remedy) = if join.kind == MemberKind::Separate {
            let position = join.members.iter().position(|member| member == name);
            let slot = position.and_then(|position| slots.nth(position));
            (slot.filter(is_free), "check its position in --members")
        } else {
            let slot = slots.skip(join.members.len()).find(is_free);
            (slot, "add further hosts with `holdfast store`")
        };
        slot.and_then(|slot| self.next_member_id(slot))
            .ok_or_else(|| {
                Error::Invalid(format!("no member ID is available for {name}: {remedy}"))
            })
    }

    fn register_router(&mut self, address: &str, router: &RouterRecord) -> bool {
        // A router that listens on a wildcard address may reach each leader from a different source
        // address, so also remove other entries with its incarnation.
        self.routers
            .retain(|other_address, other| other_address != address && other != router);
        let has_room = self.routers.len() < MAX_ROUTERS;
        if has_room {
            self.routers.insert(address.to_owned(), router.clone());
        }
        has_room
    }

    fn remove_member(&mut self, name: &str) -> bool {
        let Some((&member_id, _)) = self.members.iter().find(|(_, member)| member.name == name)
        else {
            return false;
        };
        if self.is_server(name) {
            self.routers.retain(|_, router| router.name != name);
        }
        self.members.remove(&member_id);
        self.removed_members.insert(member_id);
        true
    }

    fn register_store(
        &mut self,
        store: &RegisterRequest,
        changes: &mut StateChanges,
    ) -> Result<RegisterResponse, Error> {
        let cluster = self.check_cluster(store.identity.map(|(cluster, _)| cluster))?;
        let id = match store.identity {
            Some((_, id)) => {
                self.retire_predecessor(id, &store.name, changes);
                self.check_existing_store(id, store)?
            }
            None => self.allocate_store_id(store)?,
        };

        let registered = StoreRecord {
            id,
            name: store.name.clone(),
            directory_id: store.directory_id,
            rpc_address: store.rpc_address.clone(),
            http_address: store.http_address.clone(),
            labels: store.labels.clone(),
            intent: self
                .stores
                .get(&id)
                .map_or(StoreIntent::Active, |existing| existing.intent),
        };

        // A store registers at every start. Notify watchers only if its record has changed.
        if self.stores.get(&id) != Some(&registered) {
            self.stores.insert(id, registered);
            changes.stores.push(id);
        }

        Ok(RegisterResponse {
            cluster,
            store: id,
            version: self.version,
        })
    }

    fn set_store_intent(
        &mut self,
        id: StoreId,
        intent: StoreIntent,
        changes: &mut StateChanges,
    ) -> bool {
        // A running operator may still add a replica that is not in the map yet.
        let is_empty = !self.map.has_replica_on(id)
            && !self
                .operators
                .running()
                .any(|operator| operator.affected_stores().any(|store| store == id));
        let Some(store) = self.stores.get_mut(&id) else {
            return false;
        };
        // A removed store never changes, and a lost one can only be removed. This command cannot
        // mark a store as lost.
        let allowed = match (store.intent, intent) {
            (StoreIntent::Decommissioning | StoreIntent::Lost, StoreIntent::Removed) => is_empty,
            (StoreIntent::Removed | StoreIntent::Lost, _)
            | (_, StoreIntent::Removed | StoreIntent::Lost) => false,
            _ => true,
        };
        if allowed && store.intent != intent {
            // If the decommissioned store is part of a server, its placement member leaves too.
            if (store.intent, intent) == (StoreIntent::Decommissioning, StoreIntent::Removed) {
                for member in self.members.values_mut() {
                    member.is_leaving |= member.is_server && member.name == store.name;
                }
            }
            store.intent = intent;
            changes.stores.push(id);
        }
        allowed
    }

    /// Marks a store as lost. Its replicas stay in the map until they are replaced. Its name and
    /// data directory are released immediately, so a process that starts with them is a new store.
    fn mark_store_lost(
        &mut self,
        id: StoreId,
        directory_id: u64,
        changes: &mut StateChanges,
    ) -> bool {
        let store = self.stores.get_mut(&id);
        let Some(store) =
            store.filter(|store| store.is_alive() && store.directory_id == directory_id)
        else {
            return false;
        };
        store.intent = StoreIntent::Lost;
        changes.stores.push(id);
        true
    }

    /// Returns the error for a store that is not among the live stores. If this state has its
    /// record, the store has left the cluster. Otherwise the placement driver has lost that record.
    /// `is_same_store` distinguishes it from another store with the same ID.
    pub(crate) fn unregistered_store_error(
        &self,
        id: StoreId,
        is_same_store: impl FnOnce(&StoreRecord) -> bool,
    ) -> Error {
        if self.stores.get(&id).is_some_and(is_same_store) {
            Error::UnknownStore(id)
        } else {
            Error::StateLost(id)
        }
    }

    /// Handles a store `id` that is missing from this state after an adoption or a rollback, and
    /// has the name of a store with a lower ID. A name is reused only after its store has left the
    /// cluster, so the record of that was lost. Marks the earlier store as lost.
    fn retire_predecessor(&mut self, id: StoreId, name: &str, changes: &mut StateChanges) {
        let earlier = self.store_named(name).filter(|store| store.id < id);
        if let Some(earlier) = earlier.filter(|_| self.is_adoptable_store(id)) {
            self.mark_store_lost(earlier.id, earlier.directory_id, changes);
        }
    }

    /// Checks a store that already has an ID. It must be registered with the same directory, unless
    /// an adoption or a rollback may have lost its record.
    fn check_existing_store(&self, id: StoreId, store: &RegisterRequest) -> Result<StoreId, Error> {
        let is_same = |existing: &StoreRecord| existing.directory_id == store.directory_id;
        let is_registered = self.live_stores().any(|it| it.id == id && is_same(it));
        if !is_registered && !self.is_adoptable_store(id) {
            return Err(self.unregistered_store_error(id, is_same));
        }
        self.check_name(&store.name, id).map(|()| id)
    }

    fn allocate_store_id(&mut self, store: &RegisterRequest) -> Result<StoreId, Error> {
        // The response to an earlier request from this directory was lost.
        if let Some(retry) = self
            .live_stores()
            .find(|existing| existing.directory_id == store.directory_id)
        {
            self.check_name(&store.name, retry.id)?;
            return Ok(retry.id);
        }

        self.check_name(&store.name, StoreId::NONE)?;
        let id = StoreId(self.next_ids.store);
        self.next_ids.store += 1;
        Ok(id)
    }

    fn check_name(&self, name: &str, owner: StoreId) -> Result<(), Error> {
        match self.store_named(name).filter(|store| store.id != owner) {
            Some(conflict) => Err(Error::NameTaken {
                name: name.to_owned(),
                store: conflict.id,
            }),
            None => Ok(()),
        }
    }

    fn update_ranges(&mut self, descriptors: &[Descriptor], changes: &mut StateChanges) {
        for descriptor in descriptors {
            // A descriptor with unallocated IDs is invalid or comes from another cluster.
            if !self.next_ids.are_allocated(descriptor) || !self.is_expected(descriptor) {
                continue;
            }
            let is_new = self.map.get(descriptor.id).is_none();
            let update = self.map.update(descriptor);
            if is_new && update.changed {
                self.record_manual_split(descriptor.id);
            }
            for range in &update.removed {
                self.manual.remove(*range);
            }
            changes
                .ranges
                .extend(update.changed.then_some(descriptor.id));
            changes.removed_ranges.extend(update.removed);
        }
    }

    fn update_settings(&mut self, expected_version: u64, settings: &SettingValues) -> bool {
        if expected_version != self.settings_version {
            return false;
        }
        self.settings = settings.clone().into();
        self.settings_version += 1;
        true
    }

    fn update_rules(
        &mut self,
        changes: &mut StateChanges,
        update: impl FnOnce(&mut Rules) -> Result<(), RuleError>,
    ) -> PlacementResult {
        let result = update(&mut self.rules);
        if result.is_ok() {
            self.settings_version = self.settings_version.saturating_add(1);
            (changes.scheduling, changes.access) = (true, true);
        }
        PlacementResult::Rule(result)
    }

    /// Returns the ID for the next member in `slot`.
    pub(crate) fn next_member_id(&self, slot: MemberSlot) -> Option<MemberId> {
        slot.member_ids(self.first_generation()).find(|member_id| {
            !self.removed_members.contains(member_id) && !self.members.contains_key(member_id)
        })
    }

    /// Reserves slots for members that have yet to join. Reserves none if any ID or name has been
    /// taken in the meantime.
    pub(crate) fn reserve_members(&mut self, reserved: &[(MemberId, MemberRecord)]) -> bool {
        let is_free = |(member_id, member): &(MemberId, MemberRecord)| {
            let mut members = self.members.iter();
            !self.removed_members.contains(member_id)
                && members.all(|(existing_id, existing)| {
                    existing_id != member_id && existing.name != member.name
                })
        };
        let are_free = reserved.iter().all(is_free);
        if are_free {
            self.members.extend(reserved.iter().cloned());
        }
        are_free
    }
}

/// Checks the length of a name, address or label before it is proposed.
pub(crate) fn check_text(field: &str, text: &str) -> Result<(), Error> {
    match text.len() {
        1..=MAX_TEXT_BYTES => Ok(()),
        n => Err(Error::Invalid(format!(
            "{field} must be 1 to {MAX_TEXT_BYTES} bytes, got {n}"
        ))),
    }
}

/// Returns the error for a result that does not match the proposed command.
pub(crate) fn unexpected_result(result: &PlacementResult) -> Error {
    Error::Unavailable(format!("unexpected command result: {result:?}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_common::proto;
    use holdfast_common::types::ids::ReplicaId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Epoch, Replica, Role};

    use super::*;
    use crate::operator::{OperatorKind, PlanError};
    use crate::tests::mock_cluster::{MockCluster, recovery, register};

    const CLUSTER: ClusterId = ClusterId(7);

    fn try_register(cluster: &mut MockCluster, store: RegisterRequest) -> Result<u64, Error> {
        match cluster.apply(Command::RegisterStore { store, now_ms: 0 }) {
            PlacementResult::Registered(response) => {
                response.map(|try_register| try_register.store.0)
            }
            other => panic!("{other:?}"),
        }
    }

    fn try_join(cluster: &mut MockCluster, request: JoinRequest) -> Result<u64, Error> {
        match cluster.apply(Command::AdmitMember(request)) {
            PlacementResult::Joined(response) => response.map(|try_join| try_join.member.0),
            other => panic!("{other:?}"),
        }
    }

    fn join_request(name: &str, directory_id: u64, member_id: Option<u64>) -> JoinRequest {
        let members = ["p", "q", "r"].map(str::to_owned).to_vec();
        let identity = member_id.map(|id| (CLUSTER, MemberId(id)));
        let (rpc_address, http_address) = (format!("{name}:1"), format!("{name}:2"));
        JoinRequest {
            name: name.to_owned(),
            members,
            identity,
            directory_id,
            rpc_address,
            http_address,
            kind: Default::default(),
        }
    }

    #[test]
    fn removing_a_router_makes_room_for_another() {
        let mut cluster = MockCluster::new(&[]);
        let router = |incarnation| RouterRecord {
            name: "r".into(),
            incarnation,
        };
        let routers = (1..=MAX_ROUTERS as u64).map(|id| (format!("r:{id}"), router(id)));
        cluster.state.routers = routers.collect();
        assert!(!cluster.state.register_router("new:1", &router(0)));
        cluster.apply(Command::RemoveRouter { incarnation: 1 });
        assert!(cluster.state.register_router("new:1", &router(0)));
    }

    #[test]
    fn second_bootstrap_is_ignored() {
        let mut cluster = MockCluster::new(&[]);
        let bootstrap_member = cluster.state.members[&MemberId(1)].clone();
        cluster.apply(Command::Bootstrap {
            version: ClusterVersion::V0_3,
            cluster: ClusterId(8),
            member_id: MemberId(2),
            member: bootstrap_member,
            settings: SettingValues::new(),
        });
        assert_eq!(
            (cluster.state.cluster, cluster.state.members.len()),
            (Some(CLUSTER), 1)
        );
    }

    #[test]
    fn registration_is_idempotent_by_directory() {
        let mut cluster = MockCluster::new(&["a"]);
        assert_eq!(
            try_register(&mut cluster, register(1, "a")),
            Ok(1),
            "retry after a lost response"
        );
        let moved = RegisterRequest {
            identity: Some((CLUSTER, StoreId(1))),
            rpc_address: "elsewhere:1".into(),
            ..register(1, "a")
        };
        assert_eq!(try_register(&mut cluster, moved), Ok(1));
        assert_eq!(cluster.state.stores[&StoreId(1)].rpc_address, "elsewhere:1");
        assert_eq!(try_register(&mut cluster, register(2, "a")), Ok(2));
    }

    #[test]
    fn invalid_registrations_are_rejected() {
        let mut cluster = MockCluster::new(&["a"]);
        let wiped = RegisterRequest {
            directory_id: 9,
            ..register(1, "a")
        };
        assert_eq!(
            try_register(&mut cluster, wiped),
            Err(Error::NameTaken {
                name: "store-1".into(),
                store: StoreId(1)
            })
        );
        let foreign = RegisterRequest {
            identity: Some((ClusterId(8), StoreId(1))),
            ..register(1, "a")
        };
        assert_eq!(
            try_register(&mut cluster, foreign),
            Err(Error::WrongCluster {
                local: CLUSTER,
                remote: ClusterId(8)
            })
        );
        let unknown = RegisterRequest {
            identity: Some((CLUSTER, StoreId(5))),
            ..register(5, "a")
        };
        assert_eq!(
            try_register(&mut cluster, unknown),
            Err(Error::StateLost(StoreId(5))),
            "the ID was never allocated, so the placement driver must have lost its state"
        );
        let reused_id = RegisterRequest {
            identity: Some((CLUSTER, StoreId(1))),
            directory_id: 9,
            ..register(1, "a")
        };
        assert_eq!(
            try_register(&mut cluster, reused_id),
            Err(Error::StateLost(StoreId(1))),
            "the ID belongs to another store"
        );
        let result = ClusterState::default().apply(
            &Command::RegisterStore {
                store: register(1, "a"),
                now_ms: 0,
            },
            &mut StateChanges::default(),
        );
        assert_eq!(
            result,
            PlacementResult::Registered(Err(Error::NotBootstrapped))
        );
    }

    #[test]
    fn member_is_identified_by_its_data_directory() {
        let mut cluster = MockCluster::new(&[]);
        let mut misplaced = join_request("q", 2, None);
        misplaced.members.swap(0, 1);
        let error = try_join(&mut cluster, misplaced).unwrap_err();
        assert!(error.to_string().contains("position in --members"));
        assert_eq!(try_join(&mut cluster, join_request("q", 2, None)), Ok(2));
        assert_eq!(
            try_join(&mut cluster, join_request("q", 2, None)),
            Ok(2),
            "retry after a lost response"
        );
        assert_eq!(try_join(&mut cluster, join_request("q", 2, Some(2))), Ok(2));
        assert_eq!(
            try_join(&mut cluster, join_request("q", 5, None)),
            Err(Error::MemberReplaced { name: "q".into() }),
            "wiped"
        );
        let foreign = JoinRequest {
            identity: Some((ClusterId(8), MemberId(2))),
            ..join_request("q", 2, None)
        };
        assert_eq!(
            try_join(&mut cluster, foreign),
            Err(Error::WrongCluster {
                local: CLUSTER,
                remote: ClusterId(8)
            })
        );
    }

    #[test]
    fn removed_member_rejoins_only_empty_and_with_a_new_id() {
        let mut cluster = MockCluster::new(&[]);
        try_join(&mut cluster, join_request("q", 2, None)).unwrap();
        assert_eq!(
            cluster.apply(Command::RemoveMember { name: "q".into() }),
            PlacementResult::Applied(true)
        );
        assert_eq!(
            try_join(&mut cluster, join_request("q", 2, Some(2))),
            Err(Error::MemberReplaced { name: "q".into() })
        );
        let member_id = try_join(&mut cluster, join_request("q", 5, None)).unwrap();
        assert_eq!(
            (member_id, MemberSlot::of(MemberId(member_id)).position()),
            (102, Some(1))
        );
    }

    #[test]
    fn ids_are_never_reused() {
        let mut cluster = MockCluster::new(&["a"]);
        let split = || OperatorKind::Split { at: Vec::new() };
        let replica = ReplicaId(cluster.state.next_ids.range_or_replica + 1);
        let cancelled = cluster.start(1, split()).unwrap();
        assert!(cluster.operator(cancelled).involves_replica(replica));
        cluster.apply(Command::EndOperator {
            id: cancelled,
            status: OperatorStatus::Cancelled(String::new()),
            now_ms: 0,
        });

        let next = cluster.start(1, split()).unwrap();
        assert!(!cluster.operator(next).involves_replica(replica));
    }

    #[test]
    fn descriptors_with_unallocated_ids_are_ignored() {
        let mut cluster = MockCluster::new(&["a"]);
        let replica = Replica {
            id: ReplicaId(2),
            store: StoreId(1),
            role: Role::Voter,
        };
        let epoch = Epoch {
            bounds: 9,
            membership: 9,
        };
        let unallocated = Descriptor {
            id: RangeId(999),
            span: Span::everything(),
            epoch,
            replicas: vec![replica],
        };
        let before = cluster.state.clone();
        cluster.apply(Command::UpdateRanges(vec![unallocated]));
        assert_eq!(cluster.state, before);
    }

    #[test]
    fn settings_update_requires_the_current_version() {
        let mut cluster = MockCluster::new(&[]);
        for (factor, is_applied) in [("5", true), ("1", false)] {
            let result = cluster.apply(Command::UpdateSettings {
                expected_version: 0,
                settings: [("replication_factor".into(), factor.into())].into(),
            });
            assert_eq!(result, PlacementResult::Applied(is_applied));
        }
        assert_eq!(cluster.state.settings.replication_factor, 5);
    }

    #[test]
    fn operator_limit_is_enforced() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        cluster.state.settings.max_operators = 1;
        cluster
            .start(1, OperatorKind::AddReplica { to: StoreId(2) })
            .unwrap();
        assert_eq!(
            cluster.start(9, OperatorKind::Split { at: Vec::new() }),
            Err(PlanError::TooManyOperators(1))
        );
    }

    #[test]
    fn irrevocable_operators_do_not_count_towards_the_limit() {
        let mut cluster = MockCluster::new(&["a"]);
        cluster.state.settings.max_operators = 1;
        let range = cluster.state.map.get(RangeId(1)).unwrap().clone();
        cluster.start(1, recovery(&range)).unwrap();
        let error = cluster
            .start(1, OperatorKind::Split { at: Vec::new() })
            .unwrap_err();
        assert!(
            matches!(error, PlanError::RangeBusy(..)),
            "must not be rejected by the operator limit: {error}"
        );
    }

    #[test]
    fn state_and_commands_round_trip() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        cluster.replicate(&[2]);
        cluster
            .start(1, OperatorKind::Split { at: Vec::new() })
            .unwrap();
        let state: ClusterState = proto::decode(&proto::encode(&cluster.state)).unwrap();
        assert_eq!(state, cluster.state);
        let command = Command::RegisterStore {
            store: RegisterRequest {
                labels: BTreeMap::new(),
                ..register(3, "a")
            },
            now_ms: 5,
        };
        assert_eq!(
            proto::decode::<Command>(&proto::encode(&command)),
            Ok(command)
        );
    }
}
