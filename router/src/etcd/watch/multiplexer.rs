//! The watches of one stream. They wait for changes concurrently, but responses are built one at a
//! time and only on demand, so they do not pile up for a slow client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures::stream::{BoxStream, Fuse, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::proto::sequencer::RevisionBounds;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::security::budget::Reservation;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::watch_create_request::FilterType;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tonic::Status;

use super::to_event;
use crate::dispatch::retry::AttemptFailure;
use crate::dispatch::sender::RequestError;
use crate::etcd::call::Call;
use crate::etcd::{kv, status};
use crate::metrics::WatchGaugeGuard;
use crate::problem::Problem;
use crate::watch::{Feed, WatchFilter, Watcher};

/// The watch ID in a response that rejects a new watch, and in a progress response for the whole
/// stream.
const NO_WATCH: i64 = -1;

/// Size in bytes above which the events of one revision are split into fragments, if the watch has
/// enabled them.
const FRAGMENT_BYTES: usize = 1024 * 1024;

/// Size in bytes above which the events of one revision are split even if the watch has not enabled
/// fragments. Go clients always reassemble them.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// Interval of progress notifications. With etcd's default of ten minutes, a client would resume an
/// idle watch at a compacted revision.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for which a progress request delays events.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A future that returns a watcher and its watch ID once the watcher is ready.
type Wait = Abortable<BoxFuture<'static, (i64, Result<Watcher, RequestError>)>>;

/// Turns the requests of a stream into its responses.
pub(super) struct Multiplexer {
    call: Call,
    requests: Fuse<BoxStream<'static, Result<WatchRequest, Status>>>,
    watches: BTreeMap<i64, WatchState>,
    next_id: i64,
    waiting: FuturesUnordered<Wait>,
    /// A watcher in the middle of a revision. No other response may come between its fragments.
    fragmenting: Option<(i64, Watcher)>,
    barrier: Option<Barrier>,
    /// True if a progress request has arrived since the last barrier began.
    is_progress_requested: bool,
    notify_at: Instant,
    /// The responses of the last step.
    responses: VecDeque<WatchResponse>,
}

struct WatchState {
    /// Every event up to this revision has been sent.
    position: Revision,
    /// False while `position` may be in the future.
    has_started: bool,
    /// True if no event has been sent since the last round of notifications.
    is_idle: bool,
    progress_notify: bool,
    omits_puts: bool,
    omits_deletes: bool,
    max_response_bytes: usize,
    feed: Arc<Feed>,
    wait: Option<AbortHandle>,
    _permit: Reservation,
    _gauge: WatchGaugeGuard,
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
    behind: BTreeSet<i64>,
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
            call,
            requests: requests.fuse(),
            watches: BTreeMap::new(),
            next_id: 0,
            waiting: FuturesUnordered::new(),
            fragmenting: None,
            barrier: None,
            is_progress_requested: false,
            notify_at: clock::now() + NOTIFY_INTERVAL,
            responses: VecDeque::new(),
        }
    }

    /// Waits for the next response. An error ends the stream.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            tokio::task::coop::consume_budget().await;
            self.step().await?;
        }
    }

    async fn step(&mut self) -> Result<(), Status> {
        // Clients join consecutive fragments, so finish the revision before anything else.
        if let Some((id, watcher)) = self.fragmenting.take() {
            return self.deliver(id, watcher, true).await;
        }

        let now = clock::now();
        let due = match &self.barrier {
            Some(barrier) if barrier.behind.is_empty() => {
                self.responses
                    .push_back(response(&self.call, NO_WATCH, barrier.revision));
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
        tokio::select! {
            biased;
            Some(request) = self.requests.next() => match request?.request_union {
                Some(RequestUnion::CreateRequest(request)) => self.create(request).await?,
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await?,
                Some(RequestUnion::ProgressRequest(_)) => self.is_progress_requested = true,
                None => {}
            },
            Some(ready) = self.waiting.next() => match ready {
                Ok((id, Ok(watcher))) => self.deliver(id, watcher, false).await?,
                Ok((id, Err(error))) => self.fail(id, error).await?,
                Err(_canceled) => {}
            },
            () = clock::sleep_until(due) => {}
        }
        Ok(())
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        // The start revision is fixed before `created` is sent, so a client that has received it
        // misses no later write.
        let RevisionBounds {
            current, compact, ..
        } = bounds(&self.call).await?;
        let mut created = response(&self.call, NO_WATCH, current);
        created.created = true;
        let (id, filter, permit) = match self.admit(&request) {
            Ok(admitted) => admitted,
            Err(reason) => {
                (created.canceled, created.cancel_reason) = (true, reason);
                self.responses.push_back(created);
                return Ok(());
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
            return Ok(());
        }

        let watcher = Watcher::new(
            self.call.feeds(),
            filter,
            position,
            current,
            self.call.memory(),
        );
        let state = WatchState {
            position,
            has_started: position <= current,
            is_idle: true,
            progress_notify: request.progress_notify,
            omits_puts: request.filters().any(|it| it == FilterType::Noput),
            omits_deletes: request.filters().any(|it| it == FilterType::Nodelete),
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
        Ok(())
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
        let span = kv::span(&key, &request.range_end).ok_or("mvcc: watcher range is empty")?;
        let permit = self
            .call
            .authorize_span(AccessAction::Read, Some(&span))
            .and_then(|()| self.call.reserve_watch())
            .map_err(Status::from)
            .map_err(|it| format!("rpc error: code = {:?} desc = {}", it.code(), it.message()))?;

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
        Ok((id, WatchFilter { span, projection }, permit))
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        if self.watches.contains_key(&id) {
            self.remove(id);
            let current = bounds(&self.call).await?.current;
            self.responses.push_back(WatchResponse {
                canceled: true,
                ..response(&self.call, id, current)
            });
        }
        Ok(())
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
        let chunk = match watcher.take(through, state.max_response_bytes).await {
            Ok(chunk) => chunk,
            Err(error) => return self.fail(id, error).await,
        };
        (state.position, state.has_started) = (watcher.position(), true);

        // Some clients resume after the header's revision, so it must not be ahead of the events.
        let revision = chunk
            .changes
            .last()
            .map_or(state.position, |it| it.revision);
        let is_wanted = |change: &Change| match change.kind {
            ChangeKind::Put(_) => !state.omits_puts,
            ChangeKind::Deleted | ChangeKind::Expired => !state.omits_deletes,
        };
        let events: Vec<_> = chunk
            .changes
            .into_iter()
            .filter(is_wanted)
            .map(to_event)
            .collect();

        // After a fragment, the client waits for the rest, even if the filters have left no events.
        let is_sent = !events.is_empty() || follows_fragment;
        if is_sent {
            state.is_idle = false;
            self.call.replace_response_memory(chunk.memory);
            self.call
                .service
                .metrics
                .watch_events
                .increment(events.len() as u64);
            self.responses.push_back(WatchResponse {
                events,
                fragment: !chunk.ends_revision,
                ..response(&self.call, id, revision)
            });
        }

        match is_sent && !chunk.ends_revision {
            true => self.fragmenting = Some((id, watcher)),
            false => self.wait(id, watcher),
        }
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
        if self.watches.is_empty() || self.watches.values().any(|it| it.position > revision) {
            return Ok(());
        }
        let mut behind = BTreeSet::new();
        for (id, state) in &self.watches {
            if state.position < revision {
                state.feed.advance(revision);
                behind.insert(*id);
            }
        }
        self.barrier = Some(Barrier {
            revision,
            behind,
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

    fn notify_idle(&mut self) {
        self.notify_at = clock::now() + NOTIFY_INTERVAL;
        for (id, state) in &mut self.watches {
            if state.progress_notify && state.is_idle && state.has_started {
                self.responses
                    .push_back(response(&self.call, *id, state.position));
            }
            state.is_idle = true;
        }
    }
}

fn response(call: &Call, watch_id: i64, revision: Revision) -> WatchResponse {
    WatchResponse {
        header: call.header(revision),
        watch_id,
        ..WatchResponse::default()
    }
}

async fn bounds(call: &Call) -> Result<RevisionBounds, Status> {
    call.sender()
        .revision_bounds(call.deadline())
        .await
        .map_err(resumable)
}

/// Returns a status after which Go clients resume their watches. They give up after "no leader".
fn resumable(error: RequestError) -> Status {
    Status::unavailable(Problem::from(error).detail)
}
