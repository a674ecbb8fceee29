//! Handlers for placement rules.

use axum::Json;
use axum::extract::{Path, RawQuery};
use holdfast_api::{Page, rule as api};
use holdfast_common::http::query::Query;
use serde_json::Value;

use crate::api::extract::{JsonBody, NoQuery, parse_change};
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
    JsonBody(body): JsonBody<Value>,
) -> Reply<api::Rule> {
    let query = Query::parse(raw_query.as_deref(), &["dry_run", "force"])?;
    let (dry_run, force) = (query.flag("dry_run")?, query.flag("force")?);

    let _guard = ctx.member.edit_lock.lock().await;
    let rule = changed_rule(&name, body, &ctx.state().rules)?;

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

/// Returns the rule `name` with the fields that are in `body` replaced. Performs no I/O.
fn changed_rule(name: &str, mut body: Value, rules: &Rules) -> Result<Rule, Problem> {
    let stored = rules.get(name).ok();
    let mut spec = stored.map(Rule::spec).unwrap_or_default();
    if let Value::Object(fields) = &mut body {
        // A response can be sent back as a request.
        fields.retain(|field, _| field != "name" && field != "status");
        // The stored binary prefix would override the new one.
        if fields.contains_key("prefix") {
            spec.prefix_base64 = None;
        }
    }
    let rule = Rule::new(name, parse_change(&spec, body)?)?;

    // An *empty* rule has neither a quota nor placement fields. It overrides the rule of a shorter
    // prefix, and so gives its keys the default placement. A rule with only a quota overrides
    // nothing. Adding or removing just the quota would thus move data unexpectedly, so reject both
    // changes.
    let was_empty = stored.is_some_and(|it| it.quota.is_none() && !it.has_placement());
    let outer = rules.matching(rule.span.start()).find(|it| it.name != name);
    if let Some(outer) = outer.filter(|_| was_empty && !rule.affects_placement()) {
        return Err(Problem::conflict(format!(
            "with only a quota, rule {name} would no longer override the placement of rule {}: \
             also set its replicas, or delete it first",
            outer.name
        )));
    }
    let had_only_quota = stored.is_some_and(|it| !it.affects_placement());
    let is_empty = rule.quota.is_none() && !rule.has_placement();
    if let Some(outer) = outer.filter(|_| had_only_quota && is_empty) {
        return Err(Problem::conflict(format!(
            "without its quota, rule {name} would override the placement of rule {}: delete the \
             rule instead",
            outer.name
        )));
    }
    Ok(rule)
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn set(rules: &mut Rules, name: &str, body: Value) -> Result<Value, Problem> {
        let rule = changed_rule(name, body, rules)?;
        rules.set(rule.clone())?;
        Ok(json!(rule.spec()))
    }

    #[test]
    fn change_keeps_the_fields_that_it_does_not_name() {
        let mut rules = Rules::default();
        let mut expected = json!({"prefix": "a", "replicas": 5, "require": ["zone=a"],
            "forbid": ["zone=b"], "leader_preference": ["zone=a"], "max_bytes": 9});
        set(&mut rules, "r", expected.clone()).unwrap();

        for (field, value) in [
            ("replicas", json!(3)),
            ("prefix", json!("b")),
            ("require", json!([])),
            ("max_bytes", json!(7)),
            ("replicas", Value::Null),
        ] {
            expected[field] = value.clone();
            assert_eq!(
                set(&mut rules, "r", json!({field: value})).unwrap(),
                expected
            );
        }

        let rule = set(&mut rules, "r", json!({"max_bytes": null})).unwrap();
        assert!(rule["max_bytes"].is_null() && rule["forbid"] == expected["forbid"]);
        set(&mut rules, "r", json!({"prefix_base64": "/w=="})).unwrap();
        assert_eq!(
            set(&mut rules, "r", json!({})).unwrap()["prefix_base64"],
            "/w=="
        );
        assert_eq!(
            set(&mut rules, "r", json!({"prefix": "c"})).unwrap()["prefix"],
            "c"
        );
    }

    #[test]
    fn quota_does_not_end_the_effect_of_an_empty_rule() {
        let mut rules = Rules::default();
        set(&mut rules, "outer", json!({"prefix": "a", "replicas": 5})).unwrap();
        set(&mut rules, "inner", json!({"prefix": "ab"})).unwrap();
        assert!(set(&mut rules, "inner", json!({"max_bytes": 1})).is_err());
        set(&mut rules, "inner", json!({"max_bytes": 1, "replicas": 3})).unwrap();

        // The reverse would move the replicas as well.
        set(&mut rules, "inner", json!({"replicas": null})).unwrap();
        assert!(set(&mut rules, "inner", json!({"max_bytes": null})).is_err());
    }
}
