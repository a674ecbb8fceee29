//! A rolling upgrade, with crashes and rollbacks at each step of finalizing.
//!
//! Both binaries are this build, with different [`SupportedVersions`]. The simulation loop runs
//! [`run`], which restarts the machines and inspects their disks. The client machine runs
//! [`operate`], which calls the admin API on its behalf.
//!
//! *Finalizing* switches the cluster to the new version in two phases
//! (`docs/internals/upgrades.md`). The *required* version rises first, which excludes the old
//! binary. A member or store is *fenced* once it has synced that to its `IDENTITY` file. Only when
//! all are fenced may the *active* version rise, which selects the formats in use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_common::env::identity::IDENTITY_FILE;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_common::types::version::{ClusterVersion, SupportedVersions, VersionState};
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::storage::keys;
use holdfast_tests::Admin;
use holdfast_tests::machine::MachineRole;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::cluster::SimCluster;
use crate::layout::ROUTER_HTTP;

const OLD: SupportedVersions = SupportedVersions::BINARY;

const NEW: SupportedVersions = SupportedVersions {
    oldest: OLD.newest,
    newest: ClusterVersion(OLD.newest.0, OLD.newest.1 + 1),
};

/// The steps of finalizing, which only this scenario reaches.
pub(crate) const STEPS: [CrashPoint; 6] = [
    CrashPoint::UpgradeChecked,
    CrashPoint::UpgradeRequired,
    CrashPoint::UpgradeLearned,
    CrashPoint::UpgradeSynced,
    CrashPoint::UpgradeAllSynced,
    CrashPoint::UpgradeActivated,
];

/// The steps that each member and store takes twice: for the required and for the active version.
const SYNC_STEPS: [CrashPoint; 2] = [CrashPoint::UpgradeLearned, CrashPoint::UpgradeSynced];

/// Time between two inspections of the disks, in milliseconds.
const INSPECTION_INTERVAL_MS: u64 = 100;

/// Maximum duration of each wait, in milliseconds.
const TIMEOUT_MS: u64 = 90_000;

/// The state of the simulated administrator, which [`run`] and [`operate`] share.
#[derive(Default)]
pub(crate) struct Operator {
    /// True while the client must request finalizing.
    is_requesting: bool,
    /// The body of the last refusal.
    refusal: Option<Value>,
    /// True once a response has shown that finalizing has begun.
    has_begun: bool,
    /// The last body of `GET /v1/upgrade`.
    status: Value,
}

impl Operator {
    fn observe(&mut self, status: Value) {
        let new = NEW.newest.to_string();
        self.has_begun |= status["finalizing_to"] == new || status["cluster_version"] == new;
        self.status = status;
    }
}

/// Polls the status of the upgrade, and requests finalizing when asked to. Never returns.
pub(crate) async fn operate(admins: &[Admin], operator: &Mutex<Operator>) {
    let request_timeout = Duration::from_secs(2);
    for admin in admins.iter().cycle() {
        sleep(Duration::from_millis(100)).await;
        if let Ok(Ok(status)) = timeout(request_timeout, admin.get("/v1/upgrade")).await {
            operator.lock().observe(status);
        }

        // Send no request once finalizing has begun, because the placement leader must finish by
        // itself.
        if !operator.lock().is_requesting || operator.lock().has_begun {
            continue;
        }
        match timeout(request_timeout, admin.post("/v1/upgrade/finalize")).await {
            Ok(Ok((200 | 202, status))) => operator.lock().observe(status),
            Ok(Ok((409, body))) => operator.lock().refusal = Some(body),
            _ => {}
        }
    }
}

/// Upgrades the cluster, and adds each restart to `log`. Fails on the first violation.
pub(crate) fn run(
    cluster: &mut SimCluster,
    operator: &Mutex<Operator>,
    seed: u64,
    log: &mut Vec<String>,
) -> Result<()> {
    let mut upgrade = Upgrade {
        cluster,
        operator,
        rng: StdRng::seed_from_u64(seed ^ 0x0075_7067_7261_6465),
        log,
        synced: BTreeMap::new(),
        last_old_index: BTreeMap::new(),
        first_new_index: BTreeMap::new(),
    };
    upgrade.roll()?;
    upgrade.finalize()?;
    upgrade.check_refusals()
}

struct Upgrade<'a> {
    cluster: &'a mut SimCluster,
    operator: &'a Mutex<Operator>,
    rng: StdRng,
    log: &'a mut Vec<String>,
    /// The state in the `IDENTITY` of each member and store, by directory.
    synced: BTreeMap<PathBuf, VersionState>,
    /// The highest applied index that any replica had at the old version. The key is that of the
    /// *range row*, in which a replica stores its applied index and its version.
    last_old_index: BTreeMap<Vec<u8>, u64>,
    /// The lowest applied index that any replica had at the new version.
    first_new_index: BTreeMap<Vec<u8>, u64>,
}

impl Upgrade<'_> {
    /// Upgrades all machines but one, which must block finalizing. Then rolls two of them back, and
    /// upgrades all.
    fn roll(&mut self) -> Result<()> {
        // The client machine is the last one.
        let mut machines = Vec::from_iter(0..self.cluster.machines.len() - 1);
        machines.shuffle(&mut self.rng);
        let (&last, others) = machines.split_last().context("no machines")?;
        self.restart_in_turn(others, NEW)?;

        let machine = &self.cluster.machines[last];
        let name = match machine.role {
            MachineRole::Router => machine.address(ROUTER_HTTP),
            _ => machine.name.clone(),
        };
        self.operator.lock().is_requesting = true;
        self.wait_until(&format!("{name} blocks finalizing"), |upgrade| {
            let operator = upgrade.operator.lock();
            let refusal = operator.refusal.as_ref();
            operator.has_begun || refusal.is_some_and(|body| body.to_string().contains(&name))
        })?;
        self.operator.lock().is_requesting = false;

        self.restart_in_turn(&others[..2], OLD)?;
        self.restart_in_turn(&others[..2], NEW)?;
        let is_unchanged = |state: &VersionState| *state == VersionState::at(OLD.newest);
        ensure!(
            !self.operator.lock().has_begun && self.synced.values().all(is_unchanged),
            "finalizing began while {name} was old"
        );
        self.restart_in_turn(&[last], NEW)
    }

    /// Finalizes with a crash at each step. Half of the crashed machines return as the old binary.
    fn finalize(&mut self) -> Result<()> {
        // Until now, the exit of an old binary was a violation.
        self.cluster.refused = Some(Vec::new());
        self.operator.lock().is_requesting = true;
        STEPS.into_iter().for_each(|step| self.arm(step));

        let deadline = self.cluster.now + TIMEOUT_MS;
        let mut crashes = self.cluster.injected_crashes.len();
        let mut is_fenced = false;

        // The machines that run the old binary again, and the time at which each gets the new one.
        let mut upgrade_at = BTreeMap::new();
        while !self.is_finished() {
            let now = self.cluster.now;
            ensure!(
                now < deadline,
                "finalizing did not finish: {}",
                self.operator.lock().status
            );
            self.tick()?;

            // Roll back half of the machines that have crashed since the last tick.
            while let Some((_, name, step)) = self.cluster.injected_crashes.get(crashes).cloned() {
                crashes += 1;
                let machine = self.cluster.find(&name).context("unknown machine")?;
                if self.rng.random_bool(0.5) {
                    self.restart(machine, OLD, 1);
                    upgrade_at.insert(machine, now + 4_000);
                }

                // The leader has just required the new version, after checking that all stores
                // support it. Roll back one store, which has probably not learned of that yet.
                if step == CrashPoint::UpgradeRequired {
                    let (store, downtime_ms) = (
                        self.choose(MachineRole::Store),
                        self.rng.random_range(1_000..10_000),
                    );
                    self.restart(store, OLD, downtime_ms);
                    upgrade_at.insert(store, now + downtime_ms + 2_000);
                }
            }

            // An old binary either blocks finalizing or is refused, so the operator replaces it.
            let due = upgrade_at.iter().find(|(_, at)| **at <= now);
            if let Some((&machine, _)) = due {
                upgrade_at.remove(&machine);
                self.restart(machine, NEW, 1);
            }

            // The second phase begins, so crash once more while the active version is synced.
            if !is_fenced && self.unfenced().is_none() {
                is_fenced = true;
                SYNC_STEPS.into_iter().for_each(|step| self.arm(step));
            }
        }

        // Stop the crashes, and check that every disk has the new version.
        for step in STEPS {
            self.cluster.world.crash_injector().arm(step, None);
        }
        for machine in upgrade_at.into_keys() {
            self.restart(machine, NEW, 1);
        }
        self.inspect()?;
        let is_active = |state: &VersionState| state.active == NEW.newest;
        ensure!(
            self.synced.values().all(is_active),
            "finalizing finished early: {:?}",
            self.synced
        );

        // One store may still be deleting a replica that it no longer runs.
        let mut outdated = BTreeSet::new();
        for index in self.cluster.with_role(MachineRole::Store) {
            for (key, row) in self.range_rows(&self.cluster.machines[index].store_dir())? {
                ensure!(
                    row.version == NEW.newest || outdated.insert(key.clone()),
                    "finalizing finished while range {key:?} has the old version"
                );
            }
        }
        Ok(())
    }

    /// Checks that the old binary is refused in each role.
    fn check_refusals(&mut self) -> Result<()> {
        use MachineRole::{Placement, Router, Store};
        for role in [Placement, Store, Router] {
            let machine = self.choose(role);
            self.cluster.refused = Some(Vec::new());
            self.restart(machine, OLD, 1);
            self.wait_until(&format!("an old {role:?} is refused"), |upgrade| {
                upgrade.cluster.refused == Some(vec![machine])
            })?;
            self.restart_in_turn(&[machine], NEW)?;
        }
        self.cluster.refused = None;
        Ok(())
    }

    fn is_finished(&self) -> bool {
        let operator = self.operator.lock();
        let status = &operator.status;
        // A new placement leader knows nothing of a process that has not reported yet.
        let mut processes = status["processes"].as_array().into_iter().flatten();
        status["state"] == "current"
            && status["cluster_version"] == NEW.newest.to_string()
            && processes.all(|it| it["release"].is_string())
    }

    /// Makes a machine crash at `step`. Every member and store passes the sync steps, so for those
    /// one of the next four passes is chosen at random.
    fn arm(&mut self, step: CrashPoint) {
        let hits = if SYNC_STEPS.contains(&step) { 4 } else { 1 };
        let nth = self.rng.random_range(1..=hits);
        self.cluster.world.crash_injector().arm(step, Some(nth));
    }

    fn choose(&mut self, role: MachineRole) -> usize {
        let machines = self.cluster.with_role(role);
        machines.choose(&mut self.rng).copied().unwrap_or_default()
    }

    fn restart(&mut self, machine: usize, versions: SupportedVersions, downtime_ms: u64) {
        let crash = if self.rng.random_bool(0.3) {
            CrashKind::PowerLoss
        } else {
            CrashKind::Process
        };
        self.log.push(format!(
            "{} ms: {} changes to release {} after {downtime_ms} ms ({crash:?})",
            self.cluster.now, self.cluster.machines[machine].name, versions.newest
        ));
        self.cluster
            .change_binary(machine, versions, crash, downtime_ms);
    }

    fn restart_in_turn(&mut self, machines: &[usize], versions: SupportedVersions) -> Result<()> {
        for &machine in machines {
            let downtime_ms = self.rng.random_range(20..500);
            self.restart(machine, versions, downtime_ms);
            for _ in 0..downtime_ms + self.rng.random_range(200..1_500) {
                self.tick()?;
            }
        }
        Ok(())
    }

    fn wait_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) -> Result<()> {
        let deadline = self.cluster.now + TIMEOUT_MS;
        while !condition(self) {
            ensure!(
                self.cluster.now < deadline,
                "timed out waiting until {description}: {}",
                self.operator.lock().status
            );
            self.tick()?;
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<()> {
        self.cluster.tick()?;
        if self.cluster.now.is_multiple_of(INSPECTION_INTERVAL_MS) {
            self.inspect()?;
        }
        let exits = &self.cluster.unexpected_exits;
        ensure!(exits.is_empty(), "{exits:?}");
        Ok(())
    }

    /// Returns the directory of a member or store that has not synced the new required version.
    fn unfenced(&self) -> Option<&PathBuf> {
        let mut states = self.synced.iter();
        let (dir, _) = states.find(|(_, state)| state.required < NEW.newest)?;
        Some(dir)
    }

    /// Checks that no version on any disk has decreased, and that the new version is in use only if
    /// no member or store can start with the old binary.
    fn inspect(&mut self) -> Result<()> {
        let cluster = &*self.cluster;
        let stores = cluster.with_role(MachineRole::Store).into_iter();
        let stores = Vec::from_iter(stores.map(|index| cluster.machines[index].store_dir()));
        let members = cluster.with_role(MachineRole::Placement).into_iter();
        let members = Vec::from_iter(members.map(|index| cluster.machines[index].member_dir()));
        for dir in stores.iter().chain(&members) {
            let state = synced_state(dir)?;
            let before = self.synced.insert(dir.clone(), state).unwrap_or(state);
            ensure!(
                before.merge(state) == state,
                "{} went from {before:?} to {state:?}",
                dir.display()
            );
        }
        for dir in &stores {
            self.inspect_ranges(dir)?;
        }

        let Some(unfenced) = self.unfenced().map(|dir| dir.display()) else {
            return Ok(());
        };
        ensure!(
            self.synced.values().all(|it| it.active == OLD.newest),
            "a process uses the new version before {unfenced} requires it"
        );
        ensure!(
            self.first_new_index.is_empty(),
            "a range uses the new version before {unfenced} requires it"
        );
        Ok(())
    }

    /// Returns the key and the contents of each range row of a store.
    fn range_rows(&self, store: &Path) -> Result<Vec<(Vec<u8>, RangeRow)>> {
        let volume = self.cluster.world.volumes().for_dir(&store.join("data"));
        let rows = volume.lock().rows("data");
        let rows = rows
            .iter()
            .take_while(|(key, _)| key.first() <= Some(&keys::RANGE));
        let rows = rows.filter(|(key, _)| key.first() == Some(&keys::RANGE));
        rows.map(|(key, row)| Ok((key.to_vec(), RangeRow::decode(row.clone())?)))
            .collect()
    }

    /// Checks that all replicas of a range change their version at the same log index. A crash can
    /// undo applied entries, so the version on one disk may decrease together with the index.
    fn inspect_ranges(&mut self, store: &Path) -> Result<()> {
        for (key, row) in self.range_rows(store)? {
            let Some(index) = row.applied.map(|applied| applied.index) else {
                continue;
            };

            if row.version == NEW.newest {
                let first = self.first_new_index.entry(key.clone()).or_insert(index);
                *first = index.min(*first);
            } else {
                let last = self.last_old_index.entry(key.clone()).or_insert(index);
                *last = index.max(*last);
            }
            let (old, new) = (
                self.last_old_index.get(&key),
                self.first_new_index.get(&key),
            );
            ensure!(
                new.is_none() || old < new,
                "range {key:?} has the new version at index {new:?}, and the old one at {old:?}"
            );
        }
        Ok(())
    }
}

/// Returns the state in the `IDENTITY` of a data directory. A process that has none counts as old.
fn synced_state(dir: &Path) -> Result<VersionState> {
    let text = std::fs::read(dir.join(IDENTITY_FILE));
    let mut identity: Value = serde_json::from_slice(&text.unwrap_or(b"{}".into()))?;
    let state: Option<VersionState> = serde_json::from_value(identity["version"].take())?;
    Ok(state.unwrap_or(VersionState::at(OLD.newest)))
}
