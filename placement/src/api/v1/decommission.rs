//! Handlers for draining, decommissioning and resuming stores.
//!
//! Each sets the store's target state (`StoreIntent`), and the schedulers do the work. A *drain*
//! transfers the store's leaders away. *Decommissioning* also moves its replicas, and then removes
//! the store.

use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse, Response};
use holdfast_api::store::EvacuationPlan;
use holdfast_common::env::clock;
use holdfast_common::types::ids::StoreId;

use super::stores::StorePath;
use crate::api::extract::RunMode;
use crate::api::problem::Problem;
use crate::api::response::ok_or_accepted;
use crate::api::state::LeaderContext;
use crate::cluster::view::{AWAITING_HEARTBEATS, ClusterView};
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::state::StoreIntent;
use crate::schedule::precheck::plan_evacuation;

/// Maximum time to wait for a store to become empty.
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// Polling interval while waiting. Range leaders change without a command, so there is no
/// notification.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `POST /v1/stores/{id}/drain`
pub(crate) async fn drain(
    ctx: LeaderContext,
    StorePath(id): StorePath,
    mode: RunMode,
) -> Result<Response, Problem> {
    set_intent(&ctx, id, mode, StoreIntent::Draining).await
}

/// `POST /v1/stores/{id}/decommission`
pub(crate) async fn start(
    ctx: LeaderContext,
    StorePath(id): StorePath,
    mode: RunMode,
) -> Result<Response, Problem> {
    set_intent(&ctx, id, mode, StoreIntent::Decommissioning).await
}

/// `POST /v1/stores/{id}/resume`
pub(crate) async fn resume(
    ctx: LeaderContext,
    StorePath(id): StorePath,
    mode: RunMode,
) -> Result<Response, Problem> {
    set_intent(&ctx, id, mode, StoreIntent::Active).await
}

/// Sets a store's target state if the precheck passes. With `dry_run`, only returns the plan.
async fn set_intent(
    ctx: &LeaderContext,
    id: StoreId,
    RunMode { wait, dry_run }: RunMode,
    intent: StoreIntent,
) -> Result<Response, Problem> {
    let name = ctx.state().store_name(id);
    let check = || ctx.with_view(|view| precheck(id, intent, dry_run, view));
    if dry_run {
        return Ok(Json(check()?).into_response());
    }

    // Serialize the check with the command: it may be safe to remove either of two stores, but not
    // both.
    let make_command = || -> Result<Command, Problem> {
        let plan = check()?;
        if plan.problems.is_empty() {
            return Ok(Command::SetStoreIntent { store: id, intent });
        }
        let problems = plan.problems.join("; ");
        Err(Problem::conflict(format!(
            "cannot take store {name} out of service: {problems}",
        )))
    };
    if ctx.member.group.propose_serialized(make_command).await? != PlacementResult::Applied(true) {
        return Err(Problem::conflict(format!("store {name} has been removed",)));
    }
    tracing::info!(store = %name, ?intent, "store target state changed");
    ctx.leader_state.wake();

    let finished = wait && wait_until_done(ctx, id, intent).await?;
    let has_ended = finished || intent == StoreIntent::Active;
    Ok(ok_or_accepted(has_ended, super::stores::find(ctx, id)))
}

/// Computes the work that the change requires, and any obstacles. Performs no I/O.
///
/// # Errors
/// Fails if the store does not exist, or too few stores have reported to decide.
fn precheck(
    id: StoreId,
    intent: StoreIntent,
    dry_run: bool,
    view: &ClusterView<'_>,
) -> Result<EvacuationPlan, Problem> {
    let store = view.state.stores.get(&id).filter(|store| store.is_alive());
    let name = view.state.store_name(id);
    let store = store.ok_or_else(|| Problem::not_found(format!("store {name} not found")))?;
    let plan = plan_evacuation(store, intent, view);
    // A store that has not reported to this placement leader yet cannot be chosen to receive
    // leaders or replicas, so the plan may list problems that do not exist. Do not show such a plan
    // or reject a request because of it. A plan without problems can be carried out.
    if !view.has_all_reports()
        && intent != StoreIntent::Active
        && (dry_run || !plan.problems.is_empty())
    {
        return Err(Problem::unavailable(AWAITING_HEARTBEATS));
    }
    Ok(plan)
}

/// Waits until the store reaches its target state. Returns false on timeout or loss of leadership.
///
/// # Errors
/// Fails if another request has changed the target state.
async fn wait_until_done(
    ctx: &LeaderContext,
    id: StoreId,
    intent: StoreIntent,
) -> Result<bool, Problem> {
    let mut changes = ctx.member.hub().scheduling.subscribe();
    let poll = async {
        while !ctx.with_view(|view| is_done(id, intent, view))? {
            changes.mark_unchanged();
            // Check again after either a notification or the timeout.
            let _ = clock::timeout(POLL_INTERVAL, changes.changed()).await;
        }
        Ok::<bool, Problem>(true)
    };
    tokio::select! {
        finished = clock::timeout(MAX_WAIT, poll) => finished.unwrap_or(Ok(false)),
        // The removal of this leader's own server ends its leadership.
        () = ctx.leader_state.ended.cancelled() => ctx.with_view(|view| is_done(id, intent, view)),
    }
}

/// Returns true if the store has reached the target state. Performs no I/O.
fn is_done(id: StoreId, target: StoreIntent, view: &ClusterView<'_>) -> Result<bool, Problem> {
    let Some(store) = view.state.stores.get(&id) else {
        return Ok(true);
    };
    match store.intent {
        StoreIntent::Removed => Ok(true),
        // The store's data is corrupt. It is removed once its replicas are replaced.
        StoreIntent::Lost if target == StoreIntent::Decommissioning => Ok(false),
        current if current != target => Err(Problem::conflict(format!(
            "the target state of store {} was changed by another request",
            store.name
        ))),
        // A new placement leader does not know the range leaders yet.
        StoreIntent::Draining => {
            let left = plan_evacuation(store, target, view);
            Ok(view.has_all_reports() && left.leaders == 0 && !left.sequencer_leader)
        }
        StoreIntent::Decommissioning => Ok(false),
        StoreIntent::Active | StoreIntent::Lost => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::reports::StoreReports;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn drain_is_done_only_when_reports_confirm_it() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        let set_intent = |cluster: &mut MockCluster, store: u64, intent: StoreIntent| {
            let store = StoreId(store);
            cluster.apply(Command::SetStoreIntent { store, intent });
        };
        let done = |store: u64, target: StoreIntent, view: &ClusterView<'_>| {
            is_done(StoreId(store), target, view).map_err(|problem| problem.detail().to_owned())
        };
        let draining = StoreIntent::Draining;
        // Store 1 leads the only range.
        set_intent(&mut cluster, 1, draining);
        set_intent(&mut cluster, 2, draining);
        assert_eq!(done(1, draining, &cluster.view()), Ok(false));
        assert_eq!(done(2, draining, &cluster.view()), Ok(true));
        let no_reports = StoreReports::default();
        let new_leader_view =
            ClusterView::new(&cluster.state, &no_reports, cluster.now, cluster.now);
        assert_eq!(
            done(2, draining, &new_leader_view),
            Ok(false),
            "no store has reported yet"
        );

        set_intent(&mut cluster, 2, StoreIntent::Active);
        let conflict =
            Err("the target state of store store-2 was changed by another request".to_owned());
        assert_eq!(done(2, draining, &cluster.view()), conflict);
        assert_eq!(done(2, StoreIntent::Active, &cluster.view()), Ok(true));
        assert_eq!(
            done(9, StoreIntent::Decommissioning, &cluster.view()),
            Ok(true),
            "the store no longer exists"
        );
    }
}
