//! Whether a failed attempt is followed by another: one pure function, [`decide`].
//!
//! A request makes attempts until one is answered, or until trying further is pointless or too late. What makes this
//! delicate is a write whose answer was lost: it may have been applied. Three rules keep it exact:
//!
//! 1. Every attempt of a write goes out under the same (session, sequence), by which the range tells a repetition from a
//!    new write. So a lost answer is *resolved* by asking again: the range answers with what became of the first.
//! 2. The number is changed only when no attempt under it can have been applied ([`Refresh::Number`]).
//! 3. Once an attempt may have been applied, no failure of a later one proves that it was not. Such a write ends with an
//!    answer of its range or with [`Code::OutcomeUnknown`], never with a code that promises "not applied".

use std::time::Duration;

use holdfast_common::proto::kv;
use holdfast_common::rpc;
use holdfast_common::rpc::ErrorCode;
use holdfast_common::types::revision::Revision;

use crate::routing::directory::Missing;

/// Attempts that may follow each other without a pause, as long as each brings news of where to go. So who waits for an election pauses
/// between rounds over all replicas, and not before each.
const PROMPT_ATTEMPTS: u32 = 8;

/// Attempts that meet a busy range before the client is told to come back later.
const BUSY_ATTEMPTS: u32 = 3;

/// Attempts that are spent on answers that make no sense.
const NONSENSE_ATTEMPTS: u32 = 3;

/// New numbers that a write is given before something must be wrong.
const NUMBER_ATTEMPTS: u32 = 8;

/// The pause after a first attempt without news. It doubles with each attempt, and the sender adds up to as much again
/// at random.
const FIRST_PAUSE: Duration = Duration::from_millis(4);

/// The longest pause, before chance is added.
const LONGEST_PAUSE: Duration = Duration::from_millis(128);

/// The same for what nobody waits for: many may be at it for as long as a range has no leader.
const LONGEST_PATIENT_PAUSE: Duration = Duration::from_secs(1);

/// Why one attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// The router does not know who holds the key.
    #[error("the router has no route to the key yet")]
    NoRoute,
    /// No replica of the range has a known address.
    #[error("no replica of the range has a known address")]
    NoAddress,
    /// The store can't be reached, or refused to begin (leaving, starting, of another cluster). Not delivered.
    #[error("a store can't be reached")]
    Unreachable,
    /// Too much waits for the store already, here or there. Not delivered.
    #[error("too much is waiting for a store")]
    Congested,
    /// No answer within the attempt's time, and the request was never sent.
    #[error("a store could not be reached in time")]
    NotSentInTime,
    /// No answer within the attempt's time.
    #[error("a store did not answer in time")]
    NoAnswerInTime,
    /// The connection broke, or the store let go of the request, before an answer came.
    #[error("the connection to a store was lost before it answered")]
    Lost,
    /// This router has no room for it. Not delivered.
    #[error("too much is on its way through this router")]
    NoRoom,
    /// This router is shutting down. Not delivered.
    #[error("the router is shutting down")]
    Closed,
    /// The answer can't be read or contradicts the request.
    #[error("a store's answer makes no sense to this router")]
    Nonsense,
    /// The store or the transport calls the request invalid. Not applied.
    #[error("a store refused the request as invalid")]
    Invalid,
    /// The replica does not lead. Not applied.
    #[error("the range has no known leader")]
    NotLeader,
    /// The range has other bounds. Not applied.
    #[error("the range has changed its bounds")]
    StaleEpoch,
    /// The store does not have the range. Not applied.
    #[error("the range has moved")]
    NoSuchRange,
    /// The range has too much to do. Not applied.
    #[error("the range is overloaded")]
    Busy {
        /// When another try may be worth it, milliseconds.
        retry_after_ms: u32,
    },
    /// The disk guard refuses puts. Not applied.
    #[error("the disks of the range are nearly full")]
    DiskFull,
    /// The range can't serve at this moment. Not applied.
    #[error("the range is not ready")]
    NotReady,
    /// The write was proposed, and its fate is not known.
    #[error("the leader lost track of the write")]
    OutcomeUnknown,
    /// The range remembers nothing under this number and accepts nothing under it any more.
    #[error("the write's number was retired before its outcome was known")]
    Retired,
    /// The client's name for the write belongs to another one. Not applied.
    #[error("the Idempotency-Key was used for another write of this key")]
    TokenReused,
    /// The keys of a transaction lie in several ranges. Not applied.
    #[error("the keys of the transaction lie in several ranges")]
    CrossRange,
    /// What a transaction would read is too large. Not applied.
    #[error("what the transaction reads is larger than an answer may be")]
    AnswerTooLarge,
    /// The transaction was carried out by an attempt before, and what it read is lost.
    #[error("the transaction was carried out, but what it read has changed since")]
    ReadsLost,
    /// The store does not know the request, or something in it. Not applied.
    #[error("a store of the range does not support this request: check that it runs a compatible version")]
    Unsupported,
    /// The range does not remember what it is asked for.
    #[error("what has changed since then is not remembered any more")]
    Forgotten,
    /// A transaction that is not done holds the key. Not applied.
    #[error("the key is held by a transaction that is not done")]
    Locked,
    /// The transaction was given up for others. Not applied.
    #[error("the transaction was given up for others")]
    GivenUp {
        /// One that begins later can commit.
        floor: Revision,
    },
}

impl Failure {
    /// Whether this speaks against the store that was asked, so that the next attempt had better ask another.
    pub(crate) fn points_elsewhere(self) -> bool {
        matches!(
            self,
            Self::Unreachable
                | Self::NotSentInTime
                | Self::NoAnswerInTime
                | Self::Lost
                | Self::Nonsense
                | Self::NotLeader
                | Self::StaleEpoch
                | Self::NoSuchRange
        )
    }

    /// Whether a write of this attempt may have been applied, now or later.
    pub(crate) fn may_have_applied(self) -> bool {
        matches!(
            self,
            Self::NoAnswerInTime | Self::Lost | Self::Nonsense | Self::OutcomeUnknown | Self::ReadsLost
        )
    }
}

impl From<&kv::Error> for Failure {
    fn from(error: &kv::Error) -> Self {
        match error {
            kv::Error::NotLeader { .. } => Self::NotLeader,
            kv::Error::StaleEpoch { .. } => Self::StaleEpoch,
            kv::Error::NoSuchRange => Self::NoSuchRange,
            kv::Error::Busy { retry_after_ms } => Self::Busy {
                retry_after_ms: *retry_after_ms,
            },
            kv::Error::DiskFull => Self::DiskFull,
            kv::Error::NotReady(_) => Self::NotReady,
            kv::Error::OutcomeUnknown => Self::OutcomeUnknown,
            kv::Error::Retired => Self::Retired,
            kv::Error::Invalid(_) => Self::Invalid,
            kv::Error::TokenReused => Self::TokenReused,
            kv::Error::CrossRange => Self::CrossRange,
            kv::Error::AnswerTooLarge => Self::AnswerTooLarge,
            kv::Error::ReadsLost => Self::ReadsLost,
            kv::Error::Locked(_) => Self::Locked,
            kv::Error::GivenUp { floor } => Self::GivenUp { floor: *floor },
        }
    }
}

impl From<Missing> for Failure {
    fn from(missing: Missing) -> Self {
        match missing {
            Missing::Route => Self::NoRoute,
            Missing::Store => Self::NoAddress,
        }
    }
}

impl From<&rpc::Error> for Failure {
    fn from(error: &rpc::Error) -> Self {
        match error {
            rpc::Error::Unreachable { .. } | rpc::Error::WrongCluster { .. } | rpc::Error::Refused { .. } => {
                Self::Unreachable
            }
            rpc::Error::QueueFull { .. } => Self::Congested,
            rpc::Error::TooLarge { .. } => Self::Invalid,
            rpc::Error::Closed => Self::Closed,
            rpc::Error::DeadlineExceeded { sent: false } => Self::NotSentInTime,
            rpc::Error::DeadlineExceeded { sent: true } => Self::NoAnswerInTime,
            rpc::Error::Lost { .. } => Self::Lost,
            rpc::Error::Remote { code, .. } => match code {
                ErrorCode::Overloaded => Self::Congested,
                ErrorCode::Expired => Self::NotSentInTime,
                ErrorCode::BadRequest | ErrorCode::UnknownMethod => Self::Unsupported,
                refusal if refusal.is_refusal() => Self::Unreachable,
                _ => Self::Lost,
            },
        }
    }
}

/// Where a request stands after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Attempts made, the failed one included: 1 or more.
    pub attempts: u32,
    /// Those of them that were made since the last pause.
    pub in_a_row: u32,
    /// Those of them that met a range with too much to do, which is something else than to wait for a leader or a lock.
    pub busy: u32,
    /// Time left until the client's deadline.
    pub left: Duration,
    /// Whether any attempt, the failed one included, may have been applied. Never true of a read, which changes nothing.
    pub may_be_applied: bool,
    /// Whether the next attempt would go to a place that has not been asked in this round: a new leader, a new range,
    /// a replica not yet tried.
    pub news: bool,
    /// Whether nobody waits for an answer: then a busy range is asked again for as long as there is time.
    pub is_patient: bool,
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Try again.
    Retry {
        /// Wait this long first, with up to as much again added at random.
        after: Duration,
        /// What to do differently.
        refresh: Refresh,
    },
    /// Tell the client.
    Fail(Code),
}

/// What the next attempt does first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refresh {
    /// It goes where the cache, which has learned from the failure, says now: to a new leader, to a replica that was not
    /// asked yet, or to the same place, which may have recovered.
    Route,
    /// It waits for the map to change, up to the deadline.
    Map,
    /// It goes out under a new number.
    Number,
}

/// How a request failed for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    /// Not applied; worth a retry.
    Unavailable,
    /// A write that may or may not have been applied.
    OutcomeUnknown,
    /// Not applied: too much to do.
    Overloaded,
    /// Not applied: no room.
    DiskFull,
    /// Not applied: a bug on our side.
    Internal,
    /// Not applied: the client's name for it belongs to another write.
    TokenReused,
    /// Not applied: the keys of a transaction lie in several ranges. Clients are never told: see [`crate::txn`].
    CrossRange,
    /// Not applied: a transaction that reads too much.
    AnswerTooLarge,
    /// Not applied: the stores can't do it yet.
    Unsupported,
    /// What has changed since then is not remembered any more.
    Forgotten,
}

/// Decides what follows a failed attempt.
pub(crate) fn decide(failure: Failure, standing: Standing) -> Decision {
    use Failure as F;
    let Standing {
        attempts,
        in_a_row,
        busy,
        left,
        may_be_applied,
        news,
        is_patient,
    } = standing;
    let longest = if is_patient {
        LONGEST_PATIENT_PAUSE
    } else {
        LONGEST_PAUSE
    };
    let pause = pause_before(attempts).min(longest);
    let promptly = if news && in_a_row <= PROMPT_ATTEMPTS {
        Duration::ZERO
    } else {
        pause
    };
    let again = |after, refresh| {
        retry_within(left, after, refresh).unwrap_or(Decision::Fail(give_up(failure, standing)))
    };
    match failure {
        F::Closed | F::TokenReused | F::CrossRange | F::AnswerTooLarge | F::ReadsLost | F::Forgotten => {
            Decision::Fail(give_up(failure, standing))
        }
        F::GivenUp { .. } | F::NoRoom => Decision::Fail(give_up(failure, standing)),
        F::NoRoute => again(Duration::ZERO, Refresh::Map),
        F::NoAddress | F::NotReady | F::OutcomeUnknown => again(pause, Refresh::Route),
        // It may take long, and the range would have to remember all that its session has written since the old number.
        F::Locked if !may_be_applied => again(pause, Refresh::Number),
        F::Locked => again(pause, Refresh::Route),
        F::NotLeader | F::StaleEpoch | F::NoSuchRange => again(promptly, Refresh::Route),
        F::Unreachable | F::NotSentInTime | F::NoAnswerInTime | F::Lost => again(promptly, Refresh::Route),
        F::Retired if may_be_applied || attempts >= NUMBER_ATTEMPTS => {
            Decision::Fail(give_up(failure, standing))
        }
        F::Retired => again(Duration::ZERO, Refresh::Number),
        F::Busy { .. } | F::Congested if !may_be_applied && !is_patient && busy >= BUSY_ATTEMPTS => {
            Decision::Fail(give_up(failure, standing))
        }
        F::Busy { retry_after_ms } => again(
            pause.max(Duration::from_millis(retry_after_ms.into())),
            Refresh::Route,
        ),
        F::Congested => again(pause, Refresh::Route),
        // What is refused now says nothing of what was sent before: only the range's memory of that one does.
        F::DiskFull | F::Invalid | F::Unsupported if may_be_applied => again(pause, Refresh::Route),
        F::DiskFull | F::Invalid | F::Unsupported => Decision::Fail(give_up(failure, standing)),
        F::Nonsense if attempts >= NONSENSE_ATTEMPTS => Decision::Fail(give_up(failure, standing)),
        F::Nonsense => again(pause, Refresh::Route),
    }
}

/// A retry, unless it would come too late.
fn retry_within(left: Duration, after: Duration, refresh: Refresh) -> Option<Decision> {
    (after < left).then_some(Decision::Retry { after, refresh })
}

/// What to tell the client when `failure` was the last.
fn give_up(failure: Failure, standing: Standing) -> Code {
    if standing.may_be_applied {
        return Code::OutcomeUnknown;
    }
    match failure {
        Failure::Busy { .. } | Failure::Congested | Failure::NoRoom => Code::Overloaded,
        Failure::DiskFull => Code::DiskFull,
        Failure::Invalid | Failure::Nonsense => Code::Internal,
        Failure::TokenReused => Code::TokenReused,
        Failure::CrossRange => Code::CrossRange,
        Failure::AnswerTooLarge => Code::AnswerTooLarge,
        Failure::Unsupported => Code::Unsupported,
        Failure::Forgotten => Code::Forgotten,
        _ => Code::Unavailable,
    }
}

/// The pause before whoever has failed so often begins from the start, before chance is added.
pub(crate) fn pause_before_anew(failures: u32) -> Duration {
    pause_before(failures).min(LONGEST_PAUSE)
}

fn pause_before(attempts: u32) -> Duration {
    let doublings = attempts.saturating_sub(1).min(16);
    FIRST_PAUSE * (1 << doublings)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIVEN_UP: Failure = Failure::GivenUp { floor: Revision(7) };

    const FAILURES: [Failure; 20] = [
        Failure::NoRoute,
        Failure::NoAddress,
        Failure::Unreachable,
        Failure::Congested,
        Failure::NotSentInTime,
        Failure::NoAnswerInTime,
        Failure::Lost,
        Failure::Closed,
        Failure::Nonsense,
        Failure::Invalid,
        Failure::NotLeader,
        Failure::StaleEpoch,
        Failure::NoSuchRange,
        Failure::Busy { retry_after_ms: 20 },
        Failure::DiskFull,
        Failure::NotReady,
        Failure::OutcomeUnknown,
        Failure::Retired,
        Failure::Locked,
        GIVEN_UP,
    ];

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn retry(after_ms: u64, refresh: Refresh) -> Decision {
        Decision::Retry {
            after: ms(after_ms),
            refresh,
        }
    }

    /// After so many attempts that have failed in the same way.
    fn standing(attempts: u32) -> Standing {
        Standing {
            attempts,
            in_a_row: attempts,
            busy: attempts,
            left: ms(10_000),
            may_be_applied: false,
            news: false,
            is_patient: false,
        }
    }

    /// Every failure, at attempts 1, 3 and 9: as a read or a write that can't have been applied, with nowhere new to go.
    #[test]
    fn without_news_and_without_doubt() {
        use Code::*;
        use Decision::Fail;
        use Refresh::*;
        let table: [(Failure, [Decision; 3]); 20] = [
            (Failure::NoRoute, [retry(0, Map), retry(0, Map), retry(0, Map)]),
            (
                Failure::NoAddress,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::Unreachable,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::Congested,
                [retry(4, Route), Fail(Overloaded), Fail(Overloaded)],
            ),
            (
                Failure::NotSentInTime,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::NoAnswerInTime,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::Lost,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::Closed,
                [Fail(Unavailable), Fail(Unavailable), Fail(Unavailable)],
            ),
            (
                Failure::Nonsense,
                [retry(4, Route), Fail(Internal), Fail(Internal)],
            ),
            (Failure::Invalid, [Fail(Internal), Fail(Internal), Fail(Internal)]),
            (
                Failure::NotLeader,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::StaleEpoch,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::NoSuchRange,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::Busy { retry_after_ms: 20 },
                [retry(20, Route), Fail(Overloaded), Fail(Overloaded)],
            ),
            (
                Failure::DiskFull,
                [Fail(DiskFull), Fail(DiskFull), Fail(DiskFull)],
            ),
            (
                Failure::NotReady,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::OutcomeUnknown,
                [retry(4, Route), retry(16, Route), retry(128, Route)],
            ),
            (
                Failure::Retired,
                [retry(0, Number), retry(0, Number), Fail(Unavailable)],
            ),
            (
                Failure::Locked,
                [retry(4, Number), retry(16, Number), retry(128, Number)],
            ),
            (
                GIVEN_UP,
                [Fail(Unavailable), Fail(Unavailable), Fail(Unavailable)],
            ),
        ];
        for (failure, expected) in table {
            for (attempts, expected) in [1, 3, 9].into_iter().zip(expected) {
                assert_eq!(
                    decide(failure, standing(attempts)),
                    expected,
                    "{failure:?} after {attempts}"
                );
            }
        }
    }

    /// Every failure of a write of which an earlier attempt may have been applied.
    #[test]
    fn in_doubt() {
        use Decision::Fail;
        use Refresh::*;
        let unknown = || Fail(Code::OutcomeUnknown);
        let table: [(Failure, [Decision; 2]); 20] = [
            (Failure::NoRoute, [retry(0, Map), retry(0, Map)]),
            (Failure::NoAddress, [retry(4, Route), retry(128, Route)]),
            (Failure::Unreachable, [retry(4, Route), retry(128, Route)]),
            (Failure::Congested, [retry(4, Route), retry(128, Route)]),
            (Failure::NotSentInTime, [retry(4, Route), retry(128, Route)]),
            (Failure::NoAnswerInTime, [retry(4, Route), retry(128, Route)]),
            (Failure::Lost, [retry(4, Route), retry(128, Route)]),
            (Failure::Closed, [unknown(), unknown()]),
            (Failure::Nonsense, [retry(4, Route), unknown()]),
            (Failure::Invalid, [retry(4, Route), retry(128, Route)]),
            (Failure::NotLeader, [retry(4, Route), retry(128, Route)]),
            (Failure::StaleEpoch, [retry(4, Route), retry(128, Route)]),
            (Failure::NoSuchRange, [retry(4, Route), retry(128, Route)]),
            (
                Failure::Busy { retry_after_ms: 20 },
                [retry(20, Route), retry(128, Route)],
            ),
            (Failure::DiskFull, [retry(4, Route), retry(128, Route)]),
            (Failure::NotReady, [retry(4, Route), retry(128, Route)]),
            (Failure::OutcomeUnknown, [retry(4, Route), retry(128, Route)]),
            (Failure::Retired, [unknown(), unknown()]),
            (Failure::Locked, [retry(4, Route), retry(128, Route)]),
            (GIVEN_UP, [unknown(), unknown()]),
        ];
        for (failure, expected) in table {
            for (attempts, expected) in [1, 9].into_iter().zip(expected) {
                let standing = Standing {
                    may_be_applied: true,
                    ..standing(attempts)
                };
                assert_eq!(
                    decide(failure, standing),
                    expected,
                    "{failure:?} after {attempts}"
                );
            }
        }
    }

    #[test]
    fn a_write_in_doubt_never_fails_as_not_applied() {
        for failure in FAILURES {
            for attempts in 1..20 {
                for left in [0, 1, 50, 10_000] {
                    for news in [false, true] {
                        let standing = Standing {
                            left: ms(left),
                            may_be_applied: true,
                            news,
                            ..standing(attempts)
                        };
                        let decision = decide(failure, standing);
                        let sound = match decision {
                            Decision::Retry { refresh, .. } => refresh != Refresh::Number,
                            Decision::Fail(code) => code == Code::OutcomeUnknown,
                        };
                        assert!(sound, "{failure:?} {standing:?}: {decision:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_request_that_was_not_applied_is_never_called_unknown() {
        for failure in FAILURES {
            for attempts in 1..20 {
                for left in [0, 1, 50, 10_000] {
                    let decision = decide(
                        failure,
                        Standing {
                            left: ms(left),
                            ..standing(attempts)
                        },
                    );
                    assert_ne!(decision, Decision::Fail(Code::OutcomeUnknown), "{failure:?}");
                }
            }
        }
    }

    #[test]
    fn no_retry_begins_after_the_deadline() {
        for failure in FAILURES {
            for attempts in 1..20 {
                for may_be_applied in [false, true] {
                    let out_of_time = Standing {
                        left: ms(0),
                        may_be_applied,
                        ..standing(attempts)
                    };
                    assert!(
                        matches!(decide(failure, out_of_time), Decision::Fail(_)),
                        "{failure:?}"
                    );
                    let little = Standing {
                        left: ms(3),
                        ..out_of_time
                    };
                    if let Decision::Retry { after, .. } = decide(failure, little) {
                        assert!(after < little.left, "{failure:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn news_is_acted_on_at_once_but_not_for_ever() {
        let promptly = [
            Failure::NotLeader,
            Failure::StaleEpoch,
            Failure::NoSuchRange,
            Failure::Unreachable,
            Failure::NotSentInTime,
            Failure::NoAnswerInTime,
            Failure::Lost,
        ];
        for failure in promptly {
            let after = |attempts| match decide(
                failure,
                Standing {
                    news: true,
                    ..standing(attempts)
                },
            ) {
                Decision::Retry { after, .. } => after,
                Decision::Fail(code) => panic!("{failure:?} failed with {code:?}"),
            };
            assert_eq!((after(1), after(8)), (ms(0), ms(0)));
            assert_eq!(
                after(9),
                ms(128),
                "a pair of stores that send a request to and fro is not followed for ever"
            );
        }
    }

    #[test]
    fn who_has_waited_for_long_pauses_between_rounds_and_not_before_each_replica() {
        let after = |in_a_row, news| {
            let waited = Standing {
                in_a_row,
                news,
                ..standing(30)
            };
            decide(Failure::NotLeader, waited)
        };
        let round = [after(1, true), after(2, true), after(3, false)];
        assert_eq!(round, [0, 0, 128].map(|pause| retry(pause, Refresh::Route)));
    }

    #[test]
    fn a_store_that_asks_for_patience_gets_it_if_the_client_has_it() {
        let busy = Failure::Busy { retry_after_ms: 700 };
        assert_eq!(decide(busy, standing(1)), retry(700, Refresh::Route));
        let hurried = Standing {
            left: ms(500),
            ..standing(1)
        };
        assert_eq!(decide(busy, hurried), Decision::Fail(Code::Overloaded));
    }

    #[test]
    fn a_busy_range_is_not_blamed_for_what_came_before() {
        let waited = |busy| Standing { busy, ..standing(9) };
        for failure in [Failure::Busy { retry_after_ms: 20 }, Failure::Congested] {
            assert_eq!(decide(failure, waited(1)), retry(128, Refresh::Route));
            assert_eq!(decide(failure, waited(3)), Decision::Fail(Code::Overloaded));
        }
    }

    /// What goes on by itself, as a watch does, outlasts a range that is busy or has no leader, and asks ever less often.
    #[test]
    fn who_has_nobody_waiting_is_patient() {
        let patient = |attempts| Standing {
            is_patient: true,
            ..standing(attempts)
        };
        for failure in [
            Failure::Busy { retry_after_ms: 20 },
            Failure::Congested,
            Failure::NotLeader,
            Failure::Lost,
        ] {
            let decision = decide(failure, patient(1_000));
            assert_eq!(decision, retry(1_000, Refresh::Route), "{failure:?}");
        }
        for (failure, code) in [
            (Failure::Forgotten, Code::Forgotten),
            (Failure::Unsupported, Code::Unsupported),
            (Failure::Nonsense, Code::Internal),
        ] {
            assert_eq!(decide(failure, patient(3)), Decision::Fail(code));
        }
    }

    #[test]
    fn only_what_may_have_reached_a_range_leaves_doubt() {
        let doubtful: Vec<_> = FAILURES
            .into_iter()
            .filter(|failure| failure.may_have_applied())
            .collect();
        let expected = [
            Failure::NoAnswerInTime,
            Failure::Lost,
            Failure::Nonsense,
            Failure::OutcomeUnknown,
        ];
        assert_eq!(doubtful, expected);
    }

    #[test]
    fn the_transport_and_the_table_agree_on_what_was_delivered() {
        use std::sync::Arc;
        let addr: Arc<str> = "a:1".into();
        let remote = |code| rpc::Error::Remote {
            code,
            message: "".into(),
        };
        let errors = [
            rpc::Error::Unreachable {
                addr: addr.clone(),
                reason: "".into(),
            },
            rpc::Error::WrongCluster {
                ours: 1.into(),
                theirs: 2.into(),
            },
            rpc::Error::Refused {
                addr: addr.clone(),
                code: ErrorCode::ShuttingDown,
                message: "".into(),
            },
            rpc::Error::QueueFull { addr: addr.clone() },
            rpc::Error::TooLarge { len: 1 },
            rpc::Error::Closed,
            rpc::Error::DeadlineExceeded { sent: false },
            rpc::Error::DeadlineExceeded { sent: true },
            rpc::Error::Lost {
                addr,
                reason: rpc::CloseReason::PeerLeft,
            },
            remote(ErrorCode::Internal),
            remote(ErrorCode::Abandoned),
            remote(ErrorCode::UnknownMethod),
            remote(ErrorCode::BadRequest),
            remote(ErrorCode::Overloaded),
            remote(ErrorCode::ShuttingDown),
            remote(ErrorCode::Unavailable),
            remote(ErrorCode::WrongCluster),
            remote(ErrorCode::UnknownCluster),
            remote(ErrorCode::BadHello),
            remote(ErrorCode::Expired),
        ];
        for error in errors {
            let failure = Failure::from(&error);
            assert_eq!(
                failure.may_have_applied(),
                !error.certainly_not_delivered(),
                "{error:?} as {failure:?}"
            );
        }
    }
}
