//! Between the wire's types and openraft's: the only place that knows both.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::proto::raft as wire;
use crate::proto::raft::Route;
use crate::raft::types::{
    Command, CommittedLeaderId, Entry, LogId, Membership, Node, Payload, SnapshotMeta, StoredMembership,
    TypeConfig, Vote, checked_membership,
};

/// Most sets of voters: the old and the new one.
const MAX_CONFIGS: usize = 2;

/// openraft asked to send what the wire can't say: a bug, here or there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsendable {
    #[error("the vote is not the sender's own")]
    ForeignVote,
    #[error("the entries do not follow each other")]
    Gap,
}

/// A peer sent what no replica sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Implausible {
    #[error(
        "a membership with no or an empty set of voters, with more than two sets, or with voters that are no members"
    )]
    Membership,
    #[error("an answer that contradicts the append it belongs to")]
    Answer,
}

pub(super) fn log_id(id: LogId) -> wire::LogId {
    wire::LogId {
        term: id.leader_id.term,
        index: id.index,
    }
}

pub(super) fn from_log_id(id: wire::LogId) -> LogId {
    LogId {
        leader_id: CommittedLeaderId::new(id.term),
        index: id.index,
    }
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

/// The term of the vote of `route`'s sender.
pub(super) fn leader_term(route: Route, vote: &Vote) -> Result<u64, Unsendable> {
    let own = vote.committed && vote.leader_id.voted_for == route.from;
    if own {
        Ok(vote.leader_id.term)
    } else {
        Err(Unsendable::ForeignVote)
    }
}

/// The vote of the sender of a leader's message.
pub(super) fn leader_vote(route: Route, term: u64) -> Vote {
    Vote::new_committed(term, route.from)
}

pub(super) fn append(
    route: Route,
    rpc: AppendEntriesRequest<TypeConfig>,
) -> Result<wire::Append, Unsendable> {
    let term = leader_term(route, &rpc.vote)?;
    let first = rpc.prev_log_id.map_or(0, |prev| prev.index.saturating_add(1));
    if rpc
        .entries
        .iter()
        .zip(first..)
        .any(|(entry, index)| entry.log_id.index != index)
    {
        return Err(Unsendable::Gap);
    }
    Ok(wire::Append {
        route,
        term,
        prev: rpc.prev_log_id.map(log_id),
        commit: rpc.leader_commit.map(log_id),
        entries: rpc.entries.into_iter().map(entry).collect(),
    })
}

pub(super) fn from_append(append: wire::Append) -> Result<AppendEntriesRequest<TypeConfig>, Implausible> {
    let first = append.prev.map_or(0, |prev| prev.index.saturating_add(1));
    let entries = append
        .entries
        .into_iter()
        .zip(first..)
        .map(|(entry, index)| from_entry(entry, index));
    Ok(AppendEntriesRequest {
        vote: leader_vote(append.route, append.term),
        prev_log_id: append.prev.map(from_log_id),
        leader_commit: append.commit.map(from_log_id),
        entries: entries.collect::<Result<_, _>>()?,
    })
}

/// The heartbeat that `rpc` is, unless it carries entries.
pub(super) fn beat(
    route: Route,
    rpc: &AppendEntriesRequest<TypeConfig>,
) -> Option<Result<wire::Beat, Unsendable>> {
    rpc.entries.is_empty().then(|| {
        let term = leader_term(route, &rpc.vote)?;
        let (prev, commit) = (rpc.prev_log_id.map(log_id), rpc.leader_commit.map(log_id));
        Ok(wire::Beat {
            route,
            term,
            prev,
            commit,
        })
    })
}

pub(super) fn from_beat(beat: wire::Beat) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: leader_vote(beat.route, beat.term),
        prev_log_id: beat.prev.map(from_log_id),
        leader_commit: beat.commit.map(from_log_id),
        entries: Vec::new(),
    }
}

pub(super) fn appended(result: AppendResult<TypeConfig>) -> wire::Appended {
    match result {
        Ok(_) => wire::Appended::Success,
        Err(AppendError::Conflict { log_id: _, hint }) => {
            let last = hint.and_then(|hint| hint.log_ids.last().copied());
            wire::Appended::Conflict(last.map(log_id))
        }
        Err(AppendError::HigherVote(higher)) => wire::Appended::HigherVote(vote(higher)),
    }
}

/// Converts the response to an append of the entries in `(prev, last]`. openraft trusts its peers,
/// so this rejects a conflict that the request cannot have caused.
pub(super) fn append_result(
    appended: wire::Appended,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<TypeConfig>, Implausible> {
    Ok(match appended {
        wire::Appended::Success => Ok(last),
        wire::Appended::Conflict(follower_last) => {
            let log_id = prev.ok_or(Implausible::Answer)?;
            // The follower truncates its log at the conflict before it responds.
            let is_usable = follower_last.is_none_or(|last| last.index < log_id.index);
            let hint = is_usable.then(|| ConflictHint::new(Vec::from_iter(follower_last.map(from_log_id))));
            Err(AppendError::Conflict { log_id, hint })
        }
        wire::Appended::HigherVote(higher) => Err(AppendError::HigherVote(from_vote(higher))),
    })
}

pub(super) fn vote_request(
    route: Route,
    rpc: &VoteRequest<TypeConfig>,
    pre: bool,
) -> Result<wire::VoteRequest, Unsendable> {
    if rpc.vote.committed || rpc.vote.leader_id.voted_for != route.from {
        return Err(Unsendable::ForeignVote);
    }
    let (term, last) = (rpc.vote.leader_id.term, rpc.last_log_id.map(log_id));
    Ok(wire::VoteRequest {
        route,
        term,
        last,
        pre,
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

pub(super) fn vote_answer(response: &VoteResponse<TypeConfig>) -> wire::VoteAnswer {
    wire::VoteAnswer {
        vote: vote(response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.map(log_id),
    }
}

pub(super) fn from_vote_answer(answer: &wire::VoteAnswer) -> VoteResponse<TypeConfig> {
    VoteResponse::new(
        from_vote(answer.vote),
        answer.last.map(from_log_id),
        answer.granted,
    )
}

pub(super) fn transfer(
    route: Route,
    rpc: &TransferLeaderRequest<TypeConfig>,
) -> Result<wire::Transfer, Unsendable> {
    let term = leader_term(route, rpc.from_leader())?;
    Ok(wire::Transfer {
        route,
        term,
        target: *rpc.to_node_id(),
        last: rpc.last_log_id().copied().map(log_id),
    })
}

pub(super) fn from_transfer(transfer: &wire::Transfer) -> TransferLeaderRequest<TypeConfig> {
    let vote = leader_vote(transfer.route, transfer.term);
    TransferLeaderRequest::new(vote, transfer.target, transfer.last.map(from_log_id))
}

pub(super) fn transfer_answer(response: TransferLeaderResponse<TypeConfig>) -> wire::TransferAnswer {
    match response {
        Ok(()) => wire::TransferAnswer::Accepted,
        Err(TransferLeaderError::VoteChanged { actual, .. }) => {
            wire::TransferAnswer::VoteChanged(vote(actual))
        }
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            wire::TransferAnswer::LogBehind(actual.map(log_id))
        }
    }
}

pub(super) fn from_transfer_answer(
    request: &TransferLeaderRequest<TypeConfig>,
    answer: wire::TransferAnswer,
) -> TransferLeaderResponse<TypeConfig> {
    match answer {
        wire::TransferAnswer::Accepted => Ok(()),
        wire::TransferAnswer::VoteChanged(actual) => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: from_vote(actual),
        }),
        wire::TransferAnswer::LogBehind(actual) => Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: actual.map(from_log_id),
        }),
    }
}

pub(super) fn membership(membership: &Membership) -> wire::Membership {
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

pub(super) fn from_membership(membership: wire::Membership) -> Result<Membership, Implausible> {
    if membership.configs.len() > MAX_CONFIGS {
        return Err(Implausible::Membership);
    }
    let configs = membership.configs.into_iter().map(BTreeSet::from_iter).collect();
    let members = membership
        .members
        .into_iter()
        .map(|(replica, store)| (replica, Node { store }));
    checked_membership(configs, members.collect::<BTreeMap<_, _>>()).map_err(|_| Implausible::Membership)
}

/// What a snapshot is, for the wire; `content` is its length and checksum.
pub(super) fn snapshot_header(
    route: Route,
    term: u64,
    transfer: u64,
    meta: &SnapshotMeta,
    (len, checksum): (u64, u64),
) -> wire::SnapshotHeader {
    wire::SnapshotHeader {
        route,
        term,
        transfer,
        last: meta.last_log_id.map(log_id),
        membership_log_id: meta.last_membership.log_id().map(log_id),
        membership: membership(meta.last_membership.membership()),
        len,
        checksum,
    }
}

pub(super) fn from_snapshot_header(header: wire::SnapshotHeader) -> Result<SnapshotMeta, Implausible> {
    let membership = from_membership(header.membership)?;
    Ok(SnapshotMeta {
        last_log_id: header.last.map(from_log_id),
        last_membership: StoredMembership::new(header.membership_log_id.map(from_log_id), membership),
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

fn from_entry(entry: wire::Entry, index: u64) -> Result<Entry, Implausible> {
    let payload = match entry.payload {
        wire::Payload::Blank => Payload::Blank,
        wire::Payload::Command(bytes) => Payload::Normal(Command(bytes)),
        // Without any set of voters whatever follows in the log would count as committed.
        wire::Payload::Membership(members) if members.configs.is_empty() => {
            return Err(Implausible::Membership);
        }
        wire::Payload::Membership(members) => Payload::Membership(from_membership(members)?),
    };
    Ok(Entry {
        log_id: LogId {
            leader_id: CommittedLeaderId::new(entry.term),
            index,
        },
        payload,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::ids::{RangeId, ReplicaId, StoreId};

    const ROUTE: Route = Route {
        range: RangeId(1),
        from: ReplicaId(2),
        to: ReplicaId(3),
    };

    fn id(term: u64, index: u64) -> LogId {
        LogId {
            leader_id: CommittedLeaderId::new(term),
            index,
        }
    }

    fn joint() -> Membership {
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
            Payload::Membership(joint()),
        ];
        let entries = payloads.into_iter().zip(5..).map(|(payload, index)| Entry {
            log_id: id(7, index),
            payload,
        });
        AppendEntriesRequest {
            vote: Vote::new_committed(7, ReplicaId(2)),
            prev_log_id: Some(id(6, 4)),
            leader_commit: Some(id(6, 3)),
            entries: entries.collect(),
        }
    }

    #[test]
    fn an_append_comes_back() {
        let sent = append(ROUTE, request()).expect("sendable");
        let received = wire::Append::decode(sent.encode()).expect("decodes");
        let received = from_append(received).expect("plausible");
        assert_eq!(format!("{received:?}"), format!("{:?}", request()));
    }

    #[test]
    fn what_the_wire_can_not_say_is_not_sent() {
        let mut gap = request();
        gap.entries.remove(1);
        assert_eq!(append(ROUTE, gap).map(drop), Err(Unsendable::Gap));
        let foreign = AppendEntriesRequest {
            vote: Vote::new_committed(7, ReplicaId(9)),
            ..request()
        };
        assert_eq!(append(ROUTE, foreign).map(drop), Err(Unsendable::ForeignVote));
        let candidate = AppendEntriesRequest {
            vote: Vote::new(7, ReplicaId(2)),
            ..request()
        };
        assert_eq!(append(ROUTE, candidate).map(drop), Err(Unsendable::ForeignVote));
    }

    #[test]
    fn a_membership_that_openraft_would_not_take_is_refused() {
        let voters_only = wire::Membership {
            configs: vec![vec![ReplicaId(1)]],
            members: Vec::new(),
        };
        assert_eq!(from_membership(voters_only), Err(Implausible::Membership));
        let three = wire::Membership {
            configs: vec![vec![ReplicaId(2)]; 3],
            ..membership(&joint())
        };
        assert_eq!(from_membership(three), Err(Implausible::Membership));
        let nobody = wire::Entry {
            term: 1,
            payload: wire::Payload::Membership(wire::Membership::default()),
        };
        assert!(from_entry(nobody, 7).is_err());
        assert_eq!(from_membership(membership(&joint())), Ok(joint()));
    }

    #[test]
    fn a_conflict_is_checked_against_its_request() {
        let (prev, last) = (Some(id(3, 4)), Some(id(3, 9)));
        assert_eq!(append_result(wire::Appended::Success, prev, last), Ok(Ok(last)));
        let conflict = |index| wire::Appended::Conflict(Some(wire::LogId { term: 2, index }));
        let with_hint = |hint: Option<Vec<LogId>>| {
            let (log_id, hint) = (id(3, 4), hint.map(ConflictHint::new));
            Ok(Err(AppendError::Conflict { log_id, hint }))
        };
        assert_eq!(
            append_result(conflict(3), prev, last),
            with_hint(Some(vec![id(2, 3)]))
        );
        assert_eq!(
            append_result(wire::Appended::Conflict(None), prev, last),
            with_hint(Some(vec![]))
        );
        for impossible in [4, u64::MAX] {
            assert_eq!(append_result(conflict(impossible), prev, last), with_hint(None));
        }
        assert_eq!(append_result(conflict(3), None, last), Err(Implausible::Answer));
    }

    #[test]
    fn votes_and_snapshots_come_back() {
        let rpc = VoteRequest {
            leadership_transfer_from: Some(Vote::new_committed(7, ReplicaId(5))),
            ..VoteRequest::new(Vote::new(8, ReplicaId(2)), None)
        };
        assert_eq!(
            from_vote_request(&vote_request(ROUTE, &rpc, true).expect("sendable")),
            rpc
        );
        let answer = VoteResponse::new(Vote::new_committed(8, ReplicaId(5)), Some(id(3, 9)), false);
        assert_eq!(from_vote_answer(&vote_answer(&answer)), answer);
        let meta = SnapshotMeta {
            last_log_id: Some(id(3, 9)),
            last_membership: StoredMembership::new(Some(id(2, 5)), joint()),
        };
        assert_eq!(
            from_snapshot_header(snapshot_header(ROUTE, 8, 1, &meta, (0, 0))),
            Ok(meta)
        );
    }
}
