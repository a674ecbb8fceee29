//! Browser sessions (`/v1/session`): the console exchanges a token or a password for a cookie, so
//! that no script has to keep them. Other clients exchange a password for a token (`/v1/login`).
//!
//! The cookie identifies a session on this member. The [`resolve_session`]
//! middleware replaces it with the token, after which the request is handled like any other: this
//! member checks it and forwards it to the leader or a router, which checks it again. No other
//! process knows about sessions.
//!
//! Browsers send cookies automatically, even for requests triggered by other pages. To prevent
//! CSRF, a mutating request with a session cookie must also have the [`CONSOLE_HEADER`] header,
//! which forms cannot set and cross-origin scripts cannot send without this member's consent. The
//! cookie is ignored on cross-origin requests.

pub(crate) mod cookie;

use std::future::ready;
use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use holdfast_api::auth::{LoginRequest, LoginToken, PasswordLogin, Permissions, Session};
use holdfast_api::key;
use holdfast_common::env::clock;
use holdfast_common::http::query::Query;
use holdfast_common::security::acl::{AccessDenied, Principal};
use holdfast_common::security::password::PasswordError;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use serde::de::DeserializeOwned;

use self::cookie::host;
use super::middleware::{self, audit, remote};
use crate::api::extract::parse_body;
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::session_registry::{SESSION_TTL, SessionKey};
use crate::api::state::AdminState;
use crate::coordinator::member::Member;
use crate::fsm::map_watch::wait_until;

/// Header that the console sends with every request.
const CONSOLE_HEADER: HeaderName = HeaderName::from_static("x-holdfast-console");

/// Time that a follower waits for an unknown token to be replicated, in case it was just created.
const UNKNOWN_TOKEN_WAIT: Duration = Duration::from_secs(2);

/// Maximum size of the body of a login, which is parsed before the client is known, in bytes.
const MAX_LOGIN_BYTES: usize = 8 * 1024;

/// Middleware that replaces the session cookie with the session's token.
pub(crate) async fn resolve_session(
    State(admin): State<AdminState>,
    mut request: Request,
    next: Next,
) -> Response {
    let name = cookie::name(host(&request), is_secure(&admin, request.headers()));
    let session = cookie::read(request.headers(), &name)
        .filter(|_| !request.headers().contains_key(header::AUTHORIZATION))
        .filter(|_| is_same_origin(request.headers()))
        .and_then(|id| admin.sessions.find(id, clock::now()));

    // The cookie must not reach handlers or other processes.
    request.headers_mut().remove(header::COOKIE);
    if let Some((session_key, token)) = session {
        if !request.method().is_safe() && !request.headers().contains_key(CONSOLE_HEADER) {
            return Problem::forbidden(format!(
                "a mutating request with a session cookie requires the {CONSOLE_HEADER} header"
            ))
            .into_response();
        }
        if let Ok(mut value) = HeaderValue::from_str(&format!("Bearer {token}")) {
            value.set_sensitive(true);
            request.headers_mut().insert(header::AUTHORIZATION, value);
            request.extensions_mut().insert(session_key);
        }
    }
    next.run(request).await
}

/// Returns true unless the browser reports that another origin made the request. Direct navigation
/// counts as same-origin.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    site.is_none_or(|site| site == "same-origin" || site == "none")
}

/// Returns true if the browser's connection uses TLS, possibly terminated by a proxy in front of
/// this member.
fn is_secure(admin: &AdminState, headers: &HeaderMap) -> bool {
    let proto = headers.get("x-forwarded-proto");
    admin.tls.is_some() || proto.is_some_and(|proto| proto == "https")
}

/// `GET /v1/session`: returns the caller's identity and permissions. Requires no credential.
pub(crate) async fn show(
    State(admin): State<AdminState>,
    request: Request,
) -> Result<Response, Problem> {
    admin.member()?;
    Query::parse(request.uri().query(), &[])?;
    let principal = middleware::authenticate(&admin.access_table(), &request);
    Ok(describe(&admin, principal.as_ref().ok()))
}

/// `POST /v1/session`: starts a session for a token or a password.
pub(crate) async fn log_in(
    State(admin): State<AdminState>,
    request: Request,
) -> Result<Response, Problem> {
    let member = admin.member()?;
    Query::parse(request.uri().query(), &[])?;
    if !request.headers().contains_key(CONSOLE_HEADER) {
        return Err(Problem::forbidden(format!(
            "login requires the {CONSOLE_HEADER} header"
        )));
    }

    let (request, LoginRequest { token, login }) = read_body(request).await?;
    let has_token = token.is_some();
    let token = match (token, login) {
        (Some(token), None) => token,
        (None, Some(login)) => check_password(&admin, &request, login).await?,
        _ => return Err(Problem::invalid("specify either token or login")),
    };

    let token = token.trim();
    let principal = match authenticate(&admin, member, &format!("Bearer {token}")).await {
        Ok(principal) => principal,
        Err(denied) => {
            audit(&request, "unknown", Err(denied));
            return Err(Problem::denied(denied));
        }
    };

    // Charge a login with a token to the user's rate limit. `check_password` has already charged a
    // login with a password.
    let user = principal.usage_id().filter(|_| has_token);
    let credential = principal.credential().map(|it| it.id);
    let login = ready(Ok::<_, Problem>(()));
    admin.limiter.limit_login(user, credential, login).await??;
    audit(&request, &principal.to_string(), Ok(()));

    let id = admin.sessions.open(principal.id(), token, clock::now());
    let response = describe(&admin, Some(&principal));
    Ok(with_cookie(&admin, &request, response, Some(&id)))
}

/// `POST /v1/login`: returns a token for a password.
pub(crate) async fn issue_token(
    State(admin): State<AdminState>,
    request: Request,
) -> Result<Response, Problem> {
    Query::parse(request.uri().query(), &[])?;
    let (request, login) = read_body::<PasswordLogin>(request).await?;
    let principal = admin.access_table().describe_login(&login.name);
    let token = check_password(&admin, &request, login).await?;

    audit(&request, &principal, Ok(()));
    Ok((
        [(header::CACHE_CONTROL, "no-store")],
        Json(LoginToken { token }),
    )
        .into_response())
}

async fn read_body<T: DeserializeOwned>(request: Request) -> Result<(Request<()>, T), Problem> {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, MAX_LOGIN_BYTES).await;
    let body = body.map_err(|error| Problem::invalid(error.to_string()))?;
    Ok((Request::from_parts(head, ()), parse_body(&body)?))
}

/// Returns a login token, or audits the failure.
async fn check_password(
    admin: &AdminState,
    request: &Request<()>,
    PasswordLogin { name, password }: PasswordLogin,
) -> Result<String, Problem> {
    admin.check_rules_are_fresh(None).await?;
    let table = admin.access_table();
    let addr = remote(request).addr;
    let from = addr.map_or([0_u8; 4].into(), |addr| addr.ip());

    let checking = table.log_in(&admin.hasher, (from, &name), password, SESSION_TTL);
    let user = table.rules().users.get(&name).map(|it| it.id);
    let checking = admin.limiter.limit_login(user, None, checking);
    let result = clock::timeout(DEFAULT_DEADLINE, checking)
        .await
        .unwrap_or(Ok(Err(PasswordError::Busy)))?;
    if result == Err(PasswordError::Wrong) {
        let principal = table.describe_login(&name);
        audit(request, &principal, Err(AccessDenied::Unknown));
    }
    Ok(result?)
}

/// `DELETE /v1/session`: ends the session, if there is one.
pub(crate) async fn log_out(
    State(admin): State<AdminState>,
    request: Request,
) -> Result<Response, Problem> {
    admin.member()?;
    Query::parse(request.uri().query(), &[])?;
    if let Some(session_key) = request.extensions().get::<SessionKey>() {
        admin.sessions.close(*session_key);
    }
    let response = StatusCode::NO_CONTENT.into_response();
    Ok(with_cookie(&admin, &request, response, None))
}

/// Returns the principal that owns a token.
async fn authenticate(
    admin: &AdminState,
    member: &Member,
    header: &str,
) -> Result<Principal, AccessDenied> {
    let verify = || {
        admin
            .access_table()
            .authenticate(Some(header), None, clock::wall_ms())
    };
    let changes = member.hub().access.subscribe();
    let is_decided = || admin.is_leader() || verify().err() != Some(AccessDenied::Unknown);
    let _ = clock::timeout(UNKNOWN_TOKEN_WAIT, wait_until(changes, is_decided)).await;
    verify()
}

fn with_cookie<B>(
    admin: &AdminState,
    request: &Request<B>,
    mut response: Response,
    session: Option<&str>,
) -> Response {
    let secure = is_secure(admin, request.headers());
    let cookie = cookie::set_cookie(&cookie::name(host(request), secure), session, secure);
    if let Ok(cookie) = HeaderValue::from_str(&cookie) {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

/// Renders a principal and whether it may read all keys, write any keys, and administer the
/// cluster.
fn describe(admin: &AdminState, principal: Option<&Principal>) -> Response {
    let table = admin.access_table();
    let rights = principal.map(Principal::rights);
    let rights = rights.as_deref();
    let user = principal.and_then(Principal::name);
    let credential = principal.and_then(Principal::credential);
    let administer = rights.is_some_and(|it| it.is_admin);
    let prefixes = user
        .filter(|_| !administer)
        .and_then(|user| render::prefixes(table.rules(), user));

    let session = Session {
        required: table.is_required(),
        insecure: admin.config.insecure,
        name: credential.map(|it| &*it.name).or(user).map(str::to_owned),
        role: user.and(rights).map(render::role),
        prefixes: prefixes
            .iter()
            .flatten()
            .map(|prefix| key::encode(prefix).0)
            .collect(),
        expires_ms: credential.and_then(|credential| credential.expires_ms),
        may: Permissions {
            read: rights.is_some_and(|it| it.read.covers(&Span::everything())),
            write: rights.is_some_and(|it| !it.write.is_empty()),
            administer,
        },
    };
    ([(header::CACHE_CONTROL, "no-store")], Json(session)).into_response()
}
