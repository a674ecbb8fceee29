//! Handlers for placement rules.

use axum::body::Bytes;
use axum::extract::{Path, RawQuery};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::{Value, json};

use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, check_config_is_current, query};
use crate::cluster::rule_status::{self, RuleStatus};
use crate::cluster::view::ClusterView;
use crate::fsm::command::{Command, PlacementResult, unexpected_result};
use crate::fsm::rules::{Rule, RuleError, Rules};

/// `GET /v1/rules`
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["limit", "cursor"])?;
    let page = PageRequest::from_query(&query)?;
    let from = page.from.as_deref().unwrap_or_default();
    Ok(ctx.member.with_view(&ctx.leader_state, |view| {
        let rules = &view.state.rules;
        let statuses = rule_status::evaluate(rules, view);
        let listed = rules.iter().filter(|rule| &rule.span.start()[..] >= from);
        page.respond(listed.filter_map(|rule| {
            let status = statuses.get(rule.name.as_str())?;
            Some((rule.span.start().to_vec(), rule_json(status, rules, view)))
        }))
    }))
}

/// `GET /v1/rules/{name}`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    Path(name): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    ctx.member.with_view(&ctx.leader_state, |view| {
        let rules = &view.state.rules;
        let status = status_of(&name, rules, view)?;
        Ok(Json(rule_json(&status, rules, view)).into_response())
    })
}

/// `PUT /v1/rules/{name}`
pub(crate) async fn set(
    Extension(ctx): Extension<LeaderContext>,
    Path(name): Path<String>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["dry_run", "force"])?;
    let (dry_run, force) = (query.flag("dry_run")?, query.flag("force")?);
    let rule = parse_rule(&name, query::parse_body(&bytes)?)?;
    let (problems, body) = ctx.member.with_view(&ctx.leader_state, |view| {
        let mut rules = view.state.rules.clone();
        rules.set(rule.clone())?;
        let status = status_of(&name, &rules, view)?;
        Ok::<_, RuleError>((status.problems(), rule_json(&status, &rules, view)))
    })?;
    if !dry_run {
        if !problems.is_empty() && !force {
            let problems = problems.join("; ");
            return Err(Problem::conflict(format!(
                "{problems}: add stores, change the rule, or force it"
            )));
        }
        propose(&ctx, Command::SetRule(Box::new(rule))).await?;
        tracing::info!(rule = name, "placement rule set");
    }
    Ok(Json(body).into_response())
}

/// `DELETE /v1/rules/{name}`
pub(crate) async fn delete(
    Extension(ctx): Extension<LeaderContext>,
    Path(name): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    propose(&ctx, Command::DeleteRule(name.clone())).await?;
    tracing::info!(rule = name, "placement rule deleted");
    Ok(Json(json!({"name": name})).into_response())
}

/// Parses a rule from a request. Ignores the fields that only responses have.
pub(crate) fn parse_rule(name: &str, body: Value) -> Result<Rule, Problem> {
    let Value::Object(mut fields) = body else {
        return Err(Problem::invalid("a rule must be a JSON object"));
    };
    fields.retain(|field, _| field != "name" && field != "status");
    let spec = serde_json::from_value(fields.into())
        .map_err(|error| Problem::invalid(format!("body: {error}")))?;
    Ok(Rule::new(name, spec)?)
}

async fn propose(ctx: &LeaderContext, command: Command) -> Result<(), Problem> {
    check_config_is_current(ctx)?;
    match ctx.member.group.propose(&command).await? {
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

fn rule_json(status: &RuleStatus<'_>, rules: &Rules, view: &ClusterView<'_>) -> Value {
    let mut json = json!(status.rule.spec());
    json["name"] = json!(status.rule.name);
    json["status"] = json!({
        "state": status.state(),
        "replicas": status.replicas,
        "stores": status.stores.iter().map(|store| store.id).collect::<Vec<_>>(),
        "ranges": status.ranges,
        "pending_ranges": status.pending,
        "problems": status.problems(),
        "warnings": status.warnings(rules, view),
    });
    json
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
