//! `GET /v1/du`: keys and bytes by child prefix, largest first.

use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::du::{Breakdown, DEFAULT_SEPARATOR, MAX_CHILDREN, Parent, Usage};
use holdfast_common::types::version::ClusterVersion;
use http::Response;

use super::{kv, scan};
use crate::api::http::codec::json;
use crate::api::http::codec::query::Query;
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON};
use crate::cluster::dispatch::revisions::ReadPoint;
use crate::problem::{Problem, ProblemCode};

const DEFAULT_LIMIT: u64 = 100;

/// Maximum number of keys that a request is charged for. The stores read only a sample of more.
const MAX_CHARGED_KEYS: u64 = 1_000_000;

/// Responds with the largest children of a prefix.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let query = Query::parse(
        ctx.head.uri.query(),
        &["prefix", "separator", "limit", "timeout_ms"],
    )?;
    let limit = query.number_in("limit", 1..=MAX_CHILDREN)?;
    let separator = parse_separator(&query, ctx.service.sender.routing.cluster_version())?;
    let deadline = ctx.started + query.timeout()?;
    ctx.authorize_span(AccessAction::Read, scan::parse_span(&query)?.as_ref())?;
    let _permit = ctx.reserve_scan()?;

    let sender = &ctx.service.sender;
    let snapshot = sender.resolve_snapshot(ReadPoint::Latest, deadline).await?;
    let prefix = query.owned("prefix").unwrap_or_default();
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    let du = ctx.reads().du(
        Parent { prefix, separator },
        limit,
        snapshot.revision,
        deadline,
    )?;
    let breakdown = du.run().await?;
    ctx.charge_read(breakdown.total().keys.min(MAX_CHARGED_KEYS) as usize);
    Ok(kv::value_body(ctx, to_json(&breakdown).into())?.respond(JSON))
}

fn parse_separator(query: &Query, version: ClusterVersion) -> Result<u8, Problem> {
    let invalid = |detail| Err(Problem::new(ProblemCode::InvalidParameter, detail));
    match query.bytes("separator") {
        None | Some([DEFAULT_SEPARATOR]) => Ok(DEFAULT_SEPARATOR),
        Some([separator]) if version >= ClusterVersion::V0_5 => Ok(*separator),
        Some([_]) => invalid("separator needs cluster version 0.5: finalize the upgrade"),
        Some(_) => invalid("separator must be one byte"),
    }
}

fn to_json(breakdown: &Breakdown) -> Vec<u8> {
    let members = |usage: Usage| {
        format!(
            r#""keys":{},"bytes":{},"estimated":{}"#,
            usage.keys, usage.bytes, usage.estimated
        )
    };
    let mut out = b"{\"children\":[".to_vec();
    for (index, (name, usage)) in breakdown.children.iter().enumerate() {
        out.extend_from_slice(if index == 0 { b"{" } else { b",{" });
        json::write_member(&mut out, "name", name);
        out.extend(format!(",{}}}", members(*usage)).bytes());
    }
    let (other, total) = (members(breakdown.other), members(breakdown.total()));
    out.extend(format!("],\"other\":{{{other}}},\"total\":{{{total}}}}}\n").bytes());
    out
}
