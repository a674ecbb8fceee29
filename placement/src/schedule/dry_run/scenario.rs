//! Dry-run scenarios: placement rules change, and stores are added, removed or fail, in that order.

use std::collections::BTreeSet;

use holdfast_api::plan::{PlanRequest, RejectedRemoval};
use holdfast_common::proto::placement::RegisterRequest;
use holdfast_common::types::ids::StoreId;

use super::sim_state::SimState;
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::rules::{Rule, RuleError, Rules};
use crate::fsm::state::{ClusterState, StoreIntent};
use crate::schedule::precheck::plan_evacuation;

/// Maximum number of stores that a scenario can add.
const MAX_ADDED_STORES: u64 = 100;

/// Applies the scenario. Skips and returns the removals that would be rejected.
pub(super) fn apply(
    scenario: &PlanRequest,
    sim: &mut SimState,
) -> Result<Vec<RejectedRemoval>, String> {
    if scenario.add_stores == 0
        && scenario.remove_stores.is_empty()
        && scenario.fail.is_empty()
        && scenario.delete_rules.is_empty()
        && scenario.set_rules.is_empty()
    {
        let remedy = "specify stores to add, remove or fail, or rules to change";
        return Err(format!("the scenario is empty: {remedy}"));
    }
    if scenario.add_stores > MAX_ADDED_STORES {
        return Err(format!("at most {MAX_ADDED_STORES} stores can be added"));
    }

    change_rules(scenario, &mut sim.state.rules).map_err(|error| error.to_string())?;
    for number in 1..=scenario.add_stores {
        add_store(number, scenario, sim)?;
    }

    // A store is decommissioned only if it passes the same precheck as a real request.
    let mut rejected = Vec::new();
    for &store_id in &scenario.remove_stores {
        let store = StoreId(store_id);
        let intent = StoreIntent::Decommissioning;
        let record = sim.state.live_stores().find(|it| it.id == store);
        let record = record.ok_or_else(|| format!("store {store} not found"))?;
        let problems = plan_evacuation(record, intent, &sim.view()).problems;
        if problems.is_empty() {
            sim.apply(&Command::SetStoreIntent { store, intent });
        } else {
            rejected.push(RejectedRemoval { store_id, problems });
        }
    }

    let mut failing = BTreeSet::new();
    for target in &scenario.fail {
        failing.extend(matching_stores(target, &sim.state)?);
    }
    if !failing.is_empty() {
        sim.fail_stores(&failing);
    }
    Ok(rejected)
}

fn change_rules(scenario: &PlanRequest, rules: &mut Rules) -> Result<(), RuleError> {
    for name in &scenario.delete_rules {
        rules.delete(name)?;
    }
    for (name, spec) in &scenario.set_rules {
        rules.set(Rule::new(name, spec.clone())?)?;
    }
    Ok(())
}

fn add_store(number: u64, scenario: &PlanRequest, sim: &mut SimState) -> Result<(), String> {
    let mut name = format!("dry-run-{number}");
    if sim.state.store_named(&name).is_some() {
        name.push_str("-new");
    }
    let store = RegisterRequest {
        name,
        identity: None,
        // Real data directory IDs are random, so they do not collide with such a small number.
        directory_id: number,
        rpc_address: "nowhere:0".to_owned(),
        http_address: "nowhere:0".to_owned(),
        labels: scenario.labels.clone(),
    };

    match sim.apply(&Command::RegisterStore { store, now_ms: 0 }) {
        PlacementResult::Registered(Ok(registered)) => sim.add_store(registered.store),
        other => return Err(format!("failed to register the simulated store: {other:?}")),
    }
    Ok(())
}

/// Returns the stores that match `store=ID` or a label such as `zone=b`.
fn matching_stores(target: &str, state: &ClusterState) -> Result<Vec<StoreId>, String> {
    let invalid = || format!("fail must be store=ID or a label such as zone=a, got {target:?}");
    let mut stores = state.present_stores();
    if let ("store", id) = target.split_once('=').ok_or_else(invalid)? {
        let id = StoreId(id.parse().map_err(|_| invalid())?);
        let found = stores.any(|store| store.id == id).then(|| vec![id]);
        return found.ok_or_else(|| format!("store {id} not found"));
    }

    let matching = Vec::from_iter(stores.filter(|it| it.has_label(target)).map(|it| it.id));
    if matching.is_empty() {
        return Err(format!("no store has the label {target}"));
    }
    Ok(matching)
}
