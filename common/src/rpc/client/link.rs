//! The link to one peer: its current connection and its reconnect backoff.

use std::sync::Arc;

use parking_lot::Mutex;

use super::backoff::ReconnectBackoff;
use super::conn::{ClientConn, SubmitError};
use super::pending::NewCall;
use super::resolver::Resolver;
use super::{ClientShared, Lane};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::rpc::error::{CloseReason, Error};
use crate::rpc::frame::MAX_BODY_BYTES;
use crate::rpc::handshake::PeerInfo;

/// The link to one address and lane. It outlives its connections, which are opened on demand by
/// calls and never in advance.
#[derive(Debug)]
pub(super) struct PeerLink {
    addr: Arc<str>,
    lane: Lane,
    shared: Arc<ClientShared>,
    resolver: Resolver,
    state: Mutex<PeerLinkState>,
}

#[derive(Debug, Default)]
struct PeerLinkState {
    current: Option<Arc<ClientConn>>,
    backoff: ReconnectBackoff,
    /// The last connection's error, returned to calls during the backoff.
    last_error: Option<Error>,
}

/// Details of a closed connection, used to decide on the backoff.
#[derive(Debug)]
pub(super) struct ClosedConnInfo {
    /// The time the handshake completed, if it did.
    pub(super) opened_at: Option<Instant>,
    /// The error to return during the following backoff.
    pub(super) error: Error,
}

impl PeerLink {
    pub(super) fn new(addr: Arc<str>, lane: Lane, shared: Arc<ClientShared>) -> Self {
        Self {
            addr,
            lane,
            shared,
            resolver: Resolver::default(),
            state: Mutex::default(),
        }
    }

    pub(super) fn addr(&self) -> &Arc<str> {
        &self.addr
    }

    /// Returns the DNS resolver, which outlives individual connection attempts.
    pub(super) fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    pub(super) fn peer_info(&self) -> Option<Arc<PeerInfo>> {
        self.state.lock().current.as_ref()?.peer_info()
    }

    /// Sends a call and returns its connection and request ID. On failure, completes the call with
    /// the error and returns `None`.
    pub(super) fn submit(self: &Arc<Self>, call: NewCall) -> Option<(Arc<ClientConn>, u64)> {
        self.submit_at(clock::now(), call)
    }

    /// Like `submit`, for callers that have just read the clock.
    pub(super) fn submit_at(
        self: &Arc<Self>,
        now: Instant,
        mut call: NewCall,
    ) -> Option<(Arc<ClientConn>, u64)> {
        if let Err(error) = validate_call(&call, now) {
            call.waiter.finish(Err(error));
            return None;
        }

        // The current connection may be closing, and is then replaced. Its replacement can be
        // closed too only if it failed immediately.
        for _ in 0..2 {
            let conn = match self.connection() {
                Ok(conn) => conn,
                Err(error) => {
                    call.waiter.finish(Err(error));
                    return None;
                }
            };
            match conn.submit(call, now) {
                Ok(id) => return Some((conn, id)),
                Err(SubmitError::Failed(waiter, error)) => {
                    waiter.finish(Err(error));
                    return None;
                }
                Err(SubmitError::Closed(unsent)) => {
                    self.detach(&conn);
                    call = unsent;
                }
            }
        }

        call.waiter
            .finish(Err(self.unreachable("the connection is closing")));
        None
    }

    /// Closes the current connection, if any.
    pub(super) fn disconnect(&self) {
        if let Some(conn) = self.state.lock().current.take() {
            conn.close(CloseReason::Local);
        }
    }

    /// Records that `conn` has closed and updates the backoff.
    pub(super) fn on_closed(&self, conn: &Arc<ClientConn>, info: ClosedConnInfo) {
        let config = &self.shared.config;
        let mut state = self.state.lock();
        if !state
            .current
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, conn))
        {
            return;
        }
        state.current = None;
        let now = clock::now();
        // A connection that stayed up for a while can be redialed immediately.
        if info
            .opened_at
            .is_some_and(|opened_at| now - opened_at >= config.backoff_max)
        {
            state.backoff.reset();
            return;
        }
        let delay = state
            .backoff
            .next_delay(config.backoff_min, config.backoff_max);
        state.backoff.record_failure(now + clock::jittered(delay));
        state.last_error = Some(info.error);
    }

    pub(super) fn unreachable(&self, reason: &str) -> Error {
        Error::Unreachable {
            addr: self.addr.clone(),
            reason: reason.into(),
        }
    }

    /// Returns the current connection, which may still be dialing, or opens a new one. Fails during
    /// the backoff or if the client is closed.
    fn connection(self: &Arc<Self>) -> Result<Arc<ClientConn>, Error> {
        let mut state = self.state.lock();
        if let Some(conn) = &state.current {
            return Ok(conn.clone());
        }
        if self.shared.closed.is_cancelled() {
            return Err(Error::Closed);
        }
        if !state.backoff.has_elapsed(clock::now()) {
            let last = state.last_error.clone();
            return Err(last.unwrap_or_else(|| self.unreachable("waiting to reconnect")));
        }
        let conn = Arc::new(ClientConn::new(
            self.addr.clone(),
            self.lane,
            self.shared.clone(),
        ));
        self.shared.runtime.spawn(conn.clone().run(self.clone()));
        state.current = Some(conn.clone());
        Ok(conn)
    }

    fn detach(&self, conn: &Arc<ClientConn>) {
        let mut state = self.state.lock();
        if state
            .current
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, conn))
        {
            state.current = None;
        }
    }
}

fn validate_call(call: &NewCall, now: Instant) -> Result<(), Error> {
    if call.body.len() > MAX_BODY_BYTES {
        return Err(Error::TooLarge {
            len: call.body.len(),
        });
    }
    if call.deadline <= now {
        return Err(Error::DeadlineExceeded { sent: false });
    }
    Ok(())
}
