//! The lifecycle of one client connection, from dialing to close, and the dispatch of incoming
//! frames to pending calls and streams (`docs/internals/rpc.md`).
//!
//! A client has a separate connection to a peer for each *lane*, or class of traffic. The *link*
//! (`PeerLink`) outlives these connections: it dials, and backs off after a failure. The *monitor*
//! watches an open connection, and dials a replacement if it stalls or a better path appears, for
//! example through a relay. The link keeps that replacement as its *standby* until this connection
//! has closed.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::dial::{DialedConn, unreachable};
use super::link::PeerLink;
use super::pending::{CallWaiter, NewCall, PendingCall, PendingCalls};
use super::{ClientShared, Lane};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::rpc::conn::{CloseSignals, FrameHandler, FrameReader, Wire};
use crate::rpc::error::{CloseReason, Error, ErrorCode};
use crate::rpc::frame::{Frame, FrameHeader, FrameKind};
use crate::rpc::handshake::PeerInfo;
use crate::rpc::outbound::PushError;
use crate::security::tls::socket::SocketReader;

/// Bytes by which cancel and credit frames may exceed the send queue limit before the connection is
/// closed.
const CONTROL_FRAME_HEADROOM: usize = 1 << 20;

/// Time for which a ping must be overdue before its connection counts as stalled. It outlasts two
/// TCP retransmissions.
const STALL_TIME: Duration = Duration::from_secs(1);

/// The client side of one connection.
#[derive(Debug)]
pub(super) struct ClientConn {
    pub(super) wire: Wire,
    addr: Arc<str>,
    pub(super) lane: Lane,
    pub(super) shared: Arc<ClientShared>,
    state: Mutex<ClientConnState>,
    /// Notifies the deadline timer that its wakeup time has moved earlier.
    timer_changed: Notify,
    /// See [`Self::progress`].
    progress: AtomicU64,
    /// The value of `progress` and the time when a ping last became overdue.
    pub(super) overdue_ping: Mutex<Option<(u64, Instant)>>,
}

/// The connection's phase and its pending calls.
#[derive(Debug)]
struct ClientConnState {
    phase: ConnPhase,
    pending: PendingCalls,
    /// Calls submitted before the connection was established, in order.
    unsent: VecDeque<UnsentCall>,
    unsent_bytes: usize,
    /// Wakes the monitor, which waits in [`ClientConn::wait_for_call`] while the connection is
    /// idle.
    idle_monitor: Option<Waker>,
}

/// The lifecycle phase of a client connection.
#[derive(Debug)]
enum ConnPhase {
    /// Dialing. `failed` is set if the attempt failed.
    Connecting { failed: Option<Error> },
    /// Calls can be sent.
    Open { since: Instant, peer: Arc<PeerInfo> },
    /// The peer sent `Goodbye`. No new calls are accepted, and the connection closes once all
    /// pending calls complete.
    Draining { since: Instant },
    /// The connection task has exited.
    Closed,
}

#[derive(Debug)]
struct UnsentCall {
    id: u64,
    method: u16,
    body: Bytes,
}

/// The reason a call was not sent.
#[derive(Debug)]
pub(super) enum SubmitError {
    /// This connection is closing. The call can be submitted to another one.
    Closed(NewCall),
    /// The call must fail with this error.
    Failed(CallWaiter, Error),
}

impl ClientConn {
    pub(super) fn new(addr: Arc<str>, lane: Lane, shared: Arc<ClientShared>) -> Self {
        let limit = shared.config.max_queued_bytes;
        Self {
            wire: Wire::new(
                shared.cluster.clone(),
                limit,
                limit + CONTROL_FRAME_HEADROOM,
            ),
            addr,
            lane,
            shared,
            state: Mutex::new(ClientConnState {
                phase: ConnPhase::Connecting { failed: None },
                pending: PendingCalls::default(),
                unsent: VecDeque::new(),
                unsent_bytes: 0,
                idle_monitor: None,
            }),
            timer_changed: Notify::new(),
            progress: AtomicU64::new(0),
            overdue_ping: Mutex::default(),
        }
    }

    /// Sends a call, or queues it until the connection is established. Holds the lock while
    /// appending the frame, so that IDs are assigned and frames are sent in call order.
    pub(super) fn submit(&self, call: NewCall, now: Instant) -> Result<u64, SubmitError> {
        let (id, timer_changed) = {
            let mut state = self.state.lock();
            if matches!(state.phase, ConnPhase::Draining { .. } | ConnPhase::Closed) {
                return Err(SubmitError::Closed(call));
            }

            if state.pending.len() >= self.shared.config.max_calls {
                return Err(SubmitError::Failed(call.waiter, self.queue_full()));
            }

            // A call that cannot be queued was never sent. If the connection has closed, the call
            // is returned whole, so that the link can submit it to a new one.
            let (id, timer_changed) = state.pending.insert(call.waiter, call.deadline);
            let header = self.request_header(id, call.method, call.deadline, now);
            if let Err(error) = self.enqueue(&mut state, &header, &call.body)
                && let Some(PendingCall { waiter, .. }) = state.pending.remove(id)
            {
                return Err(match error {
                    PushError::Full => SubmitError::Failed(waiter, self.queue_full()),
                    PushError::Closed => SubmitError::Closed(NewCall { waiter, ..call }),
                });
            }

            if let Some(monitor) = state.idle_monitor.take() {
                monitor.wake();
            }
            (id, timer_changed)
        };

        if timer_changed {
            self.timer_changed.notify_one();
        }
        Ok(id)
    }

    /// Cancels a stream.
    pub(super) fn cancel(&self, id: u64) {
        let was_pending = self.state.lock().pending.remove(id).is_some();
        // An unsent request needs no cancel frame: it is skipped once its entry is gone.
        if was_pending && self.is_open() {
            self.wire.push(FrameKind::Cancel, id, Bytes::new());
        }
        self.close_if_drained();
    }

    /// Grants `bytes` of flow-control credit to a stream.
    pub(super) fn grant(&self, id: u64, bytes: u32) {
        let body = Bytes::copy_from_slice(&bytes.to_be_bytes());
        self.wire.push(FrameKind::Credit, id, body);
    }

    /// Closes the connection.
    pub(super) fn close(&self, reason: CloseReason) {
        self.wire.outbound.close(reason);
    }

    /// Returns the peer's identity while the connection accepts calls.
    pub(super) fn peer_info(&self) -> Option<Arc<PeerInfo>> {
        match &self.state.lock().phase {
            ConnPhase::Open { peer, .. } => Some(peer.clone()),
            _ => None,
        }
    }

    /// Returns a counter that advances while the connection works in both directions.
    pub(super) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Returns true if a ping is long overdue, and nothing has arrived since.
    pub(super) fn is_stalled(&self) -> bool {
        let overdue = *self.overdue_ping.lock();
        overdue.is_some_and(|(seen, at)| seen == self.progress() && at.elapsed() > STALL_TIME)
    }

    /// Waits until a call is waiting for its response. Only one task may wait.
    pub(super) async fn wait_for_call(&self) {
        poll_fn(|context| {
            let mut state = self.state.lock();
            if state.pending.awaits_response() {
                return Poll::Ready(());
            }
            state.idle_monitor = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Dials, then runs the connection until it closes.
    pub(super) async fn run(self: Arc<Self>, link: Arc<PeerLink>) {
        self.run_until_closed(link.clone()).await;
        link.use_standby();
    }

    async fn run_until_closed(self: Arc<Self>, link: Arc<PeerLink>) {
        let guard = CloseGuard { conn: self, link };
        let conn = &guard.conn;
        let mut close_signals = conn.close_signals();
        let dialed = tokio::select! {
            biased;
            dialed = guard.link.connect() => dialed,
            Some(reason) = close_signals.next() => return conn.close(reason),
        };

        // An established connection also closes when the cluster version rises to one that the peer
        // does not support, or when the monitor has dialed a replacement.
        if let Ok(DialedConn { path, peer, .. }) = &dialed {
            let (ours, theirs) = (&conn.shared.identity.versions, peer.versions.clone());
            close_signals.push(Box::pin(async move {
                CloseReason::Version(ours.excludes(&theirs).await)
            }));
            close_signals.push(Box::pin(path.clone().monitor(conn, &guard.link)));
        }
        let Some(mut reader) = conn.start_writer(dialed) else {
            return conn.close(CloseReason::Local);
        };
        close_signals.push(Box::pin(
            conn.wire.keep_alive(conn.shared.config.keep_alive),
        ));
        let reason = conn
            .wire
            .read_until_closed(&mut reader, conn.as_ref(), close_signals)
            .await;
        conn.close(reason);
    }

    /// Returns the futures that can close the connection locally. They are polled from the start of
    /// dialing.
    #[inline(never)]
    fn close_signals(&self) -> CloseSignals<'_> {
        let close_signals = CloseSignals::new();
        close_signals.push(Box::pin(self.wire.closed()));
        close_signals.push(Box::pin(async move {
            self.run_deadline_timer().await;
            CloseReason::Local
        }));
        close_signals.push(Box::pin(async move {
            self.shared.closed.cancelled().await;
            CloseReason::Local
        }));
        close_signals
    }

    /// Spawns the writer task and returns the reader, or records the error if dialing failed.
    ///
    /// This runs once. It is not inlined, so that it does not enlarge the stack frame below which
    /// all incoming frames are handled.
    #[inline(never)]
    fn start_writer(
        self: &Arc<Self>,
        dialed: Result<DialedConn, Error>,
    ) -> Option<FrameReader<SocketReader>> {
        let dialed = match dialed {
            Ok(dialed) => dialed,
            Err(error) => {
                tracing::debug!(addr = %self.addr, lane = ?self.lane, %error, "failed to connect");
                self.state.lock().phase = ConnPhase::Connecting {
                    failed: Some(error),
                };
                return None;
            }
        };

        tracing::debug!(
            addr = %self.addr,
            lane = ?self.lane,
            role = ?dialed.peer.role,
            name = dialed.peer.name,
            relay = dialed.path.relay.as_deref(),
            "connected"
        );

        self.open(dialed.peer);
        let conn = self.clone();
        tokio::spawn(async move { conn.wire.outbound.write_to(dialed.writer).await });
        Some(dialed.reader)
    }

    /// Marks the connection open and sends the calls queued while dialing.
    fn open(&self, peer: PeerInfo) {
        // A store's handshake states the duration of its Raft leases. Leaders must not rely on a
        // longer one, so record it before any of the store's responses is processed.
        self.shared.leases.record(&peer);
        let now = clock::now();
        let mut state = self.state.lock();
        state.phase = ConnPhase::Open {
            since: now,
            peer: Arc::new(peer),
        };
        state.unsent_bytes = 0;
        for UnsentCall { id, method, body } in std::mem::take(&mut state.unsent) {
            // Calls whose deadline passed, and cancelled streams, are no longer pending.
            let Some(deadline) = state.pending.get_mut(id).and_then(|call| call.deadline) else {
                continue;
            };
            let header = self.request_header(id, method, deadline, now);
            // The limit was checked on submission. If the connection is already closed, teardown
            // follows and fails the call.
            let _ = self.wire.outbound.push(&header, &body, usize::MAX);
        }
    }

    fn enqueue(
        &self,
        state: &mut ClientConnState,
        header: &FrameHeader,
        body: &Bytes,
    ) -> Result<(), PushError> {
        let limit = self.shared.config.max_queued_bytes;
        if !matches!(state.phase, ConnPhase::Connecting { .. }) {
            return self.wire.outbound.push(header, body, limit);
        }
        // Expired and cancelled calls stay in `unsent`, so its length needs a separate limit.
        if state.unsent_bytes >= limit || state.unsent.len() >= self.shared.config.max_calls {
            return Err(PushError::Full);
        }
        state.unsent_bytes += body.len();
        state.unsent.push_back(UnsentCall {
            id: header.request_id,
            method: header.method,
            body: body.clone(),
        });
        Ok(())
    }

    fn request_header(&self, id: u64, method: u16, deadline: Instant, now: Instant) -> FrameHeader {
        let remaining_ms = deadline.saturating_duration_since(now).as_millis();
        // Send at least 1, because 0 means no deadline.
        let deadline_ms = u32::try_from(remaining_ms).unwrap_or(u32::MAX).max(1);
        FrameHeader {
            method,
            deadline_ms,
            ..self.wire.header(FrameKind::Request, id)
        }
    }

    fn is_open(&self) -> bool {
        matches!(
            self.state.lock().phase,
            ConnPhase::Open { .. } | ConnPhase::Draining { .. }
        )
    }

    fn queue_full(&self) -> Error {
        Error::QueueFull {
            addr: self.addr.clone(),
        }
    }

    /// Fails calls at their deadlines, using one timer for all of them.
    async fn run_deadline_timer(&self) {
        loop {
            let wakeup = self.state.lock().pending.next_wakeup();
            let changed = self.timer_changed.notified();
            match wakeup {
                None => changed.await,
                Some(wakeup) => tokio::select! {
                    () = clock::sleep_until(wakeup) => self.expire(clock::now()),
                    () = changed => {}
                },
            }
        }
    }

    fn expire(&self, now: Instant) {
        let (sent, expired) = {
            let mut state = self.state.lock();
            (
                !matches!(state.phase, ConnPhase::Connecting { .. }),
                state.pending.expire(now),
            )
        };
        for (id, entry) in expired {
            if sent && matches!(entry.waiter, CallWaiter::Stream(_)) {
                self.wire.push(FrameKind::Cancel, id, Bytes::new());
            }
            entry.waiter.finish(Err(Error::DeadlineExceeded { sent }));
        }
        self.close_if_drained();
    }

    /// Closes a draining connection once it has no pending calls.
    fn close_if_drained(&self) {
        let idle = {
            let state = self.state.lock();
            matches!(state.phase, ConnPhase::Draining { .. }) && state.pending.len() == 0
        };
        if idle {
            self.close(CloseReason::ClosedByPeer);
        }
    }

    /// Completes a pending call after a response, an error or the end of a stream.
    fn complete_call(&self, id: u64, notify: impl FnOnce(CallWaiter)) {
        let (entry, draining) = {
            let mut table = self.state.lock();
            (
                table.pending.remove(id),
                matches!(table.phase, ConnPhase::Draining { .. }),
            )
        };
        // A call that has timed out has no entry, and its late response is dropped.
        if let Some(entry) = entry {
            notify(entry.waiter);
        }
        if draining {
            self.close_if_drained();
        }
    }

    fn on_stream_start(&self, id: u64) {
        let inbox = match self.state.lock().pending.get_mut(id) {
            Some(PendingCall {
                waiter: CallWaiter::Stream(inbox),
                deadline,
            }) => {
                // The deadline applies only until the stream has started.
                *deadline = None;
                Some(inbox.clone())
            }
            _ => None,
        };
        match inbox {
            Some(inbox) => inbox.start(),
            // Either the stream was cancelled before it started (the server may have ignored the
            // early cancel), or this is a unary call, which cannot accept a stream.
            None => {
                self.wire.push(FrameKind::Cancel, id, Bytes::new());
                self.complete_call(id, CallWaiter::finish_stream);
            }
        }
    }

    fn on_stream_item(&self, id: u64, body: Bytes) -> Result<(), CloseReason> {
        let inbox = match self.state.lock().pending.get_mut(id) {
            Some(PendingCall {
                waiter: CallWaiter::Stream(inbox),
                deadline: None,
            }) => inbox.clone(),
            Some(_) => {
                return Err(CloseReason::Unexpected(
                    "stream item for a request that is not an open stream",
                ));
            }
            // The stream was cancelled, and the peer has not seen the cancel yet.
            None => return Ok(()),
        };
        inbox.push_item(body)
    }

    fn remote_error(&self, header: &FrameHeader, body: &[u8]) -> Error {
        match ErrorCode::decode(body) {
            (ErrorCode::WrongCluster, _) => Error::WrongCluster {
                ours: self.shared.cluster.get(),
                theirs: header.cluster_id,
            },
            (code, message) => Error::Remote { code, message },
        }
    }

    fn on_goodbye(&self) {
        {
            let mut table = self.state.lock();
            if let ConnPhase::Open { since, .. } = table.phase {
                table.phase = ConnPhase::Draining { since };
            }
        }
        self.close_if_drained();
    }
}

impl FrameHandler for ClientConn {
    fn handle_frame(&self, frame: Frame, _arrived: Instant) -> Result<(), CloseReason> {
        let Frame { header, body } = &frame;
        let id = header.request_id;

        // Progress must show that both directions work. Pings and stream items do not, because the
        // server sends them even if nothing reaches it.
        if !matches!(header.kind, FrameKind::Ping | FrameKind::StreamItem) {
            self.progress.fetch_add(1, Ordering::Relaxed);
        }

        match header.kind {
            FrameKind::Response => self.complete_call(id, |waiter| waiter.finish(Ok(frame.body))),
            FrameKind::Error => {
                let error = self.remote_error(header, body);
                self.complete_call(id, |waiter| waiter.finish(Err(error)));
            }
            FrameKind::StreamStart => self.on_stream_start(id),
            FrameKind::StreamItem => self.on_stream_item(id, frame.body)?,
            FrameKind::StreamEnd => self.complete_call(id, CallWaiter::finish_stream),
            FrameKind::Goodbye => self.on_goodbye(),
            _ => self.wire.handle_common_frame(&frame)?,
        }
        Ok(())
    }

    fn on_slow_transfer(&self) {
        // A large frame is arriving, and the response to a ping would be queued behind it. So this
        // counts as progress.
        self.progress.fetch_add(1, Ordering::Relaxed);
    }
}

/// Fails all pending calls when the connection task ends, even if the cause is a runtime shutdown.
struct CloseGuard {
    conn: Arc<ClientConn>,
    link: Arc<PeerLink>,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let conn = &self.conn;
        conn.close(CloseReason::Local);
        let reason = conn
            .wire
            .outbound
            .close_reason()
            .unwrap_or(CloseReason::Local);

        let (phase, entries) = {
            let mut state = conn.state.lock();
            state.unsent.clear();
            (
                std::mem::replace(&mut state.phase, ConnPhase::Closed),
                state.pending.drain(),
            )
        };

        // The error tells callers whether a retry is safe. Nothing was sent on a connection that
        // never opened, but on any other a pending call may have been executed. `later_error` is
        // for the calls that the link rejects during its backoff, which are never sent.
        let not_connected = || unreachable(&conn.addr, &reason);
        let (opened_at, pending_error, later_error) = match phase {
            ConnPhase::Connecting { failed } => {
                let error = failed.unwrap_or_else(not_connected);
                (None, error.clone(), error)
            }
            ConnPhase::Open { since, .. } | ConnPhase::Draining { since } => {
                let addr = &conn.addr;
                let lane = conn.lane;
                if reason.is_violation() {
                    tracing::warn!(%addr, ?lane, %reason, "connection closed");
                } else {
                    tracing::debug!(%addr, ?lane, %reason, "connection closed");
                }
                let lost = Error::ConnectionLost {
                    addr: conn.addr.clone(),
                    reason: reason.clone(),
                };
                (Some(since), lost, not_connected())
            }
            ConnPhase::Closed => return,
        };

        // Update the link first, so that a waiter that retries immediately is subject to the
        // backoff.
        self.link.on_closed(conn, opened_at, later_error);
        for entry in entries {
            entry.waiter.finish(Err(pending_error.clone()));
        }
    }
}
