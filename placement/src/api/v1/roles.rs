//! Handlers for roles (`/v1/roles`).

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use holdfast_api::auth::{Access, KeyRange, Permission, Role};
use holdfast_api::{Page, key};
use holdfast_common::proto::access::{self, AccessChange, AccessError, AccessRole};

use crate::api::extract::{JsonBody, NoQuery};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;

/// `GET /v1/roles`
pub(crate) async fn list(ctx: LeaderContext, _: NoQuery) -> Json<Page<Role>> {
    let items = ctx.state().access.rules.roles.iter().map(render).collect();
    Json(Page {
        items,
        next_cursor: None,
    })
}

/// `DELETE /v1/roles/{name}`
pub(crate) async fn delete(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
) -> Result<StatusCode, Problem> {
    ctx.change_access(AccessChange::DeleteRole(name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/roles`
pub(crate) async fn add(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(Role { name, permissions }): JsonBody<Role>,
) -> Reply<Role> {
    let permissions: Result<_, _> = permissions.into_iter().map(parse_permission).collect();
    ctx.change_access(AccessChange::AddRole(name.clone(), permissions?))
        .await?;
    show(&ctx, name)
}

/// `POST /v1/roles/{name}/grant`
pub(crate) async fn grant(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
    JsonBody(permission): JsonBody<Permission>,
) -> Reply<Role> {
    let permission = parse_permission(permission)?;
    ctx.change_access(AccessChange::GrantPermission(name.clone(), permission))
        .await?;
    show(&ctx, name)
}

/// `POST /v1/roles/{name}/revoke`
pub(crate) async fn revoke(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
    JsonBody(keys): JsonBody<KeyRange>,
) -> Reply<Role> {
    let keys = parse_keys(keys)?;
    ctx.change_access(AccessChange::RevokePermission(name.clone(), keys))
        .await?;
    show(&ctx, name)
}

fn show(ctx: &LeaderContext, name: String) -> Reply<Role> {
    let found = ctx
        .state()
        .access
        .rules
        .roles
        .get_key_value(&name)
        .map(render);
    Ok(Json(found.ok_or(AccessError::RoleNotFound(name))?))
}

pub(crate) fn parse_permission(permission: Permission) -> Result<access::Permission, Problem> {
    Ok(access::Permission {
        access: match permission.access {
            Access::Read => access::Access::Read,
            Access::Write => access::Access::Write,
            Access::ReadWrite => access::Access::ReadWrite,
        },
        keys: parse_keys(permission.keys)?,
    })
}

fn parse_keys(keys: KeyRange) -> Result<access::KeyRange, Problem> {
    let decode = |text: String, base64: Option<String>| {
        key::decode(&text, base64.as_deref())
            .map_err(|error| Problem::invalid(format!("invalid base64: {error}")))
    };
    Ok(access::KeyRange {
        key: decode(keys.key, keys.key_base64)?.into(),
        range_end: decode(keys.range_end, keys.range_end_base64)?.into(),
    })
}

pub(super) fn render((name, role): (&String, &AccessRole)) -> Role {
    let permissions = role.permissions.iter().map(|it| {
        let access = match it.access {
            access::Access::Read => Access::Read,
            access::Access::Write => Access::Write,
            access::Access::ReadWrite => Access::ReadWrite,
        };
        Permission::new(access, &it.keys.key, &it.keys.range_end)
    });
    Role {
        name: name.clone(),
        permissions: permissions.collect(),
    }
}
