//! Forwards admin API requests from a follower to the placement leader.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use holdfast_common::env::clock;
use holdfast_common::proto::placement::Error;
use holdfast_common::types::ids::MemberId;
use holdfast_common::types::role::Role;

use super::relay::{self, ProxyConnection};
use crate::api::auth::middleware::remote;
use crate::api::extract::MAX_BODY_BYTES;
use crate::api::problem::Problem;
use crate::api::state::AdminState;
use crate::coordinator::member::Member;

/// Marks a request that was forwarded to the leader. It is never forwarded again, so members that
/// disagree about the leader cannot create a loop.
const FORWARDED_HEADER: &str = "x-holdfast-forwarded";

/// Marks a request from a follower whose link to the leader is broken. Its next hop is the leader.
const RELAYED_HEADER: &str = "x-holdfast-relayed";

/// Time to keep waiting for a member that is no longer the leader. If it is still running, it fails
/// the request by itself.
const OLD_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks for a leader change.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Forwards the request and returns the leader's response.
/// `error` is the reason why this member cannot handle the request.
pub(crate) async fn to_leader(
    member: &Member,
    request: Request,
    error: &Error,
    admin: &AdminState,
) -> Result<Response, Problem> {
    if request.headers().contains_key(FORWARDED_HEADER) {
        return Err(Problem::unavailable(
            "the placement members disagree about the leader; retry",
        ));
    }

    let leader = member.group.leader().filter(|leader| *leader != member.id);
    let leader = leader.ok_or_else(|| Problem::unavailable(error.to_string()))?;
    let address =
        address_of(leader, member).ok_or_else(|| Problem::unavailable(error.to_string()))?;
    if address_of(member.id, member).is_some_and(|own| own == address) {
        return Err(Problem::unavailable(format!(
            "the placement leader advertises {address}, which is this member's own address: set \
             http or advertise_http to an address that other members can reach"
        )));
    }

    let client = remote(&request).addr.map(|it| it.original());
    let (mut head, body) = relay::prepare(request, client)?.into_parts();
    let body = to_bytes(body, MAX_BODY_BYTES)
        .await
        .map_err(|error| Problem::invalid(error.to_string()))?;
    let (address, mark) = match relay_to(leader, member) {
        Some(relay) if !head.headers.contains_key(RELAYED_HEADER) => (relay, RELAYED_HEADER),
        _ => (address, FORWARDED_HEADER),
    };
    head.headers.insert(mark, HeaderValue::from_static("1"));
    // The length is recomputed from the buffered body.
    head.headers.remove(header::CONTENT_LENGTH);

    let tls_role = admin.tls.as_ref().map(|tls| (tls, Role::Placement));
    let connection = ProxyConnection::connect(&address, tls_role)
        .await
        .map_err(|error| Problem::unavailable(format!("placement leader at {error}")))?;

    // A read has no effect, so its outcome is never in doubt.
    let no_response: fn(String) -> Problem = if head.method.is_safe() {
        Problem::unavailable
    } else {
        Problem::outcome_unknown
    };
    let response = tokio::select! {
        response = connection.send(Request::from_parts(head, Body::from(body))) => {
            response.map_err(|error| no_response(format!("placement leader at {error}")))?
        }
        () = wait_until_replaced(member, leader) => return Err(no_response(
            "the request was forwarded to a member that lost leadership and did not respond"
                .to_owned(),
        )),
    };

    Ok(response)
}

/// Returns the admin API address of another follower, if the link to `leader` is broken.
fn relay_to(leader: MemberId, member: &Member) -> Option<String> {
    let broken = member.client.broken_links();
    let state = member.state();
    if !broken.contains(&state.members.get(&leader)?.rpc_address) {
        return None;
    }
    let others = state.members.iter().filter(|(id, _)| **id != member.id);
    let reachable = others.filter(|(_, other)| !broken.contains(&other.rpc_address));
    // The choice is random, so that a retry can avoid a member that is down.
    let (_, relay) = reachable.min_by_key(|_| clock::random_id())?;
    Some(relay.http_address.clone())
}

/// Returns the advertised admin API address of `member_id`, according to the state of `member`.
fn address_of(member_id: MemberId, member: &Member) -> Option<String> {
    Some(member.state().members.get(&member_id)?.http_address.clone())
}

/// Returns once this member has not seen `leader` as the leader for [`OLD_LEADER_TIMEOUT`].
async fn wait_until_replaced(member: &Member, leader: MemberId) {
    let mut last_seen_as_leader = clock::now();
    while clock::now().duration_since(last_seen_as_leader) < OLD_LEADER_TIMEOUT {
        clock::sleep(LEADER_POLL_INTERVAL).await;
        if member.group.leader() == Some(leader) {
            last_seen_as_leader = clock::now();
        }
    }
}
