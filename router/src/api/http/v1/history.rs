//! `GET /v1/history/{key}`: the retained versions of a key, newest first.

use std::time::Duration;

use holdfast_common::proto::history::Change;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::limits::{DEFAULT_SCAN_LIMIT, MAX_SCAN_LIMIT, MAX_SCAN_PAGE_ROWS};
use http::Response;

use super::{kv, revision};
use crate::api::http::codec::json;
use crate::api::http::codec::query::{Query, invalid};
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::revisions::{ReadPoint, Snapshot};
use crate::data::kv::history::HistoryCursor;
use crate::problem::Problem;

const PARAMETERS: [&str; 6] = ["key", "limit", "cursor", "revision", "at", "timeout_ms"];

/// The parameters of a history request.
pub(crate) struct HistoryQuery {
    point: ReadPoint,
    cursor: Option<HistoryCursor>,
    limit: u32,
    timeout: Duration,
}

impl HistoryQuery {
    /// Parses and validates a raw query for the history of `key`.
    pub(crate) fn parse(raw: Option<&str>, key: &[u8]) -> Result<Self, Problem> {
        let query = Query::parse(raw, &PARAMETERS)?;
        let cursor = query.owned("cursor").map(|text| {
            HistoryCursor::decode(&text, key)
                .ok_or_else(|| invalid("cursor: not a history cursor for this key"))
        });
        let cursor = cursor.transpose()?;
        let limit = query.number_in("limit", 1..=MAX_SCAN_LIMIT)?;
        Ok(Self {
            point: query.read_point(cursor.map(|cursor| cursor.revision))?,
            cursor,
            limit: limit.unwrap_or(DEFAULT_SCAN_LIMIT).min(MAX_SCAN_PAGE_ROWS) as u32,
            timeout: query.timeout()?,
        })
    }
}

/// Responds with one page of the history of the key that starts at `key_offset` in the path.
pub(crate) async fn handle(
    ctx: &RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    let key = kv::requested_key(&ctx.head.uri, key_offset)?;
    ctx.authorize_key(AccessAction::Read, key.as_bytes())?;
    let query = HistoryQuery::parse(ctx.head.uri.query(), key.as_bytes())?;
    let _permit = ctx.reserve_scan()?;

    let sender = &ctx.service.sender;
    let deadline = ctx.started + query.timeout;
    let mut snapshot = sender.resolve_snapshot(query.point, deadline).await?;
    // A page lists the versions from `through` down to the compact revision. The first page starts
    // at the snapshot's revision, and a later one at its cursor.
    let through = query
        .cursor
        .map_or(snapshot.revision, |cursor| cursor.through);
    let mut op = ctx
        .reads()
        .history(key.clone(), through, snapshot.compact, query.limit)?;

    let json = loop {
        if op.through < op.compact {
            // A compaction has passed the cursor. The earlier pages thus contain all versions that
            // are still retained, and this last one is empty.
            break page_json(&[], None, snapshot);
        }
        match sender.send(&mut op, deadline).await {
            Ok(page) => {
                let cursor = HistoryCursor::after(&page, snapshot.revision);
                let cursor = cursor.map(|cursor| cursor.encode(key.as_bytes()));
                break page_json(&page.changes, cursor.as_deref(), snapshot);
            }
            Err(error) => match error.failure {
                // A compaction has dropped the oldest versions since the snapshot was resolved. The
                // snapshot itself is still readable, so retry with the new compact revision.
                AttemptFailure::Compacted(compact)
                    if op.compact < compact && compact <= snapshot.revision =>
                {
                    (op.compact, snapshot.compact) = (compact, compact);
                }
                _ => return Err(error.into()),
            },
        }
    };

    let response = kv::value_body(ctx, json.into())?.respond(JSON);
    Ok(revision::with_header(response, Some(snapshot.revision)))
}

fn page_json(changes: &[Change], cursor: Option<&str>, snapshot: Snapshot) -> Vec<u8> {
    let mut out = b"{\"items\":[".to_vec();
    for (index, change) in changes.iter().enumerate() {
        out.extend_from_slice(if index == 0 { b"{" } else { b",{" });
        json::write_plain(&mut out, "type", Some(json::change_type(&change.kind)));
        out.push(b',');
        json::write_change_members(&mut out, change, false);
        out.push(b'}');
    }
    out.extend_from_slice(b"],");
    json::write_plain(&mut out, "next_cursor", cursor);
    out.push(b',');
    json::write_revision(&mut out, "revision", snapshot.revision);
    out.push(b',');
    json::write_revision(&mut out, "compact_revision", snapshot.compact);
    out.extend_from_slice(b"}\n");
    out
}
