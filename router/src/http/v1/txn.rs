//! `POST /v1/txn`: conditions on some keys, and what is read and written at one moment if they hold, or if they do not.
//!
//! How it is carried out, over however many ranges hold the keys, is for [`crate::txn`].

use std::collections::HashSet;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Act, Action, Condition, Txn};
use holdfast_common::security::acl::Action::{Read, Write};
use holdfast_common::types::limits::{MAX_TXN_BYTES, MAX_TXN_ITEMS};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Response};
use serde::Deserialize;
use utoipa::ToSchema;

use super::kv::{told_body, value_body};
use super::operations::{self, Checked, KeyDemand, Operation, invalid};
use crate::http::Exchange;
use crate::http::codec::query::Query;
use crate::http::problem::{Code, Problem};
use crate::http::transport::body::{Body, SMALL_BYTES};
use crate::metrics::Op;
use crate::txn::{Done, Told, carry_out};

/// The body.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnRequest {
    #[serde(
        rename = "if",
        default,
        deserialize_with = "operations::at_most::<MAX_TXN_ITEMS, _, _>"
    )]
    conditions: Vec<KeyDemand>,
    #[serde(default, deserialize_with = "operations::at_most::<MAX_TXN_ITEMS, _, _>")]
    then: Vec<Operation>,
    #[serde(
        rename = "else",
        default,
        deserialize_with = "operations::at_most::<MAX_TXN_ITEMS, _, _>"
    )]
    otherwise: Vec<Operation>,
}

/// Answers a transaction.
pub(crate) async fn answer(exchange: &mut Exchange<'_>) -> Result<Response<Body>, Problem> {
    if exchange.head.method != Method::POST {
        return Err(Problem::method_not_allowed("POST"));
    }
    let timeout = Query::parse(exchange.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let once = exchange.once()?;
    let (request, room): (TxnRequest, _) = operations::body(exchange, Op::Txn).await?;
    let txn = check(request)?;
    for (key, _) in &txn.conditions {
        exchange.permit_key(Read, key.as_bytes())?;
    }
    for action in txn.actions() {
        let needed = if action.act == Act::Get { Read } else { Write };
        exchange.permit_key(needed, action.key.as_bytes())?;
    }
    if txn.keys().next().is_none() {
        return Err(invalid("a transaction names at least one key"));
    }
    let front = exchange.front;
    let mut held = front.budget.reserve(0).ok_or_else(Problem::no_room)?;
    // Little is not counted, as of bodies.
    let has_room = move |bytes: usize| {
        let counted = SMALL_BYTES.max(held.bytes());
        bytes <= counted || held.grow(bytes - held.bytes())
    };
    let deadline = clock::now() + timeout;
    let done = carry_out(&front.sender, txn, once, deadline, room, has_room).await?;
    told(exchange, done)
}

pub(crate) fn check(request: TxnRequest) -> Result<Txn, Problem> {
    let items = request.conditions.len() + request.then.len() + request.otherwise.len();
    if items > MAX_TXN_ITEMS {
        return Err(invalid(format!(
            "a transaction has at most {MAX_TXN_ITEMS} conditions and operations"
        )));
    }
    let conditions = request.conditions.into_iter().enumerate();
    let conditions = conditions
        .map(|(index, demand)| {
            demand
                .check()
                .map_err(|problem| operations::at("if", index, problem))
        })
        .collect::<Result<Vec<_>, _>>()?;
    let txn = Txn {
        conditions,
        then: branch("then", request.then)?,
        otherwise: branch("else", request.otherwise)?,
    };
    if bytes_of(&txn) > MAX_TXN_BYTES {
        return Err(Problem::new(
            Code::ValueTooLarge,
            format!("the keys and values of a transaction have at most {MAX_TXN_BYTES} bytes"),
        ));
    }
    Ok(txn)
}

fn branch(name: &str, operations: Vec<Operation>) -> Result<Vec<Action>, Problem> {
    let mut keys = HashSet::with_capacity(operations.len());
    let mut branch = Vec::with_capacity(operations.len());
    for (index, operation) in operations.into_iter().enumerate() {
        let action = action(operation).map_err(|problem| operations::at(name, index, problem))?;
        if !keys.insert(action.key.clone()) {
            let twice = invalid("its key stands in this branch before");
            return Err(operations::at(name, index, twice));
        }
        branch.push(action);
    }
    Ok(branch)
}

fn action(operation: Operation) -> Result<Action, Problem> {
    let (key, act, condition) = match operation.check()? {
        Checked::Get(key) => (key, Act::Get, Condition::None),
        Checked::Put {
            key,
            value,
            ttl_ms,
            condition,
        } => (key, Act::Put { value, ttl_ms }, condition),
        Checked::Delete { key, condition } => (key, Act::Delete, condition),
    };
    if condition != Condition::None {
        return Err(invalid("the conditions of a transaction stand in its own \"if\""));
    }
    Ok(Action { key, act })
}

fn bytes_of(txn: &Txn) -> usize {
    let keys = txn.keys().map(|key| key.as_bytes().len());
    let values = txn.actions().map(|action| match &action.act {
        Act::Put { value, .. } => value.len(),
        Act::Delete | Act::Get => 0,
    });
    let conditions = txn.conditions.iter().map(|(_, condition)| match condition {
        Condition::Value(value) => value.len(),
        _ => 0,
    });
    keys.sum::<usize>() + values.sum::<usize>() + conditions.sum::<usize>()
}

fn told(exchange: &Exchange<'_>, done: Done) -> Result<Response<Body>, Problem> {
    let mut out = format!("{{\"succeeded\":{}", done.held).into_bytes();
    if let Some(revision) = done.revision {
        out.push(b',');
        operations::write_revision(&mut out, revision);
    }
    out.extend_from_slice(b",\"results\":[");
    for (index, result) in done.results.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(&mut out, result);
    }
    out.extend_from_slice(b"]}\n");
    let has_only_read = done.results.iter().all(|result| matches!(result, Told::Found(_)));
    let body = match has_only_read {
        true => value_body(exchange, out.into())?,
        false => told_body(exchange, out.into()),
    };
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

fn write(out: &mut Vec<u8>, result: &Told) {
    match result {
        Told::Written(Some(revision)) => {
            out.extend_from_slice(b"{\"status\":200,");
            operations::write_revision(out, *revision);
        }
        Told::Written(None) => out.extend_from_slice(b"{\"status\":200"),
        Told::Removed => out.extend_from_slice(b"{\"status\":204"),
        Told::Found(Some(record)) => {
            out.extend_from_slice(b"{\"status\":200,");
            operations::write_record(out, record);
        }
        Told::Found(None) => out.extend_from_slice(b"{\"status\":404"),
    }
    out.push(b'}');
}
