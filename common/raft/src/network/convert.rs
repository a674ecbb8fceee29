//! Conversions between wire messages and openraft's types. No other module translates between them.
//!
//! In openraft, a *vote* is a term and a candidate. It is *committed* once a quorum has granted it,
//! so a committed vote names a leader. A request on the wire carries only the term, and the
//! receiver rebuilds the vote from the sender in its `Route` (range, sender and receiver).

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::raft as wire;
use holdfast_common::proto::raft::Route;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::types::{
    Command, CommittedLeaderId, Entry, LogId, Membership, Node, Payload, SnapshotMeta,
    StoredMembership, TypeConfig, Vote, checked_membership,
};

/// Maximum number of voter sets: the old and new sets of a joint configuration.
const MAX_CONFIGS: usize = 2;

/// A request from openraft that the wire format cannot represent. Indicates a bug here or in
/// openraft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidOutbound {
    #[error("the vote does not belong to the sender")]
    ForeignVote,
    #[error("log entries are not contiguous")]
    Gap,
}

/// A received message that no correct replica would send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidInbound {
    /// The membership is malformed.
    #[error(
        "invalid membership: it needs one or two non-empty voter sets, and every voter must be a \
         member"
    )]
    Membership,
    /// The response does not match its request.
    #[error("the response contradicts its append request")]
    Response,
}

/// Converts a log ID to its wire form.
pub fn log_id(id: LogId) -> wire::LogId {
    wire::LogId {
        term: id.leader_id.term,
        index: id.index,
    }
}

/// Converts a log ID from its wire form.
pub fn from_log_id(id: wire::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term), id.index)
}

pub(super) fn vote(vote: Vote) -> wire::Vote {
    wire::Vote {
        term: vote.leader_id.term,
        replica: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(super) fn from_vote(vote: wire::Vote) -> Vote {
    if vote.committed {
        Vote::new_committed(vote.term, vote.replica)
    } else {
        Vote::new(vote.term, vote.replica)
    }
}

/// Returns the term of `vote`, which must be the committed vote of the route's sender.
pub(super) fn leader_term(route: Route, vote: &Vote) -> Result<u64, InvalidOutbound> {
    let is_own_vote = vote.committed && vote.leader_id.voted_for == route.from;
    if is_own_vote {
        Ok(vote.leader_id.term)
    } else {
        Err(InvalidOutbound::ForeignVote)
    }
}

/// Returns the vote implied by a message from the leader of `term`.
pub(super) fn leader_vote(route: Route, term: u64) -> Vote {
    Vote::new_committed(term, route.from)
}

pub(super) fn append(
    route: Route,
    rpc: AppendEntriesRequest<TypeConfig>,
) -> Result<wire::AppendRequest, InvalidOutbound> {
    let term = leader_term(route, &rpc.vote)?;
    let first_index = rpc
        .prev_log_id
        .map_or(0, |prev| prev.index.saturating_add(1));
    if rpc
        .entries
        .iter()
        .zip(first_index..)
        .any(|(entry, index)| entry.log_id.index != index)
    {
        return Err(InvalidOutbound::Gap);
    }
    Ok(wire::AppendRequest {
        // openraft does not know this index. The caller sets it.
        released: 0,
        route,
        term,
        prev: rpc.prev_log_id.map(log_id),
        commit: rpc.leader_commit.map(log_id),
        entries: rpc.entries.into_iter().map(entry).collect(),
    })
}

pub(super) fn from_append(
    append: wire::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, InvalidInbound> {
    let first_index = append.prev.map_or(0, |prev| prev.index.saturating_add(1));
    let entries = append
        .entries
        .into_iter()
        .zip(first_index..)
        .map(|(entry, index)| from_entry(entry, index));
    Ok(AppendEntriesRequest {
        vote: leader_vote(append.route, append.term),
        prev_log_id: append.prev.map(from_log_id),
        leader_commit: append.commit.map(from_log_id),
        entries: entries.collect::<Result<_, _>>()?,
    })
}

/// Converts `rpc` to a heartbeat. Returns `None` if it carries entries.
pub(super) fn heartbeat(
    route: Route,
    rpc: &AppendEntriesRequest<TypeConfig>,
) -> Option<Result<wire::GroupHeartbeat, InvalidOutbound>> {
    rpc.entries.is_empty().then(|| {
        let term = leader_term(route, &rpc.vote)?;
        let prev = rpc.prev_log_id.map(log_id);
        let commit = rpc.leader_commit.map(log_id);
        Ok(wire::GroupHeartbeat {
            route,
            term,
            prev,
            commit,
        })
    })
}

pub(super) fn from_heartbeat(heartbeat: wire::GroupHeartbeat) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: leader_vote(heartbeat.route, heartbeat.term),
        prev_log_id: heartbeat.prev.map(from_log_id),
        leader_commit: heartbeat.commit.map(from_log_id),
        entries: Vec::new(),
    }
}

pub(super) fn append_response(result: AppendResult<TypeConfig>) -> wire::AppendResponse {
    match result {
        Ok(_) => wire::AppendResponse::Success,
        Err(AppendError::Conflict { log_id: _, hint }) => {
            let last = hint.and_then(|hint| hint.log_ids.last().copied());
            wire::AppendResponse::Conflict(last.map(log_id))
        }
        Err(AppendError::HigherVote(higher)) => wire::AppendResponse::HigherVote(vote(higher)),
    }
}

/// Converts the response to an append of the entries in `(prev, last]`. openraft trusts its peers,
/// so this rejects a conflict that the request cannot have caused.
pub(super) fn append_result(
    response: wire::AppendResponse,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<TypeConfig>, InvalidInbound> {
    Ok(match response {
        wire::AppendResponse::Success => Ok(last),
        wire::AppendResponse::Conflict(follower_last) => {
            let log_id = prev.ok_or(InvalidInbound::Response)?;
            // The follower truncates its log at the conflict before it responds, so its last entry
            // must be before `prev`. Ignore any other hint.
            let is_usable = follower_last.is_none_or(|last| last.index < log_id.index);
            let hint = is_usable
                .then(|| ConflictHint::new(Vec::from_iter(follower_last.map(from_log_id))));
            Err(AppendError::Conflict { log_id, hint })
        }
        wire::AppendResponse::HigherVote(higher) => Err(AppendError::HigherVote(from_vote(higher))),
    })
}

pub(super) fn vote_request(
    route: Route,
    rpc: &VoteRequest<TypeConfig>,
    pre_vote: bool,
) -> Result<wire::VoteRequest, InvalidOutbound> {
    if rpc.vote.committed || rpc.vote.leader_id.voted_for != route.from {
        return Err(InvalidOutbound::ForeignVote);
    }
    let term = rpc.vote.leader_id.term;
    let last = rpc.last_log_id.map(log_id);
    Ok(wire::VoteRequest {
        route,
        term,
        last,
        pre_vote,
        transfer_from: rpc.leadership_transfer_from.map(vote),
    })
}

pub(super) fn from_vote_request(request: &wire::VoteRequest) -> VoteRequest<TypeConfig> {
    VoteRequest {
        vote: Vote::new(request.term, request.route.from),
        last_log_id: request.last.map(from_log_id),
        leadership_transfer_from: request.transfer_from.map(from_vote),
    }
}

pub(super) fn vote_reply(response: &VoteResponse<TypeConfig>) -> wire::VoteReply {
    wire::VoteReply {
        vote: vote(response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.map(log_id),
    }
}

pub(super) fn from_vote_reply(response: &wire::VoteReply) -> VoteResponse<TypeConfig> {
    VoteResponse::new(
        from_vote(response.vote),
        response.last.map(from_log_id),
        response.granted,
    )
}

pub(super) fn transfer(
    route: Route,
    rpc: &TransferLeaderRequest<TypeConfig>,
) -> Result<wire::TransferRequest, InvalidOutbound> {
    let term = leader_term(route, rpc.from_leader())?;
    Ok(wire::TransferRequest {
        route,
        term,
        target: *rpc.to_node_id(),
        last: rpc.last_log_id().copied().map(log_id),
    })
}

pub(super) fn from_transfer(transfer: &wire::TransferRequest) -> TransferLeaderRequest<TypeConfig> {
    let vote = leader_vote(transfer.route, transfer.term);
    TransferLeaderRequest::new(vote, transfer.target, transfer.last.map(from_log_id))
}

pub(super) fn transfer_response(
    response: TransferLeaderResponse<TypeConfig>,
) -> wire::TransferResponse {
    match response {
        Ok(()) => wire::TransferResponse::Accepted,
        Err(TransferLeaderError::VoteChanged { actual, .. }) => {
            wire::TransferResponse::VoteChanged(vote(actual))
        }
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            wire::TransferResponse::LogBehind(actual.map(log_id))
        }
    }
}

pub(super) fn from_transfer_response(
    request: &TransferLeaderRequest<TypeConfig>,
    response: wire::TransferResponse,
) -> TransferLeaderResponse<TypeConfig> {
    match response {
        wire::TransferResponse::Accepted => Ok(()),
        wire::TransferResponse::VoteChanged(actual) => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: from_vote(actual),
        }),
        wire::TransferResponse::LogBehind(actual) => Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: actual.map(from_log_id),
        }),
    }
}

/// Converts a membership to its wire form.
pub fn membership(membership: &Membership) -> wire::Membership {
    wire::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|config| config.iter().copied().collect())
            .collect(),
        members: membership
            .nodes()
            .map(|(&replica, node)| (replica, node.store))
            .collect(),
    }
}

/// Converts a membership from its wire form.
///
/// # Errors
/// Fails if no correct replica could have produced it.
pub fn from_membership(membership: wire::Membership) -> Result<Membership, InvalidInbound> {
    if membership.configs.len() > MAX_CONFIGS {
        return Err(InvalidInbound::Membership);
    }
    let configs = membership
        .configs
        .into_iter()
        .map(BTreeSet::from_iter)
        .collect();
    let members = membership
        .members
        .into_iter()
        .map(|(replica, store)| (replica, Node { store }));
    checked_membership(configs, members.collect::<BTreeMap<_, _>>())
        .map_err(|_| InvalidInbound::Membership)
}

/// Builds the wire header for a snapshot.
pub(super) fn snapshot_header(
    route: Route,
    term: u64,
    transfer_id: u64,
    meta: &SnapshotMeta,
) -> wire::SnapshotHeader {
    wire::SnapshotHeader {
        route,
        term,
        transfer_id,
        last: meta.last_log_id.map(log_id),
        membership_log_id: meta.last_membership.log_id().map(log_id),
        membership: membership(meta.last_membership.membership()),
    }
}

pub(super) fn from_snapshot_header(
    header: wire::SnapshotHeader,
) -> Result<SnapshotMeta, InvalidInbound> {
    let membership = from_membership(header.membership)?;
    Ok(SnapshotMeta {
        last_log_id: header.last.map(from_log_id),
        last_membership: StoredMembership::new(
            header.membership_log_id.map(from_log_id),
            membership,
        ),
    })
}

fn entry(entry: Entry) -> wire::Entry {
    let payload = match entry.payload {
        Payload::Blank => wire::Payload::Blank,
        Payload::Normal(Command(bytes)) => wire::Payload::Command(bytes),
        Payload::Membership(members) => wire::Payload::Membership(membership(&members)),
    };
    wire::Entry {
        term: entry.log_id.leader_id.term,
        payload,
    }
}

fn from_entry(entry: wire::Entry, index: u64) -> Result<Entry, InvalidInbound> {
    let payload = match entry.payload {
        wire::Payload::Blank => Payload::Blank,
        wire::Payload::Command(bytes) => Payload::Normal(Command(bytes)),
        // Without a voter set, every later entry would count as committed.
        wire::Payload::Membership(members) if members.configs.is_empty() => {
            return Err(InvalidInbound::Membership);
        }
        wire::Payload::Membership(members) => Payload::Membership(from_membership(members)?),
    };
    Ok(Entry {
        log_id: LogId::new(CommittedLeaderId::new(entry.term), index),
        payload,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};

    use super::*;

    const ROUTE: Route = Route {
        range: RangeId(1),
        from: ReplicaId(2),
        to: ReplicaId(3),
    };

    fn log_id_at(term: u64, index: u64) -> LogId {
        LogId {
            leader_id: CommittedLeaderId::new(term),
            index,
        }
    }

    fn joint_membership() -> Membership {
        let configs = vec![
            BTreeSet::from([ReplicaId(2)]),
            BTreeSet::from([ReplicaId(2), ReplicaId(3)]),
        ];
        let nodes: BTreeMap<_, _> = (2..=4)
            .map(|id| {
                (
                    ReplicaId(id),
                    Node {
                        store: StoreId(id * 10),
                    },
                )
            })
            .collect();
        Membership::new(configs, nodes).expect("valid")
    }

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let payloads = [
            Payload::Blank,
            Payload::Normal(Command(Bytes::from_static(b"x"))),
            Payload::Membership(joint_membership()),
        ];
        let entries = payloads.into_iter().zip(5..).map(|(payload, index)| Entry {
            log_id: log_id_at(7, index),
            payload,
        });
        AppendEntriesRequest {
            vote: Vote::new_committed(7, ReplicaId(2)),
            prev_log_id: Some(log_id_at(6, 4)),
            leader_commit: Some(log_id_at(6, 3)),
            entries: entries.collect(),
        }
    }

    #[test]
    fn append_round_trips() {
        let sent = append(ROUTE, request()).expect("convert to wire format");
        let received = wire::AppendRequest::decode(sent.encode()).expect("decodes");
        let received = from_append(received).expect("convert from wire format");
        assert_eq!(format!("{received:?}"), format!("{:?}", request()));
    }

    #[test]
    fn append_with_gap_or_foreign_vote_is_not_sent() {
        let mut gap = request();
        gap.entries.remove(1);
        assert_eq!(append(ROUTE, gap).map(drop), Err(InvalidOutbound::Gap));
        let foreign = AppendEntriesRequest {
            vote: Vote::new_committed(7, ReplicaId(9)),
            ..request()
        };
        assert_eq!(
            append(ROUTE, foreign).map(drop),
            Err(InvalidOutbound::ForeignVote)
        );
        let candidate = AppendEntriesRequest {
            vote: Vote::new(7, ReplicaId(2)),
            ..request()
        };
        assert_eq!(
            append(ROUTE, candidate).map(drop),
            Err(InvalidOutbound::ForeignVote)
        );
    }

    #[test]
    fn invalid_membership_is_rejected() {
        let voters_only = wire::Membership {
            configs: vec![vec![ReplicaId(1)]],
            members: Vec::new(),
        };
        assert_eq!(
            from_membership(voters_only),
            Err(InvalidInbound::Membership)
        );
        let three_configs = wire::Membership {
            configs: vec![vec![ReplicaId(2)]; 3],
            ..membership(&joint_membership())
        };
        assert_eq!(
            from_membership(three_configs),
            Err(InvalidInbound::Membership)
        );
        let no_voters = wire::Entry {
            term: 1,
            payload: wire::Payload::Membership(wire::Membership::default()),
        };
        assert!(from_entry(no_voters, 7).is_err());
        assert_eq!(
            from_membership(membership(&joint_membership())),
            Ok(joint_membership())
        );
    }

    #[test]
    fn conflict_is_validated_against_its_request() {
        let (prev, last) = (Some(log_id_at(3, 4)), Some(log_id_at(3, 9)));
        assert_eq!(
            append_result(wire::AppendResponse::Success, prev, last),
            Ok(Ok(last))
        );
        let conflict = |index| wire::AppendResponse::Conflict(Some(wire::LogId { term: 2, index }));
        let with_hint = |hint: Option<Vec<LogId>>| {
            let log_id = log_id_at(3, 4);
            let hint = hint.map(ConflictHint::new);
            Ok(Err(AppendError::Conflict { log_id, hint }))
        };
        assert_eq!(
            append_result(conflict(3), prev, last),
            with_hint(Some(vec![log_id_at(2, 3)]))
        );
        assert_eq!(
            append_result(wire::AppendResponse::Conflict(None), prev, last),
            with_hint(Some(vec![]))
        );
        for impossible in [4, u64::MAX] {
            assert_eq!(
                append_result(conflict(impossible), prev, last),
                with_hint(None)
            );
        }
        assert_eq!(
            append_result(conflict(3), None, last),
            Err(InvalidInbound::Response)
        );
    }

    #[test]
    fn votes_and_snapshot_headers_round_trip() {
        let rpc = VoteRequest {
            leadership_transfer_from: Some(Vote::new_committed(7, ReplicaId(5))),
            ..VoteRequest::new(Vote::new(8, ReplicaId(2)), None)
        };
        assert_eq!(
            from_vote_request(&vote_request(ROUTE, &rpc, true).expect("convert to wire format")),
            rpc
        );
        let response = VoteResponse::new(
            Vote::new_committed(8, ReplicaId(5)),
            Some(log_id_at(3, 9)),
            false,
        );
        assert_eq!(from_vote_reply(&vote_reply(&response)), response);
        let meta = SnapshotMeta {
            last_log_id: Some(log_id_at(3, 9)),
            last_membership: StoredMembership::new(Some(log_id_at(2, 5)), joint_membership()),
        };
        assert_eq!(
            from_snapshot_header(snapshot_header(ROUTE, 8, 1, &meta)),
            Ok(meta)
        );
    }
}
