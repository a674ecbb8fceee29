//! The watches of one stream. They wait for changes concurrently, but responses are built one at a
//! time and only on demand, so they do not pile up for a slow client.
//!
//! A *progress* response has no events, and tells the client that it has all events up to a
//! revision. The client can request one for the whole stream (see `Barrier`). A watch with
//! `progress_notify` also gets one periodically while it is idle, a *notification*. Watchers get
//! their changes from *feeds*, which the router advances by polling the stores
//! (`docs/internals/watches.md`).
//!
//! A response can be divided in two ways. *Fragments* are etcd's: separate responses with the
//! events of one revision, which the client joins. *Pieces* are parts of the encoding of one
//! response, which are produced as the client reads them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{AbortHandle, Abortable, BoxFuture, OptionFuture, abortable};
use futures::stream::{BoxStream, Fuse, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::sequencer::RevisionBounds;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::watch_create_request::FilterType;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::watch;
use tonic::Status;

use super::WatchReply;
use super::encoder::{Encoder, EventFilter, EventTotals};
use crate::api::etcd::call::Call;
use crate::api::etcd::{kv, status};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::watch::{Consumer, FeedHandle, WatchFilter, Watcher};
use crate::metrics::GaugeGuard;
use crate::problem::Problem;

/// The watch ID in a response that rejects a new watch, and in a progress response for the whole
/// stream.
const NO_WATCH: i64 = -1;

/// Size in bytes above which the events of one revision are split into fragments, if the watch has
/// enabled them.
const FRAGMENT_BYTES: usize = 1024 * 1024;

/// Size in bytes above which the events of one revision are split even if the watch has not enabled
/// fragments. Go clients always reassemble them.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// Maximum number of requests that share one call to the sequencer.
const MAX_BATCH_LEN: usize = 64;

/// Maximum time for which a progress request delays events.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A future that returns a watcher and its watch ID once the watcher is ready.
type Wait = Abortable<BoxFuture<'static, (i64, Result<Watcher, RequestError>)>>;

/// Turns the requests of a stream into its responses.
pub(super) struct Multiplexer {
    call: Call,
    requests: Fuse<BoxStream<'static, Result<WatchRequest, Status>>>,
    /// Requests that have been received and not yet handled.
    batch: Vec<RequestUnion>,
    consumer: Arc<Consumer>,
    watches: BTreeMap<i64, WatchState>,
    next_id: i64,
    /// The watchers that wait for changes. Each watch has one `Watcher`, which is here, in
    /// `fragmenting` or paused in the barrier.
    waiting: FuturesUnordered<Wait>,
    /// A watcher in the middle of a revision. No other response may come between its fragments.
    fragmenting: Option<(i64, Watcher)>,
    barrier: Option<Barrier>,
    /// True if a progress request has arrived since the last barrier began.
    is_progress_requested: bool,
    notify_at: Instant,
    /// The unsent notifications of the current round, by descending revision, with their watch IDs.
    notifications: Vec<(Revision, i64)>,
    /// The revision of the last progress response or notification. No later one is lower.
    last_progress: Revision,
    /// The responses of the last step.
    responses: VecDeque<WatchResponse>,
    /// The next piece of a response with events, and the encoder of its later pieces.
    piece: Option<Bytes>,
    encoder: Option<Box<Encoder>>,
}

struct WatchState {
    /// Every event up to this revision has been sent.
    position: Revision,
    /// As in etcd, the watch gets no progress below a revision that its client already knows. This
    /// is the highest of its start revision, the revision in its `created` response and that of its
    /// last event.
    min_progress: Revision,
    /// True if no event has been sent since the last round of notifications.
    is_idle: bool,
    progress_notify: bool,
    filter: EventFilter,
    max_response_bytes: usize,
    feed: Arc<FeedHandle>,
    wait: Option<AbortHandle>,
    _permit: Reservation,
    _gauge: GaugeGuard,
}

impl WatchState {
    /// Returns the position, after skipping the revisions that changed none of the watched keys.
    fn progress(&mut self) -> Revision {
        self.position = self.feed.progress(self.position);
        self.position
    }
}

/// A pending progress request. The router responds once every watch has sent all events up to
/// `revision` and none after it.
///
/// For example, with a barrier at revision 20:
/// ```text
/// watch  position  next event  state
///   1       20        none     waits for changes as usual
///   2       20         23      paused: 23 must follow the progress response
///   3       15         18      behind: the response waits for 18, and for position 20
/// ```
struct Barrier {
    revision: Revision,
    /// The IDs of the watches that have not reached the revision.
    behind: BTreeSet<i64>,
    /// Signals that idle watches may have advanced.
    polled: watch::Receiver<()>,
    /// Watchers whose next events follow the revision.
    paused: BTreeMap<i64, Watcher>,
    /// Time at which the router drops the request and resumes the paused watchers. Set when the
    /// first watcher is paused.
    expires_at: Option<Instant>,
}

impl Multiplexer {
    /// Creates a stream without watches. Watches continue after `requests` has ended.
    pub(super) fn new(
        call: Call,
        requests: BoxStream<'static, Result<WatchRequest, Status>>,
    ) -> Self {
        Self {
            requests: requests.fuse(),
            batch: Vec::new(),
            consumer: Consumer::new(&call.service.feeds, call.watch_memory()),
            watches: BTreeMap::new(),
            next_id: 0,
            waiting: FuturesUnordered::new(),
            fragmenting: None,
            barrier: None,
            is_progress_requested: false,
            notify_at: clock::now() + call.service.feeds.progress_interval,
            notifications: Vec::new(),
            last_progress: Revision::ZERO,
            responses: VecDeque::new(),
            piece: None,
            encoder: None,
            call,
        }
    }

    /// Waits for the next response or piece. An error ends the stream.
    pub(super) async fn next(&mut self) -> Result<WatchReply, Status> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(WatchReply::Message(Box::new(response)));
            }
            if let Some(piece) = self.piece.take() {
                return Ok(WatchReply::Piece(piece));
            }
            tokio::task::coop::consume_budget().await;
            self.step().await?;
        }
    }

    /// Does the most urgent piece of work, or waits for one. It may produce no response.
    async fn step(&mut self) -> Result<(), Status> {
        // Finish a response whose first pieces were sent. No other message can interrupt it, so an
        // error cannot cancel just this watch, and ends the stream.
        if let Some(encoder) = self.encoder.take() {
            return self.encode(encoder).await.map_err(resumable);
        }

        // Clients join consecutive fragments, so finish the revision before anything else.
        if let Some((id, watcher)) = self.fragmenting.take() {
            return self.deliver(id, watcher, true).await;
        }

        if let Some((revision, id)) = self.notifications.pop() {
            self.report_progress(id, revision);
            return Ok(());
        }
        if !self.batch.is_empty() {
            return self.handle_batch().await;
        }

        // The watcher of an idle watch never becomes ready, because it has no events. So check here
        // whether its feed has reached the barrier.
        while let Some(barrier) = &mut self.barrier
            && let Some(state) = barrier
                .behind
                .first()
                .and_then(|id| self.watches.get_mut(id))
            && state.progress() >= barrier.revision
        {
            barrier.behind.pop_first();
        }

        let now = clock::now();
        let due = match &self.barrier {
            Some(barrier) if barrier.behind.is_empty() => {
                self.report_progress(NO_WATCH, barrier.revision);
                self.end_barrier();
                return Ok(());
            }
            Some(barrier) => barrier.expires_at.unwrap_or(self.notify_at),
            None if self.is_progress_requested => return self.begin_barrier().await,
            None => self.notify_at,
        };

        // An expired barrier gets no response, because some watch has not reached its revision.
        if due <= now {
            match self.barrier {
                Some(Barrier {
                    expires_at: Some(_),
                    ..
                }) => self.end_barrier(),
                _ => self.notify_idle(),
            }
            return Ok(());
        }

        // Requests come first, so that a busy watch cannot delay its own cancellation.
        let polled = OptionFuture::from(self.barrier.as_mut().map(|it| it.polled.changed()));
        tokio::select! {
            biased;
            Some(request) = self.requests.next() => self.receive(request?),
            Some(ready) = self.waiting.next() => match ready {
                Ok((id, Ok(watcher))) => self.deliver(id, watcher, false).await?,
                Ok((id, Err(error))) => self.fail(id, error).await?,
                Err(_canceled) => {}
            },
            Some(_) = polled => {}
            () = clock::sleep_until(due) => {}
        }
        Ok(())
    }

    fn receive(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::ProgressRequest(_)) => self.is_progress_requested = true,
            request => self.batch.extend(request),
        }
    }

    /// Handles the received requests. Those that arrive meanwhile form the next batch, because a
    /// watch must start at a revision that was read after its request arrived.
    async fn handle_batch(&mut self) -> Result<(), Status> {
        let batch = mem::take(&mut self.batch);
        let call = self.call.clone();
        let mut reading = pin!(bounds(&call));
        let bounds = loop {
            tokio::select! {
                biased;
                bounds = &mut reading => break bounds?,
                Some(request) = self.requests.next(), if self.batch.len() < MAX_BATCH_LEN => {
                    self.receive(request?);
                }
            }
        };

        for request in batch {
            match request {
                RequestUnion::CreateRequest(request) => self.create(&request, bounds),
                RequestUnion::CancelRequest(request) => {
                    self.cancel(request.watch_id, bounds.current)
                }
                RequestUnion::ProgressRequest(_) => {}
            }
        }
        Ok(())
    }

    fn create(&mut self, request: &WatchCreateRequest, bounds: RevisionBounds) {
        // The start revision is fixed before `created` is sent, so a client that has received it
        // misses no later write.
        let current = bounds.current;
        let compact = bounds.compact;
        let mut created = response(&self.call, NO_WATCH, current);
        created.created = true;
        let (id, filter, permit) = match self.admit(request) {
            Ok(admitted) => admitted,
            Err(reason) => {
                (created.canceled, created.cancel_reason) = (true, reason);
                self.responses.push_back(created);
                return;
            }
        };
        created.watch_id = id;
        self.responses.push_back(created);

        // As in etcd, a watch from a compacted revision is first created and then canceled.
        let position = match request.start_revision {
            0 => current,
            start => Revision(start.cast_unsigned()).previous(),
        };
        if position.next() < compact {
            self.report_compacted(id, compact);
            return;
        }

        let watcher = Watcher::new(self.consumer.clone(), filter, position, current);
        let state = WatchState {
            position,
            min_progress: current.max(Revision(request.start_revision.cast_unsigned())),
            is_idle: true,
            progress_notify: request.progress_notify,
            filter: EventFilter {
                omits_puts: request.filters().any(|it| it == FilterType::Noput),
                omits_deletes: request.filters().any(|it| it == FilterType::Nodelete),
            },
            max_response_bytes: if request.fragment {
                FRAGMENT_BYTES
            } else {
                MAX_RESPONSE_BYTES
            },
            feed: watcher.feed(),
            wait: None,
            _permit: permit,
            _gauge: self.call.service.metrics.track_watch(),
        };
        self.watches.insert(id, state);

        // The new watch may start after the barrier's revision, so restart a pending barrier.
        self.is_progress_requested |= self.barrier.is_some();
        self.end_barrier();
        self.wait(id, watcher);
    }

    /// Validates a new watch and assigns its ID. The error is etcd's reason for canceling it.
    fn admit(
        &mut self,
        request: &WatchCreateRequest,
    ) -> Result<(i64, WatchFilter, Reservation), String> {
        if request.start_revision < 0 {
            return Err(status::compacted().message().to_owned());
        }

        // etcd treats an empty key as the smallest key.
        let key = request.key.clone().max(Bytes::from_static(&[0]));
        let span = kv::span(&key, &request.range_end);
        let reason = |problem| {
            let status = Status::from(problem);
            let code = status.code();
            format!("rpc error: code = {code:?} desc = {}", status.message())
        };
        self.call
            .authorize_range(AccessAction::Read, &key, span.as_ref())
            .map_err(reason)?;
        let span = span.ok_or("mvcc: watcher range is empty")?;
        let permit = self.call.reserve_watch(&span).map_err(reason)?;

        // As in etcd, the client can choose the ID, and 0 selects the next free one.
        let id = match request.watch_id {
            0 => {
                while self.watches.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id if id == NO_WATCH || self.watches.contains_key(&id) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            id => id,
        };

        let projection = Projection {
            keys_only: false,
            previous: request.prev_kv,
        };
        let filter = self.call.reads().watch(span, projection).map_err(reason)?;
        Ok((id, filter, permit))
    }

    fn cancel(&mut self, id: i64, current: Revision) {
        if self.watches.contains_key(&id) {
            self.remove(id);
            self.responses.push_back(WatchResponse {
                canceled: true,
                ..response(&self.call, id, current)
            });
        }
    }

    /// Cancels a watch whose history is missing. Any other error ends the stream.
    async fn fail(&mut self, id: i64, error: RequestError) -> Result<(), Status> {
        let AttemptFailure::Compacted(oldest) = error.failure else {
            return Err(resumable(error));
        };
        self.remove(id);
        // A store reports its GC revision, which can be below the compact revision. The client
        // needs a revision at which a new watch can start.
        let compact = bounds(&self.call).await?.compact.max(oldest);
        self.report_compacted(id, compact);
        Ok(())
    }

    fn report_progress(&mut self, id: i64, revision: Revision) {
        self.last_progress = revision;
        self.responses.push_back(response(&self.call, id, revision));
    }

    fn report_compacted(&mut self, id: i64, compact: Revision) {
        self.responses.push_back(WatchResponse {
            canceled: true,
            compact_revision: compact.0.cast_signed(),
            ..response(&self.call, id, Revision::ZERO)
        });
    }

    fn remove(&mut self, id: i64) {
        if let Some(wait) = self.watches.remove(&id).and_then(|state| state.wait) {
            wait.abort();
        }
        if let Some(barrier) = &mut self.barrier {
            barrier.behind.remove(&id);
            barrier.paused.remove(&id);
        }
    }

    /// Sends the next events of a watcher that is ready, if it has any.
    async fn deliver(
        &mut self,
        id: i64,
        mut watcher: Watcher,
        follows_fragment: bool,
    ) -> Result<(), Status> {
        let Some(state) = self.watches.get_mut(&id) else {
            return Ok(());
        };

        // Hold back events above a pending barrier. Its progress response would otherwise move the
        // client's resume revision back, and the client could receive them twice.
        let through = self
            .barrier
            .as_ref()
            .map_or(Revision::MAX, |it| it.revision);
        let mut totals = EventTotals {
            filter: state.filter,
            ..EventTotals::default()
        };
        let taking = watcher.take(through, state.max_response_bytes, |it| totals.add(it));
        let chunk = match taking.await {
            Ok(chunk) => chunk,
            Err(error) => return self.fail(id, error).await,
        };
        state.position = state.position.max(watcher.position());

        // Some clients resume after the header's revision, so it must not be ahead of the events.
        let head = WatchResponse {
            fragment: !chunk.ends_revision,
            ..response(&self.call, id, chunk.revision.unwrap_or(state.position))
        };

        // After a fragment, the client waits for the rest, even if the filters have left no events.
        let is_sent = totals.count > 0 || follows_fragment;
        state.min_progress = state
            .min_progress
            .max(chunk.revision.filter(|_| is_sent).unwrap_or_default());
        state.is_idle &= !is_sent;
        if totals.count > 0 {
            let encoder = Encoder::new(self.call.protocol, &head, chunk, &totals);
            if let Err(error) = self.encode(Box::new(encoder)).await {
                return self.fail(id, error).await;
            }
            let metrics = &self.call.service.metrics;
            metrics.watch_events.increment(totals.count as u64);
        } else if is_sent {
            self.responses.push_back(head.clone());
        }

        if is_sent && head.fragment {
            self.fragmenting = Some((id, watcher));
        } else {
            self.wait(id, watcher)
        }

        // Filtered events count toward the user's byte limit, but the stream waits for that limit
        // only when it sends a message. So wait here if the filters have left nothing to send.
        self.call.charge_read(totals.filtered_bytes);
        if let Some(limit_guard) = &self.call.limit_guard
            && totals.filtered_bytes > 0
            && !is_sent
        {
            limit_guard.wait_for_bytes(&self.call.meter).await;
        }
        Ok(())
    }

    async fn encode(&mut self, mut encoder: Box<Encoder>) -> Result<(), RequestError> {
        self.piece = Some(encoder.next_piece().await?);
        self.encoder = (!encoder.is_done()).then_some(encoder);
        Ok(())
    }

    /// Lets a watcher wait for changes, or for the end of the barrier.
    fn wait(&mut self, id: i64, mut watcher: Watcher) {
        if let Some(barrier) = &mut self.barrier
            && watcher.position() >= barrier.revision
        {
            barrier.behind.remove(&id);
            if watcher.has_changes() {
                barrier.expires_at.get_or_insert(clock::now() + MAX_PAUSE);
                barrier.paused.insert(id, watcher);
                return;
            }
        }
        if let Some(state) = self.watches.get_mut(&id) {
            let ready = async move { (id, watcher.ready().await.map(|()| watcher)) };
            let (wait, handle) = abortable(ready.boxed());
            state.wait = Some(handle);
            self.waiting.push(wait);
        }
    }

    async fn begin_barrier(&mut self) -> Result<(), Status> {
        self.is_progress_requested = false;
        // The stream sends nothing while it waits for the sequencer, so it has sent no event above
        // this revision.
        let revision = bounds(&self.call).await?.current;
        // Ignore the request if there is no watch, or if one must not get progress this low, for
        // example because it starts at a future revision.
        if self.watches.is_empty() || self.watches.values().any(|it| it.min_progress > revision) {
            return Ok(());
        }
        let behind = Vec::from_iter(self.watches.iter().filter(|(_, it)| it.position < revision));
        let feeds = behind.iter().map(|(_, state)| &*state.feed);
        self.barrier = Some(Barrier {
            revision,
            behind: behind.iter().map(|(id, _)| **id).collect(),
            polled: self.call.service.feeds.catch_up(feeds, revision),
            paused: BTreeMap::new(),
            expires_at: None,
        });
        Ok(())
    }

    fn end_barrier(&mut self) {
        for (id, watcher) in self.barrier.take().into_iter().flat_map(|it| it.paused) {
            self.wait(id, watcher);
        }
    }

    /// Starts a round of notifications, for the watches that have had no event since the last
    /// round.
    fn notify_idle(&mut self) {
        self.notify_at = clock::now() + self.call.service.feeds.progress_interval;

        // The revisions of a stream's progress responses never decrease. So a notification must not
        // exceed a pending barrier, whose response comes later. Nor may it exceed `poll_target`,
        // the revision that all idle feeds reach. If one watch reported more, the others would be
        // below it in the next round, and could not report.
        let limit = match &self.barrier {
            Some(barrier) => barrier.revision,
            None => self
                .call
                .service
                .feeds
                .poll_target()
                .max(self.last_progress),
        };
        for (id, state) in &mut self.watches {
            if mem::replace(&mut state.is_idle, true) && state.progress_notify {
                let revision = state.progress().min(limit);
                if revision >= state.min_progress.max(self.last_progress) {
                    self.notifications.push((revision, *id));
                }
            }
        }
        self.notifications.sort_unstable_by(|a, b| b.cmp(a));
    }
}

fn response(call: &Call, watch_id: i64, revision: Revision) -> WatchResponse {
    WatchResponse {
        header: call.header(revision),
        watch_id,
        ..WatchResponse::default()
    }
}

/// Returns the current and the compact revision from the sequencer.
async fn bounds(call: &Call) -> Result<RevisionBounds, Status> {
    call.sender()
        .verified_bounds(call.deadline())
        .await
        .map_err(resumable)
}

/// Returns a status after which Go clients resume their watches. They give up after "no leader".
fn resumable(error: RequestError) -> Status {
    Status::unavailable(Problem::from(error).detail)
}
