//! Handlers for credentials (`/v1/tokens`) and the authentication switch (`/v1/auth`).

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_api::auth::{
    self, AuthStatus, AuthSwitch, CreateTokenRequest, CreatedCredential, CredentialKind,
    Credentials, Limits, Role,
};
use holdfast_api::backup::{CredentialRestored, SavedCredential};
use holdfast_common::env::clock;
use holdfast_common::proto::access::{Authenticator, Credential, Permission, RateLimits};
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl;
use holdfast_common::security::tls::identity;
use tokio_util::sync::CancellationToken;

use crate::api::extract::{Id, JsonBody, NoQuery};
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::{AdminState, LeaderContext};
use crate::fsm::access::AccessError;
use crate::fsm::command::{Command, PlacementResult};

/// Maximum TTL of an expiring credential, in seconds: 100 years.
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Time for which a grant with an unknown outcome is retried.
const GRANT_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay between retries of a grant.
const GRANT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Parses a credential from a backup.
pub(crate) fn from_saved(saved: SavedCredential) -> Result<Credential, Problem> {
    let decode = |text: String| STANDARD.decode(text).ok();
    let authenticator = match (saved.token_hash, saved.certificate) {
        (Some(hash), None) => decode(hash)
            .and_then(|hash| hash.try_into().ok())
            .map(Authenticator::Token),
        (None, Some(name)) if identity::is_valid_name(&name) => {
            Some(Authenticator::Certificate(name))
        }
        _ => None,
    };
    let prefixes: Option<_> = saved.prefixes_base64.into_iter().map(decode).collect();

    Ok(Credential {
        id: saved.id,
        name: saved.name,
        authenticator: authenticator.ok_or_else(|| {
            Problem::invalid("expected token_hash (32 bytes in base64) or a certificate name")
        })?,
        permission: permission(saved.role),
        prefixes: prefixes.ok_or_else(|| Problem::invalid("prefixes_base64 is invalid"))?,
        expires_ms: saved.expires_ms,
        created_ms: saved.created_ms,
        limits: rate_limits(saved.limits),
    })
}

/// Returns a credential with the hash of its token.
pub(super) fn to_saved(credential: &Credential) -> SavedCredential {
    let (token_hash, certificate) = match &credential.authenticator {
        Authenticator::Token(hash) => (Some(STANDARD.encode(hash)), None),
        Authenticator::Certificate(name) => (None, Some(name.clone())),
    };
    let prefixes = credential.prefixes.iter();

    SavedCredential {
        id: credential.id,
        name: credential.name.clone(),
        role: render::role(credential.permission),
        prefixes_base64: prefixes.map(|prefix| STANDARD.encode(prefix)).collect(),
        token_hash,
        certificate,
        created_ms: credential.created_ms,
        expires_ms: credential.expires_ms,
        limits: Limits {
            requests_per_second: credential.limits.requests_per_second,
            bytes_per_second: credential.limits.bytes_per_second,
            concurrent_requests: credential.limits.concurrent_requests,
        },
    }
}

/// `POST /v1/restore/tokens`
pub(crate) async fn restore(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(saved): JsonBody<SavedCredential>,
) -> Reply<CredentialRestored> {
    let credential = Box::new(from_saved(saved)?);
    let id = propose(&ctx, Command::RestoreCredential(credential)).await?;
    Ok(Json(CredentialRestored { id }))
}

/// `GET /v1/tokens`
pub(crate) async fn list(ctx: LeaderContext, _: NoQuery) -> Json<Credentials> {
    let rules = &ctx.state().access.rules;
    Json(Credentials {
        items: rules.credentials.iter().map(render_credential).collect(),
        next_cursor: None,
        required: rules.auth_required,
    })
}

/// `POST /v1/tokens`. The response is the only place where the token ever appears.
pub(crate) async fn create(
    ctx: LeaderContext,
    State(admin): State<AdminState>,
    _: NoQuery,
    JsonBody(request): JsonBody<CreateTokenRequest>,
) -> Result<Response, Problem> {
    // The first credential enables authentication, so it must be one that a client can present.
    if request.certificate.is_some() && admin.tls.is_none() {
        return Err(Problem::conflict(
            "certificate credentials require TLS, which is not enabled: create a token instead",
        ));
    }

    let token = request.certificate.is_none().then(acl::new_token);
    let mut credential = build_credential(request, token.as_deref(), clock::wall_ms())?;
    credential.id = grant(&ctx, &credential, token.as_deref(), &admin.shutdown).await?;

    let credential = render_credential(&credential);
    let body = CreatedCredential { credential, token };
    let headers = [(header::CACHE_CONTROL, "no-store")];
    Ok((StatusCode::CREATED, headers, Json(body)).into_response())
}

/// `DELETE /v1/tokens/{id}`
pub(crate) async fn revoke(
    ctx: LeaderContext,
    Id(id): Id<u64>,
    _: NoQuery,
) -> Result<StatusCode, Problem> {
    propose(&ctx, Command::Revoke { id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /v1/auth`
pub(crate) async fn show_auth(ctx: LeaderContext, _: NoQuery) -> Json<AuthStatus> {
    let rules = &ctx.state().access.rules;
    Json(AuthStatus {
        required: rules.auth_required,
        credentials: rules.credentials.len(),
    })
}

/// `PUT /v1/auth`
pub(crate) async fn set_auth(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(AuthSwitch { required }): JsonBody<AuthSwitch>,
) -> Reply<AuthSwitch> {
    propose(&ctx, Command::SetAuthRequired { required }).await?;
    Ok(Json(AuthSwitch { required }))
}

/// Grants a credential, retrying until the outcome is known. A token that was created but never
/// returned could lock everyone out of the cluster.
async fn grant(
    ctx: &LeaderContext,
    credential: &Credential,
    token: Option<&str>,
    shutdown: &CancellationToken,
) -> Result<u64, Problem> {
    ctx.check_config_is_current()?;
    let group = &ctx.member.group;
    let command = Command::Grant(Box::new(credential.clone()));
    let deadline = clock::now() + GRANT_TIMEOUT;

    let error = loop {
        match group.propose(&command).await {
            Ok(result) => return access_result(result),
            Err(error) if shutdown.is_cancelled() || clock::now() >= deadline => break error,
            // The command is idempotent.
            Err(Error::Unavailable(_)) => clock::sleep(GRANT_RETRY_DELAY).await,
            // A leader that has briefly lost contact with its quorum gets this error.
            Err(Error::NotLeader { .. }) if group.leader() == Some(ctx.member.id) => {
                clock::sleep(GRANT_RETRY_DELAY).await;
            }
            Err(error) => break error,
        }
    };

    Err(Problem::outcome_unknown(match token {
        Some(token) => format!("{error}; if the token was created anyway, it is {token}"),
        None => format!("{error}; check GET /v1/tokens to see whether the credential was created"),
    }))
}

async fn propose(ctx: &LeaderContext, command: Command) -> Result<u64, Problem> {
    ctx.check_config_is_current()?;
    access_result(ctx.propose(&command).await?)
}

fn access_result(result: PlacementResult) -> Result<u64, Problem> {
    match result {
        PlacementResult::Access(Ok(id)) => Ok(id),
        PlacementResult::Access(Err(error)) => Err(match error {
            AccessError::NotFound(_) => Problem::not_found(error.to_string()),
            AccessError::Invalid(_) => Problem::invalid(error.to_string()),
            _ => Problem::conflict(error.to_string()),
        }),
        other => Err(Problem::unavailable(format!(
            "unexpected command result: {other:?}"
        ))),
    }
}

pub(crate) fn build_credential(
    request: CreateTokenRequest,
    token: Option<&str>,
    now_ms: u64,
) -> Result<Credential, Problem> {
    // Bound the name's length, because all credentials must fit in one message to routers.
    let certificate = request.certificate.as_deref();
    if certificate.is_some_and(|name| !identity::is_valid_name(name)) {
        let max_bytes = identity::MAX_NAME_BYTES;
        return Err(Problem::invalid(format!(
            "certificate name must be 1 to {max_bytes} letters, digits, dots, dashes or underscores"
        )));
    }

    let mut prefixes = Vec::from_iter(request.prefixes.into_iter().map(String::into_bytes));
    for prefix in &request.prefixes_base64 {
        let prefix = STANDARD.decode(prefix);
        prefixes
            .push(prefix.map_err(|error| Problem::invalid(format!("prefixes_base64: {error}")))?);
    }

    let expires_ms = match request.ttl_seconds {
        None => None,
        Some(ttl @ 1..=MAX_TTL_SECONDS) => Some(now_ms + ttl * 1_000),
        Some(_) => {
            let detail = format!("ttl_seconds must be 1 to {MAX_TTL_SECONDS}");
            return Err(Problem::invalid(detail));
        }
    };

    Ok(Credential {
        id: 0,
        name: request.name,
        authenticator: match (token, request.certificate) {
            (Some(token), _) => Authenticator::Token(acl::hash_token(token)),
            (None, name) => Authenticator::Certificate(name.unwrap_or_default()),
        },
        permission: permission(request.role),
        prefixes,
        expires_ms,
        created_ms: now_ms,
        limits: rate_limits(request.limits),
    })
}

fn permission(role: Role) -> Permission {
    match role {
        Role::ReadOnly => Permission::ReadOnly,
        Role::ReadWrite => Permission::ReadWrite,
        Role::Admin => Permission::Admin,
    }
}

fn rate_limits(limits: Limits) -> RateLimits {
    RateLimits {
        requests_per_second: limits.requests_per_second,
        bytes_per_second: limits.bytes_per_second,
        concurrent_requests: limits.concurrent_requests,
    }
}

/// Returns a credential without the hash of its token.
fn render_credential(credential: &Credential) -> auth::Credential {
    let saved = to_saved(credential);
    let texts = credential.prefixes.iter().cloned().map(String::from_utf8);
    let prefixes = texts.collect::<Result<Vec<_>, _>>().ok();

    auth::Credential {
        id: saved.id,
        name: saved.name,
        role: saved.role,
        kind: match credential.authenticator {
            Authenticator::Token(_) => CredentialKind::Token,
            Authenticator::Certificate(_) => CredentialKind::Certificate,
        },
        certificate: saved.certificate,
        prefixes_base64: prefixes.is_none().then_some(saved.prefixes_base64),
        prefixes,
        created_ms: saved.created_ms,
        expires_ms: saved.expires_ms,
        limits: saved.limits,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Without a length limit, a few hundred long names would stop routers from receiving the
    /// access rules.
    #[test]
    fn certificate_name_is_validated() {
        let is_accepted = |name: &str| {
            let request = json!({"name": "app", "role": "read-only", "certificate": name});
            let request: CreateTokenRequest = serde_json::from_value(request).unwrap();
            build_credential(request, None, 1).is_ok()
        };
        let longest = "x".repeat(identity::MAX_NAME_BYTES);
        assert!(is_accepted("app-1.internal") && is_accepted(&longest));
        for name in ["", "a b", &format!("{longest}x")] {
            assert!(!is_accepted(name), "{name}");
        }
    }
}
