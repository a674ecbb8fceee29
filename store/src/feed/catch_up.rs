//! Catch-up reads: the leader fetches changes that it lacks from another replica's buffer.
//!
//! A replica has no changes from before its store started or before it joined the range. If a
//! watcher resumes from an older revision, the leader queries the other replicas and forwards the
//! first useful response, one page at a time, until the watcher reaches the leader's own history.
//! The leader does not keep the fetched changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::{FeedBatch, FeedCatchUpRequest, FeedError, FeedRequest};
use holdfast_common::proto::{self, kv, method};
use holdfast_common::rpc;
use holdfast_common::rpc::{Lane, Reply};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::revision::Revision;

use crate::replica::Replica;

/// Timeout for the other replicas' responses. It is shorter than the router's timeout for the first
/// item.
const RPC_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Part of that timeout that a follower may spend reaching the leader's applied index. Followers
/// receive entries and commit updates slightly later.
const APPLY_WAIT: Duration = Duration::from_secs(1);

/// The result of asking other replicas for the changes after a revision.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CatchUpResult {
    /// One page of changes from one replica.
    Changes(FeedBatch),
    /// A replica may have the changes, but it timed out or currently has different bounds.
    RetryLater,
    /// No replica has the changes.
    Compacted,
}

/// Requests the changes after `after` from all other replicas.
pub(crate) async fn fetch_from_peers(
    replica: &Replica,
    request: &FeedRequest,
    after: Revision,
) -> CatchUpResult {
    let Some(range) = replica.descriptor() else {
        return CatchUpResult::Compacted;
    };
    let applied = replica.shared.read().applied;
    let body = proto::encode(&FeedCatchUpRequest {
        request: FeedRequest {
            after: Some(after),
            ..request.clone()
        },
        applied: applied.map_or(0, |applied| applied.index),
    });
    let others = range.replicas.iter().filter(|other| other.id != replica.id);
    let requests = others.map(|other| fetch_from_store(replica, other.store, body.clone()));
    let mut responses: FuturesUnordered<_> = requests.collect();
    let mut result = CatchUpResult::Compacted;
    while let Some(response) = responses.next().await {
        match response {
            CatchUpResult::Changes(item) if item.through > after => {
                return CatchUpResult::Changes(truncate_to(
                    replica.shared.read().last_revision,
                    item,
                ));
            }
            CatchUpResult::RetryLater => result = CatchUpResult::RetryLater,
            CatchUpResult::Changes(_) | CatchUpResult::Compacted => {}
        }
    }
    result
}

/// Requests the changes from the replica on `store`.
async fn fetch_from_store(replica: &Replica, store: StoreId, body: Bytes) -> CatchUpResult {
    let Some(address) = replica.ctx.addresses.get(store) else {
        return CatchUpResult::Compacted;
    };
    let peer = replica.ctx.client.peer(&address, Lane::Bulk);
    let deadline = clock::now() + RPC_TIMEOUT;
    classify_response(peer.call(method::STORE_FEED_CATCH_UP, body, deadline).await)
}

/// Classifies a response or network error. A store that is permanently down is unreachable on the
/// next attempt, which counts as having no changes.
fn classify_response(response: Result<Bytes, rpc::Error>) -> CatchUpResult {
    let response = match response {
        Ok(response) => proto::decode::<Result<FeedBatch, FeedError>>(&response),
        Err(error) if error.certainly_not_delivered() => return CatchUpResult::Compacted,
        Err(_) => return CatchUpResult::RetryLater,
    };
    match response {
        Ok(Ok(item)) => CatchUpResult::Changes(item),
        // The leader has not applied a split or merge yet, or applied it after sending the request.
        Ok(Err(FeedError::Range(kv::Error::StaleEpoch { .. } | kv::Error::NotReady(_)))) => {
            CatchUpResult::RetryLater
        }
        Ok(Err(_)) | Err(_) => CatchUpResult::Compacted,
    }
}

/// Drops the changes that the leader has not applied yet, so that a client that reads after an
/// event sees the change.
fn truncate_to(last_revision: Revision, mut item: FeedBatch) -> FeedBatch {
    let count = item
        .changes
        .partition_point(|change| change.revision <= last_revision);
    item.changes.truncate(count);
    item.through = item.through.min(last_revision);
    item
}

/// Serves a leader's catch-up request from this replica's buffer.
pub(crate) fn serve_catch_up(replica: Arc<Replica>, request: FeedCatchUpRequest, reply: Reply) {
    tokio::spawn(async move {
        let wait = replica.raft.wait(Some(APPLY_WAIT));
        // On timeout, respond with what is buffered: that may be all that the leader lacks.
        let _ = wait
            .applied_index_at_least(Some(request.applied), "caught up")
            .await;
        // Wait for send capacity before building the page: pages are large, and many requests may
        // arrive together.
        reply.wait_for_capacity().await;
        reply.send(proto::encode(&read_buffered(&replica, &request.request)));
    });
}

/// Checks the bounds before and after the read, since changes may be missing for keys that a
/// concurrent split or merge moves.
fn read_buffered(replica: &Replica, request: &FeedRequest) -> Result<FeedBatch, FeedError> {
    let after = request.after.unwrap_or_default();
    replica.admit_span(request.target, &request.span)?;
    let item = replica.shared.feed().read_for_catch_up(request, after);
    replica.admit_span(request.target, &request.span)?;
    item.map_err(|_| FeedError::Compacted)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::{Change, ChangeKind};
    use holdfast_common::types::key::Key;

    use super::*;

    fn feed_item(revisions: &[u64], through: u64) -> FeedBatch {
        let change = |revision: &u64| Change {
            key: Key::new("a").unwrap(),
            revision: Revision(*revision),
            kind: ChangeKind::Deleted,
        };
        FeedBatch {
            changes: revisions.iter().map(change).collect(),
            through: Revision(through),
            locks: Vec::new(),
        }
    }

    #[test]
    fn transient_failure_is_not_treated_as_compacted() {
        let rejection = |rejection| Ok(proto::encode(&Err::<FeedBatch, FeedError>(rejection)));
        let current = Vec::new();
        for (response, expected) in [
            (
                Ok(proto::encode(&Ok::<_, FeedError>(feed_item(&[3], 5)))),
                CatchUpResult::Changes(feed_item(&[3], 5)),
            ),
            (rejection(FeedError::Compacted), CatchUpResult::Compacted),
            (
                rejection(kv::Error::NoSuchRange.into()),
                CatchUpResult::Compacted,
            ),
            (
                rejection(kv::Error::StaleEpoch { current }.into()),
                CatchUpResult::RetryLater,
            ),
            (
                rejection(kv::Error::NotReady(String::new()).into()),
                CatchUpResult::RetryLater,
            ),
            (Ok(Bytes::new()), CatchUpResult::Compacted),
            (
                Err(rpc::Error::DeadlineExceeded { sent: true }),
                CatchUpResult::RetryLater,
            ),
            (
                Err(rpc::Error::DeadlineExceeded { sent: false }),
                CatchUpResult::Compacted,
            ),
        ] {
            let label = format!("{response:?}");
            assert_eq!(classify_response(response), expected, "{label}");
        }
    }

    #[test]
    fn changes_beyond_the_leaders_revision_are_dropped() {
        for (last_revision, expected) in [
            (9, feed_item(&[3, 5, 5, 7], 8)),
            (7, feed_item(&[3, 5, 5, 7], 7)),
            (6, feed_item(&[3, 5, 5], 6)),
            (2, feed_item(&[], 2)),
        ] {
            assert_eq!(
                truncate_to(Revision(last_revision), feed_item(&[3, 5, 5, 7], 8)),
                expected
            );
        }
    }
}
