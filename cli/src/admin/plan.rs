//! `holdfast plan`: a scheduler dry run that simulates changes to the stores or placement rules.

use clap::Args;
use holdfast_client::admin::plan::{
    Plan, PlanRequest, PlannedChange, PlannedStore, RejectedRemoval, StoreSummary, Violations,
};
use holdfast_common::text::units::Unit;

use super::names::StoreNames;
use super::print::{self, cells, optional};
use super::rule::{self, RuleArgs};
use crate::args::{AdminArgs, check_unique, parse_pair};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// Number of stores to add, each as large as the largest existing store
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    add_stores: u64,
    /// Label for the added stores (repeatable)
    #[arg(
        long = "label",
        value_name = "NAME=VALUE",
        requires = "add_stores",
        value_parser = parse_pair,
    )]
    labels: Vec<(String, String)>,
    /// Name or ID of a store to decommission (repeatable)
    #[arg(long = "remove-store", value_name = "STORE")]
    remove_stores: Vec<String>,
    /// Stores that fail permanently: store=NAME, or a label such as zone=a (repeatable)
    #[arg(long, value_name = "SELECTOR")]
    fail: Vec<String>,
    /// Name of a placement rule to delete (repeatable)
    #[arg(long = "delete-rule", value_name = "NAME")]
    delete_rules: Vec<String>,
    /// Name of a placement rule to set, with the flags of `holdfast rule set`
    #[arg(long = "set-rule", value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    rule: RuleArgs,
    /// Transfer rate to or from each store [default: the move_bytes_per_second setting]
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| Unit::Bytes.parse::<u64>(text))]
    bytes_per_second: Option<u64>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Requests a plan and prints it. Fails if a store in `--remove-store` cannot be decommissioned,
/// or if `--set-rule` leaves a rule unsatisfiable.
pub(crate) async fn run(mut args: PlanArgs) -> CliResult {
    check_unique(&args.labels)?;
    let set_rules = match args.name {
        Some(name) => [(name, args.rule.to_spec()?)].into(),
        None => [].into(),
    };

    let api = args.admin.api()?;
    let names = StoreNames::fetch(&api).await?;
    for selector in &mut args.fail {
        if let Some(store) = selector.strip_prefix("store=") {
            *selector = format!("store={}", names.id(store)?);
        }
    }

    let request = PlanRequest {
        set_rules,
        delete_rules: args.delete_rules,
        add_stores: args.add_stores,
        labels: args.labels.into_iter().collect(),
        remove_stores: names.ids(&args.remove_stores)?,
        fail: args.fail,
        bytes_per_second: args.bytes_per_second,
    };
    let plan = api.plan(&request).await?;
    print::report(&args.admin, &plan, |plan| {
        print_plan(&args.admin, plan, &names)
    })?;

    if !request.set_rules.is_empty() && !plan.rule_problems.is_empty() {
        return Err(rule::unsatisfiable());
    }
    check_removals(&plan.refused, &names)
}

/// Fails with the same exit code as `store decommission --dry-run` if any removal was rejected.
fn check_removals(rejected: &[RejectedRemoval], names: &StoreNames) -> CliResult {
    let stores = Vec::from_iter(rejected.iter().map(|it| names.name(it.store_id)));
    if stores.is_empty() {
        return Ok(());
    }
    let message = format!("store {} cannot be decommissioned now", stores.join(", "));
    Err(CliError::new(ExitKind::Other, message))
}

fn print_plan(admin: &AdminArgs, plan: &Plan, names: &StoreNames) -> CliResult {
    let header = ["ROUND", "RANGE", "CHANGE", "FROM", "TO", "SIZE", "TRIGGER"];
    print::table(admin, &plan.changes, &header, |it| change_row(it, names))?;
    let omitted = plan.changes_total.saturating_sub(plan.changes.len());
    if omitted > 0 {
        output::line(format!("and {omitted} more changes"))?;
    }

    let header = ["STORE", "REPLICAS", "LEADERS", "SEQUENCER", "SIZE"];
    print::table(admin, &plan.stores, &header, |it| store_row(it, names))?;
    output::line(format!(
        "{} moves, {} in total, about {} s at {}/s",
        plan.moves_total,
        output::bytes(plan.size_bytes),
        plan.seconds.ceil(),
        output::bytes(plan.bytes_per_second)
    ))?;

    if !plan.converged {
        output::line("plan is incomplete: the simulation did not converge")?;
    }
    print_violations(
        "violation before the moves",
        &plan.initial_violations,
        names,
    )?;
    print_violations("remaining violation", &plan.violations, names)?;
    print::messages("problem: ", &plan.rule_problems)?;
    print::messages("blocked: ", &plan.stuck)?;
    for RejectedRemoval { store_id, problems } in &plan.refused {
        let name = names.name(*store_id);
        print::messages(&format!("store {name} cannot be removed: "), problems)?;
    }
    Ok(())
}

fn print_violations(phase: &str, violations: &Violations, names: &StoreNames) -> CliResult {
    for item in &violations.items {
        let location = match (item.range_id, item.store_id) {
            (None, None) => String::new(),
            (None, Some(store)) => format!(" (store {})", names.name(store)),
            (Some(range), _) => format!(" (range {range})"),
        };
        output::line(format!("{phase}: {}{location}", item.rule))?;
    }
    Ok(())
}

fn change_row(planned: &PlannedChange, names: &StoreNames) -> Vec<String> {
    cells![
        planned.round,
        planned.range_id,
        planned.kind,
        names.optional(planned.change.from_store),
        names.optional(planned.change.to_store),
        optional((planned.size_bytes > 0).then(|| output::bytes(planned.size_bytes))),
        planned.why
    ]
}

fn store_row(store: &PlannedStore, names: &StoreNames) -> Vec<String> {
    let change = |cell: fn(StoreSummary) -> String| {
        let (before, after) = (store.before.map(cell), store.after.map(cell));
        format!("{} -> {}", optional(before), optional(after))
    };
    cells![
        names.name(store.id),
        change(|summary| summary.replicas.to_string()),
        change(|summary| summary.leaders.to_string()),
        change(|summary| u8::from(summary.sequencer_replica).to_string()),
        change(|summary| output::bytes(summary.size_bytes))
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_removal_fails_the_plan() {
        let exit = |rejected: &[_]| {
            check_removals(rejected, &StoreNames::default()).map_err(|error| error.kind())
        };
        assert_eq!(exit(&[]), Ok(()));
        let rejected = RejectedRemoval {
            store_id: 3,
            problems: vec!["2 stores would be left".to_owned()],
        };
        assert_eq!(exit(&[rejected]), Err(ExitKind::Other));
    }
}
