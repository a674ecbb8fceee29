//! Taking stores out of service, and back into it.

use std::time::Duration;

use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::env::clock;
use holdfast_common::types::ids::StoreId;
use serde_json::{Value, json};

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{Leading, json, query};
use crate::cluster::view::View;
use crate::fsm::command::{Command, Outcome};
use crate::fsm::state::StoreIntent;
use crate::schedule::precheck::{Departure, departure};

/// Longest wait for a store to be empty.
const WAIT_AT_MOST: Duration = Duration::from_secs(3_600);

/// How often it is looked at again while nothing is known to have changed: leaderships change without a command.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// `POST /v1/stores/{id}/drain`
pub(crate) async fn drain(
    leading: Extension<Leading>,
    id: Path<String>,
    raw: RawQuery,
) -> Result<Response, Problem> {
    change(&leading, &id, raw, StoreIntent::Draining).await
}

/// `POST /v1/stores/{id}/decommission`
pub(crate) async fn decommission(
    leading: Extension<Leading>,
    id: Path<String>,
    raw: RawQuery,
) -> Result<Response, Problem> {
    change(&leading, &id, raw, StoreIntent::Decommissioning).await
}

/// `POST /v1/stores/{id}/resume`
pub(crate) async fn resume(
    leading: Extension<Leading>,
    id: Path<String>,
    raw: RawQuery,
) -> Result<Response, Problem> {
    change(&leading, &id, raw, StoreIntent::Active).await
}

/// Changes what is to become of a store, unless it can't be done or this is but a question.
async fn change(
    leading: &Leading,
    id: &str,
    RawQuery(raw): RawQuery,
    intent: StoreIntent,
) -> Result<Response, Problem> {
    let query = Query::parse(raw.as_deref(), &["wait", "dry_run"])?;
    let (wait, dry_run) = (query.flag("wait")?, query.flag("dry_run")?);
    let id = StoreId(query::number("id", id)?);
    let look = || {
        let (member, lead) = (&leading.member, &leading.lead);
        member.look(lead, |view| foresee(id, intent, dry_run, view))
    };
    if dry_run {
        return Ok(Json(planned(&look()?)).into_response());
    }
    // Of two stores each may be able to leave, and not both.
    let choose = || -> Result<Command, Problem> {
        let plan = look()?;
        if plan.problems.is_empty() {
            return Ok(Command::Retire { store: id, intent });
        }
        let problems = plan.problems.join("; ");
        Err(Problem::conflict(format!("store {id} can't leave: {problems}")))
    };
    if leading.member.group.decide(choose).await? != Outcome::Found(true) {
        return Err(Problem::conflict(format!("store {id} has been removed")));
    }
    tracing::info!(store = %id, ?intent, "what is to become of a store was changed");
    leading.lead.wake();
    let ended = wait && ended(leading, id, intent).await?;
    let store = leading.member.look(&leading.lead, |view| {
        let store = view.state.stores.get(&id)?;
        let led = view.reports.leaders_by_store().get(&id).copied().unwrap_or(0);
        Some(json::store(store, led, super::stores::pace(leading, id), view))
    });
    let status = if ended || intent == StoreIntent::Active {
        StatusCode::OK
    } else {
        StatusCode::ACCEPTED
    };
    Ok((status, Json(store)).into_response())
}

/// What the change would take: pure.
///
/// # Errors
/// There is no such store, or too little is known of the others to tell.
fn foresee(id: StoreId, intent: StoreIntent, dry_run: bool, view: &View<'_>) -> Result<Departure, Problem> {
    let store = view.state.stores.get(&id).filter(|store| store.is_alive());
    let store = store.ok_or_else(|| Problem::not_found(format!("there is no store {id}")))?;
    let plan = departure(store, intent, view);
    // A store that was not heard of yet can take nothing, by what this member knows.
    if !view.is_settled() && intent != StoreIntent::Active && (dry_run || !plan.problems.is_empty()) {
        return Err(Problem::unavailable(
            "the leading member has not heard of every store yet",
        ));
    }
    Ok(plan)
}

/// Waits until the store is as it should become; false if it took too long or this member leads no more.
///
/// # Errors
/// Somebody wants something else of it by now.
async fn ended(leading: &Leading, id: StoreId, intent: StoreIntent) -> Result<bool, Problem> {
    let mut plans = leading.member.group.shared().hub().plans();
    let ends = async {
        while !leading
            .member
            .look(&leading.lead, |view| is_done(id, intent, view))?
        {
            plans.mark_unchanged();
            // Whichever it is, the store is looked at again.
            let _ = clock::timeout(LOOK_EVERY, plans.changed()).await;
        }
        Ok::<bool, Problem>(true)
    };
    tokio::select! {
        ended = clock::timeout(WAIT_AT_MOST, ends) => ended.unwrap_or(Ok(false)),
        () = leading.lead.ended() => Ok(false),
    }
}

/// Whether a store has become what it was told to: pure.
fn is_done(id: StoreId, wanted: StoreIntent, view: &View<'_>) -> Result<bool, Problem> {
    let Some(store) = view.state.stores.get(&id) else {
        return Ok(true);
    };
    match store.intent {
        StoreIntent::Removed => Ok(true),
        // Its data is damaged: the others replace what it had, and then it is removed.
        StoreIntent::Lost if wanted == StoreIntent::Decommissioning => Ok(false),
        now if now != wanted => Err(Problem::conflict(format!(
            "store {id} was told otherwise meanwhile"
        ))),
        // A member that has just begun to lead knows of no leaderships.
        StoreIntent::Draining => Ok(view.is_settled() && departure(store, wanted, view).leaders == 0),
        StoreIntent::Decommissioning => Ok(false),
        StoreIntent::Active | StoreIntent::Lost => Ok(true),
    }
}

fn planned(plan: &Departure) -> Value {
    let moves = plan
        .moves
        .iter()
        .map(|way| json!({"range_id": way.range, "to_store": way.to, "size_bytes": way.bytes}));
    json!({
        "possible": plan.problems.is_empty(),
        "problems": plan.problems,
        "ranges": plan.ranges,
        "leaders": plan.leaders,
        "size_bytes": plan.bytes,
        "moves": moves.collect::<Vec<_>>(),
        "shared_zones": plan.shared_zones,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::reports::Reports;
    use crate::tests::mock_cluster::World;

    #[test]
    fn a_store_has_left_once_it_has_and_not_before_it_is_known() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2, 3]);
        let retire = |world: &mut World, store: u64, intent: StoreIntent| {
            let store = StoreId(store);
            world.apply(Command::Retire { store, intent });
        };
        let done = |store: u64, wanted: StoreIntent, view: &View<'_>| {
            is_done(StoreId(store), wanted, view).map_err(|problem| problem.detail().to_owned())
        };
        let draining = StoreIntent::Draining;
        // Store 1 leads the only range.
        retire(&mut world, 1, draining);
        retire(&mut world, 2, draining);
        assert_eq!(done(1, draining, &world.view()), Ok(false));
        assert_eq!(done(2, draining, &world.view()), Ok(true));
        let nothing = Reports::default();
        let new = View::new(&world.state, &nothing, world.now, world.now);
        assert_eq!(done(2, draining, &new), Ok(false), "nobody was heard of yet");

        retire(&mut world, 2, StoreIntent::Active);
        let otherwise = Err("store 2 was told otherwise meanwhile".to_owned());
        assert_eq!(done(2, draining, &world.view()), otherwise);
        assert_eq!(done(2, StoreIntent::Active, &world.view()), Ok(true));
        assert_eq!(
            done(9, StoreIntent::Decommissioning, &world.view()),
            Ok(true),
            "it is gone"
        );
    }
}
