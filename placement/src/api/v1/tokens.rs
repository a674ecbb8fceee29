//! Handlers for credentials (`/v1/tokens`) and the authentication switch (`/v1/auth`).

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, RawQuery};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::env::clock;
use holdfast_common::proto::access::{
    AccessRules, Authenticator, Credential, Permission, RateLimits,
};
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl;
use holdfast_common::security::tls::identity;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{AdminState, LeaderContext, check_config_is_current, query};
use crate::coordinator::member::Member;
use crate::fsm::access::AccessError;
use crate::fsm::command::{Command, PlacementResult};

/// Maximum TTL of an expiring credential, in seconds: 100 years.
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Time for which a grant with an unknown outcome is retried.
const GRANT_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay between retries of a grant.
const GRANT_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CreateTokenRequest {
    name: String,
    role: Permission,
    #[serde(default)]
    prefixes: Vec<String>,
    #[serde(default)]
    prefixes_base64: Vec<String>,
    ttl_seconds: Option<u64>,
    /// Name in the client certificate that authenticates this credential instead of a token.
    certificate: Option<String>,
    #[serde(default)]
    limits: RateLimits,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetAuthRequest {
    required: bool,
}

/// A credential in the form of [`backup_json`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreTokenRequest {
    id: u64,
    name: String,
    role: Permission,
    prefixes_base64: Vec<String>,
    token_hash: Option<String>,
    certificate: Option<String>,
    created_ms: u64,
    expires_ms: Option<u64>,
    limits: RateLimits,
}

impl RestoreTokenRequest {
    pub(crate) fn into_credential(self) -> Result<Credential, Problem> {
        let decode = |text: String| STANDARD.decode(text).ok();
        let authenticator = match (self.token_hash, self.certificate) {
            (Some(hash), None) => decode(hash)
                .and_then(|hash| hash.try_into().ok())
                .map(Authenticator::Token),
            (None, Some(name)) if identity::is_valid_name(&name) => {
                Some(Authenticator::Certificate(name))
            }
            _ => None,
        };
        let prefixes: Option<_> = self.prefixes_base64.into_iter().map(decode).collect();
        Ok(Credential {
            id: self.id,
            name: self.name,
            authenticator: authenticator.ok_or_else(|| {
                Problem::invalid("expected token_hash (32 bytes in base64) or a certificate name")
            })?,
            permission: self.role,
            prefixes: prefixes.ok_or_else(|| Problem::invalid("prefixes_base64 is invalid"))?,
            expires_ms: self.expires_ms,
            created_ms: self.created_ms,
            limits: self.limits,
        })
    }
}

/// Returns a credential with the hash of its token.
pub(super) fn backup_json(credential: &Credential) -> Value {
    let (token_hash, certificate) = match &credential.authenticator {
        Authenticator::Token(hash) => (Some(STANDARD.encode(hash)), None),
        Authenticator::Certificate(name) => (None, Some(name)),
    };
    let prefixes = credential
        .prefixes
        .iter()
        .map(|prefix| STANDARD.encode(prefix));
    json!({
        "id": credential.id,
        "name": credential.name,
        "role": credential.permission,
        "prefixes_base64": Vec::from_iter(prefixes),
        "token_hash": token_hash,
        "certificate": certificate,
        "created_ms": credential.created_ms,
        "expires_ms": credential.expires_ms,
        "limits": credential.limits,
    })
}

/// `POST /v1/restore/tokens`
pub(crate) async fn restore(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let credential = query::parse_body::<RestoreTokenRequest>(&bytes)?.into_credential()?;
    let id = propose(&ctx, Command::RestoreCredential(Box::new(credential))).await?;
    Ok(Json(json!({"id": id})).into_response())
}

/// `GET /v1/tokens`
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let rules = rules(&ctx);
    let items: Vec<Value> = rules.credentials.iter().map(credential_json).collect();
    Ok(
        Json(json!({"items": items, "next_cursor": null, "required": rules.auth_required}))
            .into_response(),
    )
}

/// `POST /v1/tokens`. The response is the only place where the token ever appears.
pub(crate) async fn create(
    Extension(ctx): Extension<LeaderContext>,
    Extension(admin): Extension<AdminState>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let request: CreateTokenRequest = query::parse_body(&bytes)?;
    // The first credential enables authentication, so it must be one that a client can present.
    if request.certificate.is_some() && admin.upstreams.tls.is_none() {
        return Err(Problem::conflict(
            "certificate credentials require TLS, which is not enabled: create a token instead",
        ));
    }
    let token = request.certificate.is_none().then(acl::new_token);
    let mut credential = build_credential(request, token.as_deref(), clock::wall_ms())?;
    credential.id = grant(&ctx, &credential, token.as_deref(), &admin.shutdown).await?;
    let mut body = credential_json(&credential);
    if let Some(token) = token {
        body["token"] = token.into();
    }
    let headers = [(header::CACHE_CONTROL, "no-store")];
    Ok((StatusCode::CREATED, headers, Json(body)).into_response())
}

/// `DELETE /v1/tokens/{id}`
pub(crate) async fn revoke(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    Path(id): Path<String>,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let id = id
        .parse()
        .map_err(|_| Problem::invalid("token ID must be a number"))?;
    propose(&ctx, Command::Revoke { id }).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `GET /v1/auth`
pub(crate) async fn show_auth(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let rules = rules(&ctx);
    Ok(
        Json(json!({"required": rules.auth_required, "credentials": rules.credentials.len()}))
            .into_response(),
    )
}

/// `PUT /v1/auth`
pub(crate) async fn set_auth(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let SetAuthRequest { required } = query::parse_body(&bytes)?;
    propose(&ctx, Command::SetAuthRequired { required }).await?;
    Ok(Json(json!({"required": required})).into_response())
}

fn rules(ctx: &LeaderContext) -> AccessRules {
    ctx.member.group.shared().state().access.rules.clone()
}

/// Grants a credential, retrying until the outcome is known. A token that was created but never
/// returned could lock everyone out of the cluster.
async fn grant(
    ctx: &LeaderContext,
    credential: &Credential,
    token: Option<&str>,
    shutdown: &CancellationToken,
) -> Result<u64, Problem> {
    check_config_is_current(ctx)?;
    let Member {
        group,
        id: member_id,
        ..
    } = &*ctx.member;
    let command = Command::Grant(Box::new(credential.clone()));
    let deadline = clock::now() + GRANT_TIMEOUT;
    let error = loop {
        match group.propose(&command).await {
            Ok(result) => return access_result(result),
            Err(error) if shutdown.is_cancelled() || clock::now() >= deadline => break error,
            // The command is idempotent.
            Err(Error::Unavailable(_)) => clock::sleep(GRANT_RETRY_DELAY).await,
            // A leader that has briefly lost contact with its quorum gets this error.
            Err(Error::NotLeader { .. }) if group.leader() == Some(*member_id) => {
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
    check_config_is_current(ctx)?;
    access_result(ctx.member.group.propose(&command).await?)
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
    if request
        .certificate
        .as_deref()
        .is_some_and(|name| !identity::is_valid_name(name))
    {
        let max_bytes = identity::MAX_NAME_BYTES;
        return Err(Problem::invalid(format!(
            "certificate name must be 1 to {max_bytes} letters, digits, dots, dashes or underscores"
        )));
    }
    let mut prefixes: Vec<Vec<u8>> = request
        .prefixes
        .into_iter()
        .map(String::into_bytes)
        .collect();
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
        permission: request.role,
        prefixes,
        expires_ms,
        created_ms: now_ms,
        limits: request.limits,
    })
}

fn credential_json(credential: &Credential) -> Value {
    let texts: Option<Vec<&str>> = credential
        .prefixes
        .iter()
        .map(|prefix| str::from_utf8(prefix).ok())
        .collect();
    let mut body = json!({
        "id": credential.id,
        "name": credential.name,
        "role": credential.permission,
        "created_ms": credential.created_ms,
        "expires_ms": credential.expires_ms,
        "limits": credential.limits,
    });
    match texts {
        Some(texts) => body["prefixes"] = texts.into(),
        None => {
            let encoded = credential
                .prefixes
                .iter()
                .map(|prefix| STANDARD.encode(prefix));
            body["prefixes_base64"] = encoded.collect::<Vec<_>>().into();
        }
    }
    match &credential.authenticator {
        Authenticator::Token(_) => body["kind"] = "token".into(),
        Authenticator::Certificate(name) => {
            body["kind"] = "certificate".into();
            body["certificate"] = name.as_str().into();
        }
    }
    body
}

#[cfg(test)]
mod tests {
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
