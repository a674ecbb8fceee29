//! `holdfast role`: manages the same roles as `etcdctl role`.

use clap::{Args, Subcommand};
use holdfast_client::admin::auth::{Access, KeyRange, Permission, Role};
use holdfast_common::proto::access::{self, ROOT};
use serde_json::json;

use super::print::{self, cells};
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};

const HEADER: [&str; 2] = ["NAME", "PERMISSIONS"];

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Add a role without permissions
    Add(RoleArgs),
    /// List roles
    #[command(alias = "list")]
    Ls(AdminArgs),
    /// Show a role
    #[command(alias = "get")]
    Show(RoleArgs),
    /// Delete a role, and revoke it from all users
    Delete(RoleArgs),
    /// Give a role access to a key, a range or a prefix
    GrantPermission {
        #[command(flatten)]
        role: RoleArgs,
        /// read, write or readwrite
        #[arg(value_parser = |text: &str| serde_json::from_value::<Access>(text.into()))]
        access: Access,
        #[command(flatten)]
        keys: KeyArgs,
    },
    /// Remove the permission for exactly these keys from a role
    RevokePermission {
        #[command(flatten)]
        role: RoleArgs,
        #[command(flatten)]
        keys: KeyArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RoleArgs {
    /// Role name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// The key, or the first key of a range
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    key: Option<String>,
    /// The exclusive end of the range
    #[arg(group = "extent")]
    end: Option<String>,
    /// Select the keys that start with KEY
    #[arg(long, group = "extent")]
    prefix: bool,
    /// Select KEY and all later keys
    #[arg(long, group = "extent")]
    from_key: bool,
    /// Select all keys
    #[arg(long, group = "extent")]
    all: bool,
}

impl KeyArgs {
    fn range(self) -> KeyRange {
        let key = self.key.unwrap_or_default();
        if self.prefix || self.all {
            let keys = access::KeyRange::prefix(key.as_bytes());
            return KeyRange::new(&keys.key, &keys.range_end);
        }
        let end = self.end.as_deref().or(self.from_key.then_some("\0"));
        KeyRange::new(key.as_bytes(), end.unwrap_or_default().as_bytes())
    }
}

/// Runs a role command.
pub(crate) async fn run(command: RoleCommand) -> CliResult {
    let (role, admin) = match command {
        RoleCommand::Add(RoleArgs { name, admin }) => {
            let role = Role {
                name,
                permissions: Vec::new(),
            };
            (admin.api()?.add_role(&role).await?, admin)
        }
        RoleCommand::Ls(admin) => {
            return print::table(&admin, &admin.api()?.roles().await?, &HEADER, row);
        }
        RoleCommand::Show(RoleArgs { name, admin }) => {
            let mut roles = admin.api()?.roles().await?.into_iter();
            let missing = CliError::new(ExitKind::NotFound, format!("role {name:?} not found"));
            (roles.find(|it| it.name == name).ok_or(missing)?, admin)
        }
        RoleCommand::Delete(RoleArgs { name, admin }) => {
            admin.api()?.delete_role(&name).await?;
            return print::line(&admin, &json!({"deleted": name}), format!("deleted {name}"));
        }
        RoleCommand::GrantPermission { role, access, keys } => {
            let api = role.admin.api()?;
            let keys = keys.range();
            (
                api.grant_permission(&role.name, &Permission { access, keys })
                    .await?,
                role.admin,
            )
        }
        RoleCommand::RevokePermission { role, keys } => {
            let api = role.admin.api()?;
            let keys = keys.range();
            (api.revoke_permission(&role.name, &keys).await?, role.admin)
        }
    };
    print::report(&admin, &role, |role| {
        print::table(&admin, std::slice::from_ref(role), &HEADER, row)
    })
}

fn row(role: &Role) -> Vec<String> {
    let permissions = role.permissions.iter().map(|Permission { access, keys }| {
        let key = print::key(Some(&keys.key), &keys.key_base64);
        let end = print::key(Some(&keys.range_end), &keys.range_end_base64);
        match (&*keys.key, &*keys.range_end) {
            ("\0", "\0") => format!("{access} all keys"),
            (_, "\0") => format!("{access} from {key}"),
            (_, "") => format!("{access} {key}"),
            _ => format!("{access} [{key}, {end})"),
        }
    });
    match &*role.name {
        ROOT => cells![ROOT, "all rights"],
        name => cells![name, Vec::from_iter(permissions).join("; ")],
    }
}
