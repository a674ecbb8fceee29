//! Handlers for credentials (`/v1/tokens`) and the authentication switch (`/v1/auth`).
//!
//! A *credential* is a token or a client certificate that belongs to a user. To *grant* one is to
//! commit it to the replicated access rules.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_api::auth::{
    self, AuthStatus, AuthSwitch, CreateTokenRequest, CreatedCredential, CredentialKind,
    Credentials, Limits, TokenRole,
};
use holdfast_api::backup::SavedCredential;
use holdfast_common::env::clock;
use holdfast_common::proto::access::{
    Access, AccessChange, AccessError, AccessRules, Authenticator, Credential, KeyRange,
    Permission, RateLimits, TOKEN_NAME_PREFIX,
};
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl;
use tokio_util::sync::CancellationToken;

use crate::api::extract::{Id, JsonBody, NoQuery};
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::{AdminState, LeaderContext};
use crate::coordinator::access;

/// Maximum TTL of an expiring credential, in seconds: 100 years.
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Time for which a grant with an unknown outcome is retried.
const GRANT_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay between retries of a grant.
const GRANT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Parses a credential from a backup, without its user.
pub(super) fn from_saved(saved: SavedCredential) -> Result<Credential, Problem> {
    let decode = |text: String| STANDARD.decode(text).ok();
    let authenticator = match (saved.token_hash, saved.certificate) {
        (Some(hash), None) => decode(hash)
            .and_then(|hash| hash.try_into().ok())
            .map(Authenticator::Token),
        (None, Some(name)) => Some(Authenticator::Certificate(name)),
        _ => None,
    };

    Ok(Credential {
        id: saved.id,
        name: saved.name,
        authenticator: authenticator.ok_or_else(|| {
            Problem::invalid("expected token_hash (32 bytes in base64) or a certificate name")
        })?,
        user: String::new(),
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

    SavedCredential {
        id: credential.id,
        name: credential.name.clone(),
        token_hash,
        certificate,
        created_ms: credential.created_ms,
        expires_ms: credential.expires_ms,
        limits: render_limits(credential.limits),
    }
}

/// `GET /v1/tokens`
pub(crate) async fn list(ctx: LeaderContext, _: NoQuery) -> Json<Credentials> {
    let rules = &ctx.state().access.rules;
    Json(Credentials {
        items: rules
            .credentials
            .iter()
            .filter_map(|it| render_credential(it, rules))
            .collect(),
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

    let has_limits = |name: &String| {
        let users = &ctx.state().access.rules.users;
        users.get(name).is_some_and(|user| user.limits.is_some())
    };
    if request.limits != Limits::default() && request.user.as_ref().is_some_and(has_limits) {
        return Err(Problem::conflict(
            "the user's own limits apply to all of its tokens: use `holdfast user limit`",
        ));
    }

    let token = request.certificate.is_none().then(acl::new_token);
    let change = build_credential(request, token.as_deref(), clock::wall_ms())?;
    let id = grant(&ctx, &change, token.as_deref(), &admin.shutdown).await?;

    let rules = &ctx.state().access.rules;
    let created = rules.credentials.iter().find(|it| it.id == id);
    let credential = created
        .and_then(|it| render_credential(it, rules))
        .ok_or(AccessError::CredentialNotFound(id))?;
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
    ctx.change_access(AccessChange::RevokeCredential(id))
        .await?;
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
    ctx.change_access(AccessChange::SetRequired(required))
        .await?;
    Ok(Json(AuthSwitch { required }))
}

/// Grants a credential, retrying until the outcome is known. A token that was created but never
/// returned could lock everyone out of the cluster.
async fn grant(
    ctx: &LeaderContext,
    change: &AccessChange,
    token: Option<&str>,
    shutdown: &CancellationToken,
) -> Result<u64, Problem> {
    let group = &ctx.member.group;
    let nonce = clock::random_id();
    let deadline = clock::now() + GRANT_TIMEOUT;

    let error = loop {
        match access::commit(&ctx.member, change, nonce).await {
            Ok(result) => return Ok(result?),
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

/// Converts a request into a change of the access rules. `token` is the new secret, or `None` for a
/// certificate.
///
/// A request with `user` adds a credential to that existing user. One with `role` also creates a
/// user, which is named after the certificate or else `token:NAME`.
pub(crate) fn build_credential(
    request: CreateTokenRequest,
    token: Option<&str>,
    now_ms: u64,
) -> Result<AccessChange, Problem> {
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

    let user = match (request.user, request.role, &request.certificate) {
        (Some(user), None, None) if prefixes.is_empty() => user,
        (None, Some(_), Some(name)) => name.clone(),
        (None, Some(_), None) => format!("{TOKEN_NAME_PREFIX}{}", request.name),
        _ => {
            return Err(Problem::invalid(
                "specify either user, or role with optional prefixes and certificate",
            ));
        }
    };
    let credential = Credential {
        id: 0,
        name: request.name,
        authenticator: match token {
            Some(token) => Authenticator::Token(acl::hash_token(token)),
            None => Authenticator::Certificate(user.clone()),
        },
        user,
        expires_ms,
        created_ms: now_ms,
        limits: rate_limits(request.limits),
    };

    // An admin gets the role `root` instead of a list of permissions.
    let access = match request.role {
        None => return Ok(AccessChange::AddCredential(credential)),
        Some(TokenRole::Admin) if prefixes.is_empty() => None,
        Some(TokenRole::Admin) => {
            return Err(Problem::invalid(
                "an admin credential cannot be restricted to prefixes",
            ));
        }
        Some(TokenRole::ReadOnly) => Some(Access::Read),
        Some(TokenRole::ReadWrite) => Some(Access::ReadWrite),
    };
    // No prefix means all keys.
    if prefixes.is_empty() {
        prefixes.push(Vec::new());
    }
    let ranges = prefixes.iter().map(|prefix| KeyRange::prefix(prefix));
    let permissions = access.map(|access| ranges.map(|keys| Permission { access, keys }).collect());
    Ok(AccessChange::AddCredentialWithUser(credential, permissions))
}

pub(super) fn render_limits(limits: RateLimits) -> Limits {
    Limits {
        requests_per_second: limits.requests_per_second,
        bytes_per_second: limits.bytes_per_second,
        concurrent_requests: limits.concurrent_requests,
    }
}

pub(super) fn rate_limits(limits: Limits) -> RateLimits {
    RateLimits {
        requests_per_second: limits.requests_per_second,
        bytes_per_second: limits.bytes_per_second,
        concurrent_requests: limits.concurrent_requests,
    }
}

/// Returns a credential without the hash of its token.
fn render_credential(credential: &Credential, rules: &AccessRules) -> Option<auth::Credential> {
    let saved = to_saved(credential);
    let user = rules.users.get(&credential.user)?;
    // The prefixes are shown as text if all are UTF-8, and otherwise in base64.
    let bytes = render::prefixes(rules, &credential.user);
    let prefixes: Option<_> = bytes.clone().and_then(|all| {
        all.into_iter()
            .map(|it| String::from_utf8(it).ok())
            .collect()
    });

    Some(auth::Credential {
        id: saved.id,
        name: saved.name,
        user: credential.user.clone(),
        role: render::role(&acl::Rights::of(user, rules)),
        kind: match credential.authenticator {
            Authenticator::Token(_) => CredentialKind::Token,
            Authenticator::Certificate(_) => CredentialKind::Certificate,
        },
        certificate: saved.certificate,
        prefixes_base64: bytes
            .filter(|_| prefixes.is_none())
            .map(|all| all.iter().map(|it| STANDARD.encode(it)).collect()),
        prefixes,
        created_ms: saved.created_ms,
        expires_ms: saved.expires_ms,
        limits: user.limits.map_or(saved.limits, render_limits),
    })
}
