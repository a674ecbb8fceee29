//! The placement member's part of `holdfast server recover`, which works like etcd's
//! `--force-new-cluster` (`docs/operations/unsafe-recovery.md`).
//!
//! A placement driver that has lost most of its voters cannot elect a leader. But every member has
//! a copy of its state, so the cluster can continue from one of them:
//!
//! 1. On one survivor, [`Survivor::recover`] makes that copy the first snapshot of a new Raft
//!    group. The cluster gets a new bootstrap ID, so its handshakes reject the lost servers.
//! 2. On each other survivor, [`follow`] sets its copy aside, so that it joins that group as a new
//!    member. It refuses if its copy is newer, because step 1 must then be done there instead.
//! 3. After its start, the leader recovers the ranges that have lost their quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;
use std::path::Path;
use std::str::FromStr;

use holdfast_common::env::{clock, data_dir};
use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
use holdfast_common::types::range::Descriptor;
use holdfast_raft::types::{LogId, Node, SnapshotMeta, StoredMembership, checked_membership};
use xxhash_rust::xxh3::xxh3_64;

use super::storage::open_log;
use crate::fsm::snapshot::{SnapshotStore, StateSnapshot};
use crate::fsm::state::ClusterState;
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::identity::{DataDir, JoinPhase, STATE_DIR};
use crate::membership::raft_group::{replay_log, replica_id};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The file in which a recovered member keeps the [`RecoveryId`], because its log starts again.
const RECOVERY_FILE: &str = "RECOVERY";

/// Identifies a recovery to the other survivors. Its text is its five numbers, joined by `-`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryId {
    /// The cluster's new ID.
    pub cluster: ClusterId,
    /// The ID before the recovery. Each recovery starts a new log, so the ends of two logs can be
    /// compared only if they belong to the same ID.
    origin: ClusterId,
    /// The end of the log that the recovery continues from, as its term and index.
    log_end: (u64, u64),
    /// The hash of the survivors' names. A server that was given up must not join by adding its
    /// name to the list.
    survivors: u64,
}

/// Returns a hash that does not depend on the order of the names.
fn hash_names<'a>(names: impl IntoIterator<Item = &'a String>) -> u64 {
    let sorted = BTreeSet::from_iter(names.into_iter().map(String::as_str));
    xxh3_64(Vec::from_iter(sorted).join(",").as_bytes()) >> 32
}

impl fmt::Display for RecoveryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cluster, origin, (term, index)) = (self.cluster.0, self.origin.0, self.log_end);
        write!(f, "{cluster}-{origin}-{term}-{index}-{}", self.survivors)
    }
}

impl FromStr for RecoveryId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match Vec::from_iter(text.split('-').map(|number| number.parse().ok()))[..] {
            [
                Some(cluster @ 1..),
                Some(origin),
                Some(term),
                Some(index),
                Some(survivors),
            ] => Ok(Self {
                cluster: ClusterId(cluster),
                origin: ClusterId(origin),
                log_end: (term, index),
                survivors,
            }),
            _ => {
                Err("expected the ID that `holdfast server recover` printed on the first survivor")
            }
        }
    }
}

/// The locked directory of a stopped member, and its copy of the placement state.
pub struct Survivor {
    /// The state after applying the whole log. That includes the entries that this member does not
    /// know to be committed, because the leader may have acknowledged any of them.
    pub state: ClusterState,
    /// The term and index of the last entry in that state. By Raft's election rule, the copy with
    /// the highest has every committed entry that any other has.
    pub log_end: (u64, u64),
    /// True if the state is the result of a recovery, and the member has not run since.
    pub is_recovered: bool,
    /// The ID of the cluster to which `log_end` refers.
    origin: ClusterId,
    /// If `is_recovered`, the hash of the names that the recovery kept.
    kept_names: u64,
    dir: DataDir,
}

impl Survivor {
    /// Reads the member's directory `path`. Changes no data.
    ///
    /// # Errors
    /// Fails if the directory is in use or unreadable, or has no copy of the state.
    pub async fn open(path: &Path) -> Result<Self, Error> {
        let dir = DataDir::reopen(path)?;
        if let Some(reason) = dir.fence() {
            return Err(format!("this server was stopped because {reason}").into());
        }
        Self::read(dir).await
    }

    async fn read(dir: DataDir) -> Result<Self, Error> {
        let no_copy = "this directory has no placement state: start on a survivor that has";
        let (cluster, id) = dir.phase().ids().ok_or(no_copy)?;
        let machine = PlacementStateMachine::open(SnapshotStore::open(&dir.join(STATE_DIR))?)?;
        let shared = machine.shared();

        // Apply the log to the snapshot, unless the snapshot has another cluster ID than the
        // directory. A recovery was then interrupted after it saved its snapshot, which already
        // includes the log.
        if shared.state().cluster.is_none_or(|it| it == cluster) {
            let log = open_log(dir.raft_dir()).await?;
            replay_log(&log, replica_id(&id), &machine)?;
            log.close().await;
        }

        // A recovery starts the new log at term 0, and any leader since then has a higher term. So
        // term 0 means that the member has not run since its recovery.
        let state = shared.state().clone();
        let applied = shared.applied().map(|id| (id.leader_id.term, id.index));
        let mut log_end = applied.unwrap_or_default();
        let is_recovered = state.cluster.is_some() && log_end.0 == 0;
        // The state of a recovered member no longer shows what it was recovered from, so read that
        // from `RECOVERY_FILE`. Release 0.4 wrote no such file, and kept only this survivor.
        let (mut origin, mut kept_names) = (cluster, hash_names([&dir.name().to_owned()]));
        if is_recovered && let Ok(text) = std::fs::read_to_string(dir.join(RECOVERY_FILE)) {
            let id = text.parse::<RecoveryId>()?;
            (origin, log_end, kept_names) = (id.origin, id.log_end, id.survivors);
        }
        Ok(Self {
            state,
            log_end,
            is_recovered,
            origin,
            kept_names,
            dir,
        })
    }

    /// Returns the member's ID in the state. On a server, `store` is the ID of its store.
    fn member_id(&self, store: Option<StoreId>) -> Result<MemberId, Error> {
        let mut members = self.state.members.iter();
        let found = members.find(|(_, it)| it.directory_id == self.dir.nonce());
        let named = self.state.store_named(self.dir.name()).map(|it| it.id);
        match found {
            Some((id, _)) if store.is_none() || store == named => Ok(*id),
            _ => Err("this server was removed, or had not finished joining".into()),
        }
    }

    /// Decides what a recovery keeps if this member and the servers, members and stores called
    /// `others` have survived. On a server, `store` is the ID of its store.
    ///
    /// # Errors
    /// Fails if this server or one of the others is not part of the cluster.
    pub fn plan(&self, store: Option<StoreId>, others: &[String]) -> Result<RecoveryPlan, Error> {
        let state = &self.state;
        let members = state.members.values().map(|it| (&it.name, &it.rpc_address));
        let stores = state.live_stores().map(|it| (&it.name, &it.rpc_address));
        let processes = members.chain(stores);
        let processes = processes.map(|(name, address)| (name.clone(), address.clone()));
        let mut processes = BTreeSet::from_iter(processes);
        processes.retain(|(name, _)| name != self.dir.name());

        // Check the list of survivors. If the command is repeated after a recovery, the state lists
        // no other members, and those that were left out are given up permanently. The list must
        // then be the same as before. Otherwise, each name must be part of the cluster.
        let mut survivors = BTreeSet::from_iter(others.iter().cloned());
        survivors.insert(self.dir.name().to_owned());
        let names = BTreeSet::from_iter(processes.iter().map(|(name, _)| name));
        if self.is_recovered {
            if hash_names(&survivors) != self.kept_names {
                return Err(
                    "this server was already recovered with other --survivors, and has \
                    given up the rest: repeat that list, or begin again on another survivor"
                        .into(),
                );
            }
        } else if let Some(name) = others
            .iter()
            .find(|it| *it != self.dir.name() && !names.contains(it))
        {
            let names = Vec::from_iter(names.into_iter().map(String::as_str)).join(", ");
            return Err(format!(
                "{name} is not part of the cluster, whose other names are {names}: correct \
                 --survivors, or start on another survivor if {name} has just joined"
            )
            .into());
        }

        let stores = survivors.iter().filter_map(|name| state.store_named(name));
        let stores = BTreeSet::from_iter(stores.map(|store| store.id));
        let is_missing = |range: &&Descriptor| range.voters().all(|it| !stores.contains(&it.store));
        Ok(RecoveryPlan {
            member: self.member_id(store)?,
            missing_ranges: state.map.iter().filter(is_missing).count(),
            survivors,
            others: processes,
            stores,
        })
    }

    /// Returns all peer addresses that the directory has recorded, for example after a disk
    /// rollback or an earlier recovery. They can include members that this copy of the state does
    /// not list.
    pub fn later_peers(&self) -> &[String] {
        self.dir.peers()
    }

    /// Makes this the only member of a new cluster. Can be repeated, and then returns the same ID.
    ///
    /// On a server, the caller must also record the new cluster ID in the store's directory. Until
    /// then the server refuses to start.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn recover(mut self, plan: &RecoveryPlan) -> Result<RecoveryId, Error> {
        let mut member = plan.member;
        let mut id = RecoveryId {
            cluster: self.state.cluster.unwrap_or_default(),
            origin: self.origin,
            log_end: self.log_end,
            survivors: hash_names(&plan.survivors),
        };
        if !self.is_recovered {
            id.cluster = id.cluster.with_bootstrap_id(clock::random_id());

            // Another survivor may turn out to have a newer copy. The recovery is then repeated
            // there, and this member must join it. The recovered state lists no other members, so
            // save the other survivors' addresses now.
            let others = self
                .state
                .members
                .iter()
                .filter(|(other, it)| **other != member && plan.survivors.contains(&it.name));
            let peers = others.map(|(_, it)| &it.rpc_address);
            self.dir.set_phase_and_peers(self.dir.phase(), peers)?;

            let write = |file: &mut std::fs::File| write!(file, "{id}");
            data_dir::replace_file(&self.dir.join(""), RECOVERY_FILE, write)?;

            let kept = self
                .state
                .keep_only(member, &plan.stores, id.cluster, clock::wall_ms());
            member = kept.ok_or("no member ID is available")?;
            let snapshot = StateSnapshot::new(&first_snapshot_meta(member)?, self.state);
            SnapshotStore::open(&self.dir.join(STATE_DIR))?.save(&snapshot)?;
        }

        let cluster = id.cluster;
        self.dir
            .set_phase(JoinPhase::Admitted { cluster, member })?;
        Ok(id)
    }
}

/// What a recovery keeps and gives up.
pub struct RecoveryPlan {
    /// The names of the servers, members and stores that survive, including this one.
    pub survivors: BTreeSet<String>,
    /// The names and RPC addresses of all other members and stores, whether they survive or not.
    pub others: BTreeSet<(String, String)>,
    /// The number of ranges that have no voter on a survivor.
    pub missing_ranges: usize,
    member: MemberId,
    stores: BTreeSet<StoreId>,
}

/// Returns the start of a Raft group whose only voter is `member`.
fn first_snapshot_meta(member: MemberId) -> Result<SnapshotMeta, Error> {
    let id = replica_id(&member);
    let store = StoreId(member.0);
    let nodes = BTreeMap::from([(id, Node { store })]);
    let origin = Some(LogId::new_term_index(0, 1));
    let membership = checked_membership(vec![[id].into()], nodes)?;
    Ok(SnapshotMeta {
        last_log_id: origin,
        last_membership: StoredMembership::new(origin, membership),
    })
}

/// Makes the stopped member in `path` join the recovery `id` at its next start. Its copy of the
/// state moves into a subdirectory. With `dry_run`, runs the checks but changes nothing. Can be
/// repeated.
///
/// # Errors
/// Fails if the member is not among the `survivors`, belongs to another cluster or has a newer
/// state than the recovery, or on an I/O error.
pub async fn follow(
    path: &Path,
    id: RecoveryId,
    survivors: &[String],
    dry_run: bool,
) -> Result<(), Error> {
    let mut dir = DataDir::reopen(path)?;

    // There is nothing to do if the directory belongs to no cluster, or already to the new one.
    let Some((cluster, member)) = dir.phase().ids().filter(|it| it.0 != id.cluster) else {
        return Ok(());
    };
    check_follower(dir.name(), cluster, id, survivors)?;

    // Check that the recovery does not lose a newer state of this member. Skip that in the phase
    // `RolledBack`: either the disk was rolled back and the state is out of date, or an earlier
    // call has passed the check and has begun to move the state aside.
    let mut peers = dir.peers().to_vec();
    if !matches!(dir.phase(), JoinPhase::RolledBack { .. }) {
        let own = Survivor::read(dir).await?;
        if own.origin != id.origin {
            return Err(
                "this server has run in another recovery than the one that this ID \
                continues: check --recovery-id"
                    .into(),
            );
        }
        if own.log_end > id.log_end {
            return Err(
                "this server has a newer placement state than the recovery: stop all \
                survivors, run the command here without --recovery-id, and then run the command \
                that it prints on all the others, including the first"
                    .into(),
            );
        }

        // The server that founded the cluster has no peers in its configuration, and its state is
        // about to be set aside. So save the other survivors' addresses, through which it rejoins.
        let others = own
            .state
            .members
            .values()
            .filter(|it| it.name != own.dir.name());
        let others = others.filter(|it| survivors.contains(&it.name));
        peers.extend(others.map(|it| it.rpc_address.clone()));
        dir = own.dir;
    }
    if dry_run {
        return Ok(());
    }

    // If this server was started before this step, it has learned from the recovered one that its
    // cluster was replaced, and has recorded that it must not serve (see `fencing`). Clear that
    // record too, because the server now joins the recovered cluster.
    dir.set_phase_and_peers(JoinPhase::RolledBack { cluster, member }, peers)?;
    dir.set_fence(None)?;
    Ok(dir.reset(member)?)
}

/// Checks that the process `name` of `cluster` may join the recovery `id`.
///
/// # Errors
/// Fails if the recovery is of another cluster, or has given the process up.
pub fn check_follower(
    name: &str,
    cluster: ClusterId,
    id: RecoveryId,
    survivors: &[String],
) -> Result<(), Error> {
    if !cluster.shares_trust_domain(id.cluster) {
        return Err(format!("{name} belongs to another cluster: check --recovery-id").into());
    }
    if !survivors.iter().any(|it| it == name) {
        return Err(format!(
            "{name} is not in --survivors, so the recovery has given it up: replace it with an \
             empty data directory"
        )
        .into());
    }
    if hash_names(survivors) != id.survivors {
        return Err(
            "--survivors differs from the list of this recovery: use the command that the \
            first survivor printed"
                .into(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_id_round_trips() {
        let valid = "7-6-2-30-9";
        assert_eq!(valid.parse::<RecoveryId>().unwrap().to_string(), valid);
        for text in [
            "",
            "7",
            "7-6-2-30",
            "0-6-2-30-9",
            "7-6-2-30-9-1",
            "7-6-2-x-9",
        ] {
            assert!(text.parse::<RecoveryId>().is_err(), "{text}");
        }
    }
}
