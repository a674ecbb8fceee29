//! Raft messages between replicas.
//!
//! Every request carries a [`Route`] with the range and both replica IDs. A replica ID is never
//! reused or moved to another store, so a message that outlives its sender or receiver cannot reach
//! a successor. Values implied by the protocol are not sent, so they cannot be inconsistent. A
//! leader's vote is the committed `(term, from)`, a candidate's is the uncommitted `(term, from)`,
//! and entries carry no index because they follow [`AppendRequest::prev`] without gaps.
//!
//! Each response is a `Result` whose error is a [`RaftRejection`]. A rejection means that there is
//! no response from the replica. It acknowledges and grants nothing, and the sender backs off.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::DecodeError;
use crate::types::ids::{RangeId, ReplicaId, StoreId};

/// Maximum size of a snapshot chunk in bytes.
pub const MAX_CHUNK_BYTES: usize = 1024 * 1024;

/// Maximum number of heartbeats in a [`HeartbeatBatch`].
pub const MAX_HEARTBEATS_PER_BATCH: usize = 4096;

/// Largest term or log index in a message. No real group reaches it, and openraft panics when a
/// term or index overflows.
pub const MAX_COUNTER: u64 = u64::MAX / 2;

/// Decodes a term or a log index, and rejects one above [`MAX_COUNTER`].
fn counter<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match u64::deserialize(deserializer)? {
        value @ ..=MAX_COUNTER => Ok(value),
        _ => Err(de::Error::custom("Raft term or index is out of range")),
    }
}

/// The Raft group, sender and receiver of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Route {
    /// The range, which identifies the Raft group.
    pub range: RangeId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
}

/// The term and index of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogId {
    /// Term of the leader that proposed the entry.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The log index.
    #[serde(deserialize_with = "counter")]
    pub index: u64,
}

/// A replica's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The replica voted for.
    pub replica: ReplicaId,
    /// True if a quorum granted the vote, so that `replica` is or was the leader of `term`.
    pub committed: bool,
}

/// The voters and learners of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The voter sets: one, or two for a joint configuration.
    pub configs: Vec<Vec<ReplicaId>>,
    /// All replicas and their stores. Those in no voter set are learners.
    pub members: Vec<(ReplicaId, StoreId)>,
}

/// Raft AppendEntries. Without entries, it only asserts leadership and carries the commit index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendRequest {
    /// From the leader to a follower or learner.
    pub route: Route,
    /// The leader's term.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The entry before the first of `entries`; `None` for the start of the log.
    pub prev: Option<LogId>,
    /// The last entry known to be committed.
    pub commit: Option<LogId>,
    /// The index up to which the leader no longer keeps entries for lagging followers. The receiver
    /// keeps the later ones too, because it may be the next leader.
    pub released: u64,
    /// The entries that follow `prev`, in order. Their terms never decrease, and lie between the
    /// term of `prev` and `term`.
    pub entries: Vec<Entry>,
}

impl AppendRequest {
    /// Encodes the message with [`super::encode`].
    pub fn encode(&self) -> Bytes {
        super::encode(self)
    }

    /// Decodes the message with [`super::decode`] and checks its terms.
    ///
    /// # Errors
    /// The body is malformed, or the entries' terms decrease or exceed the sender's term.
    pub fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let append: Self = super::decode(&body)?;
        let terms = append.prev.iter().map(|prev| prev.term);
        let terms = terms.chain(append.entries.iter().map(|entry| entry.term));
        if !terms.chain([append.term]).is_sorted() {
            return Err(DecodeError::Malformed(
                postcard::Error::DeserializeBadEncoding,
            ));
        }
        Ok(append)
    }
}

/// A log entry. Its index follows from its position in an [`AppendRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Term of the leader that proposed it.
    pub term: u64,
    /// The entry's content.
    pub payload: Payload,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// The no-op entry that starts a leader's term.
    Blank,
    /// An encoded command.
    Command(Bytes),
    /// A membership change.
    Membership(Membership),
}

/// The response to an [`AppendRequest`] or a [`GroupHeartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponse {
    /// All entries are durable in the receiver's log.
    Success,
    /// The receiver's log does not contain `prev`. Carries the end of that log (`None` if it is
    /// empty), from which the leader chooses its next probe, like etcd's reject hint.
    Conflict(Option<LogId>),
    /// The receiver has seen this higher vote, so the sender is no longer the leader.
    HigherVote(Vote),
}

/// Raft RequestVote or PreVote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// From the candidate to a voter.
    pub route: Route,
    /// The term that the candidate is campaigning for.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The candidate's last log entry.
    pub last: Option<LogId>,
    /// True for a pre-vote, which changes no state on the receiver (Raft thesis, section 9.6).
    pub pre_vote: bool,
    /// The vote of the leader that asked the candidate to take over, if any. A follower of that
    /// leader grants the vote even while the leader's lease is valid.
    pub transfer_from: Option<Vote>,
}

/// The response to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteReply {
    /// The receiver's vote after the request.
    pub vote: Vote,
    /// True if the vote or pre-vote is granted.
    pub granted: bool,
    /// The receiver's last log entry.
    pub last: Option<LogId>,
}

/// Starts a leadership transfer to `target`. The leader sends it to every voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferRequest {
    /// From the leader to a voter.
    pub route: Route,
    /// The leader's term.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The intended new leader.
    pub target: ReplicaId,
    /// The leader's last log entry, which `target` must have before it campaigns.
    pub last: Option<LogId>,
}

/// The response to a [`TransferRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferResponse {
    /// The receiver accepts the transfer.
    Accepted,
    /// The receiver's vote has changed to this one.
    VoteChanged(Vote),
    /// The receiver's log is behind the leader's and ends at this entry.
    LogBehind(Option<LogId>),
}

/// The heartbeat of one Raft group, equivalent to an [`AppendRequest`] without entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHeartbeat {
    /// From the leader to a follower or learner.
    pub route: Route,
    /// The leader's term.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// An entry that the receiver is known to have.
    pub prev: Option<LogId>,
    /// The last entry known to be committed.
    pub commit: Option<LogId>,
}

/// Coalesced heartbeats of the Raft groups that two processes share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatBatch {
    /// One heartbeat per group, at most [`MAX_HEARTBEATS_PER_BATCH`].
    pub heartbeats: Vec<GroupHeartbeat>,
}

/// The response to a [`HeartbeatBatch`], sent as `Result<HeartbeatBatchResponse, RaftRejection>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatBatchResponse {
    /// One result per heartbeat, in request order.
    pub responses: Vec<Result<AppendResponse, RaftRejection>>,
}

/// A snapshot's metadata, with the length and checksum needed to verify its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// From the leader to a follower or learner.
    pub route: Route,
    /// The leader's term.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// Identifies this transfer. A sender that lost its connection resumes under the same ID.
    pub transfer_id: u64,
    /// The last entry included in the snapshot.
    pub last: Option<LogId>,
    /// The entry that introduced `membership`.
    pub membership_log_id: Option<LogId>,
    /// The group's membership as of `last`.
    pub membership: Membership,
}

/// A request in the snapshot transfer protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotMessage {
    /// Starts a transfer, or queries its progress.
    Offer(SnapshotHeader),
    /// A chunk of the content.
    Chunk(SnapshotChunk),
    /// Asks the receiver to verify and install the snapshot after all chunks were sent.
    Install {
        /// As in the offer.
        route: Route,
        /// As in the offer.
        transfer_id: u64,
        /// Length of the content in bytes.
        len: u64,
        /// XXH3 (64 bits) of the content.
        checksum: u64,
    },
}

/// A chunk of a snapshot's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// As in the offer.
    pub route: Route,
    /// As in the offer.
    pub transfer_id: u64,
    /// Byte offset of `data` within the content.
    pub offset: u64,
    /// At most [`MAX_CHUNK_BYTES`] of content.
    pub data: Bytes,
}

/// The response to a [`SnapshotMessage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAck {
    /// The receiver has this many bytes. The sender continues from that offset.
    Received(u64),
    /// The snapshot was installed or was not needed. Carries the receiver's vote, which is higher
    /// than the sender's if the sender is no longer the leader.
    Installed(Vote),
}

/// Identifies a synced batch in the WAL of a process's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    /// The incarnation that wrote the batch, chosen at random at each process start.
    pub incarnation: u64,
    /// The batch number, counted over the lifetime of the data directory.
    pub batch: u64,
}

/// Asks a peer to record the sender's WAL position. The response is the position that the peer has
/// on record afterwards.
///
/// A process whose disk was *rolled back* to an older copy has lost votes and entries that it
/// acknowledged, and the disk does not show that. It detects the rollback when a peer has a
/// position on record that its WAL does not contain (`docs/internals/disk-rollback.md`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPositionReport {
    /// The sender's store or member ID.
    pub node: u64,
    /// The sender's last synced batch.
    pub position: WalPosition,
    /// The position in the peer's previous response, once the sender has checked that its WAL
    /// contains it. Without this, a new incarnation cannot replace the peer's record.
    pub verified: Option<WalPosition>,
    /// The RPC address of a placement member. The receiver reports to it too, because a rollback
    /// may have erased its record of that member.
    pub member_address: Option<String>,
}

/// The reason why a Raft message has no response from its replica. It must not count as an
/// acknowledgement or a vote.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RaftRejection {
    /// The replica does not exist here: it has not been created yet, or was destroyed.
    #[error("replica not found")]
    UnknownReplica,
    /// The replica has just restarted and does not take part in elections yet, because it may have
    /// acknowledged a leader lease before the restart.
    #[error("the replica has restarted and does not vote yet")]
    NotVotingYet,
    /// The replica is stopping or has failed.
    #[error("the replica has stopped")]
    Stopped,
    /// The replica did not respond in time. It may still have processed the message.
    #[error("the replica did not respond in time")]
    TimedOut,
    /// Too many requests are in flight. The sender should retry later.
    #[error("busy")]
    Busy,
    /// The receiver cannot accept this snapshot now.
    #[error("snapshot rejected: {0}")]
    Snapshot(String),
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::{DecodeError, WIRE, decode, encode};

    fn route() -> impl Strategy<Value = Route> {
        any::<(u64, u64, u64)>().prop_map(|(range, from, to)| Route {
            range: RangeId(range),
            from: ReplicaId(from),
            to: ReplicaId(to),
        })
    }

    fn log_id() -> impl Strategy<Value = LogId> {
        (0..=MAX_COUNTER, 0..=MAX_COUNTER).prop_map(|(term, index)| LogId { term, index })
    }

    fn vote() -> impl Strategy<Value = Vote> {
        (0..=MAX_COUNTER, any::<u64>(), any::<bool>()).prop_map(|(term, replica, committed)| Vote {
            term,
            replica: ReplicaId(replica),
            committed,
        })
    }

    fn membership() -> impl Strategy<Value = Membership> {
        let configs = vec(vec(any::<u64>().prop_map(ReplicaId), 0..4), 0..3);
        let members = vec(
            any::<(u64, u64)>().prop_map(|(id, store)| (ReplicaId(id), StoreId(store))),
            0..5,
        );
        (configs, members).prop_map(|(configs, members)| Membership { configs, members })
    }

    fn payload() -> impl Strategy<Value = Payload> {
        prop_oneof![
            Just(Payload::Blank),
            vec(any::<u8>(), 0..300).prop_map(|bytes| Payload::Command(bytes.into())),
            membership().prop_map(Payload::Membership),
        ]
    }

    /// Generates valid appends, whose terms never decrease from that of `prev` to the leader's.
    fn append() -> impl Strategy<Value = AppendRequest> {
        let prev = option::of((any::<u32>(), any::<u64>().prop_map(|index| index >> 1)));
        let entries = vec((any::<u8>(), payload()), 0..20);
        (route(), prev, option::of(log_id()), entries, any::<u32>()).prop_map(
            |(route, prev, commit, entries, term_gap)| {
                let prev = prev.map(|(term, index)| LogId {
                    term: u64::from(term),
                    index,
                });
                let mut term = prev.map_or(0, |prev| prev.term);
                let entries = entries
                    .into_iter()
                    .map(|(term_step, payload)| {
                        term += u64::from(term_step);
                        Entry { term, payload }
                    })
                    .collect();
                AppendRequest {
                    released: 0,
                    route,
                    term: term + u64::from(term_gap),
                    prev,
                    commit,
                    entries,
                }
            },
        )
    }

    fn append_response() -> impl Strategy<Value = AppendResponse> {
        prop_oneof![
            Just(AppendResponse::Success),
            option::of(log_id()).prop_map(AppendResponse::Conflict),
            vote().prop_map(AppendResponse::HigherVote),
        ]
    }

    fn rejection() -> impl Strategy<Value = RaftRejection> {
        prop_oneof![
            Just(RaftRejection::UnknownReplica),
            Just(RaftRejection::NotVotingYet),
            Just(RaftRejection::Stopped),
            Just(RaftRejection::TimedOut),
            Just(RaftRejection::Busy),
            ".*".prop_map(RaftRejection::Snapshot),
        ]
    }

    fn snapshot_message() -> impl Strategy<Value = SnapshotMessage> {
        let header = (
            route(),
            any::<[u64; 2]>(),
            option::of(log_id()),
            option::of(log_id()),
            membership(),
        );
        prop_oneof![
            header.prop_map(
                |(route, [term, transfer_id], last, membership_log_id, membership)| {
                    SnapshotMessage::Offer(SnapshotHeader {
                        route,
                        term: term / 2,
                        transfer_id,
                        last,
                        membership_log_id,
                        membership,
                    })
                }
            ),
            (route(), any::<[u64; 2]>(), vec(any::<u8>(), 0..300)).prop_map(
                |(route, [transfer_id, offset], data)| {
                    SnapshotMessage::Chunk(SnapshotChunk {
                        route,
                        transfer_id,
                        offset,
                        data: data.into(),
                    })
                }
            ),
            (route(), any::<[u64; 3]>()).prop_map(|(route, [transfer_id, len, checksum])| {
                SnapshotMessage::Install {
                    route,
                    transfer_id,
                    len,
                    checksum,
                }
            }),
        ]
    }

    proptest! {
        #[test]
        fn append_round_trips(append in append()) {
            prop_assert_eq!(AppendRequest::decode(append.encode()), Ok(append));
        }

        #[test]
        fn truncated_or_padded_append_is_malformed(
            append in append(),
            cut: prop::sample::Index,
            padding: u8,
        ) {
            let body = append.encode();
            prop_assert!(AppendRequest::decode(body.slice(..cut.index(body.len()))).is_err());
            let padded: Bytes = body.iter().copied().chain([padding]).collect();
            prop_assert!(AppendRequest::decode(padded).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(body: Vec<u8>) {
            let _ = AppendRequest::decode(Bytes::from(body.clone()));
            let _ = decode::<VoteRequest>(&body);
            let _ = decode::<HeartbeatBatch>(&body);
            let _ = decode::<SnapshotMessage>(&body);
            let _ = decode::<Result<HeartbeatBatchResponse, RaftRejection>>(&body);
        }

        #[test]
        fn corrupt_append_never_panics(append in append(), at: prop::sample::Index, byte: u8) {
            let mut body = append.encode().to_vec();
            let at = at.index(body.len());
            body[at] = byte;
            let _ = AppendRequest::decode(body.into());
        }

        #[test]
        fn votes_round_trip(
            route in route(),
            term in 0..=MAX_COUNTER,
            last in option::of(log_id()),
            pre_vote: bool,
            transfer: bool,
            vote in vote(),
            granted: bool,
            rejection in rejection(),
        ) {
            let request = VoteRequest {
                route,
                term,
                last,
                pre_vote,
                transfer_from: transfer.then_some(vote),
            };
            prop_assert_eq!(decode(&encode(&request)), Ok(request));
            let response = Ok::<_, RaftRejection>(VoteReply {
                vote,
                granted,
                last,
            });
            prop_assert_eq!(decode(&encode(&response)), Ok(response));
            let rejected = Err::<VoteReply, _>(rejection);
            prop_assert_eq!(decode(&encode(&rejected)), Ok(rejected));
        }

        #[test]
        fn transfers_round_trip(
            route in route(),
            term in 0..=MAX_COUNTER,
            target: u64,
            last in option::of(log_id()),
            vote in vote(),
        ) {
            let request = TransferRequest {
                route,
                term,
                target: ReplicaId(target),
                last,
            };
            prop_assert_eq!(decode(&encode(&request)), Ok(request));
            for response in [
                TransferResponse::Accepted,
                TransferResponse::VoteChanged(vote),
                TransferResponse::LogBehind(last),
            ] {
                prop_assert_eq!(decode(&encode(&response)), Ok(response));
            }
        }

        #[test]
        fn heartbeats_round_trip(
            heartbeats in vec(
                (route(), 0..=MAX_COUNTER, option::of(log_id()), option::of(log_id())),
                0..20,
            ),
            responses in vec(prop::result::maybe_ok(append_response(), rejection()), 0..20),
        ) {
            let heartbeats = heartbeats
                .into_iter()
                .map(|(route, term, prev, commit)| GroupHeartbeat {
                    route,
                    term,
                    prev,
                    commit,
                })
                .collect();
            let message = HeartbeatBatch { heartbeats };
            prop_assert_eq!(decode(&encode(&message)), Ok(message));
            let response = HeartbeatBatchResponse { responses };
            prop_assert_eq!(decode(&encode(&response)), Ok(response));
        }

        #[test]
        fn snapshot_messages_round_trip(
            message in snapshot_message(),
            received: u64,
            vote in vote(),
        ) {
            prop_assert_eq!(decode(&encode(&message)), Ok(message));
            for response in [SnapshotAck::Received(received), SnapshotAck::Installed(vote)] {
                prop_assert_eq!(decode(&encode(&response)), Ok(response));
            }
        }
    }

    fn small_append() -> AppendRequest {
        let route = Route {
            range: RangeId(1),
            from: ReplicaId(2),
            to: ReplicaId(3),
        };
        let entries = vec![Entry {
            term: 4,
            payload: Payload::Command(Bytes::from_static(b"command")),
        }];
        AppendRequest {
            released: 0,
            route,
            term: 4,
            prev: Some(LogId { term: 3, index: 9 }),
            commit: None,
            entries,
        }
    }

    /// Changing this layout requires a new wire version.
    #[test]
    fn append_wire_layout_is_stable() {
        let mut expected = vec![WIRE.0, 1, 2, 3, 4, 1, 3, 9, 0, 0, 1, 4, 1, 7];
        expected.extend(b"command");
        assert_eq!(small_append().encode(), expected);
    }

    #[test]
    fn append_with_invalid_terms_or_index_is_malformed() {
        let decreasing_terms = AppendRequest {
            prev: Some(LogId { term: 5, index: 9 }),
            term: 6,
            ..small_append()
        };
        let entry_above_term = AppendRequest {
            term: 3,
            ..small_append()
        };
        let index_overflow = AppendRequest {
            prev: Some(LogId {
                term: 3,
                index: u64::MAX,
            }),
            ..small_append()
        };
        for append in [decreasing_terms, entry_above_term, index_overflow] {
            assert!(
                matches!(
                    AppendRequest::decode(append.encode()),
                    Err(DecodeError::Malformed(_))
                ),
                "{append:?}"
            );
        }
    }

    #[test]
    fn unknown_version_and_empty_message_are_reported() {
        let mut body = small_append().encode().to_vec();
        body[0] = 9;
        assert_eq!(
            AppendRequest::decode(body.into()),
            Err(DecodeError::Version(9))
        );
        assert_eq!(AppendRequest::decode(Bytes::new()), Err(DecodeError::Empty));
    }

    #[test]
    fn entry_count_beyond_the_body_is_rejected() {
        let empty = AppendRequest {
            entries: Vec::new(),
            ..small_append()
        };
        let mut body = empty.encode().to_vec();
        body.pop();
        body.extend([0xff, 0xff, 0xff, 0xff, 0x0f]);
        assert!(AppendRequest::decode(body.into()).is_err());
    }

    #[test]
    fn term_or_index_that_could_overflow_is_rejected() {
        let route = Route {
            range: RangeId(1),
            from: ReplicaId(1),
            to: ReplicaId(2),
        };
        for (term, index) in [(MAX_COUNTER + 1, 1), (1, MAX_COUNTER + 1)] {
            let commit = Some(LogId { term: 1, index });
            let prev = None;
            let entries = Vec::new();
            assert!(
                decode::<GroupHeartbeat>(&encode(&GroupHeartbeat {
                    route,
                    term,
                    prev,
                    commit
                }))
                .is_err()
            );
            assert!(
                AppendRequest::decode(
                    AppendRequest {
                        released: 0,
                        route,
                        term,
                        prev,
                        commit,
                        entries
                    }
                    .encode()
                )
                .is_err()
            );
        }
    }
}
