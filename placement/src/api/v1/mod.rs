//! Handlers of the `/v1` admin API, one module per resource.

pub(super) mod backup;
mod cluster;
mod compaction;
mod consistency_check;
mod decommission;
mod operators;
mod ranges;
pub(super) mod readiness;
mod revocations;
pub(super) mod roles;
mod rules;
mod settings;
mod stats;
mod stores;
pub(super) mod targets;
pub(super) mod tokens;
pub(super) mod unsafe_recovery;
mod upgrade;
pub(super) mod users;

use axum::Router;
use axum::routing::{delete, get, patch, post, put};

use crate::api::state::AdminState;

/// Returns the routes that the placement leader handles.
pub(super) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/v1/cluster", get(cluster::show))
        .route(
            "/v1/placement/transfer-leader",
            post(cluster::transfer_leader),
        )
        .route("/v1/placement/add", post(cluster::add_members))
        .route("/v1/placement/remove", post(cluster::remove_member))
        .route("/v1/routers/remove", post(cluster::remove_router))
        .route("/v1/upgrade", get(upgrade::show))
        .route("/v1/upgrade/finalize", post(upgrade::finalize))
        .route("/v1/stores", get(stores::list))
        .route("/v1/stores/{id}", get(stores::show))
        .route("/v1/stores/{id}/drain", post(decommission::drain))
        .route("/v1/stores/{id}/decommission", post(decommission::start))
        .route("/v1/stores/{id}/resume", post(decommission::resume))
        .route("/v1/stores/{id}/compact", get(compaction::show))
        .route("/v1/stores/{id}/compact", post(compaction::start))
        .route("/v1/ranges", get(ranges::list))
        .route("/v1/ranges/split", post(ranges::split))
        .route("/v1/ranges/{id}", get(ranges::show))
        .route("/v1/ranges/{id}/move", post(ranges::move_replica))
        .route(
            "/v1/ranges/{id}/transfer-leader",
            post(ranges::transfer_leader),
        )
        .route("/v1/ranges/{id}/merge", post(ranges::merge))
        .route("/v1/ranges/{id}/check", post(consistency_check::run))
        .route("/v1/ranges/{id}/scatter", post(ranges::scatter))
        .route(
            "/v1/ranges/{id}/recover",
            post(unsafe_recovery::recover_range),
        )
        .route("/v1/recover", post(unsafe_recovery::recover_all))
        .route("/v1/rules", get(rules::list))
        .route("/v1/rules/{name}", get(rules::show))
        .route("/v1/rules/{name}", put(rules::set))
        .route("/v1/rules/{name}", delete(rules::delete))
        .route("/v1/operators", get(operators::list))
        .route("/v1/operators/{id}", get(operators::show))
        .route("/v1/operators/{id}", delete(operators::cancel))
        .route("/v1/decisions", get(operators::decisions))
        .route("/v1/config", get(settings::show))
        .route("/v1/config", patch(settings::patch))
        .route("/v1/backup", put(backup::report))
        .route("/v1/backup/config", get(backup::config))
        .route("/v1/restore", get(backup::show_restore))
        .route("/v1/restore", put(backup::begin_restore))
        .route("/v1/restore", delete(backup::end_restore))
        .route("/v1/restore/users", post(users::restore))
        .route("/v1/events", get(stats::events))
        .route("/v1/heatmap", get(stats::heatmap))
        .route("/v1/stats", get(stats::list))
        .route("/v1/stats/recent", get(stats::recent))
        .route("/v1/slow-requests", get(stats::slow_requests))
        .route(
            "/v1/revocations",
            get(revocations::list).post(revocations::add),
        )
        .route("/v1/roles", get(roles::list).post(roles::add))
        .route("/v1/roles/{name}", delete(roles::delete))
        .route("/v1/roles/{name}/grant", post(roles::grant))
        .route("/v1/roles/{name}/revoke", post(roles::revoke))
        .route("/v1/users", get(users::list).post(users::add))
        .route("/v1/users/{name}", delete(users::delete))
        .route("/v1/users/{name}/grant", post(users::grant))
        .route("/v1/users/{name}/revoke", post(users::revoke))
        .route("/v1/users/{name}/limits", put(users::set_limits))
        .route("/v1/users/{name}/password", post(users::set_password))
        .route("/v1/tokens", get(tokens::list))
        .route("/v1/tokens", post(tokens::create))
        .route("/v1/tokens/{id}", delete(tokens::revoke))
        .route("/v1/auth", get(tokens::show_auth))
        .route("/v1/auth", put(tokens::set_auth))
}
