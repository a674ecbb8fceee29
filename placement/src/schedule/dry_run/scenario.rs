//! What might happen: stores leave, come, or fail.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::placement::Register;
use holdfast_common::types::ids::StoreId;

use super::sim_state::Mirror;
use crate::fsm::command::{Command, Outcome};
use crate::fsm::state::{Store, StoreIntent};
use crate::schedule::precheck::departure;

/// Most stores that a scenario adds.
const MAX_ADDED: u64 = 100;

/// What happens, in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scenario {
    /// How many stores come, as large as the largest there is.
    pub add_stores: u64,
    /// Their labels.
    pub labels: BTreeMap<String, String>,
    /// Which stores are decommissioned.
    pub remove_stores: Vec<StoreId>,
    /// What fails, for good.
    pub fail: Vec<Fail>,
}

/// Stores that fail together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fail {
    /// This one.
    Store(StoreId),
    /// All that have this label.
    Label(String, String),
}

/// A store that could not be decommissioned: the request would be refused, and it would stay as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Which.
    pub store: StoreId,
    /// What it would be refused for.
    pub problems: Vec<String>,
}

/// Why a scenario makes no sense.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Nothing happens in it.
    #[error("say what is to happen: stores added, removed or failing")]
    Nothing,
    /// Too many stores.
    #[error("at most {MAX_ADDED} stores can be added")]
    TooMany,
    /// There is no such store.
    #[error("there is no store {0}")]
    NoSuchStore(StoreId),
    /// Nobody has this label.
    #[error("no store has the label {0}={1}")]
    NoSuchLabel(String, String),
    /// The copy did not take a store.
    #[error("the new store was not taken: {0}")]
    NotTaken(String),
}

/// Lets it happen, but for what would be refused.
pub(super) fn happen(scenario: &Scenario, copy: &mut Mirror) -> Result<Vec<Refused>, Error> {
    if scenario.add_stores == 0 && scenario.remove_stores.is_empty() && scenario.fail.is_empty() {
        return Err(Error::Nothing);
    }
    if scenario.add_stores > MAX_ADDED {
        return Err(Error::TooMany);
    }
    for number in 1..=scenario.add_stores {
        add(number, &scenario.labels, copy)?;
    }
    let mut refused = Vec::new();
    for store in &scenario.remove_stores {
        let problems = remove(*store, copy)?;
        if !problems.is_empty() {
            let store = *store;
            refused.push(Refused { store, problems });
        }
    }
    let mut failing = BTreeSet::new();
    for fail in &scenario.fail {
        failing.extend(named(fail, copy)?);
    }
    if !failing.is_empty() {
        copy.fall_silent(&failing);
    }
    Ok(refused)
}

/// Decommissions a store, unless there are problems, as whoever is asked to do it in earnest finds them.
fn remove(store: StoreId, copy: &mut Mirror) -> Result<Vec<String>, Error> {
    let intent = StoreIntent::Decommissioning;
    let view = copy.view();
    let known = view.state.stores.get(&store).filter(|store| store.is_alive());
    let known = known.ok_or(Error::NoSuchStore(store))?;
    let problems = departure(known, intent, &view).problems;
    if problems.is_empty() && copy.apply(&Command::Retire { store, intent }) != Outcome::Found(true) {
        return Err(Error::NoSuchStore(store));
    }
    Ok(problems)
}

fn add(number: u64, labels: &BTreeMap<String, String>, copy: &mut Mirror) -> Result<(), Error> {
    let name = format!("forecast-{number}");
    let taken = copy.view().state.living_stores().any(|store| store.name == name);
    let register = Register {
        name: if taken { format!("{name}-new") } else { name },
        known: None,
        // No directory has a number so small: they are random.
        directory: number,
        rpc_address: "nowhere:0".to_owned(),
        http_address: "nowhere:0".to_owned(),
        labels: labels.clone(),
    };
    let command = Command::Register {
        store: register,
        now_ms: 0,
    };
    match copy.apply(&command) {
        Outcome::Registered(Ok(registered)) => {
            let capacity = copy.largest_disk();
            copy.arrive(registered.store, capacity);
            Ok(())
        }
        Outcome::Registered(Err(error)) => Err(Error::NotTaken(error.to_string())),
        other => Err(Error::NotTaken(format!("{other:?}"))),
    }
}

fn named(fail: &Fail, copy: &Mirror) -> Result<Vec<StoreId>, Error> {
    let view = copy.view();
    let mut stores = view.state.present_stores();
    match fail {
        Fail::Store(id) if stores.any(|store| store.id == *id) => Ok(vec![*id]),
        Fail::Store(id) => Err(Error::NoSuchStore(*id)),
        Fail::Label(name, value) => {
            let has = |store: &&Store| store.labels.get(name) == Some(value);
            let found: Vec<StoreId> = stores.filter(has).map(|store| store.id).collect();
            if found.is_empty() {
                return Err(Error::NoSuchLabel(name.clone(), value.clone()));
            }
            Ok(found)
        }
    }
}
