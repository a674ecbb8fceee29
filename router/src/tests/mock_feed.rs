//! What has changed in the cluster in memory, told as real stores do: by the leader, from a revision on, while the range keeps its bounds.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::feed::{Change, FeedRequest, News, Refused, Told};
use holdfast_common::proto::kv::Consistency;
use holdfast_common::rpc::{ErrorCode, Reply, StreamReply};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use tokio::sync::watch;

use super::mock_cluster::{Cluster, State, Stored};

/// Changes from which on the rest goes into the next item.
const ITEM_CHANGES: usize = 3;

/// How often a stream without news gives a sign of life, after its store has made sure that it leads.
const SIGN_OF_LIFE: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Feeds {
    /// In the order of their revisions.
    changes: Vec<Change>,
    /// What changed in these spans, up to these revisions, is not remembered.
    pub forgotten: Vec<(Span, Revision)>,
    /// So many streams fall silent behind their first item.
    pub silent: usize,
    /// By whom streams were asked for, and which.
    pub asked: Vec<(StoreId, FeedRequest)>,
    /// Streams that somebody reads.
    pub open: usize,
    /// Through which revision the last item told.
    pub told: Revision,
    news: watch::Sender<()>,
}

impl Cluster {
    /// All of these keys come to this at once. The revision.
    pub(super) fn change(&self, keys: &[&[u8]], news: News) -> u64 {
        let mut state = self.state.lock();
        state.last_revision += 1;
        let revision = Revision(state.last_revision);
        let change = |key: &&[u8]| Change {
            key: Key::new(Bytes::copy_from_slice(key)).expect("a key"),
            revision,
            news: news.clone(),
        };
        state.feeds.changes.extend(keys.iter().map(change));
        state.feeds.news.send_replace(());
        revision.0
    }

    /// Writes a key.
    pub(super) fn write(&self, key: &str, value: &str) -> u64 {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let expires_ms = 0;
        self.change(&[key.as_bytes()], News::Put { value, expires_ms })
    }
}

impl Stored {
    pub(super) fn feed(&self, feeds: &mut Feeds, body: &[u8], reply: Reply) {
        let Ok(request) = proto::decode::<FeedRequest>(body) else {
            return reply.fail(ErrorCode::BadRequest, "not a request for a feed");
        };
        feeds.asked.push((self.id, request.clone()));
        feeds.open += 1;
        let falls_silent = feeds.silent > 0;
        feeds.silent -= usize::from(falls_silent);
        let (stored, news) = (self.clone(), feeds.news.subscribe());
        let stream = reply.into_stream();
        tokio::spawn(async move {
            stored.tell(request, stream, news, falls_silent).await;
            stored.state.lock().feeds.open -= 1;
        });
    }

    async fn tell(
        &self,
        request: FeedRequest,
        mut stream: StreamReply,
        mut news: watch::Receiver<()>,
        falls_silent: bool,
    ) {
        let mut after = request.after;
        loop {
            news.mark_unchanged();
            let item = self.next_item(&request, after);
            let told = item.as_ref().ok().map(|told| told.through);
            if stream.send(proto::encode(&item)).await.is_err() {
                return;
            }
            if falls_silent {
                return stream.closed().await;
            }
            let Some(through) = told else {
                return stream.finish();
            };
            self.state.lock().feeds.told = through;
            if after.replace(through) == told {
                tokio::select! {
                    _ = news.changed() => {}
                    () = clock::sleep(SIGN_OF_LIFE) => {}
                    () = stream.closed() => return,
                }
            }
        }
    }

    fn next_item(&self, request: &FeedRequest, after: Option<Revision>) -> Result<Told, Refused> {
        let state = self.state.lock();
        self.check(&state, request.target, &request.span, Consistency::Linearizable)?;
        let last = state.last_of(&request.span);
        let after = after.unwrap_or(last);
        let mut forgotten = state.feeds.forgotten.iter();
        if forgotten.any(|(span, floor)| span.overlaps(&request.span) && *floor > after) {
            return Err(Refused::Forgotten);
        }
        let is_told =
            |change: &&Change| change.revision > after && request.span.contains(change.key.as_bytes());
        let mut changes: Vec<Change> = state.feeds.changes.iter().filter(is_told).cloned().collect();
        let through = match changes.get(ITEM_CHANGES) {
            Some(_) => changes[ITEM_CHANGES - 1].revision,
            None => last.max(after),
        };
        changes.retain(|change| change.revision <= through);
        let held = Vec::from_iter(state.transactions.first_in(&request.span));
        Ok(Told {
            changes,
            through,
            held,
        })
    }
}

impl State {
    /// The last revision of the range that holds a span.
    fn last_of(&self, span: &Span) -> Revision {
        let mut ranges = self.ranges.iter().map(|range| &range.descriptor.span);
        let range = ranges.find(|range| range.covers(span));
        let is_here = |change: &&Change| range.is_some_and(|range| range.contains(change.key.as_bytes()));
        let last = self.feeds.changes.iter().rev().find(is_here);
        last.map(|change| change.revision).unwrap_or_default()
    }
}
