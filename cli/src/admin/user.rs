//! `holdfast user`: manages the same users as `etcdctl user`.

use std::io::{self, IsTerminal};

use anyhow::Context;
use clap::{Args, Subcommand};
use holdfast_client::admin::auth::{AddUserRequest, PasswordLogin, User, Users};
use holdfast_client::admin::stats::UserUsage;
use serde_json::json;

use super::print::{self, cells};
use super::token::{LimitArgs, format_limits};
use super::upgrade::complete_for_0_4;
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

const HEADER: [&str; 4] = ["NAME", "ROLES", "PASSWORD", "LIMITS"];
const USAGE_HEADER: [&str; 6] = ["ID", "REQUESTS/S", "SHARE", "IN/S", "OUT/S", "THROTTLED"];

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user; asks for the password, or reads it from standard input
    Add {
        #[command(flatten)]
        user: UserArgs,
        /// The user authenticates only with certificates or tokens
        #[arg(long)]
        no_password: bool,
    },
    /// List users, and the load of all clients in the last minute
    #[command(alias = "list")]
    Ls(AdminArgs),
    /// Show a user
    #[command(alias = "get")]
    Show(UserArgs),
    /// Delete a user and its tokens
    Delete(UserArgs),
    /// Set a user's password and end its logins; asks for it, or reads it from standard input
    Passwd(UserArgs),
    /// Change the rate limits that flags name, for a user and all its tokens; 0 removes a limit
    Limit {
        #[command(flatten)]
        user: UserArgs,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Grant a role to a user
    GrantRole(GrantArgs),
    /// Revoke a role from a user
    RevokeRole(GrantArgs),
    /// Log in with a password, and print a token for HOLDFAST_TOKEN
    Login(UserArgs),
}

#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    /// User name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct GrantArgs {
    #[command(flatten)]
    user: UserArgs,
    /// Role name; `root` has all rights
    role: String,
}

/// Runs a user command.
pub(crate) async fn run(command: UserCommand) -> CliResult {
    let (user, admin) = match command {
        UserCommand::Add {
            user: UserArgs { name, admin },
            no_password,
        } => {
            let password = (!no_password).then(|| read_password(true)).transpose()?;
            let request = AddUserRequest {
                name,
                password,
                no_password,
            };
            (admin.api()?.add_user(&request).await?, admin)
        }
        UserCommand::Ls(admin) => {
            return print_list(&admin, &admin.api()?.users_and_other_clients().await?);
        }
        UserCommand::Show(UserArgs { name, admin }) => {
            let mut users = admin.api()?.users().await?.into_iter();
            let missing = CliError::new(ExitKind::NotFound, format!("user {name:?} not found"));
            (users.find(|it| it.name == name).ok_or(missing)?, admin)
        }
        UserCommand::Delete(UserArgs { name, admin }) => {
            admin.api()?.delete_user(&name).await?;
            return print::line(&admin, &json!({"deleted": name}), format!("deleted {name}"));
        }
        UserCommand::Passwd(UserArgs { name, admin }) => {
            let password = read_password(true)?;
            (admin.api()?.set_password(&name, password).await?, admin)
        }
        UserCommand::Limit {
            user: UserArgs { name, admin },
            limits,
        } => (set_limits(&admin, &name, &limits).await?, admin),
        UserCommand::GrantRole(GrantArgs { user, role }) => (
            user.admin.api()?.grant_role(&user.name, &role).await?,
            user.admin,
        ),
        UserCommand::RevokeRole(GrantArgs { user, role }) => (
            user.admin.api()?.revoke_role(&user.name, &role).await?,
            user.admin,
        ),
        UserCommand::Login(UserArgs { name, admin }) => {
            let login = PasswordLogin {
                name,
                password: read_password(false)?,
            };
            let response = admin.api()?.log_in(&login).await?;
            return print::report(&admin, &response, |it| output::line(&it.token));
        }
    };
    print::report(&admin, &user, |user| {
        print::table(&admin, std::slice::from_ref(user), &HEADER, row)
    })
}

async fn set_limits(admin: &AdminArgs, name: &str, limits: &LimitArgs) -> CliResult<User> {
    let mut change = limits.to_change();
    if change.is_empty() {
        return Err(CliError::usage(
            "give at least one of --requests-per-second, --bytes-per-second and \
             --concurrent-requests; 0 removes a limit",
        ));
    }

    let api = admin.api()?;
    // A placement leader on release 0.4 resets the limits that a request omits, so send the stored
    // ones too in that case.
    let stored = api.users().await?.into_iter().find(|it| it.name == name);
    complete_for_0_4(&api, &mut change, &stored.and_then(|it| it.limits)).await?;
    Ok(api.set_limits(name, change).await?)
}

/// Reads a password. There is no flag for it, because other users can see command lines.
fn read_password(is_new: bool) -> CliResult<String> {
    const FAILED: &str = "cannot read the password";
    if !io::stdin().is_terminal() {
        let line = io::stdin().lines().next().transpose().context(FAILED)?;
        return line.ok_or_else(|| CliError::usage("expected the password on standard input"));
    }
    let password = rpassword::prompt_password("Password: ").context(FAILED)?;
    if is_new && password != rpassword::prompt_password("Repeat it: ").context(FAILED)? {
        return Err(CliError::usage("the passwords differ"));
    }
    Ok(password)
}

/// Prints the users, followed by the clients that are not users, such as admin certificates. In
/// JSON, those have only a name and a usage.
fn print_list(admin: &AdminArgs, list: &Users) -> CliResult {
    let (users, others) = (list.items.iter(), list.other_clients.iter());
    let usage = users.clone().filter_map(|user| user.usage.as_ref());
    let usage = usage.chain(others.clone().map(|client| &client.usage));
    let total: f64 = usage.map(|it| it.requests).sum();

    let mut items = Vec::new();
    let mut rows = Vec::new();
    for user in users {
        items.push(json!(user));
        rows.push(
            [
                row(user),
                cells![user.id],
                usage_cells(user.usage.as_ref(), total),
            ]
            .concat(),
        );
    }
    for client in others {
        items.push(json!(client));
        let identity = cells![client.name, "-", "-", "-", "-"];
        rows.push([identity, usage_cells(Some(&client.usage), total)].concat());
    }

    let header = [&HEADER[..], &USAGE_HEADER].concat();
    output::print(admin.output, &json!(items), &header, |_| rows)
}

/// Formats a client's load. `total` is the request rate of all clients.
fn usage_cells(usage: Option<&UserUsage>, total: f64) -> Vec<String> {
    let Some(usage) = usage else {
        return cells!["-", "-", "-", "-", "-"];
    };
    cells![
        format!("{:.1}", usage.requests),
        format!(
            "{:.0}%",
            usage.requests / total.max(f64::MIN_POSITIVE) * 100.0
        ),
        output::bytes(usage.bytes_in as u64),
        output::bytes(usage.bytes_out as u64),
        format!("{:.0}%", usage.throttled * 100.0)
    ]
}

fn row(user: &User) -> Vec<String> {
    let password = if user.has_password { "set" } else { "none" };
    let limits = format_limits(user.limits.unwrap_or_default());
    cells![user.name, user.roles.join(", "), password, limits]
}
