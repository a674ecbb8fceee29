//! Dry-run scenarios: placement rules change, and stores are added, removed or fail.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_api::plan::RejectedRemoval;
use holdfast_common::proto::placement::RegisterRequest;
use holdfast_common::types::ids::StoreId;

use super::sim_state::SimState;
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::rules::{Rule, RuleError};
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::schedule::precheck::plan_evacuation;

/// Maximum number of stores that a scenario can add.
const MAX_ADDED_STORES: u64 = 100;

/// The events to simulate, applied in field order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scenario {
    /// Names of the placement rules to delete.
    pub delete_rules: Vec<String>,
    /// Placement rules to add or replace.
    pub set_rules: Vec<Rule>,
    /// Number of stores to add. Each is as large as the largest existing store.
    pub add_stores: u64,
    /// Labels of the added stores.
    pub labels: BTreeMap<String, String>,
    /// Stores to decommission.
    pub remove_stores: Vec<StoreId>,
    /// Stores that fail permanently.
    pub fail: Vec<FailureTarget>,
}

/// A set of stores that fail together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureTarget {
    /// A single store.
    Store(StoreId),
    /// All stores with this label name and value.
    Label(String, String),
}

/// An invalid scenario.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The scenario has no events.
    #[error("the scenario is empty: specify stores to add, remove or fail, or rules to change")]
    Empty,
    /// A change to the placement rules is invalid.
    #[error(transparent)]
    Rule(#[from] RuleError),
    /// The scenario adds too many stores.
    #[error("at most {MAX_ADDED_STORES} stores can be added")]
    TooManyStores,
    /// The store does not exist.
    #[error("store {0} not found")]
    NoSuchStore(StoreId),
    /// No store has this label.
    #[error("no store has the label {0}={1}")]
    NoSuchLabel(String, String),
    /// An added store could not be registered in the simulated state.
    #[error("failed to register the simulated store: {0}")]
    RegistrationFailed(String),
}

/// Applies the scenario. Skips and returns the removals that would be rejected.
pub(super) fn apply(
    scenario: &Scenario,
    sim: &mut SimState,
) -> Result<Vec<RejectedRemoval>, Error> {
    if scenario.add_stores == 0
        && scenario.remove_stores.is_empty()
        && scenario.fail.is_empty()
        && scenario.delete_rules.is_empty()
        && scenario.set_rules.is_empty()
    {
        return Err(Error::Empty);
    }
    if scenario.add_stores > MAX_ADDED_STORES {
        return Err(Error::TooManyStores);
    }

    let deletes = scenario.delete_rules.iter().cloned();
    let sets = scenario.set_rules.iter().cloned().map(Box::new);
    let (deletes, sets) = (deletes.map(Command::DeleteRule), sets.map(Command::SetRule));
    for command in deletes.chain(sets) {
        if let PlacementResult::Rule(result) = sim.apply(&command) {
            result?;
        }
    }

    for number in 1..=scenario.add_stores {
        add_store(number, &scenario.labels, sim)?;
    }

    let mut rejected = Vec::new();
    for store in &scenario.remove_stores {
        let problems = remove_store(*store, sim)?;
        if !problems.is_empty() {
            let store = *store;
            rejected.push(RejectedRemoval {
                store_id: store.0,
                problems,
            });
        }
    }

    let mut failing = BTreeSet::new();
    for target in &scenario.fail {
        failing.extend(matching_stores(target, sim)?);
    }
    if !failing.is_empty() {
        sim.fail_stores(&failing);
    }
    Ok(rejected)
}

/// Decommissions a store if it passes the same precheck as a real request. Returns the problems
/// found.
fn remove_store(store: StoreId, sim: &mut SimState) -> Result<Vec<String>, Error> {
    let intent = StoreIntent::Decommissioning;
    let view = sim.view();
    let record = view
        .state
        .stores
        .get(&store)
        .filter(|store| store.is_alive());
    let record = record.ok_or(Error::NoSuchStore(store))?;
    let problems = plan_evacuation(record, intent, &view).problems;
    if problems.is_empty()
        && sim.apply(&Command::SetStoreIntent { store, intent }) != PlacementResult::Applied(true)
    {
        return Err(Error::NoSuchStore(store));
    }
    Ok(problems)
}

fn add_store(
    number: u64,
    labels: &BTreeMap<String, String>,
    sim: &mut SimState,
) -> Result<(), Error> {
    let name = format!("dry-run-{number}");
    let name_in_use = sim
        .view()
        .state
        .live_stores()
        .any(|store| store.name == name);
    let register = RegisterRequest {
        name: if name_in_use {
            format!("{name}-new")
        } else {
            name
        },
        identity: None,
        // Real data directory IDs are random, so they do not collide with such a small number.
        directory_id: number,
        rpc_address: "nowhere:0".to_owned(),
        http_address: "nowhere:0".to_owned(),
        labels: labels.clone(),
    };

    let command = Command::RegisterStore {
        store: register,
        now_ms: 0,
    };
    match sim.apply(&command) {
        PlacementResult::Registered(Ok(registered)) => {
            let capacity = sim.largest_disk();
            sim.add_store(registered.store, capacity);
            Ok(())
        }
        PlacementResult::Registered(Err(error)) => {
            Err(Error::RegistrationFailed(error.to_string()))
        }
        other => Err(Error::RegistrationFailed(format!("{other:?}"))),
    }
}

fn matching_stores(target: &FailureTarget, sim: &SimState) -> Result<Vec<StoreId>, Error> {
    let view = sim.view();
    let mut stores = view.state.present_stores();
    match target {
        FailureTarget::Store(id) if stores.any(|store| store.id == *id) => Ok(vec![*id]),
        FailureTarget::Store(id) => Err(Error::NoSuchStore(*id)),
        FailureTarget::Label(name, value) => {
            let has_label = |store: &&StoreRecord| store.labels.get(name) == Some(value);
            let matches: Vec<StoreId> = stores.filter(has_label).map(|store| store.id).collect();
            if matches.is_empty() {
                return Err(Error::NoSuchLabel(name.clone(), value.clone()));
            }
            Ok(matches)
        }
    }
}
