//! `/v1/tokens` and `/v1/auth`: who may do what.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, RawQuery};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::env::clock;
use holdfast_common::proto::access::{Credential, Limits, Proof, Right, Rules};
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl;
use holdfast_common::security::tls::identity;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{Admin, Leading, query};
use crate::coordinator::member::Member;
use crate::fsm::access::Refusal;
use crate::fsm::command::{Command, Outcome};

/// Longest life of a credential that has an end, in seconds: a hundred years.
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// How long a grant is repeated of which nobody says what became of it.
const GRANT_WITHIN: Duration = Duration::from_secs(60);

/// Pause before another try.
const GRANT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wish {
    name: String,
    role: Right,
    #[serde(default)]
    prefixes: Vec<String>,
    #[serde(default)]
    prefixes_base64: Vec<String>,
    ttl_seconds: Option<u64>,
    /// The name in a client certificate that proves it, in place of a token.
    certificate: Option<String>,
    #[serde(default)]
    limits: Limits,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Demand {
    required: bool,
}

/// `GET /v1/tokens`
pub(crate) async fn list(
    Extension(leading): Extension<Leading>,
    RawQuery(raw): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let rules = rules(&leading);
    let items: Vec<Value> = rules.credentials.iter().map(describe).collect();
    Ok(Json(json!({"items": items, "next_cursor": null, "required": rules.required})).into_response())
}

/// `POST /v1/tokens`: the answer is the only place where the token ever stands.
pub(crate) async fn create(
    Extension(leading): Extension<Leading>,
    Extension(admin): Extension<Admin>,
    RawQuery(raw): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let wish: Wish = query::body(&bytes)?;
    // The first credential closes the cluster: it must be one that somebody can show.
    if wish.certificate.is_some() && admin.upstreams.tls.is_none() {
        return Err(Problem::conflict(
            "this cluster has no TLS, so nobody can show a certificate: make a token",
        ));
    }
    let token = wish.certificate.is_none().then(acl::new_token);
    let mut credential = credential(wish, token.as_deref(), clock::wall_ms())?;
    credential.id = grant(&leading, &credential, token.as_deref(), &admin.shutdown).await?;
    let mut told = describe(&credential);
    if let Some(token) = token {
        told["token"] = token.into();
    }
    let headers = [(header::CACHE_CONTROL, "no-store")];
    Ok((StatusCode::CREATED, headers, Json(told)).into_response())
}

/// `DELETE /v1/tokens/{id}`
pub(crate) async fn revoke(
    Extension(leading): Extension<Leading>,
    RawQuery(raw): RawQuery,
    Path(id): Path<String>,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let id = id
        .parse()
        .map_err(|_| Problem::invalid("the id of a token is a number"))?;
    propose(&leading, Command::Revoke { id }).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `GET /v1/auth`
pub(crate) async fn show(
    Extension(leading): Extension<Leading>,
    RawQuery(raw): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let rules = rules(&leading);
    Ok(Json(json!({"required": rules.required, "credentials": rules.credentials.len()})).into_response())
}

/// `PUT /v1/auth`
pub(crate) async fn demand(
    Extension(leading): Extension<Leading>,
    RawQuery(raw): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let Demand { required } = query::body(&bytes)?;
    propose(&leading, Command::Demand { required }).await?;
    Ok(Json(json!({"required": required})).into_response())
}

fn rules(leading: &Leading) -> Rules {
    leading.member.group.shared().state().access.rules.clone()
}

/// Grants a credential, and stays until it is known whether that was done: a token that was made and never told could have
/// closed the cluster to everybody.
async fn grant(
    leading: &Leading,
    credential: &Credential,
    token: Option<&str>,
    shutdown: &CancellationToken,
) -> Result<u64, Problem> {
    let Member { group, number, .. } = &*leading.member;
    let command = Command::Grant(Box::new(credential.clone()));
    let until = clock::now() + GRANT_WITHIN;
    let error = loop {
        match group.propose(&command).await {
            Ok(outcome) => return judged(outcome),
            Err(error) if shutdown.is_cancelled() || clock::now() >= until => break error,
            // The same command again changes nothing.
            Err(Error::Unavailable(_)) => clock::sleep(GRANT_PAUSE).await,
            // So a leader is refused that has not heard of a majority just now.
            Err(Error::NotLeader { .. }) if group.leader() == Some(*number) => {
                clock::sleep(GRANT_PAUSE).await;
            }
            Err(error) => break error,
        }
    };
    Err(Problem::outcome_unknown(match token {
        Some(token) => format!("{error}; if the token was made all the same, it is {token}"),
        None => format!("{error}; GET /v1/tokens tells whether it was granted all the same"),
    }))
}

async fn propose(leading: &Leading, command: Command) -> Result<u64, Problem> {
    judged(leading.member.group.propose(&command).await?)
}

fn judged(outcome: Outcome) -> Result<u64, Problem> {
    match outcome {
        Outcome::Access(Ok(id)) => Ok(id),
        Outcome::Access(Err(refusal)) => Err(match refusal {
            Refusal::Unknown(_) => Problem::not_found(refusal.to_string()),
            Refusal::Invalid(_) => Problem::invalid(refusal.to_string()),
            _ => Problem::conflict(refusal.to_string()),
        }),
        other => Err(Problem::unavailable(format!("an unexpected answer: {other:?}"))),
    }
}

pub(crate) fn credential(wish: Wish, token: Option<&str>, now_ms: u64) -> Result<Credential, Problem> {
    // All credentials go to every router in one message, which has no room for a thousand names of any length.
    if wish
        .certificate
        .as_deref()
        .is_some_and(|name| !identity::is_name(name))
    {
        let most = identity::MAX_NAME_BYTES;
        return Err(Problem::invalid(format!(
            "no certificate has such a name: it is 1 to {most} letters, digits, dots, dashes and underscores"
        )));
    }
    let mut prefixes: Vec<Vec<u8>> = wish.prefixes.into_iter().map(String::into_bytes).collect();
    for prefix in &wish.prefixes_base64 {
        let prefix = STANDARD.decode(prefix);
        prefixes.push(prefix.map_err(|error| Problem::invalid(format!("prefixes_base64: {error}")))?);
    }
    let expires_ms = match wish.ttl_seconds {
        None => None,
        Some(ttl @ 1..=MAX_TTL_SECONDS) => Some(now_ms + ttl * 1_000),
        Some(_) => {
            let detail = format!("ttl_seconds must be 1 to {MAX_TTL_SECONDS}");
            return Err(Problem::invalid(detail));
        }
    };
    Ok(Credential {
        id: 0,
        name: wish.name,
        proof: match (token, wish.certificate) {
            (Some(token), _) => Proof::Token(acl::hash_token(token)),
            (None, name) => Proof::Certificate(name.unwrap_or_default()),
        },
        right: wish.role,
        prefixes,
        expires_ms,
        created_ms: now_ms,
        limits: wish.limits,
    })
}

fn describe(credential: &Credential) -> Value {
    let texts: Option<Vec<&str>> = credential
        .prefixes
        .iter()
        .map(|prefix| str::from_utf8(prefix).ok())
        .collect();
    let mut told = json!({
        "id": credential.id,
        "name": credential.name,
        "role": credential.right,
        "created_ms": credential.created_ms,
        "expires_ms": credential.expires_ms,
        "limits": credential.limits,
    });
    match texts {
        Some(texts) => told["prefixes"] = texts.into(),
        None => {
            let encoded = credential.prefixes.iter().map(|prefix| STANDARD.encode(prefix));
            told["prefixes_base64"] = encoded.collect::<Vec<_>>().into();
        }
    }
    match &credential.proof {
        Proof::Token(_) => told["kind"] = "token".into(),
        Proof::Certificate(name) => {
            told["kind"] = "certificate".into();
            told["certificate"] = name.as_str().into();
        }
    }
    told
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hundred long names, and no router heard any more who may do what.
    #[test]
    fn a_certificate_is_named_as_certificates_are() {
        let is_taken = |name: &str| {
            let wish = json!({"name": "app", "role": "read-only", "certificate": name});
            let wish: Wish = serde_json::from_value(wish).unwrap();
            credential(wish, None, 1).is_ok()
        };
        let longest = "x".repeat(identity::MAX_NAME_BYTES);
        assert!(is_taken("app-1.internal") && is_taken(&longest));
        for name in ["", "a b", &format!("{longest}x")] {
            assert!(!is_taken(name), "{name}");
        }
    }
}
