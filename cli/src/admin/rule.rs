//! `holdfast rule ls|set|delete`: manages placement rules.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::{Args, Subcommand};
use holdfast_client::admin::key;
use holdfast_client::admin::rule::{Rule, RuleSpec, RuleState};
use holdfast_common::env::clock;
use holdfast_common::text::units::Unit;

use super::print::{self, cells, optional};
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum RuleCommand {
    /// List placement rules and their status
    Ls(AdminArgs),
    /// Set a rule's placement, its quota or both, and wait until it is satisfied
    Set(SetArgs),
    /// Delete a placement rule
    Delete {
        /// Name of the rule
        name: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Name of the rule
    name: String,
    #[command(flatten)]
    rule: RuleArgs,
    /// Check the rule without applying it
    #[arg(long)]
    dry_run: bool,
    /// Apply the rule even if the current stores cannot satisfy it
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// The contents of a rule.
#[derive(Debug, Args)]
struct RuleArgs {
    /// Key prefix of the rule; the rule with the longest matching prefix applies to a key
    #[arg(long)]
    prefix: Option<OsString>,
    /// Place the keys that no other rule matches; a quota counts all keys
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Number of replicas, 1 to 7 [default: the replication_factor setting]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Labels that a store needs; those with the same name are alternatives: zone=a,zone=b
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    require: Vec<String>,
    /// Labels that exclude a store
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    forbid: Vec<String>,
    /// Labels of the leader's store, most preferred first [default: the leader_preference setting]
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    leader_preference: Vec<String>,
    /// Quota on the live keys and values, before replication, such as 10GiB; 0 removes it
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| Unit::Bytes.parse::<u64>(text))]
    max_bytes: Option<u64>,
}

impl RuleArgs {
    /// Returns the rule in the form of the admin API.
    fn to_spec(&self) -> CliResult<RuleSpec> {
        if self.prefix.is_none() && !self.all {
            return Err(CliError::usage("a rule needs --prefix or --all"));
        }
        let prefix = self.prefix.as_deref().unwrap_or_default();
        let (prefix, prefix_base64) = key::encode(prefix.as_bytes());
        Ok(RuleSpec {
            prefix: Some(prefix),
            prefix_base64,
            replicas: self.replicas,
            require: self.require.clone(),
            forbid: self.forbid.clone(),
            leader_preference: self.leader_preference.clone(),
            max_bytes: self.max_bytes,
        })
    }
}

/// Returns the rule that results from the flags in `given`. Placement and quota are independent, so
/// setting one keeps the other from the `existing` rule, if that has the same prefix.
fn merge(given: RuleSpec, existing: Option<RuleSpec>) -> CliResult<RuleSpec> {
    let has_placement = |it: &RuleSpec| {
        let labels = [&it.require, &it.forbid, &it.leader_preference];
        it.replicas.is_some() || labels.iter().any(|list| !list.is_empty())
    };
    let existing =
        existing.filter(|it| it.prefix == given.prefix && it.prefix_base64 == given.prefix_base64);
    let Some(max_bytes) = given.max_bytes else {
        let max_bytes = existing.and_then(|it| it.max_bytes);
        return Ok(RuleSpec { max_bytes, ..given });
    };

    let mut spec = existing.filter(|_| !has_placement(&given)).unwrap_or(given);
    spec.max_bytes = (max_bytes > 0).then_some(max_bytes);
    // Unlike a rule with only a quota, an empty rule overrides the placement of shorter prefixes.
    if max_bytes == 0 && !has_placement(&spec) {
        return Err(CliError::usage(
            "--max-bytes 0 would leave the rule empty: use `holdfast rule delete`",
        ));
    }
    Ok(spec)
}

/// Runs a rule command.
pub(crate) async fn run(command: RuleCommand) -> CliResult {
    match command {
        RuleCommand::Ls(admin) => print(&admin, &admin.api()?.rules().await?),
        RuleCommand::Set(args) => set(args).await,
        RuleCommand::Delete { name, admin } => {
            let deleted = admin.api()?.delete_rule(&name).await?;
            print::line(&admin, &deleted, format!("rule {name}: deleted"))
        }
    }
}

async fn set(args: SetArgs) -> CliResult {
    let api = args.change.admin.api()?;
    let given = args.rule.to_spec()?;
    let rules = api.rules().await?;
    let existing = rules.into_iter().find(|rule| rule.name == args.name);
    let spec = merge(given, existing.map(|rule| rule.spec))?;
    let mut rule = match args.dry_run {
        true => api.check_rule(&args.name, &spec).await?,
        false => api.set_rule(&args.name, &spec, args.force).await?,
    };

    let waits = !args.dry_run && !args.change.no_wait;
    let progress = output::spinner();
    while waits && rule.status.state == RuleState::Converging {
        progress.set_message(format!("ranges left: {}", rule.status.pending_ranges));
        progress.tick();
        clock::sleep(POLL_INTERVAL).await;
        rule = api.polling().rule(&args.name).await?;
    }
    progress.finish_and_clear();

    let state = rule.status.state;
    match args.change.admin.output {
        OutputFormat::Json => print::json(&rule)?,
        OutputFormat::Table => print(&args.change.admin, &[rule])?,
    }
    if args.dry_run {
        output::note("dry run: nothing was changed");
    }

    match state {
        _ if args.force => Ok(()),
        RuleState::Unsatisfiable if args.dry_run => Err(CliError::new(
            ExitKind::PreconditionFailed,
            "a placement rule cannot be satisfied",
        )),
        RuleState::Unsatisfiable | RuleState::Blocked if waits => {
            let message = format!("the rule was set, but it is {state}");
            Err(CliError::new(ExitKind::Other, message))
        }
        _ => Ok(()),
    }
}

fn print(admin: &AdminArgs, rules: &[Rule]) -> CliResult {
    let header = [
        "NAME", "PREFIX", "REPLICAS", "REQUIRE", "FORBID", "LEADER", "USED", "QUOTA", "RANGES",
        "PENDING", "STATE",
    ];
    print::table(admin, rules, &header, row)?;
    for Rule { name, status, .. } in rules.iter().filter(|_| admin.output == OutputFormat::Table) {
        print::messages("problem: ", &status.problems)?;
        print::messages(&format!("warning: rule {name}: "), &status.warnings)?;
    }
    Ok(())
}

fn row(Rule { name, spec, status }: &Rule) -> Vec<String> {
    cells![
        name,
        print::key(spec.prefix.as_ref(), &spec.prefix_base64),
        status.replicas,
        spec.require.join(","),
        spec.forbid.join(","),
        spec.leader_preference.join(","),
        optional(status.used_bytes.map(output::bytes)),
        optional(spec.max_bytes.map(output::bytes)),
        status.ranges,
        status.pending_ranges,
        status.state
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_and_quota_are_set_independently() {
        let spec = |prefix: &str, (replicas, max_bytes): (Option<u8>, Option<u64>)| RuleSpec {
            prefix: Some(prefix.to_owned()),
            replicas,
            max_bytes,
            ..RuleSpec::default()
        };
        let existing = || Some(spec("a", (Some(5), Some(10))));
        for (prefix, given, expected) in [
            ("a", (None, Some(20)), (Some(5), Some(20))),
            ("a", (Some(3), None), (Some(3), Some(10))),
            ("a", (Some(3), Some(20)), (Some(3), Some(20))),
            ("a", (None, Some(0)), (Some(5), None)),
            ("a", (None, None), (None, Some(10))),
            ("b", (None, Some(20)), (None, Some(20))),
        ] {
            let merged = merge(spec(prefix, given), existing());
            assert_eq!(merged.ok(), Some(spec(prefix, expected)));
        }

        let only_quota = spec("a", (None, Some(10)));
        assert!(merge(spec("a", (None, Some(0))), Some(only_quota)).is_err());
    }
}
