//! What the leader of a range does not remember, and another of its replicas does.
//!
//! A replica knows nothing of what changed before its store was started, or before it came to the range. When somebody comes back to it who
//! was told less than it remembers, it asks the others, and passes on what the first of them tells, an item at a time, until he is where its
//! own memory begins. It keeps nothing of that.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::{FeedRequest, Recall, Refused, Told};
use holdfast_common::proto::{self, kv, method};
use holdfast_common::rpc;
use holdfast_common::rpc::{Lane, Reply};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::revision::Revision;

use crate::replica::Replica;

/// How long the others may take to answer: less than a router waits for the first item.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// How long each may take of that to apply what the leader has applied: followers are sent entries, and hear of commits, a little later.
const CATCHING_UP: Duration = Duration::from_secs(1);

/// What the other replicas say of what has changed after a revision.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Recalled {
    /// As much as one of them tells in an item.
    Told(Told),
    /// One of them may remember, and did not say so in time, or has other bounds just now.
    NotYet,
    /// None of them remembers.
    Nothing,
}

/// Asks the other replicas what has changed after a revision.
pub(super) async fn ask_others(replica: &Replica, request: &FeedRequest, after: Revision) -> Recalled {
    let Some(range) = replica.descriptor() else {
        return Recalled::Nothing;
    };
    let applied = replica.shared.read().applied;
    let question = proto::encode(&Recall {
        request: FeedRequest {
            after: Some(after),
            ..request.clone()
        },
        applied: applied.map_or(0, |applied| applied.index),
    });
    let others = range.replicas.iter().filter(|other| other.id != replica.id);
    let asked = others.map(|other| ask(replica, other.store, question.clone()));
    let mut answers: FuturesUnordered<_> = asked.collect();
    let mut recalled = Recalled::Nothing;
    while let Some(answer) = answers.next().await {
        match answer {
            Recalled::Told(told) if told.through > after => {
                return Recalled::Told(up_to(replica.shared.read().last_revision, told));
            }
            Recalled::NotYet => recalled = Recalled::NotYet,
            Recalled::Told(_) | Recalled::Nothing => {}
        }
    }
    recalled
}

/// What the replica on another store says.
async fn ask(replica: &Replica, store: StoreId, question: Bytes) -> Recalled {
    let Some(address) = replica.site.addresses.get(store) else {
        return Recalled::Nothing;
    };
    let peer = replica.site.client.peer(&address, Lane::Bulk);
    let deadline = clock::now() + PATIENCE;
    heard(peer.call(method::STORE_RECALL, question, deadline).await)
}

/// What an answer says, or that there is none. A store that is gone for good can't be reached the next time, and has forgotten everything.
fn heard(answer: Result<Bytes, rpc::Error>) -> Recalled {
    let answer = match answer {
        Ok(answer) => proto::decode::<Result<Told, Refused>>(&answer),
        Err(error) if error.certainly_not_delivered() => return Recalled::Nothing,
        Err(_) => return Recalled::NotYet,
    };
    match answer {
        Ok(Ok(told)) => Recalled::Told(told),
        // The leader has yet to apply a split or a merge, or did so after it had asked.
        Ok(Err(Refused::Range(kv::Error::StaleEpoch { .. } | kv::Error::NotReady(_)))) => Recalled::NotYet,
        Ok(Err(_)) | Err(_) => Recalled::Nothing,
    }
}

/// As much of it as the leader has applied, too: whoever is told of a change, and then reads, is to find it.
fn up_to(last: Revision, mut told: Told) -> Told {
    let count = told.changes.partition_point(|change| change.revision <= last);
    told.changes.truncate(count);
    told.through = told.through.min(last);
    told
}

/// Tells the leader of the range what this replica remembers.
pub(crate) fn remind(replica: Arc<Replica>, recall: Recall, reply: Reply) {
    tokio::spawn(async move {
        let wait = replica.raft.wait(Some(CATCHING_UP));
        // One that lags for longer tells what it has: that may be all that the leader lacks.
        let _ = wait
            .applied_index_at_least(Some(recall.applied), "caught up")
            .await;
        // Before it is made: many may ask at once, and an item is large.
        reply.room().await;
        reply.send(proto::encode(&remembered(&replica, &recall.request)));
    });
}

/// The bounds are looked at on either side: what changed in keys that come or go meanwhile may be missing.
fn remembered(replica: &Replica, request: &FeedRequest) -> Result<Told, Refused> {
    let after = request.after.unwrap_or_default();
    replica.admit_span(request.target, &request.span)?;
    let told = replica.shared.feed().recall(request, after);
    replica.admit_span(request.target, &request.span)?;
    told.map_err(|_| Refused::Forgotten)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::{Change, News};
    use holdfast_common::types::key::Key;

    use super::*;

    fn told(revisions: &[u64], through: u64) -> Told {
        let change = |revision: &u64| Change {
            key: Key::new("a").unwrap(),
            revision: Revision(*revision),
            news: News::Deleted,
        };
        Told {
            changes: revisions.iter().map(change).collect(),
            through: Revision(through),
            held: Vec::new(),
        }
    }

    #[test]
    fn who_can_not_say_just_now_has_not_forgotten() {
        let refused = |refused| Ok(proto::encode(&Err::<Told, Refused>(refused)));
        let current = Vec::new();
        for (answer, said) in [
            (
                Ok(proto::encode(&Ok::<_, Refused>(told(&[3], 5)))),
                Recalled::Told(told(&[3], 5)),
            ),
            (refused(Refused::Forgotten), Recalled::Nothing),
            (refused(kv::Error::NoSuchRange.into()), Recalled::Nothing),
            (
                refused(kv::Error::StaleEpoch { current }.into()),
                Recalled::NotYet,
            ),
            (
                refused(kv::Error::NotReady(String::new()).into()),
                Recalled::NotYet,
            ),
            (Ok(Bytes::new()), Recalled::Nothing),
            (Err(rpc::Error::DeadlineExceeded { sent: true }), Recalled::NotYet),
            (
                Err(rpc::Error::DeadlineExceeded { sent: false }),
                Recalled::Nothing,
            ),
        ] {
            let shown = format!("{answer:?}");
            assert_eq!(heard(answer), said, "{shown}");
        }
    }

    #[test]
    fn nothing_is_told_that_the_leader_has_yet_to_apply() {
        for (last, expected) in [
            (9, told(&[3, 5, 5, 7], 8)),
            (7, told(&[3, 5, 5, 7], 7)),
            (6, told(&[3, 5, 5], 6)),
            (2, told(&[], 2)),
        ] {
            assert_eq!(up_to(Revision(last), told(&[3, 5, 5, 7], 8)), expected);
        }
    }
}
