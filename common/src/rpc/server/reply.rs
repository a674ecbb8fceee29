//! Unary and streaming responses.
//!
//! Streams use credit-based flow control. The client starts with a window of [`STREAM_WINDOW`]
//! bytes and grants more as it consumes items, so a slow reader delays only its own stream and no
//! other traffic on the connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::conn::ServerConn;
use crate::env::clock::Instant;
use crate::rpc::error::ErrorCode;
use crate::rpc::frame::{FrameKind, HEADER_LEN, MAX_BODY_BYTES, STREAM_WINDOW};

/// The handle for responding to one request. If it is dropped unused, it responds with
/// [`ErrorCode::Abandoned`], so that the caller does not wait in vain.
#[must_use = "dropping a reply responds with an error"]
#[derive(Debug)]
pub struct Reply {
    conn: Arc<ServerConn>,
    request_id: u64,
    /// The request's contribution to the connection's in-flight bytes.
    request_bytes: usize,
    arrived: Instant,
    responded: bool,
}

impl Reply {
    pub(super) fn new(
        conn: Arc<ServerConn>,
        request_id: u64,
        request_bytes: usize,
        arrived: Instant,
    ) -> Self {
        Self {
            conn,
            request_id,
            request_bytes,
            arrived,
            responded: false,
        }
    }

    /// Returns the time at which the request was read from the socket.
    pub fn arrived(&self) -> Instant {
        self.arrived
    }

    /// Sends the response. Can be called from any thread and never waits. The response is discarded
    /// if the client has disconnected. A body longer than [`MAX_BODY_BYTES`] is a bug in the
    /// service and becomes an [`ErrorCode::Internal`] error.
    pub fn send(mut self, body: Bytes) {
        if body.len() > MAX_BODY_BYTES {
            return self.fail(
                ErrorCode::Internal,
                "response exceeds the maximum frame size",
            );
        }
        self.respond(FrameKind::Response, body);
    }

    /// Responds with an error. `message` is human-readable and is truncated to 1 KiB.
    pub fn fail(mut self, code: ErrorCode, message: &str) {
        self.respond(FrameKind::Error, code.encode(message));
    }

    /// Returns true if the connection's send buffer is below its soft limit. A client that leaves
    /// too much unread is disconnected, so call [`wait_for_capacity`](Self::wait_for_capacity)
    /// before building a response that may be large.
    pub fn has_capacity(&self) -> bool {
        self.conn.wire.outbound.has_capacity()
    }

    /// Waits until the send buffer is below its soft limit or the connection closes.
    pub async fn wait_for_capacity(&self) {
        let outbound = &self.conn.wire.outbound;
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let capacity = outbound.capacity_available().notified();
            if outbound.has_capacity() || outbound.closed().is_cancelled() {
                return;
            }
            capacity.await;
        }
    }

    /// Starts a streaming response. Call this before acting on the request: if too many streams are
    /// open, the request is rejected and the returned stream is already closed.
    pub fn into_stream(mut self) -> StreamReply {
        let flow = Arc::new(StreamCredit::default());
        match self.conn.open_stream(self.request_id, &flow) {
            Ok(()) => self.respond(FrameKind::StreamStart, Bytes::new()),
            Err((code, message)) => {
                flow.close();
                self.respond(FrameKind::Error, code.encode(message));
            }
        }
        StreamReply {
            conn: self.conn.clone(),
            request_id: self.request_id,
            flow,
        }
    }

    fn respond(&mut self, kind: FrameKind, body: Bytes) {
        self.responded = true;
        self.conn.request_done(self.request_bytes);
        self.conn.wire.push(kind, self.request_id, body);
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.responded {
            let body =
                ErrorCode::Abandoned.encode("the service dropped the request without responding");
            self.respond(FrameKind::Error, body);
        }
    }
}

/// The stream has no reader: the peer cancelled it or disconnected, or the server is shutting down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream is closed")]
pub struct Closed;

/// The reason an item could not be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrySendError {
    /// The flow-control window or the send buffer is full. Contains the unsent item.
    #[error("the stream's flow-control window or send buffer is full")]
    Full(Bytes),
    /// The stream is closed.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// A streaming response. If it is dropped without [`finish`](Self::finish) or [`fail`](Self::fail),
/// it ends with [`ErrorCode::Abandoned`], so that a truncated stream is never mistaken for a
/// complete one.
#[must_use = "dropping a stream ends it with an error"]
#[derive(Debug)]
pub struct StreamReply {
    conn: Arc<ServerConn>,
    request_id: u64,
    flow: Arc<StreamCredit>,
}

impl StreamReply {
    /// Sends an item of at most [`MAX_BODY_BYTES`], waiting until flow control allows it.
    ///
    /// # Errors
    /// Fails if the stream is closed.
    pub async fn send(&mut self, mut body: Bytes) -> Result<(), Closed> {
        loop {
            match self.try_send(body) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(closed)) => return Err(closed),
                Err(TrySendError::Full(unsent)) => body = unsent,
            }
            self.ready().await?;
        }
    }

    /// Waits until an item can be sent. Use it to avoid building a large item too early.
    ///
    /// # Errors
    /// Fails if the stream is closed.
    pub async fn ready(&self) -> Result<(), Closed> {
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let credit = self.flow.changed.notified();
            let capacity = self.conn.wire.outbound.capacity_available().notified();
            if self.is_closed() {
                return Err(Closed);
            }
            if self.can_send() {
                return Ok(());
            }
            tokio::select! {
                () = credit => {}
                () = capacity => {}
            }
        }
    }

    /// Sends an item if flow control allows it now. Never waits.
    ///
    /// # Errors
    /// Fails if the reader is behind or the stream is closed. An item longer than
    /// [`MAX_BODY_BYTES`] closes the stream.
    pub fn try_send(&mut self, body: Bytes) -> Result<(), TrySendError> {
        if body.len() > MAX_BODY_BYTES {
            self.end(
                FrameKind::Error,
                ErrorCode::Internal.encode("stream item exceeds the maximum frame size"),
            );
        }
        if self.is_closed() {
            return Err(Closed.into());
        }
        if !self.can_send() {
            return Err(TrySendError::Full(body));
        }
        self.flow.spend(HEADER_LEN + body.len());
        self.conn
            .wire
            .push(FrameKind::StreamItem, self.request_id, body);
        Ok(())
    }

    fn can_send(&self) -> bool {
        self.flow.has_credit() && self.conn.wire.outbound.has_capacity()
    }

    /// Ends the stream successfully.
    pub fn finish(self) {
        self.end(FrameKind::StreamEnd, Bytes::new());
    }

    /// Ends the stream with an error. `message` is human-readable and is truncated to 1 KiB.
    pub fn fail(self, code: ErrorCode, message: &str) {
        self.end(FrameKind::Error, code.encode(message));
    }

    /// Returns true if the stream is closed.
    pub fn is_closed(&self) -> bool {
        self.flow.closed.load(Ordering::Acquire)
    }

    /// Waits until the stream is closed.
    pub async fn closed(&self) {
        loop {
            let changed = self.flow.changed.notified();
            if self.is_closed() {
                return;
            }
            changed.await;
        }
    }

    /// Sends the last frame, if the stream is still open.
    fn end(&self, kind: FrameKind, body: Bytes) {
        if self.flow.close() {
            self.conn.remove_stream(self.request_id);
            self.conn.wire.push(kind, self.request_id, body);
        }
    }
}

impl Drop for StreamReply {
    fn drop(&mut self) {
        self.end(
            FrameKind::Error,
            ErrorCode::Abandoned.encode("the service dropped the stream"),
        );
    }
}

/// Flow-control state of one stream.
#[derive(Debug, Default)]
pub(super) struct StreamCredit {
    /// Bytes sent and not yet returned as credit. The last item may exceed the window.
    unread: AtomicI64,
    closed: AtomicBool,
    /// Wakes all waiters when `unread` decreases or `closed` is set.
    changed: Notify,
}

impl StreamCredit {
    /// Adds `bytes` of credit granted by the reader.
    pub(super) fn grant(&self, bytes: u32) {
        self.unread.fetch_sub(i64::from(bytes), Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Closes the stream. Returns false if it was already closed.
    pub(super) fn close(&self) -> bool {
        let first = !self.closed.swap(true, Ordering::AcqRel);
        self.changed.notify_waiters();
        first
    }

    fn has_credit(&self) -> bool {
        self.unread.load(Ordering::Acquire) < STREAM_WINDOW as i64
    }

    fn spend(&self, bytes: usize) {
        self.unread.fetch_add(bytes as i64, Ordering::AcqRel);
    }
}
