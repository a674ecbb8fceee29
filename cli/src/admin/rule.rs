//! `holdfast rule ls|set|delete`: manages placement rules.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::{Args, Subcommand};
use holdfast_client::admin::key;
use holdfast_client::admin::rule::{Rule, RuleSpec, RuleState};
use holdfast_common::env::clock;
use holdfast_common::text::units::Unit;
use serde_json::{Map, Value, json};

use super::print::{self, cells, optional};
use super::upgrade::complete_for_0_4;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum RuleCommand {
    /// List placement rules and their status
    Ls(AdminArgs),
    /// Create or change a rule, and wait until it is satisfied
    ///
    /// An existing rule keeps everything that no flag names. To remove a value, pass 0 or `none`,
    /// as in --replicas 0 --require none.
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
    /// Number of replicas, 1 to 7, or 0 for the replication_factor setting
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Labels that a store needs; those with the same name are alternatives: zone=a,zone=b
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    require: Option<Vec<String>>,
    /// Labels that exclude a store
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    forbid: Option<Vec<String>>,
    /// Labels of the leader's store, most preferred first; overrides the setting
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    leader_preference: Option<Vec<String>>,
    /// Quota on the live keys and values, before replication, such as 10GiB; 0 removes it
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| Unit::Bytes.parse::<u64>(text))]
    max_bytes: Option<u64>,
}

impl RuleArgs {
    /// Returns the fields that the flags name, as the admin API takes them. `stored` is the rule
    /// that has the same name.
    fn to_change(&self, stored: Option<&RuleSpec>) -> CliResult<Map<String, Value>> {
        let mut change = Map::new();
        let mut set = |name: &str, value| change.insert(name.to_owned(), value);

        if self.prefix.is_some() || self.all {
            let prefix = self.prefix.as_deref().unwrap_or_default();
            let (text, base64) = key::encode(prefix.as_bytes());
            set("prefix", json!(text));
            set("prefix_base64", json!(base64));
        } else if stored.is_none() {
            return Err(CliError::usage("a new rule needs --prefix or --all"));
        }

        let replicas = self.replicas.map(u64::from);
        for (name, number) in [("replicas", replicas), ("max_bytes", self.max_bytes)] {
            if let Some(number) = number {
                set(name, json!((number > 0).then_some(number)));
            }
        }
        for (name, labels) in [
            ("require", &self.require),
            ("forbid", &self.forbid),
            ("leader_preference", &self.leader_preference),
        ] {
            if let Some(labels) = labels {
                set(
                    name,
                    json!(Vec::from_iter(labels.iter().filter(|it| *it != "none"))),
                );
            }
        }

        // A rule with only a quota leaves the placement of its keys to the rules with shorter
        // prefixes, but an empty rule overrides them. Removing the quota could thus move replicas,
        // so reject that.
        let stored = json!(stored);
        let is_unset = |name: &&str| {
            let value = change.get(*name).unwrap_or(&stored[*name]);
            value.is_null() || *value == json!([])
        };
        let placement = ["replicas", "require", "forbid", "leader_preference"];
        if self.max_bytes == Some(0) && placement.iter().all(is_unset) {
            return Err(CliError::usage(
                "--max-bytes 0 would leave the rule empty: use `holdfast rule delete`",
            ));
        }
        Ok(change)
    }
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
    let rules = api.rules().await?;
    let stored = rules.iter().find(|rule| rule.name == args.name);
    let stored = stored.map(|rule| &rule.spec);
    let mut change = args.rule.to_change(stored)?;
    // Release 0.4 resets every field that a request lacks, so send it the stored ones too.
    complete_for_0_4(&api, &mut change, &stored).await?;
    let mut rule = if args.dry_run {
        api.check_rule(&args.name, &change).await?
    } else {
        api.set_rule(&args.name, &change, args.force).await?
    };

    // Wait until the schedulers have moved the replicas, or cannot go on.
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
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        rule: RuleArgs,
    }

    fn change(flags: &str, stored: Option<&RuleSpec>) -> Option<Value> {
        let flags = Flags::parse_from(["set"].into_iter().chain(flags.split_whitespace()));
        flags.rule.to_change(stored).ok().map(Value::Object)
    }

    #[test]
    fn request_has_only_the_fields_that_flags_name() {
        let stored = RuleSpec {
            replicas: Some(5),
            max_bytes: Some(10),
            ..RuleSpec::default()
        };
        for (flags, expected) in [
            ("--max-bytes 20", json!({"max_bytes": 20})),
            ("--max-bytes 0", json!({"max_bytes": null})),
            (
                "--replicas 0 --forbid none",
                json!({"replicas": null, "forbid": []}),
            ),
            ("--require a=b,c=d", json!({"require": ["a=b", "c=d"]})),
            ("--prefix b", json!({"prefix": "b", "prefix_base64": null})),
        ] {
            assert_eq!(change(flags, Some(&stored)), Some(expected));
        }
        assert_eq!(change("--max-bytes 0 --replicas 0", Some(&stored)), None);
        assert_eq!(change("--replicas 3", None), None);
    }
}
