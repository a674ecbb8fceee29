//! Handlers for the configuration that a backup saves, and for the status of backups and restores.
//!
//! A restore loads its keys with *ingest* writes, which store records at past revisions and so
//! change what earlier snapshots contain (`docs/internals/mvcc.md`). Two Raft groups track it. The
//! placement driver has a *record* of the unfinished restore, and the sequencer allows ingest
//! writes only between its start and its end.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::RawQuery;
use axum::{Extension, Json};
use holdfast_api::backup::{BackupConfig, BackupStatus, Restore, RestoreStatus, SavedRule};
use holdfast_common::env::clock;
use holdfast_common::http::query::Query;
use holdfast_common::proto::access::Proof;
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::sequencer::{self, Request, skip_revisions};
use holdfast_common::security::acl::{AccessTable, Principal};
use holdfast_common::sequencer_client::SequencerClient;

use super::{roles, users};
use crate::api::extract::{JsonBody, NoQuery, parse_number};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::coordinator::member::Member;
use crate::fsm::command::{Command, PlacementResult, check_text};
use crate::fsm::state::{self, RestoreRecord};

/// Time for which the start or the end of a restore waits for the sequencer.
const SEQUENCER_TIMEOUT: Duration = Duration::from_secs(5);

/// `GET /v1/backup/config`
pub(crate) async fn config(ctx: LeaderContext, _: NoQuery) -> Reply<BackupConfig> {
    read_config(&ctx)
}

/// Returns the body of `GET /v1/backup/config` for a router that writes a snapshot.
pub(crate) fn backup_config_json(member: Arc<Member>) -> Result<String, Error> {
    let leader_state = member.leader_state()?;
    match read_config(&LeaderContext {
        member,
        leader_state,
    }) {
        Ok(Json(config)) => Ok(serde_json::json!(config).to_string()),
        Err(problem) => Err(Error::Unavailable(problem.detail().to_owned())),
    }
}

fn read_config(ctx: &LeaderContext) -> Reply<BackupConfig> {
    let state = ctx.state();
    if state.unfinished_restore.is_some() {
        return Err(Problem::conflict(
            "a restore into this cluster is unfinished: finish it before a backup",
        ));
    }
    if state.awaits_settings() {
        return Err(Problem::unavailable(
            "the cluster was adopted and has no settings or tokens to back up: restore them and \
             enable the schedulers first",
        ));
    }

    let rules = state.rules.iter().map(|rule| SavedRule {
        name: rule.name.clone(),
        spec: rule.spec(),
    });
    let access = &state.access.rules;
    Ok(Json(BackupConfig {
        settings: (*state.settings).clone(),
        rules: rules.collect(),
        users: users::to_saved(access),
        roles: access.roles.iter().map(roles::render).collect(),
        revocations: super::revocations::render(&access.revoked),
        auth_required: access.auth_required,
        created_ms: state.created_ms,
    }))
}

/// `PUT /v1/backup`
pub(crate) async fn report(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(request): JsonBody<BackupStatus>,
) -> Reply<BackupStatus> {
    let status = state::BackupStatus {
        revision: parse_number("revision", &request.revision)?,
        // A time in the future would suppress the alert on the age of the last backup.
        time_ms: request.time_ms.min(clock::wall_ms()),
        is_continuous: request.continuous,
    };
    ctx.propose(&Command::ReportBackup(status)).await?;
    Ok(Json(render_status(status)))
}

pub(super) fn render_status(status: state::BackupStatus) -> BackupStatus {
    BackupStatus {
        revision: status.revision.to_string(),
        time_ms: status.time_ms,
        continuous: status.is_continuous,
    }
}

/// `GET /v1/restore`. `anonymous` is true if enabling authentication would lock out the client.
pub(crate) async fn show_restore(
    ctx: LeaderContext,
    Extension(principal): Extension<Principal>,
    _: NoQuery,
) -> Json<RestoreStatus> {
    let table = AccessTable::new(&ctx.state().access.rules, true);
    let afterwards = table.resolve(principal.proof().clone(), clock::wall_ms());
    // Turning authentication on also ends all logins.
    let loses_login = matches!(principal.proof(), Proof::Login(_)) && !table.rules().auth_required;
    let state = ctx.state();
    Json(RestoreStatus {
        finished: state.finished_restores,
        restore: state.unfinished_restore.as_ref().map(render_restore),
        anonymous: Some(loses_login || !afterwards.is_ok_and(|it| it.rights().is_admin)),
        current_revision: None,
    })
}

/// `PUT /v1/restore`
pub(crate) async fn begin_restore(
    ctx: LeaderContext,
    RawQuery(raw_query): RawQuery,
    JsonBody(Restore { source, revision }): JsonBody<Restore>,
) -> Reply<RestoreStatus> {
    check_text("source", &source)?;
    let revision = parse_number("revision", &revision)?;
    let restore = RestoreRecord { source, revision };
    let query = Query::parse(raw_query.as_deref(), &["force", "finished"])?;
    let finished = query.number_in("finished", 0..=u64::MAX)?.unwrap_or(0);
    let body = RestoreStatus {
        finished,
        restore: Some(render_restore(&restore)),
        ..RestoreStatus::default()
    };

    let _guard = ctx.member.restore_lock.lock().await;

    // `finished` is the number of finished restores that the client last saw. If it has changed,
    // this request was delayed, and must not reopen a restore that has ended since.
    ctx.member.group.read_barrier().await?;
    if finished != ctx.state().finished_restores {
        return Err(Problem::conflict(
            "a restore has finished since this one began: check `holdfast status`",
        ));
    }

    // A new restore needs an empty cluster. The key counts are estimates as of the last heartbeats,
    // so a caller can override the check.
    let force = query.flag("force")?;
    let has_keys = ctx.with_view(|view| {
        let mut stats = view
            .state
            .map
            .iter()
            .filter_map(|range| view.reports.leader_stats(range.id));
        stats.any(|stats| stats.keys > 0)
    });
    if has_keys && !force {
        check_resumable(&ctx).await?;
    }

    // The record is written first and removed last, so backups are rejected for as long as the
    // stores accept ingest writes.
    let PlacementResult::Applied(true) = ctx.propose(&Command::BeginRestore(restore)).await? else {
        return Err(Problem::conflict(
            "another restore is unfinished: finish it, or use a new cluster",
        ));
    };
    allow_ingest(&ctx).await?;
    Ok(Json(body))
}

/// Checks that the cluster's keys are those of a restore in progress. The record alone does not
/// prove that, because a disk rollback can bring back the record of a finished restore.
async fn check_resumable(ctx: &LeaderContext) -> Result<(), Problem> {
    if ctx.state().unfinished_restore.is_none() {
        return Err(Problem::conflict(
            "the cluster is not empty: restore into a new cluster, or force it",
        ));
    }

    let deadline = clock::now() + SEQUENCER_TIMEOUT;
    let bounds = sequencer_client(ctx).current(deadline).await;
    if !bounds.map_err(unfinished)?.is_restoring {
        return Err(Problem::conflict(
            "the stores have ended the restore, and resuming it could bring back deleted keys: if \
             it had loaded all keys, send `DELETE /v1/restore`; otherwise restore into a new \
             cluster",
        ));
    }
    Ok(())
}

/// Discards the snapshots that ingest writes would change, and then allows those writes.
async fn allow_ingest(ctx: &LeaderContext) -> Result<(), Problem> {
    let sequencer = sequencer_client(ctx);
    let deadline = clock::now() + SEQUENCER_TIMEOUT;
    let bounds = sequencer.current(deadline).await.map_err(unfinished)?;
    if !bounds.is_restoring {
        let target = skip_revisions(bounds.current, 0);
        let discard = Request::DiscardHistory(target);
        let recent = sequencer
            .call(discard, deadline)
            .await
            .map_err(unfinished)?
            .current;

        // This member may have lost its leadership, and another leader may have finished the
        // restore. The read barrier then fails. If the restore ends after the barrier, that
        // discards the revision `recent`, and the sequencer rejects `BeginRestore`.
        ctx.member.group.read_barrier().await?;
        sequencer
            .call(Request::BeginRestore(recent), deadline)
            .await
            .map_err(unfinished)?;
    }
    Ok(())
}

/// `DELETE /v1/restore`
pub(crate) async fn end_restore(ctx: LeaderContext, _: NoQuery) -> Reply<RestoreStatus> {
    let _guard = ctx.member.restore_lock.lock().await;
    let sequencer = sequencer_client(&ctx);
    let deadline = clock::now() + SEQUENCER_TIMEOUT;
    let ended = sequencer.call(Request::EndRestore, deadline).await;
    let current = ended.map_err(unfinished)?.current;
    ctx.propose(&Command::EndRestore).await?;
    Ok(Json(RestoreStatus {
        finished: ctx.state().finished_restores,
        current_revision: Some(current.to_string()),
        ..RestoreStatus::default()
    }))
}

/// Returns a client that starts its search at the stores of the system range.
fn sequencer_client(ctx: &LeaderContext) -> SequencerClient {
    let member = ctx.member.clone();
    SequencerClient::new(member.client.clone(), move || {
        let state = member.state();
        let replicas = state
            .map
            .system()
            .into_iter()
            .flat_map(|range| &range.replicas);
        let stores = replicas.filter_map(|replica| state.stores.get(&replica.store));
        stores
            .map(|store| store.rpc_address.as_str().into())
            .collect()
    })
}

fn unfinished(error: sequencer::Error) -> Problem {
    Problem::outcome_unknown(format!("{error}; repeat the request"))
}

fn render_restore(restore: &RestoreRecord) -> Restore {
    Restore {
        source: restore.source.clone(),
        revision: restore.revision.to_string(),
    }
}
