//! The change feed of the mock cluster. As on a real store, the leader streams changes after a
//! given revision for as long as the range keeps its bounds.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::feed::{Change, ChangeKind, FeedBatch, FeedError, FeedRequest};
use holdfast_common::proto::kv::Consistency;
use holdfast_common::rpc::{ErrorCode, Reply, StreamReply};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use tokio::sync::watch;

use super::mock_cluster::{MockCluster, MockState, MockStoreService};

/// Number of changes after which the rest goes into the next batch.
const BATCH_CHANGES: usize = 3;

/// Interval at which an idle stream rechecks leadership and sends a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct MockFeeds {
    /// All changes, in revision order.
    changes: Vec<Change>,
    /// Changes in these spans up to these revisions are no longer retained.
    pub compacted: Vec<(Span, Revision)>,
    /// Number of streams that will stall after their first batch.
    pub stalled_streams: usize,
    /// All feed requests, with the store that received each.
    pub requests: Vec<(StoreId, FeedRequest)>,
    /// Number of open streams.
    pub open: usize,
    /// Revision through which the last batch was complete.
    pub sent_through: Revision,
    notify: watch::Sender<()>,
}

impl MockCluster {
    /// Applies the same change to all `keys` atomically and returns its revision.
    pub(super) fn change(&self, keys: &[&[u8]], kind: ChangeKind) -> u64 {
        let mut state = self.state.lock();
        state.last_revision += 1;
        let revision = Revision(state.last_revision);
        let change = |key: &&[u8]| Change {
            key: Key::new(Bytes::copy_from_slice(key)).expect("valid key"),
            revision,
            kind: kind.clone(),
        };
        state.feeds.changes.extend(keys.iter().map(change));
        state.feeds.notify.send_replace(());
        revision.0
    }

    /// Writes a key.
    pub(super) fn write(&self, key: &str, value: &str) -> u64 {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let expires_ms = 0;
        self.change(&[key.as_bytes()], ChangeKind::Put { value, expires_ms })
    }
}

impl MockStoreService {
    pub(super) fn feed(&self, feeds: &mut MockFeeds, body: &[u8], reply: Reply) {
        let Ok(request) = proto::decode::<FeedRequest>(body) else {
            return reply.fail(ErrorCode::BadRequest, "invalid feed request");
        };
        feeds.requests.push((self.id, request.clone()));
        feeds.open += 1;
        let stalls = feeds.stalled_streams > 0;
        feeds.stalled_streams -= usize::from(stalls);
        let (service, notify) = (self.clone(), feeds.notify.subscribe());
        let stream = reply.into_stream();
        tokio::spawn(async move {
            service
                .stream_changes(request, stream, notify, stalls)
                .await;
            service.state.lock().feeds.open -= 1;
        });
    }

    async fn stream_changes(
        &self,
        request: FeedRequest,
        mut stream: StreamReply,
        mut notify: watch::Receiver<()>,
        stalls: bool,
    ) {
        let mut after = request.after;
        loop {
            notify.mark_unchanged();
            let batch = self.next_batch(&request, after);
            let batch_through = batch
                .as_ref()
                .ok()
                .map(|batch_through| batch_through.through);
            if stream.send(proto::encode(&batch)).await.is_err() {
                return;
            }
            if stalls {
                return stream.closed().await;
            }
            let Some(through) = batch_through else {
                return stream.finish();
            };
            self.state.lock().feeds.sent_through = through;
            if after.replace(through) == batch_through {
                tokio::select! {
                    _ = notify.changed() => {}
                    () = clock::sleep(HEARTBEAT_INTERVAL) => {}
                    () = stream.closed() => return,
                }
            }
        }
    }

    fn next_batch(
        &self,
        request: &FeedRequest,
        after: Option<Revision>,
    ) -> Result<FeedBatch, FeedError> {
        let state = self.state.lock();
        self.check_epoch_and_leader(
            &state,
            request.target,
            &request.span,
            Consistency::Linearizable,
        )?;
        let last = state.last_revision_of(&request.span);
        let after = after.unwrap_or(last);
        let mut compacted = state.feeds.compacted.iter();
        if compacted.any(|(span, floor)| span.overlaps(&request.span) && *floor > after) {
            return Err(FeedError::Compacted);
        }
        let is_requested = |change: &&Change| {
            change.revision > after && request.span.contains(change.key.as_bytes())
        };
        let mut changes: Vec<Change> = state
            .feeds
            .changes
            .iter()
            .filter(is_requested)
            .cloned()
            .collect();
        let through = match changes.get(BATCH_CHANGES) {
            Some(_) => changes[BATCH_CHANGES - 1].revision,
            None => last.max(after),
        };
        changes.retain(|change| change.revision <= through);
        let held = Vec::from_iter(state.transactions.first_lock_in(&request.span));
        Ok(FeedBatch {
            changes,
            through,
            locks: held,
        })
    }
}

impl MockState {
    /// Returns the last revision of the range that contains `span`.
    fn last_revision_of(&self, span: &Span) -> Revision {
        let mut ranges = self.ranges.iter().map(|range| &range.descriptor.span);
        let range = ranges.find(|range| range.covers(span));
        let in_range =
            |change: &&Change| range.is_some_and(|range| range.contains(change.key.as_bytes()));
        let last = self.feeds.changes.iter().rev().find(in_range);
        last.map(|change| change.revision).unwrap_or_default()
    }
}
