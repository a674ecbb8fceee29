//! The launcher's control API, served on loopback only: lists, adds, stops, starts and deletes
//! members.
//!
//! Handlers send a [`ControlRequest`] to the launcher and wait for its reply. Only the launcher
//! manages processes.

use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, Request as HttpRequest, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use holdfast_common::http::routes::{self, Port, RemotePeer};
use holdfast_common::security::tls::{IdentityKind, Tls};
use holdfast_common::types::role::Role;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::cluster_file::{MemberEntry, ProcessState as MemberState};
use super::decommission::delete_store;
use super::ready::ReadinessProbe;

/// An action for the launcher to execute.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ControlAction {
    /// List all members.
    List,
    /// Add a store with this name.
    Add(String),
    /// Stop a member gracefully.
    Stop(String),
    /// Start a member that is not running.
    Start(String),
    /// Stop a decommissioned store and delete its data directory.
    Remove(String),
}

/// Error from a control action.
#[derive(Debug, thiserror::Error)]
pub(super) enum ControlError {
    #[error("member {0:?} not found")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    #[error("invalid name {0:?}: use 1 to 40 letters, digits, '-' or '_'")]
    InvalidName(String),
    #[error("{}", .0.body_text())]
    InvalidBody(#[from] JsonRejection),
    #[error("{0}")]
    Failed(String),
}

/// An action and its reply channel. A successful reply lists the affected members.
pub(super) struct ControlRequest {
    pub(super) action: ControlAction,
    pub(super) reply: oneshot::Sender<Result<Vec<MemberEntry>, ControlError>>,
}

/// Request body of `POST /api/control/add`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddRequest {
    node_id: String,
}

type Reply = Result<Json<Value>, ControlError>;
type LauncherHandle = State<mpsc::Sender<ControlRequest>>;

/// Serves the API on the loopback address until the launcher exits.
pub(super) async fn serve(
    port: u16,
    launcher: mpsc::Sender<ControlRequest>,
    probe: ReadinessProbe,
    tls: Option<Tls>,
) -> std::io::Result<()> {
    let mut routes = Router::new()
        .route("/api/control/nodes", get(nodes))
        .route("/api/control/add", post(add))
        .route("/api/control/stop/{id}", post(stop))
        .route("/api/control/start/{id}", post(start))
        .route("/api/control/delete/{id}", post(delete))
        .with_state(launcher)
        .layer(Extension(probe));
    if tls.is_some() {
        routes = routes.layer(from_fn(require_admin));
    }
    let address = format!("127.0.0.1:{port}");
    let port = Port {
        name: "control-api",
        address: &address,
        advertised: "",
        tls,
        routes,
        requires_credentials: Box::new(|| false),
    };
    routes::serve(port, CancellationToken::new())
        .await
        .map(drop)
}

/// Admits only admins, and placement members, which forward only the requests of admins.
async fn require_admin(
    Extension(remote): Extension<RemotePeer>,
    request: HttpRequest,
    next: Next,
) -> Response {
    let kind = remote.identity.map(|identity| identity.kind);
    if let Some(IdentityKind::Node(Role::Admin | Role::Placement)) = kind {
        return next.run(request).await;
    }
    let reason = "an admin certificate is required: use pki/admin.pem in the data directory";
    (StatusCode::FORBIDDEN, Json(json!({"error": reason}))).into_response()
}

async fn nodes(State(launcher): LauncherHandle) -> Reply {
    let entries = submit(&launcher, ControlAction::List).await?;
    let nodes = Vec::from_iter(entries.iter().map(node_json));
    Ok(Json(json!({"nodes": nodes})))
}

async fn add(
    State(launcher): LauncherHandle,
    body: Result<Json<AddRequest>, JsonRejection>,
) -> Reply {
    member_reply(submit(&launcher, ControlAction::Add(body?.0.node_id)).await)
}

async fn stop(State(launcher): LauncherHandle, Path(id): Path<String>) -> Reply {
    member_reply(submit(&launcher, ControlAction::Stop(id)).await)
}

async fn start(State(launcher): LauncherHandle, Path(id): Path<String>) -> Reply {
    member_reply(submit(&launcher, ControlAction::Start(id)).await)
}

/// Runs in its own task so that it survives a client disconnect. Otherwise the store could be
/// decommissioned but never stopped.
async fn delete(
    State(launcher): LauncherHandle,
    Extension(probe): Extension<ReadinessProbe>,
    Path(id): Path<String>,
) -> Reply {
    let result = tokio::spawn(async move { delete_store(&launcher, &probe, &id).await }).await;
    member_reply(result.unwrap_or_else(|error| Err(ControlError::Failed(error.to_string()))))
}

fn member_reply(result: Result<Vec<MemberEntry>, ControlError>) -> Reply {
    Ok(Json(result?.first().map(node_json).into()))
}

/// Returns a member's entry in `cluster.json`, with the control API's additional fields.
fn node_json(entry: &MemberEntry) -> Value {
    let mut node = json!(entry);
    node["node_id"] = json!(entry.name);
    node["status"] = match entry.state {
        MemberState::Running => "online".into(),
        _ => "offline".into(),
    };
    node
}

/// Sends an action to the launcher and waits for the result.
pub(super) async fn submit(
    launcher: &mpsc::Sender<ControlRequest>,
    action: ControlAction,
) -> Result<Vec<MemberEntry>, ControlError> {
    let stopping = || ControlError::Failed("the launcher is stopping".into());
    let (reply, receiver) = oneshot::channel();
    launcher
        .send(ControlRequest { action, reply })
        .await
        .map_err(|_| stopping())?;
    receiver.await.map_err(|_| stopping())?
}

impl IntoResponse for ControlError {
    fn into_response(self) -> Response {
        let status = match &self {
            ControlError::InvalidBody(rejection) => rejection.status(),
            ControlError::NotFound(_) => StatusCode::NOT_FOUND,
            ControlError::Conflict(_) => StatusCode::CONFLICT,
            ControlError::InvalidName(_) => StatusCode::BAD_REQUEST,
            ControlError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, Json(json!({"error": self.to_string()}))).into_response()
    }
}

/// Validates a new member's name, which is used as a directory name.
pub(super) fn check_name(name: &str) -> Result<(), ControlError> {
    let is_valid = (1..=40).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_valid {
        Ok(())
    } else {
        Err(ControlError::InvalidName(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_safe_as_directory_names() {
        assert!(check_name("node5").is_ok() && check_name("store-1").is_ok());
        for bad in ["", "..", "a/b", "a b", &"x".repeat(41)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
