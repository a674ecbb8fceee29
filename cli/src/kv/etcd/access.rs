//! Copies users and roles through the Auth service of both clusters, and checks that the target is
//! not more open than the source.
//!
//! The *source* is the etcd cluster that is imported, and the *target* is Holdfast. *Accounts* are
//! the users and roles of either.

use std::collections::BTreeSet;

use holdfast_grpc::authpb::Permission;
use holdfast_grpc::etcdserverpb as pb;
use tonic::{Code, Status};

use super::EtcdArgs;
use super::accounts::{self, Accounts, Change};
use super::connection::{Connection, Login, failure};
use super::source::Source;
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Calls a method of the Auth service and returns its response.
macro_rules! call {
    ($conn:expr, $method:ident, $request:expr) => {
        $conn
            .call($request, async |request| {
                $conn.auth().$method(request).await
            })
            .await
            .map(tonic::Response::into_inner)
    };
}

/// The users and roles that an import maintains on the target.
pub(super) struct Access<'a> {
    source: &'a Source,
    target: Connection,
    /// The source's accounts as of the last copy.
    pub(super) copied: Accounts,
    /// The users that the prefix excludes.
    skipped: Vec<String>,
}

impl<'a> Access<'a> {
    /// Connects to the target. Fails if only the source has authentication on.
    pub(super) async fn connect(
        source: &'a Source,
        args: &EtcdArgs,
        conn: &ConnectionArgs,
    ) -> CliResult<Self> {
        let urls = conn.auth.urls(conn.url.split(','));
        let tls = conn.auth.tls_files();
        let token = conn.auth.token()?;
        let login = token.map_or(Login::None, Login::Token);
        let target = Connection::new(&urls, tls, login, conn.timeout)?;

        let checks_users = args.etcd_user.is_some() || is_auth_enabled(&source.conn).await?;
        let status = call!(target, auth_status, pb::AuthStatusRequest {});
        let is_enabled = status.map_err(target_failure)?.enabled;
        if checks_users && !is_enabled {
            let message = "authentication is on in etcd but off in Holdfast, which would expose \
                the keys: run `holdfast user add root`, `holdfast user grant-role root root` and \
                `holdfast token require on`";
            return Err(CliError::new(ExitKind::PreconditionFailed, message));
        }
        if is_enabled && !checks_users {
            output::note(
                "warning: authentication is off in etcd but on in Holdfast, so each client needs a \
                 user there; a certificate is the user with its common name",
            );
        }

        // An etcd without authentication can still require client certificates. A router does too,
        // unless it listens on loopback or runs with `--insecure`. So if the import uses a
        // certificate for etcd, warn if the router admits a client that has none.
        if !is_enabled && args.etcd_cert.is_some() {
            let anonymous =
                Connection::new(&urls, [tls[0], None, None], Login::None, conn.timeout)?;
            if call!(anonymous, role_list, pb::AuthRoleListRequest {}).is_ok() {
                output::note(
                    "warning: the router admits clients without a certificate: pass it --auth",
                );
            }
        }

        Ok(Self {
            source,
            target,
            copied: Accounts::default(),
            skipped: Vec::new(),
        })
    }

    /// Applies the source's changes since the last call, and reads the target again. Returns the
    /// users and roles that differ.
    pub(super) async fn copy(&mut self) -> CliResult<Vec<String>> {
        let mut wanted = read(&self.source.conn).await.map_err(|status| {
            if is_denial(&status) {
                CliError::new(
                    ExitKind::PreconditionFailed,
                    "cannot list etcd's users: connect as a user with etcd's root role, or pass \
                 --skip-users",
                )
            } else {
                failure("request to etcd", &status)
            }
        })?;
        let skipped = wanted.restrict(&self.source.span);
        wanted.check_names()?;
        if skipped != self.skipped {
            output::note(format!(
                "warning: skipping users without rights, or with rights outside --prefix: \
                 {skipped:?}"
            ));
            self.skipped = skipped;
        }

        // Most etcd clusters have no accounts. Then skip reading the target, which may have many.
        if wanted == Accounts::default() && wanted == self.copied {
            return Ok(Vec::new());
        }
        let existing = read(&self.target).await.map_err(target_failure)?;
        let changes = accounts::plan(&wanted, &self.copied, &existing).map_err(|conflicts| {
            let message = format!(
                "Holdfast already has other rights for {}: delete them there, make them equal to \
                 etcd's, or pass --skip-users",
                conflicts.join(", ")
            );
            CliError::new(ExitKind::PreconditionFailed, message)
        })?;
        for change in changes {
            let action = format!("{change:?} in Holdfast");
            match apply(&self.target, change).await {
                // An attempt whose response was lost has made the change.
                Err(status) if status.message().ends_with("already exists") => {}
                result => result.map_err(|status| failure(&action, &status))?,
            }
        }

        // An existing user keeps its password, which may be unset or known to another person.
        let users = wanted
            .users
            .keys()
            .filter(|user| !self.copied.users.contains_key(*user));
        let (kept, added): (Vec<_>, Vec<_>) =
            users.partition(|it| existing.users.contains_key(*it));
        if !kept.is_empty() {
            output::note(format!(
                "these users already exist and keep their passwords: {kept:?}"
            ));
        }
        if !added.is_empty() {
            output::note(format!(
                "these users need a password (`holdfast user passwd`), unless they have a \
                 certificate: {added:?}"
            ));
        }

        // Users that only the target has are reported but not deleted. An earlier import may have
        // copied such a user before etcd deleted it, but it may also be one of Holdfast's own.
        let current = read(&self.target).await.map_err(target_failure)?;
        let differences = wanted.differences(&current);
        let extra = current.extra_users(&wanted, &self.source.span);
        if !extra.is_empty() {
            output::note(format!(
                "warning: these users were not imported, but keep their rights in Holdfast \
                 (see `holdfast user delete`): {extra:?}"
            ));
        }

        self.copied = wanted;
        Ok(differences)
    }
}

/// Tries a login, because `AuthStatus` needs etcd 3.5 and the root role.
async fn is_auth_enabled(conn: &Connection) -> CliResult<bool> {
    match call!(conn, authenticate, pb::AuthenticateRequest::default()) {
        Err(status) if status.message().ends_with("authentication is not enabled") => Ok(false),
        Err(status) if !is_denial(&status) => Err(failure("request to etcd", &status)),
        _ => Ok(true),
    }
}

fn is_denial(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::PermissionDenied | Code::InvalidArgument
    )
}

fn target_failure(status: Status) -> CliError {
    failure("request to Holdfast", &status)
}

async fn read(conn: &Connection) -> Result<Accounts, Status> {
    let mut accounts = Accounts::default();
    for role in call!(conn, role_list, pb::AuthRoleListRequest {})?.roles {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        accounts.add_role(role, &call!(conn, role_get, request)?.perm);
    }
    for name in call!(conn, user_list, pb::AuthUserListRequest {})?.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let roles = call!(conn, user_get, request)?.roles;
        accounts.users.insert(name, BTreeSet::from_iter(roles));
    }
    Ok(accounts)
}

async fn apply(conn: &Connection, change: Change) -> Result<(), Status> {
    match change {
        Change::DeleteUser(name) => {
            call!(conn, user_delete, pb::AuthUserDeleteRequest { name }).map(drop)
        }
        Change::RevokeRole(name, role) => {
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            call!(conn, user_revoke_role, request).map(drop)
        }
        Change::DeleteRole(role) => {
            call!(conn, role_delete, pb::AuthRoleDeleteRequest { role }).map(drop)
        }
        Change::RevokePermission(role, (key, range_end)) => {
            let request = pb::AuthRoleRevokePermissionRequest {
                role,
                key,
                range_end,
            };
            call!(conn, role_revoke_permission, request).map(drop)
        }
        Change::AddRole(name) => call!(conn, role_add, pb::AuthRoleAddRequest { name }).map(drop),
        Change::GrantPermission(name, (key, range_end), access) => {
            let perm = Some(Permission {
                perm_type: access.into(),
                key,
                range_end,
            });
            let request = pb::AuthRoleGrantPermissionRequest { name, perm };
            call!(conn, role_grant_permission, request).map(drop)
        }
        Change::AddUser(name) => {
            // etcd does not reveal password hashes. In Holdfast, an empty password allows no login.
            let request = pb::AuthUserAddRequest {
                name,
                ..Default::default()
            };
            call!(conn, user_add, request).map(drop)
        }
        Change::GrantRole(user, role) => {
            let request = pb::AuthUserGrantRoleRequest { user, role };
            call!(conn, user_grant_role, request).map(drop)
        }
    }
}
