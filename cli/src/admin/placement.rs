//! `holdfast placement ls|transfer-leader|add|remove|replace`: manages placement driver membership.

use std::time::Duration;

use clap::Subcommand;
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::{Member, MemberRole};
use holdfast_common::env::clock;
use indicatif::ProgressBar;

use super::print::{self, cells};
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Interval between polls while waiting for a member to become a voter.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum PlacementCommand {
    /// List placement driver members
    Ls(AdminArgs),
    /// Transfer placement leadership to another member
    TransferLeader {
        /// Name of the new leader
        #[arg(long)]
        to: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Add members and wait until they are voters
    Add {
        /// Name and RPC address of each new member; the resulting total must be 3 or 5
        #[arg(required = true, value_name = "NAME=RPC", value_delimiter = ',')]
        members: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Permanently remove a member; restarting it with an empty data directory joins it as a new
    /// member
    Remove {
        /// Member name
        name: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove a member that lost its data and wait until its replacement is a voter
    Replace {
        /// Member name
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Runs a placement command.
pub(crate) async fn run(command: PlacementCommand) -> CliResult {
    match command {
        PlacementCommand::Ls(admin) => {
            let header = ["NAME", "ROLE", "REACHABLE", "HTTP", "RPC"];
            print::table(&admin, &admin.api()?.cluster().await?.members, &header, row)
        }
        PlacementCommand::Add { members, change } => add(&members, &change).await,
        PlacementCommand::Remove { name, admin } => {
            let removed = admin.api()?.remove_member(&name).await?;
            print::line(&admin, &removed, format!("{name}: removed"))
        }
        PlacementCommand::Replace { name, change } => replace(&name, &change).await,
        PlacementCommand::TransferLeader { to, change } => {
            let response = change.admin.api()?.transfer_placement_leader(&to).await?;
            let text = format!("leadership transferred to {to}");
            print::line(&change.admin, &response, text)
        }
    }
}

/// Reserves slots for new members and waits until all of them are voters.
async fn add(members: &[String], args: &ChangeArgs) -> CliResult {
    let api = args.admin.api()?;
    let added = api.add_members(members.to_vec()).await?;
    output::note(format!(
        "holdfast: start each new member with an empty data directory and --members {}",
        added.members.join(",")
    ));

    let pairs = members.iter().filter_map(|member| member.split_once('='));
    let names: Vec<&str> = pairs.map(|(name, _)| name).collect();
    let list = names.join(", ");
    if args.no_wait {
        return print::line(&args.admin, &added, format!("{list}: allowed to join"));
    }

    for name in names {
        let is_new = |member: &Member| member.name == name;
        wait_for_voter(&api, "waiting for the new members to join", is_new).await?;
    }
    print::line(&args.admin, &added, format!("{list}: joined as voters"))
}

/// Removes the member and waits until a replacement with the same name is a voter.
async fn replace(name: &str, args: &ChangeArgs) -> CliResult {
    let api = args.admin.api()?;
    let members = api.cluster().await?.members;
    let Some(old) = members.iter().find(|member| member.name == name) else {
        let message = format!("member {name} not found");
        return Err(CliError::new(ExitKind::NotFound, message));
    };

    if old.server {
        return Err(CliError::usage(format!(
            "{name} is a server: to replace it, start it with an empty data directory"
        )));
    }

    let removed = api.remove_member(name).await?;
    output::note(format!(
        "holdfast: {name} was removed: start it with the same name and an empty data \
         directory, at any address"
    ));
    if args.no_wait {
        return print::line(&args.admin, &removed, format!("{name}: removed"));
    }

    let is_new = |member: &Member| member.name == name && member.id != old.id;
    let new = wait_for_voter(&api, "waiting for the replacement to join", is_new).await?;
    let text = format!("{name} rejoined as a voter with member ID {}", new.id);
    print::line(&args.admin, &new, text)
}

/// Polls the members, showing a spinner, until a voter satisfies `predicate`.
async fn wait_for_voter(
    api: &AdminClient,
    message: &'static str,
    predicate: impl Fn(&Member) -> bool,
) -> CliResult<Member> {
    let progress = ProgressBar::new_spinner().with_message(message);
    loop {
        progress.tick();
        clock::sleep(POLL_INTERVAL).await;
        for member in api.polling().cluster().await?.members {
            let is_voter = matches!(member.role, MemberRole::Leader | MemberRole::Follower);
            if is_voter && predicate(&member) {
                return Ok(member);
            }
        }
    }
}

fn row(member: &Member) -> Vec<String> {
    let reachable = if member.reachable { "yes" } else { "no" };
    cells![member.name, member.role, reachable, member.http, member.rpc]
}
