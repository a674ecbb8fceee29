//! Handing a request to the leading member.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::proto::placement::Error;
use holdfast_common::rpc::Role;
use holdfast_common::security::tls::Tls;
use holdfast_common::types::ids::MemberId;
use tokio_util::sync::CancellationToken;

use super::relay::{Broken, Hop};
use crate::api::MAX_BODY_BYTES;
use crate::api::problem::Problem;
use crate::coordinator::member::Member;

/// Marks a request that was handed on once: it is not handed on again, so that members that disagree about who leads do not
/// send it in circles.
const FORWARDED: &str = "x-holdfast-forwarded";

/// How long the answer of a member is waited for that leads no more: one that still runs gives up by itself.
const LAST_WORD_WITHIN: Duration = Duration::from_secs(5);

/// How often it is looked whether it still leads.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The leading member's answer, as far as it comes before `shutdown`. `error` is why this member does not answer itself.
pub(crate) async fn to_leader(
    member: &Member,
    request: Request,
    error: &Error,
    (tls, shutdown): (Option<&Tls>, &CancellationToken),
) -> Result<Response, Problem> {
    if request.headers().contains_key(FORWARDED) {
        return Err(Problem::unavailable(
            "the placement members do not agree on who leads; try again",
        ));
    }
    let leader = member.group.leader().filter(|leader| *leader != member.number);
    let leader = leader.ok_or_else(|| Problem::unavailable(error.to_string()))?;
    let address = address_of(leader, member).ok_or_else(|| Problem::unavailable(error.to_string()))?;
    if address_of(member.number, member).is_some_and(|own| own == address) {
        return Err(Problem::unavailable(format!(
            "the leading member says that it is at {address}, which is this member's own address: set http or advertise_http to one that others can dial"
        )));
    }
    let (mut head, body) = request.into_parts();
    let body = to_bytes(body, MAX_BODY_BYTES)
        .await
        .map_err(|error| Problem::invalid(error.to_string()))?;
    head.headers.insert(FORWARDED, HeaderValue::from_static("1"));
    // The body's, which is whole.
    head.headers.remove(header::CONTENT_LENGTH);
    let hop = Hop::connect(&address, tls.map(|tls| (tls, Role::Placement)))
        .await
        .map_err(broken)?;
    let answer = tokio::select! {
        answer = hop.send(Request::from_parts(head, Body::from(body))) => answer.map_err(broken)?,
        () = replaced(member, leader) => return Err(Problem::outcome_unknown(
            "the member that was asked leads no more and did not answer",
        )),
    };
    Ok(until(answer, shutdown.clone()))
}

/// Where the member with this number says that its admin API is, as `member` knows it.
fn address_of(number: MemberId, member: &Member) -> Option<String> {
    let state = member.group.shared().state();
    state.members.get(&number).map(|known| known.http_address.clone())
}

/// Returns when `leader` has not led for a while, as far as this member knows.
async fn replaced(member: &Member, leader: MemberId) {
    let mut led = clock::now();
    while clock::now().duration_since(led) < LAST_WORD_WITHIN {
        clock::sleep(LOOK_EVERY).await;
        if member.group.leader() == Some(leader) {
            led = clock::now();
        }
    }
}

fn broken(error: Broken) -> Problem {
    let detail = format!("the leading member at {error}");
    match error {
        Broken::Unreachable { .. } => Problem::unavailable(detail),
        Broken::Unanswered { .. } => Problem::outcome_unknown(detail),
    }
}

/// A stream that has no end of its own ends when this member stops.
fn until(answer: Response, shutdown: CancellationToken) -> Response {
    let says = answer.headers().get(header::CONTENT_TYPE);
    if says.is_none_or(|says| says != "text/event-stream") {
        return answer;
    }
    answer.map(|body| Body::from_stream(body.into_data_stream().take_until(shutdown.cancelled_owned())))
}
