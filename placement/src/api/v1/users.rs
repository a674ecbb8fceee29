//! Handlers for users (`/v1/users`), and their form in backups.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_api::auth::{
    AddUserRequest, Limits, OtherClient, RoleName, SetPasswordRequest, User, Users,
};
use holdfast_api::backup::{SavedUser, UserRestored};
use holdfast_common::env::clock;
use holdfast_common::proto::access::{self, AccessChange, AccessError, AccessRules, Password};
use holdfast_common::types::stats::UsageLabel;
use serde_json::Value;

use super::tokens;
use crate::api::extract::{JsonBody, NoQuery, parse_change};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::{AdminState, LeaderContext};

/// `GET /v1/users`
pub(crate) async fn list(ctx: LeaderContext, _: NoQuery) -> Json<Users> {
    let mut rates = ctx.leader_state.sampler.lock().user_rates();
    let access = &ctx.state().access;
    let mut items = Vec::from_iter(access.rules.users.iter().map(render));
    for user in &mut items {
        user.usage = rates.remove(&UsageLabel::Id(user.id));
    }

    // List the remaining load too, because the heaviest client may not be a user.
    rates.retain(|_, usage| *usage != Default::default());
    let other_clients = rates.into_iter().map(|(label, usage)| {
        let name = match label {
            // No user has this ID. Unless one had it, it identifies a certificate that has all
            // rights without being a user.
            UsageLabel::Id(id) if access.has_allocated(id) => format!("(deleted user {id})"),
            UsageLabel::Id(id) => format!("(certificate {id})"),
            UsageLabel::Anonymous => "(anonymous)".to_owned(),
            UsageLabel::Other => "(other)".to_owned(),
        };
        OtherClient { name, usage }
    });
    Json(Users {
        items,
        next_cursor: None,
        other_clients: other_clients.collect(),
    })
}

/// `DELETE /v1/users/{name}`
pub(crate) async fn delete(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
) -> Result<StatusCode, Problem> {
    ctx.change_access(AccessChange::DeleteUser(name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/users`
pub(crate) async fn add(
    ctx: LeaderContext,
    State(admin): State<AdminState>,
    _: NoQuery,
    JsonBody(request): JsonBody<AddUserRequest>,
) -> Reply<User> {
    let name = request.name;
    let no_password = request.no_password;
    let password = match request.password {
        Some(text) => Some(hash(&admin, text, no_password).await?),
        None => None,
    };
    ctx.change_access(AccessChange::AddUser(name.clone(), password, no_password))
        .await?;
    show(&ctx, name)
}

/// `POST /v1/users/{name}/password`
pub(crate) async fn set_password(
    ctx: LeaderContext,
    State(admin): State<AdminState>,
    Path(name): Path<String>,
    _: NoQuery,
    JsonBody(request): JsonBody<SetPasswordRequest>,
) -> Reply<User> {
    let no_password = ctx
        .state()
        .access
        .rules
        .users
        .get(&name)
        .is_some_and(|it| it.no_password);
    let password = hash(&admin, request.password, no_password).await?;
    ctx.change_access(AccessChange::SetPassword(name.clone(), Some(password)))
        .await?;
    show(&ctx, name)
}

/// `PUT /v1/users/{name}/limits`
pub(crate) async fn set_limits(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
    JsonBody(body): JsonBody<Value>,
) -> Reply<User> {
    let _guard = ctx.member.edit_lock.lock().await;
    let limits = changed_limits(&name, body, &ctx.state().access.rules)?;
    let change = AccessChange::SetLimits(name.clone(), tokens::rate_limits(limits));
    ctx.change_access(change).await?;
    show(&ctx, name)
}

/// Returns the limits of the user `name` with those in `body` replaced. Performs no I/O.
///
/// A user without limits of its own is limited by those of each credential. Once it has its own,
/// they replace those. So the limits that `body` does not name are copied from the credentials, and
/// the change fails if the credentials differ in one of them.
fn changed_limits(name: &str, body: Value, rules: &AccessRules) -> Result<Limits, Problem> {
    let user = rules.users.get(name);
    let user = user.ok_or_else(|| AccessError::UserNotFound(name.to_owned()))?;
    let credentials = rules.credentials.iter().filter(|it| it.user == name);
    let mut in_force = Vec::from_iter(credentials.map(|it| user.limits.unwrap_or(it.limits)));
    // A login with a password uses no credential, so only the user's own limits apply to it.
    if in_force.is_empty() || user.password.is_some() {
        in_force.push(user.limits.unwrap_or_default());
    }

    let change = |limits| parse_change(&tokens::render_limits(limits), body.clone());
    let mut changed = in_force
        .into_iter()
        .map(change)
        .collect::<Result<Vec<_>, _>>()?;
    changed.dedup();
    match changed[..] {
        [limits] => Ok(limits),
        _ => Err(Problem::conflict(
            "the user's credentials have different limits, which this would replace: give all \
             limits, with 0 for unlimited",
        )),
    }
}

/// `POST /v1/users/{name}/grant`
pub(crate) async fn grant(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
    JsonBody(RoleName { role }): JsonBody<RoleName>,
) -> Reply<User> {
    ctx.change_access(AccessChange::GrantRole(name.clone(), role))
        .await?;
    show(&ctx, name)
}

/// `POST /v1/users/{name}/revoke`
pub(crate) async fn revoke(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
    JsonBody(RoleName { role }): JsonBody<RoleName>,
) -> Reply<User> {
    ctx.change_access(AccessChange::RevokeRole(name.clone(), role))
        .await?;
    show(&ctx, name)
}

/// `POST /v1/restore/users`
pub(crate) async fn restore(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(saved): JsonBody<SavedUser>,
) -> Reply<UserRestored> {
    let limits = saved.limits.map(tokens::rate_limits);
    let id = ctx.change_access(from_saved(saved)?).await?;

    // The restore renames a token's user if its name is taken, so look the user up by ID.
    let name = {
        let users = &ctx.state().access.rules.users;
        let restored = users.iter().find(|(_, user)| user.id == id);
        restored.map(|(name, _)| name.clone())
    };
    if let Some((name, limits)) = name.zip(limits) {
        ctx.change_access(AccessChange::SetLimits(name, limits))
            .await?;
    }
    Ok(Json(UserRestored { id }))
}

fn show(ctx: &LeaderContext, name: String) -> Reply<User> {
    let found = ctx
        .state()
        .access
        .rules
        .users
        .get_key_value(&name)
        .map(render);
    Ok(Json(found.ok_or(AccessError::UserNotFound(name))?))
}

async fn hash(admin: &AdminState, text: String, no_password: bool) -> Result<Password, Problem> {
    match (no_password, text.is_empty()) {
        (true, _) => Err(Problem::conflict(
            "a user with no_password cannot have a password: create it without that option",
        )),
        (_, true) => Err(Problem::invalid("the password must not be empty")),
        _ => Ok(admin.hasher.hash(text).await?),
    }
}

fn render((name, user): (&String, &access::User)) -> User {
    User {
        id: user.id,
        name: name.clone(),
        roles: user.roles.iter().cloned().collect(),
        has_password: user.password.is_some(),
        limits: user.limits.map(tokens::render_limits),
        usage: None,
    }
}

/// Returns all users with the hashes of their passwords and tokens.
pub(super) fn to_saved(rules: &AccessRules) -> Vec<SavedUser> {
    let mut users = Vec::from_iter(rules.users.iter().map(|(name, user)| {
        SavedUser {
            id: user.id,
            name: name.clone(),
            created_ms: user.created_ms,
            password_hash: user
                .password
                .map(|it| STANDARD.encode([&it.salt[..], &it.public_key].concat())),
            no_password: user.no_password,
            roles: user.roles.iter().cloned().collect(),
            credentials: Vec::new(),
            limits: user.limits.map(tokens::render_limits),
        }
    }));
    for credential in &rules.credentials {
        if let Ok(index) = users.binary_search_by(|it| it.name.cmp(&credential.user)) {
            users[index].credentials.push(tokens::to_saved(credential));
        }
    }
    users.sort_by_key(|user| user.id);
    users
}

/// Parses a user from a backup. A login is valid for one *generation* of a password. The restored
/// password gets a new one, so no login from before the backup is valid.
pub(crate) fn from_saved(saved: SavedUser) -> Result<AccessChange, Problem> {
    let decode = |text: String| {
        let bytes = STANDARD.decode(text).ok()?;
        let (salt, public_key) = bytes.split_first_chunk()?;
        Some(Password {
            generation: (clock::wall_ms(), clock::random_id()),
            salt: *salt,
            public_key: public_key.try_into().ok()?,
        })
    };
    let invalid = || Problem::invalid("password_hash must be 48 bytes in base64");
    let password = saved.password_hash.map(|it| decode(it).ok_or_else(invalid));

    let user = access::User {
        id: saved.id,
        created_ms: saved.created_ms,
        password: password.transpose()?,
        no_password: saved.no_password,
        roles: saved.roles.into_iter().collect(),
        ..access::User::default()
    };
    let credentials: Result<_, _> = saved
        .credentials
        .into_iter()
        .map(tokens::from_saved)
        .collect();
    Ok(AccessChange::RestoreUser(saved.name, user, credentials?))
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::{Authenticator, Credential, RateLimits};
    use serde_json::json;

    use super::*;

    fn limits(requests_per_second: u32, bytes_per_second: u64) -> RateLimits {
        RateLimits {
            requests_per_second,
            bytes_per_second,
            concurrent_requests: 0,
        }
    }

    #[test]
    fn change_keeps_the_limits_that_it_does_not_name() {
        let (a, b) = (limits(1, 10), limits(2, 20));
        let requests = || json!({"requests_per_second": 5});
        for (own, of_tokens, body, expected) in [
            (None, vec![], requests(), Some(limits(5, 0))),
            (Some(a), vec![b], requests(), Some(limits(5, 10))),
            (Some(a), vec![], json!({}), Some(a)),
            (
                Some(a),
                vec![],
                json!({"bytes_per_second": 0}),
                Some(limits(1, 0)),
            ),
            (None, vec![b], requests(), Some(limits(5, 20))),
            (None, vec![a, b], requests(), None),
            (
                None,
                vec![a, limits(2, 10)],
                requests(),
                Some(limits(5, 10)),
            ),
        ] {
            let mut rules = AccessRules::default();
            let user = access::User {
                limits: own,
                ..access::User::default()
            };
            rules.users.insert("u".into(), user);
            rules
                .credentials
                .extend(of_tokens.into_iter().map(|limits| Credential {
                    id: 0,
                    name: String::new(),
                    authenticator: Authenticator::Token(Default::default()),
                    user: "u".into(),
                    expires_ms: None,
                    created_ms: 0,
                    limits,
                }));
            let changed = changed_limits("u", body, &rules);
            assert_eq!(changed.ok().map(tokens::rate_limits), expected);
        }
    }
}
