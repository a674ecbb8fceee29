//! The change feed of the mock cluster, which serves reads from the shared history.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::feed::{
    FeedChange, FeedNotice, FeedPage, FeedRequest, FeedResponse, MAX_FEED_RANGES, PollRequest,
    PollResponse, SubscriberId, SubscriptionId, SubscriptionUpdate,
};
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::proto::kv::{Consistency, Error, TargetRange};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Reply, Request};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::mock_cluster::{MockCluster, MockState, MockStoreService};

#[derive(Default)]
pub(super) struct MockFeeds {
    /// All reads received.
    pub requests: Vec<FeedRequest>,
    pub subscribers: BTreeMap<SubscriberId, BTreeMap<SubscriptionId, Span>>,
    /// The process ID of all stores.
    pub process: u64,
    /// If true, subscriptions send no notices.
    pub is_silent: bool,
    /// A store that never responds to reads.
    pub stalled: Option<StoreId>,
    /// The stores lack the changes below this revision, whatever the sequencer reports.
    pub compacted: Revision,
    parked_replies: Vec<Reply>,
}

impl MockCluster {
    /// Removes all `keys` atomically and returns the revision.
    pub(super) fn remove(&self, keys: &[&[u8]], kind: ChangeKind) -> u64 {
        let mut state = self.state.lock();
        let revision = state.allocate();
        for key in keys {
            let key = Key::new(Bytes::copy_from_slice(key)).expect("valid key");
            state.change_at(&key, kind.clone(), revision);
        }
        revision.0
    }

    /// Writes a key, and returns it with the revision.
    pub(super) fn write(&self, key: &str, value: &str) -> (String, u64) {
        (key.to_owned(), self.put(key.as_bytes(), value.as_bytes()))
    }
}

impl MockStoreService {
    pub(super) fn feed(&self, state: &mut MockState, request: &Request, reply: Reply) {
        let request: FeedRequest = proto::decode(&request.body).expect("valid request");
        assert!(request.ranges.len() <= MAX_FEED_RANGES);
        assert!(request.start < request.end && request.end.last_started().0 <= state.last_revision);
        state.feeds.requests.push(request.clone());
        if state.feeds.stalled == Some(self.id) {
            return state.feeds.parked_replies.push(reply);
        }
        let mut page = FeedPage::empty(request.end.clone());
        let mut failures = Vec::new();
        for (index, (target, span)) in request.ranges.iter().enumerate() {
            match self.read_changes(state, &request, *target, span) {
                Ok(part) => page.merge(part, request.max_bytes as usize),
                Err(error) => failures.push((index, error)),
            }
        }
        let locks = Vec::new();
        reply.send(proto::encode(&FeedResponse {
            page,
            failures,
            locks,
            process: state.feeds.process,
        }));
    }

    fn read_changes(
        &self,
        state: &MockState,
        request: &FeedRequest,
        target: TargetRange,
        span: &Span,
    ) -> Result<FeedPage, Error> {
        self.check_epoch_and_leader(state, target, span, Consistency::Linearizable)?;
        if let Some(lock) = state.transactions.first_lock_in(span) {
            return Err(Error::Locked(Box::new(lock)));
        }
        if request.start.revision < state.feeds.compacted {
            return Err(Error::Compacted(state.feeds.compacted));
        }
        let is_requested = |change: &&Change| {
            change.cursor() >= request.start && span.contains(change.key.as_bytes())
        };
        let changes = state.history.iter().filter(is_requested);
        let changes = changes.map(|change| FeedChange::new(change.clone(), request.projection));
        Ok(FeedPage {
            changes: changes.collect(),
            end: request.end.clone(),
        })
    }

    pub(super) fn serve_subscriber(&self, state: &mut MockState, request: &Request, reply: Reply) {
        let body = &request.body;
        match request.method {
            method::KV_SUBSCRIBE => self.subscribe(state, proto::decode(body).unwrap(), reply),
            method::KV_FEED_POLL => reply.send(proto::encode(
                &self.poll(state, proto::decode(body).unwrap()),
            )),
            _ => {
                let update: SubscriptionUpdate = proto::decode(body).unwrap();
                let spans = state.feeds.subscribers.get_mut(&update.subscriber);
                reply.send(proto::encode(&spans.is_some()));
                if let Some(spans) = spans {
                    spans.extend(update.added);
                    spans.retain(|id, _| !update.removed.contains(id));
                }
            }
        }
    }

    fn poll(&self, state: &MockState, request: PollRequest) -> Option<PollResponse> {
        let spans = state.feeds.subscribers.get(&request.subscriber)?;
        let mut changed = Vec::new();
        let ranges = request.ranges.iter().map(|(target, span, after)| {
            self.check_epoch_and_leader(state, *target, span, Consistency::Linearizable)?;
            let changes = state
                .history
                .iter()
                .filter(|it| it.revision > *after && span.contains(it.key.as_bytes()));
            changed.extend(matches(spans, changes));
            let locked = spans
                .iter()
                .filter(|(_, span)| state.transactions.first_lock_in(span).is_some());
            changed.extend(locked.map(|(id, _)| (*id, request.through)));
            Ok(request.through)
        });
        Some(PollResponse {
            ranges: ranges.collect(),
            changed: Some(changed),
            process: state.feeds.process,
        })
    }

    /// Sends notices for the changes on all stores.
    fn subscribe(&self, state: &mut MockState, id: SubscriberId, reply: Reply) {
        state.feeds.subscribers.insert(id, BTreeMap::new());
        let mut changed = state.changed.subscribe();
        let mut sent = state.history.len();
        let state = self.state.clone();
        let mut stream = reply.into_stream();
        tokio::spawn(async move {
            let mut notice = FeedNotice::Refresh;
            while stream.send(proto::encode(&notice)).await.is_ok() {
                tokio::select! {
                    _ = changed.changed() => {}
                    () = stream.closed() => break,
                }
                let MockState { history, feeds, .. } = &*state.lock();
                let new = history.iter().skip(sent).filter(|_| !feeds.is_silent);
                notice = FeedNotice::Changed(matches(&feeds.subscribers[&id], new));
                sent = history.len();
            }
            state.lock().feeds.subscribers.remove(&id);
        });
    }
}

fn matches<'a>(
    spans: &BTreeMap<SubscriptionId, Span>,
    changes: impl Iterator<Item = &'a Change>,
) -> Vec<(SubscriptionId, Revision)> {
    let of_change = |change: &'a Change| {
        let spans = spans
            .iter()
            .filter(|(_, span)| span.contains(change.key.as_bytes()));
        spans.map(|(id, _)| (*id, change.revision))
    };
    changes.flat_map(of_change).collect()
}
