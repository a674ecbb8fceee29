//! Handlers for placement rules.

use axum::Json;
use axum::extract::{Path, RawQuery};
use holdfast_api::{Page, rule as api};
use holdfast_common::http::query::Query;
use serde_json::Value;

use crate::api::extract::{JsonBody, NoQuery, parse_value};
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::cluster::quota;
use crate::cluster::rule_status::{self, RuleStatus};
use crate::cluster::view::ClusterView;
use crate::fsm::command::{Command, PlacementResult, unexpected_result};
use crate::fsm::rules::{Rule, RuleError, Rules};

/// `GET /v1/rules`
pub(crate) async fn list(ctx: LeaderContext, page: PageRequest) -> Reply<Page<api::Rule>> {
    let from = page.from.as_deref().unwrap_or_default();
    Ok(ctx.with_view(|view| {
        let rules = &view.state.rules;
        let statuses = rule_status::evaluate(rules, view);
        let listed = rules.iter().filter(|rule| &rule.span.start()[..] >= from);
        page.respond(listed.filter_map(|rule| {
            let status = statuses.get(rule.name.as_str())?;
            Some((rule.span.start(), render_rule(status, rules, view)))
        }))
    }))
}

/// `GET /v1/rules/{name}`
pub(crate) async fn show(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
) -> Reply<api::Rule> {
    ctx.with_view(|view| {
        let rules = &view.state.rules;
        let status = status_of(&name, rules, view)?;
        Ok(Json(render_rule(&status, rules, view)))
    })
}

/// `PUT /v1/rules/{name}`
pub(crate) async fn set(
    ctx: LeaderContext,
    Path(name): Path<String>,
    RawQuery(raw_query): RawQuery,
    JsonBody(mut body): JsonBody<Value>,
) -> Reply<api::Rule> {
    let query = Query::parse(raw_query.as_deref(), &["dry_run", "force"])?;
    let (dry_run, force) = (query.flag("dry_run")?, query.flag("force")?);
    remove_response_fields(&mut body);
    let rule = Rule::new(&name, parse_value(body)?)?;

    // Evaluate the rule on a copy of the rules, to find its problems before it takes effect.
    let (problems, body) = ctx.with_view(|view| {
        let mut rules = view.state.rules.clone();
        rules.set(rule.clone())?;
        let status = status_of(&name, &rules, view)?;
        Ok::<_, RuleError>((status.problems(), render_rule(&status, &rules, view)))
    })?;

    if !dry_run {
        if !problems.is_empty() && !force {
            let problems = problems.join("; ");
            return Err(Problem::conflict(format!(
                "{problems}: add stores, change the rule, or force it"
            )));
        }
        propose(&ctx, Command::set_rule(rule)).await?;
        tracing::info!(rule = name, "placement rule set");
    }
    Ok(Json(body))
}

/// `DELETE /v1/rules/{name}`
pub(crate) async fn delete(
    ctx: LeaderContext,
    Path(name): Path<String>,
    _: NoQuery,
) -> Reply<api::RuleDeleted> {
    propose(&ctx, Command::DeleteRule(name.clone())).await?;
    tracing::info!(rule = name, "placement rule deleted");
    Ok(Json(api::RuleDeleted { name }))
}

/// Removes the fields that only responses have, so that a rule can be sent back as a request.
fn remove_response_fields(rule: &mut Value) {
    if let Value::Object(fields) = rule {
        fields.retain(|field, _| field != "name" && field != "status");
    }
}

async fn propose(ctx: &LeaderContext, command: Command) -> Result<(), Problem> {
    match ctx.propose(&command).await? {
        PlacementResult::Rule(result) => result?,
        other => return Err(unexpected_result(&other).into()),
    }
    ctx.leader_state.wake();
    Ok(())
}

fn status_of<'a>(
    name: &str,
    rules: &'a Rules,
    view: &ClusterView<'a>,
) -> Result<RuleStatus<'a>, RuleError> {
    let status = rule_status::evaluate(rules, view).remove(name);
    status.ok_or_else(|| RuleError::NotFound(name.to_owned()))
}

fn render_rule(status: &RuleStatus<'_>, rules: &Rules, view: &ClusterView<'_>) -> api::Rule {
    let used_bytes = |_| quota::used_bytes(&status.rule.span, view);
    api::Rule {
        name: status.rule.name.clone(),
        spec: status.rule.spec(),
        status: api::RuleStatus {
            state: status.state(),
            replicas: status.replicas,
            stores: status.stores.iter().map(|store| store.id.0).collect(),
            ranges: status.ranges,
            pending_ranges: status.pending,
            problems: status.problems(),
            warnings: status.warnings(rules, view),
            used_bytes: status.rule.quota.and_then(used_bytes),
        },
    }
}

impl From<RuleError> for Problem {
    fn from(error: RuleError) -> Self {
        let detail = error.to_string();
        match error {
            RuleError::Invalid(_) => Self::invalid(detail),
            RuleError::PrefixTaken(_) | RuleError::TooMany => Self::conflict(detail),
            RuleError::NotFound(_) => Self::not_found(detail),
        }
    }
}
