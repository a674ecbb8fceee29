//! etcd's Auth service. The router checks passwords and serves reads from its own copy of the
//! rules, and sends changes to the placement driver.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::access::{
    Access, AccessChange as Change, AccessError, ChangeAccessRequest, KeyRange, Password,
    Permission, ROOT,
};
use holdfast_common::proto::{self, method};
use holdfast_common::security::acl::{AccessDenied, AccessTable, key_tag};
use holdfast_common::security::password::PasswordError;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::authpb::permission::Type;
use holdfast_grpc::{authpb, etcdserverpb as pb};
use tonic::Status;

use super::methods::CallResult;
use super::{Call, status};
use crate::auth::authorizer::AuthError;
use crate::problem::{Problem, ProblemCode};

/// Maximum wait for the current revision, which each response has in its header. Logins must work
/// without the sequencer, so the response is then sent without that revision.
const HEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum encoded size of a change. No valid one is larger.
const MAX_CHANGE_BYTES: usize = 16 * 1024;

/// The result of a change. All their responses have only a header, and thus the same encoding.
type Changed = CallResult<pb::AuthEnableResponse>;
pub(super) async fn auth_status(
    call: &Call,
    _: pb::AuthStatusRequest,
) -> CallResult<pb::AuthStatusResponse> {
    let table = table(call)?;
    let rules = table.rules();
    let header = header(call).await;
    // The version of the rules counts every change from 0. etcd's auth revision starts at 1, and
    // does not count `AuthEnable`.
    let auth_revision = rules.version.saturating_sub(rules.times_enabled) + 1;
    Ok(pb::AuthStatusResponse {
        header,
        enabled: rules.auth_required,
        auth_revision,
    })
}

pub(super) async fn authenticate(
    call: &Call,
    request: pb::AuthenticateRequest,
) -> CallResult<pb::AuthenticateResponse> {
    let token = log_in(call, &request.name, request.password).await?;
    let header = header(call).await;
    Ok(pb::AuthenticateResponse { header, token })
}

pub(super) async fn auth_enable(call: &Call, _: pb::AuthEnableRequest) -> Changed {
    commit(call, Change::EnableForRoot).await
}

pub(super) async fn auth_disable(call: &Call, _: pb::AuthDisableRequest) -> Changed {
    commit(call, Change::SetRequired(false)).await
}

pub(super) async fn user_add(call: &Call, request: pb::AuthUserAddRequest) -> Changed {
    call.authorize_admin()?;
    if request.name.is_empty() {
        return Err(status::user_empty());
    }
    let no_password = request.options.is_some_and(|it| it.no_password);
    let password = if no_password {
        None
    } else {
        hash(call, request.password, &request.hashed_password).await?
    };
    commit(call, Change::AddUser(request.name, password, no_password)).await
}

pub(super) async fn user_get(
    call: &Call,
    request: pb::AuthUserGetRequest,
) -> CallResult<pb::AuthUserGetResponse> {
    // As in etcd, a user may read its own record.
    if call.principal.name() != Some(&request.name) {
        call.authorize_admin()?;
    }
    let table = table(call)?;
    let user = table.rules().users.get(&request.name);
    let user = user.ok_or_else(|| status::access_error(AccessError::UserNotFound(request.name)))?;
    let roles = user.roles.iter().cloned().collect();
    let header = header(call).await;
    Ok(pb::AuthUserGetResponse { header, roles })
}

pub(super) async fn user_list(
    call: &Call,
    _: pb::AuthUserListRequest,
) -> CallResult<pb::AuthUserListResponse> {
    call.authorize_admin()?;
    let users = table(call)?.rules().users.keys().cloned().collect();
    let header = header(call).await;
    Ok(pb::AuthUserListResponse { header, users })
}

pub(super) async fn user_delete(call: &Call, request: pb::AuthUserDeleteRequest) -> Changed {
    commit(call, Change::DeleteUser(request.name)).await
}

pub(super) async fn user_change_password(
    call: &Call,
    request: pb::AuthUserChangePasswordRequest,
) -> Changed {
    call.authorize_admin()?;
    let password = hash(call, request.password, &request.hashed_password).await?;
    commit(call, Change::SetPassword(request.name, password)).await
}

pub(super) async fn user_grant_role(call: &Call, request: pb::AuthUserGrantRoleRequest) -> Changed {
    commit(call, Change::GrantRole(request.user, request.role)).await
}

pub(super) async fn user_revoke_role(
    call: &Call,
    request: pb::AuthUserRevokeRoleRequest,
) -> Changed {
    commit(call, Change::RevokeRole(request.name, request.role)).await
}

pub(super) async fn role_add(call: &Call, request: pb::AuthRoleAddRequest) -> Changed {
    call.authorize_admin()?;
    if request.name.is_empty() {
        return Err(status::role_empty());
    }
    commit(call, Change::AddRole(request.name, Vec::new())).await
}

pub(super) async fn role_get(
    call: &Call,
    request: pb::AuthRoleGetRequest,
) -> CallResult<pb::AuthRoleGetResponse> {
    let name = request.role;
    let table = table(call)?;
    let caller = call
        .principal
        .name()
        .and_then(|it| table.rules().users.get(it));

    // As in etcd, a user may read the roles that it has.
    if !caller.is_some_and(|it| it.roles.contains(&name)) {
        call.authorize_admin()?;
    }

    let perm = match table.rules().roles.get(&name) {
        None => return Err(status::access_error(AccessError::RoleNotFound(name))),
        // `root` may access all keys, whatever permissions it lists.
        Some(_) if name == ROOT => vec![authpb::Permission {
            perm_type: Type::Readwrite.into(),
            key: Bytes::new(),
            range_end: Bytes::from_static(&[0]),
        }],
        Some(role) => role.permissions.iter().map(encode_permission).collect(),
    };
    let header = header(call).await;
    Ok(pb::AuthRoleGetResponse { header, perm })
}

pub(super) async fn role_list(
    call: &Call,
    _: pb::AuthRoleListRequest,
) -> CallResult<pb::AuthRoleListResponse> {
    call.authorize_admin()?;
    let roles = table(call)?.rules().roles.keys().cloned().collect();
    let header = header(call).await;
    Ok(pb::AuthRoleListResponse { header, roles })
}

pub(super) async fn role_delete(call: &Call, request: pb::AuthRoleDeleteRequest) -> Changed {
    commit(call, Change::DeleteRole(request.role)).await
}

pub(super) async fn role_grant_permission(
    call: &Call,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Changed {
    call.authorize_admin()?;
    let permission = decode_permission(request.perm.ok_or_else(status::permission_not_given)?)?;
    commit(call, Change::GrantPermission(request.name, permission)).await
}

pub(super) async fn role_revoke_permission(
    call: &Call,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Changed {
    let keys = KeyRange {
        key: request.key,
        range_end: request.range_end,
    };
    commit(call, Change::RevokePermission(request.role, keys)).await
}

/// Returns the router's copy of the access rules. Fails if it has none, or if they are stale.
fn table(call: &Call) -> Result<Arc<AccessTable>, Status> {
    call.service
        .authorizer
        .fresh_table()
        .map_err(|error| status::not_admitted(error.into()))
}

async fn header(call: &Call) -> Option<pb::ResponseHeader> {
    let deadline = call.deadline().min(clock::now() + HEADER_TIMEOUT);
    let bounds = call.sender().revision_bounds(deadline).await;
    call.header(bounds.map_or(Revision::ZERO, |it| it.current))
}

/// Returns the token for a user name and a password.
async fn log_in(call: &Call, name: &str, password: String) -> Result<String, Status> {
    let table = table(call)?;
    if table.is_open_to(call.certificate.as_ref()) {
        return Err(status::auth_not_enabled());
    }

    // Most etcd clients can log in only with a name and a password. So a Holdfast token is accepted
    // as the password, with any name, and is returned as the token of the login.
    let as_token = table.authenticate(Some(&format!("Bearer {password}")), None, clock::wall_ms());
    let service = &call.service;
    let limiter = &service.authorizer.limiter;
    let exceeded = |it| call.reject(AuthError::LimitExceeded(it).into());
    if let Ok(principal) = as_token {
        let credential = principal.credential().map(|it| it.id);
        let token = ready(Ok(password.trim().to_owned()));
        let limited = limiter.limit_login(principal.usage_id(), credential, token);
        let token = limited.await.map_err(exceeded)?;
        call.audit_auth_call(&principal.to_string(), "login");
        return token;
    }

    // Otherwise, check the password within the user's limits. If the deadline passes first, report
    // that the router is busy.
    let client = (call.remote_addr.ip(), name);
    let checking = table.log_in(
        &service.authorizer.hasher,
        client,
        password,
        service.login_ttl,
    );
    let user = table.rules().users.get(name).map(|it| it.id);
    let checking = limiter.limit_login(user, None, checking);
    let result = clock::timeout_at(call.deadline(), checking)
        .await
        .unwrap_or(Ok(Err(PasswordError::Busy)))
        .map_err(exceeded)?;

    let principal = table.describe_login(name);
    match result {
        Ok(_) => call.audit_auth_call(&principal, "login"),
        Err(_) => call.audit_denial(&principal, "login", String::new(), AccessDenied::Unknown),
    }
    let no_password = table
        .rules()
        .users
        .get(name)
        .is_some_and(|it| it.no_password);
    result.map_err(|error| match error {
        PasswordError::Wrong if no_password => {
            Status::unknown("auth: authentication failed, password was given for no password user")
        }
        _ => status::password_error(error),
    })
}

/// Hashes a new password. An empty one is no password, and allows no login.
async fn hash(call: &Call, password: String, hashed: &str) -> Result<Option<Password>, Status> {
    let hasher = &call.service.authorizer.hasher;
    match (password.is_empty(), hashed.is_empty()) {
        (true, true) => Ok(None),
        (true, false) => Err(Status::invalid_argument(
            "Holdfast does not accept bcrypt hashes: send the password",
        )),
        (false, _) => hasher
            .hash(password)
            .await
            .map(Some)
            .map_err(status::password_error),
    }
}

/// Authorizes, audits and commits a change, and waits until it is in force on this router.
async fn commit(call: &Call, change: Change) -> Changed {
    call.authorize_admin()?;
    if proto::encoded_len(&change) > MAX_CHANGE_BYTES {
        return Err(status::request_too_large());
    }
    call.audit_auth_call(&call.principal.to_string(), &describe(&change));

    let request = ChangeAccessRequest {
        change,
        nonce: clock::random_id(),
        client: call.principal.proof().clone(),
    };
    let placement = &call.service.membership.placement;
    let result: Result<u64, _> = placement
        .call(method::PLACEMENT_CHANGE_ACCESS, &request, call.deadline())
        .await
        .map_err(|error| Problem::new(ProblemCode::OutcomeUnknown, error.to_string()))?;

    let version = result.map_err(status::access_error)?;
    let applied = call.service.authorizer.wait_for_version(version);
    clock::timeout_at(call.deadline(), applied)
        .await
        .map_err(|_| status::timed_out())?;
    let header = header(call).await;
    Ok(pb::AuthEnableResponse { header })
}

/// Describes the object of a change for the audit log, without keys or passwords.
fn describe(change: &Change) -> String {
    let tags = |it: &KeyRange| {
        format!(
            "key_tag={} end_key_tag={}",
            key_tag(&it.key),
            key_tag(&it.range_end)
        )
    };
    match change {
        Change::AddUser(user, ..) | Change::DeleteUser(user) | Change::SetPassword(user, _) => {
            format!("user={user}")
        }
        Change::GrantRole(user, role) | Change::RevokeRole(user, role) => {
            format!("user={user} role={role}")
        }
        Change::AddRole(role, _) | Change::DeleteRole(role) => format!("role={role}"),
        Change::GrantPermission(role, it) => {
            format!("role={role} access={:?} {}", it.access, tags(&it.keys))
        }
        Change::RevokePermission(role, keys) => format!("role={role} {}", tags(keys)),
        _ => String::new(),
    }
}

fn decode_permission(permission: authpb::Permission) -> Result<Permission, Status> {
    let access = match Type::try_from(permission.perm_type) {
        Ok(Type::Read) => Access::Read,
        Ok(Type::Write) => Access::Write,
        Ok(Type::Readwrite) => Access::ReadWrite,
        Err(_) => return Err(status::invalid_auth_management()),
    };
    let key = permission.key;
    let range_end = permission.range_end;
    Ok(Permission {
        access,
        keys: KeyRange { key, range_end },
    })
}

fn encode_permission(Permission { access, keys }: &Permission) -> authpb::Permission {
    let perm_type = match access {
        Access::Read => Type::Read,
        Access::Write => Type::Write,
        Access::ReadWrite => Type::Readwrite,
    };
    authpb::Permission {
        perm_type: perm_type.into(),
        key: keys.key.clone(),
        range_end: keys.range_end.clone(),
    }
}
