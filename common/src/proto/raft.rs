//! Raft messages between replicas.
//!
//! Every request names the range and both replicas ([`Route`]): a replica id is used for one stay on one store, so a
//! message that outlived its sender or its receiver never reaches another in their place. What follows from the
//! protocol is not sent, so that it can't be wrong: a leader's vote is `(term, from)`, committed; a candidate's is
//! `(term, from)`, not committed; entries follow [`Append::prev`] without a gap, and carry no index.
//!
//! The answer to each request is `Result<_, `[`Refusal`]`>`. A refusal says that the replica was not reached: it
//! promises nothing and grants nothing, and its sender backs off.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::DecodeError;
use crate::types::ids::{RangeId, ReplicaId, StoreId};

/// Largest piece of a snapshot in one message, bytes.
pub const MAX_CHUNK_BYTES: usize = 1024 * 1024;

/// Most heartbeats in one message.
pub const MAX_BEATS: usize = 4096;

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

/// Between whom a message travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Route {
    /// The group.
    pub range: RangeId,
    /// The replica that sends.
    pub from: ReplicaId,
    /// The replica it is meant for.
    pub to: ReplicaId,
}

/// The place of an entry in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogId {
    /// Term of the leader that proposed it.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// Its index.
    #[serde(deserialize_with = "counter")]
    pub index: u64,
}

/// A vote, as a replica remembers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// Who it is for.
    pub replica: ReplicaId,
    /// Whether a majority gave it: the replica leads, or led, the term.
    pub committed: bool,
}

/// The replicas of a group and who of them votes.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The sets of voters: one, or two while a change is under way.
    pub configs: Vec<Vec<ReplicaId>>,
    /// All replicas with their stores; those in no set of voters are learners.
    pub members: Vec<(ReplicaId, StoreId)>,
}

/// From a leader: entries to append, or none, to tell that it leads and what is committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// From the leader to a follower or learner.
    pub route: Route,
    /// The term that the sender leads.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The entry before the first of `entries`; `None` for the start of the log.
    pub prev: Option<LogId>,
    /// The last entry known to be committed.
    pub commit: Option<LogId>,
    /// The entries that follow `prev`, in order; their terms lie between `prev`'s and `term` and never fall.
    pub entries: Vec<Entry>,
}

impl Append {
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
            return Err(DecodeError::Malformed(postcard::Error::DeserializeBadEncoding));
        }
        Ok(append)
    }
}

/// An entry of the log; its index follows from its place in an [`Append`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Term of the leader that proposed it.
    pub term: u64,
    /// What it carries.
    pub payload: Payload,
}

/// What an entry carries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// Nothing: a new leader's first entry.
    Blank,
    /// An encoded command.
    Command(Bytes),
    /// A change of the group's replicas.
    Membership(Membership),
}

/// What became of an [`Append`] or a [`Beat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All entries are durable in the receiver's log.
    Success,
    /// The receiver's log does not contain `prev`. Carries the end of that log (`None` if it is
    /// empty), from which the leader chooses its next probe, like etcd's reject hint.
    Conflict(Option<LogId>),
    /// The receiver has seen this higher vote; the sender leads no more.
    HigherVote(Vote),
}

/// From a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// From the candidate to a voter.
    pub route: Route,
    /// The term that the candidate wants to lead.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// The end of its log.
    pub last: Option<LogId>,
    /// Whether it only asks if it would be elected; nothing changes at the receiver.
    pub pre: bool,
    /// The vote of the leader that asked the candidate to take over, if any. A follower of that
    /// leader grants the vote even while the leader's lease is valid.
    pub transfer_from: Option<Vote>,
}

/// The answer to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteAnswer {
    /// The receiver's vote after the request.
    pub vote: Vote,
    /// Whether it is, or would be, granted.
    pub granted: bool,
    /// The end of the receiver's log.
    pub last: Option<LogId>,
}

/// From a leader to every voter: `target` shall take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// From the leader to a voter.
    pub route: Route,
    /// The term that the sender leads.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// Who shall lead next.
    pub target: ReplicaId,
    /// The end of the leader's log, which `target` must have before it campaigns.
    pub last: Option<LogId>,
}

/// The answer to a [`Transfer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferAnswer {
    /// The receiver goes along.
    Accepted,
    /// It has another vote by now.
    VoteChanged(Vote),
    /// It does not have the log; this is the end of what it has.
    LogBehind(Option<LogId>),
}

/// The heartbeat of one group: an [`Append`] without entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beat {
    /// From the leader to a follower or learner.
    pub route: Route,
    /// The term that the sender leads.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// An entry that the receiver is known to have.
    pub prev: Option<LogId>,
    /// The last entry known to be committed.
    pub commit: Option<LogId>,
}

/// The heartbeats of many groups that two processes share; at most [`MAX_BEATS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeats {
    /// One for each group.
    pub beats: Vec<Beat>,
}

/// The answers to [`Heartbeats`], in their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatsAnswer {
    /// One for each beat.
    pub answers: Vec<Result<Appended, Refusal>>,
}

/// What a snapshot is, and how to tell that it arrived whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// From the leader to a follower or learner.
    pub route: Route,
    /// The term that the sender leads.
    #[serde(deserialize_with = "counter")]
    pub term: u64,
    /// Names this transfer. A sender that lost its connection goes on under the same name.
    pub transfer: u64,
    /// The last entry whose effect the snapshot contains.
    pub last: Option<LogId>,
    /// The entry that made `membership`.
    pub membership_log_id: Option<LogId>,
    /// The group's replicas as of `last`.
    pub membership: Membership,
    /// Length of the content, bytes.
    pub len: u64,
    /// XXH3 (64 bits) of the content.
    pub checksum: u64,
}

/// One step of the transfer of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotMessage {
    /// Begins a transfer, or asks how far it has come. One of no length keeps a place for the next.
    Offer(SnapshotHeader),
    /// A piece of the content.
    Chunk(SnapshotChunk),
    /// Everything was sent: verify and install it.
    Install {
        /// As in the offer.
        route: Route,
        /// As in the offer.
        transfer: u64,
    },
}

/// A piece of a snapshot's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// As in the offer.
    pub route: Route,
    /// As in the offer.
    pub transfer: u64,
    /// Where it belongs, bytes from the start.
    pub offset: u64,
    /// The piece, at most [`MAX_CHUNK_BYTES`].
    pub data: Bytes,
}

/// The answer to a [`SnapshotMessage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAnswer {
    /// The receiver has this many bytes from the start: go on from there.
    Have(u64),
    /// The snapshot is installed, or was not needed; the receiver's vote, which is higher than the sender's if that one
    /// leads no more.
    Installed(Vote),
}

/// Why a message did not reach its replica. Nothing was promised, granted or stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// There is no such replica here: not yet, or no more.
    #[error("no such replica here")]
    UnknownReplica,
    /// The replica runs but takes no part in elections so soon after its start: it may have promised a lease that it
    /// has forgotten.
    #[error("the replica has restarted and does not vote yet")]
    NotVotingYet,
    /// The replica is stopping or has failed.
    #[error("the replica has stopped")]
    Stopped,
    /// The replica did not answer in time; it may have acted.
    #[error("the replica is slow to answer")]
    Late,
    /// Too much is under way; try again later.
    #[error("busy")]
    Busy,
    /// The receiver can't take this snapshot now.
    #[error("snapshot refused: {0}")]
    Snapshot(String),
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::{DecodeError, VERSION, decode, encode};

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

    /// What a leader may send: terms rise from `prev`'s to the leader's.
    fn append() -> impl Strategy<Value = Append> {
        let prev = option::of((any::<u32>(), any::<u64>().prop_map(|index| index >> 1)));
        let entries = vec((any::<u8>(), payload()), 0..20);
        (route(), prev, option::of(log_id()), entries, any::<u32>()).prop_map(
            |(route, prev, commit, entries, above)| {
                let prev = prev.map(|(term, index)| LogId {
                    term: u64::from(term),
                    index,
                });
                let mut term = prev.map_or(0, |prev| prev.term);
                let entries = entries
                    .into_iter()
                    .map(|(step, payload)| {
                        term += u64::from(step);
                        Entry { term, payload }
                    })
                    .collect();
                Append {
                    route,
                    term: term + u64::from(above),
                    prev,
                    commit,
                    entries,
                }
            },
        )
    }

    fn appended() -> impl Strategy<Value = Appended> {
        prop_oneof![
            Just(Appended::Success),
            option::of(log_id()).prop_map(Appended::Conflict),
            vote().prop_map(Appended::HigherVote),
        ]
    }

    fn refusal() -> impl Strategy<Value = Refusal> {
        prop_oneof![
            Just(Refusal::UnknownReplica),
            Just(Refusal::NotVotingYet),
            Just(Refusal::Stopped),
            Just(Refusal::Late),
            Just(Refusal::Busy),
            ".*".prop_map(Refusal::Snapshot),
        ]
    }

    fn snapshot_message() -> impl Strategy<Value = SnapshotMessage> {
        let header = (
            route(),
            any::<[u64; 4]>(),
            option::of(log_id()),
            option::of(log_id()),
            membership(),
        );
        prop_oneof![
            header.prop_map(
                |(route, [term, transfer, len, checksum], last, membership_log_id, membership)| {
                    SnapshotMessage::Offer(SnapshotHeader {
                        route,
                        term: term / 2,
                        transfer,
                        last,
                        membership_log_id,
                        membership,
                        len,
                        checksum,
                    })
                }
            ),
            (route(), any::<[u64; 2]>(), vec(any::<u8>(), 0..300)).prop_map(
                |(route, [transfer, offset], data)| {
                    SnapshotMessage::Chunk(SnapshotChunk {
                        route,
                        transfer,
                        offset,
                        data: data.into(),
                    })
                }
            ),
            (route(), any::<u64>())
                .prop_map(|(route, transfer)| SnapshotMessage::Install { route, transfer }),
        ]
    }

    proptest! {
        #[test]
        fn an_append_comes_back(append in append()) {
            prop_assert_eq!(Append::decode(append.encode()), Ok(append));
        }

        #[test]
        fn a_cut_or_padded_append_is_malformed(append in append(), cut: prop::sample::Index, padding: u8) {
            let body = append.encode();
            prop_assert!(Append::decode(body.slice(..cut.index(body.len()))).is_err());
            let padded: Bytes = body.iter().copied().chain([padding]).collect();
            prop_assert!(Append::decode(padded).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(body: Vec<u8>) {
            let _ = Append::decode(Bytes::from(body.clone()));
            let _ = decode::<VoteRequest>(&body);
            let _ = decode::<Heartbeats>(&body);
            let _ = decode::<SnapshotMessage>(&body);
            let _ = decode::<Result<HeartbeatsAnswer, Refusal>>(&body);
        }

        #[test]
        fn a_damaged_append_never_panics(append in append(), at: prop::sample::Index, byte: u8) {
            let mut body = append.encode().to_vec();
            let at = at.index(body.len());
            body[at] = byte;
            let _ = Append::decode(body.into());
        }

        #[test]
        fn votes_come_back(
            route in route(), term in 0..=MAX_COUNTER, last in option::of(log_id()), pre: bool, transfer: bool,
            vote in vote(), granted: bool, refusal in refusal(),
        ) {
            let request = VoteRequest { route, term, last, pre, transfer_from: transfer.then_some(vote) };
            prop_assert_eq!(decode(&encode(&request)), Ok(request));
            let answer = Ok::<_, Refusal>(VoteAnswer { vote, granted, last });
            prop_assert_eq!(decode(&encode(&answer)), Ok(answer));
            let refused = Err::<VoteAnswer, _>(refusal);
            prop_assert_eq!(decode(&encode(&refused)), Ok(refused));
        }

        #[test]
        fn transfers_come_back(
            route in route(), term in 0..=MAX_COUNTER, target: u64, last in option::of(log_id()), vote in vote(),
        ) {
            let request = Transfer { route, term, target: ReplicaId(target), last };
            prop_assert_eq!(decode(&encode(&request)), Ok(request));
            for answer in [TransferAnswer::Accepted, TransferAnswer::VoteChanged(vote), TransferAnswer::LogBehind(last)] {
                prop_assert_eq!(decode(&encode(&answer)), Ok(answer));
            }
        }

        #[test]
        fn heartbeats_come_back(
            beats in vec((route(), 0..=MAX_COUNTER, option::of(log_id()), option::of(log_id())), 0..20),
            answers in vec(prop::result::maybe_ok(appended(), refusal()), 0..20),
        ) {
            let beats = beats.into_iter().map(|(route, term, prev, commit)| Beat { route, term, prev, commit }).collect();
            let message = Heartbeats { beats };
            prop_assert_eq!(decode(&encode(&message)), Ok(message));
            let answer = HeartbeatsAnswer { answers };
            prop_assert_eq!(decode(&encode(&answer)), Ok(answer));
        }

        #[test]
        fn snapshot_messages_come_back(message in snapshot_message(), have: u64, vote in vote()) {
            prop_assert_eq!(decode(&encode(&message)), Ok(message));
            for answer in [SnapshotAnswer::Have(have), SnapshotAnswer::Installed(vote)] {
                prop_assert_eq!(decode(&encode(&answer)), Ok(answer));
            }
        }
    }

    fn small() -> Append {
        let route = Route {
            range: RangeId(1),
            from: ReplicaId(2),
            to: ReplicaId(3),
        };
        let entries = vec![Entry {
            term: 4,
            payload: Payload::Command(Bytes::from_static(b"command")),
        }];
        Append {
            route,
            term: 4,
            prev: Some(LogId { term: 3, index: 9 }),
            commit: None,
            entries,
        }
    }

    /// The layout is the wire's: a change of it is a new version.
    #[test]
    fn the_layout_stands() {
        let mut expected = vec![VERSION, 1, 2, 3, 4, 1, 3, 9, 0, 1, 4, 1, 7];
        expected.extend(b"command");
        assert_eq!(small().encode(), expected);
    }

    #[test]
    fn what_no_leader_sends_is_malformed() {
        let falling = Append {
            prev: Some(LogId { term: 5, index: 9 }),
            term: 6,
            ..small()
        };
        let above = Append { term: 3, ..small() };
        let beyond = Append {
            prev: Some(LogId {
                term: 3,
                index: u64::MAX,
            }),
            ..small()
        };
        for append in [falling, above, beyond] {
            assert!(
                matches!(Append::decode(append.encode()), Err(DecodeError::Malformed(_))),
                "{append:?}"
            );
        }
    }

    #[test]
    fn another_version_is_named() {
        let mut body = small().encode().to_vec();
        body[0] = 9;
        assert_eq!(Append::decode(body.into()), Err(DecodeError::Version(9)));
        assert_eq!(Append::decode(Bytes::new()), Err(DecodeError::Empty));
    }

    #[test]
    fn a_count_is_not_believed_before_its_bytes_are_there() {
        let empty = Append {
            entries: Vec::new(),
            ..small()
        };
        let mut body = empty.encode().to_vec();
        body.pop();
        body.extend([0xff, 0xff, 0xff, 0xff, 0x0f]);
        assert!(Append::decode(body.into()).is_err());
    }

    #[test]
    fn a_term_or_index_that_could_overflow_is_rejected() {
        let route = Route {
            range: RangeId(1),
            from: ReplicaId(1),
            to: ReplicaId(2),
        };
        for (term, index) in [(MAX_COUNTER + 1, 1), (1, MAX_COUNTER + 1)] {
            let commit = Some(LogId { term: 1, index });
            let (prev, entries) = (None, Vec::new());
            assert!(
                decode::<Beat>(&encode(&Beat {
                    route,
                    term,
                    prev,
                    commit
                }))
                .is_err()
            );
            assert!(
                Append::decode(
                    Append {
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
