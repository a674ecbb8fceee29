//! `holdfast plan`: a scheduler dry run that simulates changes to the stores or placement rules.

use clap::Args;
use holdfast_common::text::units::Unit;
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use super::rule::{self, RuleArgs};
use crate::args::{AdminArgs, check_unique, parse_pair};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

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
    /// ID of a store to decommission (repeatable)
    #[arg(long = "remove-store", value_name = "STORE")]
    remove_stores: Vec<u64>,
    /// Stores that fail permanently: store=ID, or a label such as zone=a (repeatable)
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
pub(crate) async fn run(args: PlanArgs) -> CliResult {
    check_unique(&args.labels)?;
    let set_rules = match &args.name {
        Some(name) => json!({name: args.rule.to_json()?}),
        None => json!({}),
    };
    let request = json!({
        "set_rules": set_rules,
        "delete_rules": args.delete_rules,
        "add_stores": args.add_stores,
        "labels": Value::from_iter(args.labels),
        "remove_stores": args.remove_stores,
        "fail": args.fail,
        "bytes_per_second": args.bytes_per_second,
    });
    let plan = args
        .admin
        .api()?
        .send_json(Method::POST, "/v1/plan", &request)
        .await?;
    match args.admin.output {
        OutputFormat::Json => output::json(&plan)?,
        OutputFormat::Table => print_plan(&args.admin, &plan)?,
    }
    if args.name.is_some() && plan["rule_problems"].get(0).is_some() {
        return Err(rule::unsatisfiable());
    }
    check_removals(&plan)
}

/// Fails with the same exit code as `store decommission --dry-run` if any removal was rejected.
fn check_removals(plan: &Value) -> CliResult {
    let rejected = plan["refused"].as_array().into_iter().flatten();
    let stores: Vec<String> = rejected
        .map(|rejected| cell(&rejected["store_id"]))
        .collect();
    if stores.is_empty() {
        return Ok(());
    }
    let message = format!("store {} cannot be decommissioned now", stores.join(", "));
    Err(CliError::new(ExitKind::Other, message))
}

fn print_plan(admin: &AdminArgs, plan: &Value) -> CliResult {
    let changes = plan["changes"].as_array().cloned().unwrap_or_default();
    let header = ["ROUND", "RANGE", "CHANGE", "FROM", "TO", "SIZE", "TRIGGER"];
    output::print(admin.output, &changes, &header, |changes| {
        changes.iter().map(change_row).collect()
    })?;
    let omitted = plan["changes_total"]
        .as_u64()
        .unwrap_or(0)
        .saturating_sub(changes.len() as u64);
    if omitted > 0 {
        output::line(format!("and {omitted} more changes"))?;
    }
    let stores = plan["stores"].as_array().cloned().unwrap_or_default();
    let header = ["STORE", "REPLICAS", "LEADERS", "SIZE"];
    output::print(admin.output, &stores, &header, |stores| {
        stores.iter().map(store_row).collect()
    })?;
    output::line(format!(
        "{} moves, {} in total, about {} s at {}/s",
        cell(&plan["moves_total"]),
        output::bytes(plan["size_bytes"].as_u64().unwrap_or(0)),
        plan["seconds"].as_f64().unwrap_or(0.0).ceil(),
        output::bytes(plan["bytes_per_second"].as_u64().unwrap_or(0)),
    ))?;
    if plan["converged"] == false {
        output::line("plan is incomplete: the simulation did not converge".to_owned())?;
    }
    print_violations("violation before the moves", &plan["initial_violations"])?;
    print_violations("remaining violation", &plan["violations"])?;
    for problem in plan["rule_problems"].as_array().into_iter().flatten() {
        output::line(format!("problem: {}", cell(problem)))?;
    }
    for stuck in plan["stuck"].as_array().into_iter().flatten() {
        output::line(format!("blocked: {}", cell(stuck)))?;
    }
    for rejected in plan["refused"].as_array().into_iter().flatten() {
        for problem in rejected["problems"].as_array().into_iter().flatten() {
            output::line(format!(
                "store {} cannot be removed: {}",
                cell(&rejected["store_id"]),
                cell(problem)
            ))?;
        }
    }
    Ok(())
}

fn print_violations(phase: &str, violations: &Value) -> CliResult {
    for item in violations["items"].as_array().into_iter().flatten() {
        let location = match (&item["range_id"], &item["store_id"]) {
            (Value::Null, Value::Null) => String::new(),
            (Value::Null, store) => format!(" (store {})", cell(store)),
            (range, _) => format!(" (range {})", cell(range)),
        };
        output::line(format!("{phase}: {}{location}", cell(&item["rule"])))?;
    }
    Ok(())
}

fn change_row(change: &Value) -> Vec<String> {
    let size = change["size_bytes"].as_u64().filter(|size| *size > 0);
    vec![
        cell(&change["round"]),
        cell(&change["range_id"]),
        cell(&change["kind"]),
        cell(&change["change"]["from_store"]),
        cell(&change["change"]["to_store"]),
        size.map(output::bytes).unwrap_or_default(),
        cell(&change["why"]),
    ]
}

fn store_row(store: &Value) -> Vec<String> {
    let before_and_after = |field: &str| {
        format!(
            "{} -> {}",
            cell(&store["before"][field]),
            cell(&store["after"][field])
        )
    };
    let size = |phase: &str| {
        store[phase]["size_bytes"]
            .as_u64()
            .map(output::bytes)
            .unwrap_or_default()
    };
    vec![
        cell(&store["id"]),
        before_and_after("replicas"),
        before_and_after("leaders"),
        format!("{} -> {}", size("before"), size("after")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_removal_fails_the_plan() {
        let exit = |plan: Value| check_removals(&plan).map_err(|error| error.kind());
        assert_eq!(exit(json!({"refused": []})), Ok(()));
        let rejected =
            json!({"refused": [{"store_id": 3, "problems": ["2 stores would be left"]}]});
        assert_eq!(exit(rejected), Err(ExitKind::Other));
    }
}
