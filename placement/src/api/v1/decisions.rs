//! What the schedulers decided.

use axum::Extension;
use axum::extract::RawQuery;
use axum::response::Response;

use crate::api::pagination::Page;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{Leading, json};

/// `GET /v1/decisions`: latest first, since this member began to lead.
pub(crate) async fn list(
    Extension(leading): Extension<Leading>,
    RawQuery(raw): RawQuery,
) -> Result<Response, Problem> {
    let page = Page::of(&Query::parse(raw.as_deref(), &["limit", "cursor"])?)?;
    let from = page.number()?.unwrap_or(u64::MAX);
    let plans = leading.lead.plans();
    let decisions = plans.decisions.iter().filter(|decision| decision.id <= from);
    Ok(page.cut(decisions.map(|decision| (decision.id.to_be_bytes().to_vec(), json::decision(decision)))))
}
