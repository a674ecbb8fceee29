//! The link to one peer: its current connection and its reconnect backoff.
//!
//! If the peer cannot be reached directly, the link *searches* for a relay: a third process that
//! forwards the connection (`docs/internals/relays.md`). A connection that has completed its
//! handshake over another path waits as the *standby* until it replaces the current one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::backoff::ReconnectBackoff;
use super::conn::{ClientConn, SubmitError};
use super::dial::{DialedConn, dial, unreachable};
use super::path::{ReturnBackoff, search_interval};
use super::pending::NewCall;
use super::resolver::Resolver;
use super::{ClientShared, Lane, relay};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::rpc::error::{CloseReason, Error};
use crate::rpc::frame::MAX_BODY_BYTES;
use crate::rpc::handshake::PeerInfo;

/// Time that a direct connection attempt runs alone before relays are tried as well (RFC 8305).
const RELAY_DELAY: Duration = Duration::from_millis(250);

/// The link to one address and lane. A *lane* is a class of traffic with its own socket. The link
/// outlives its connections, which are opened on demand by calls and never in advance.
#[derive(Debug)]
pub(super) struct PeerLink {
    pub(super) addr: Arc<str>,
    lane: Lane,
    shared: Arc<ClientShared>,
    /// Outlives individual connection attempts.
    pub(super) resolver: Resolver,
    state: Mutex<PeerLinkState>,
    /// Notified when a standby connection is set.
    standby_set: Notify,
    /// Delays the return from a relay to a direct link that keeps failing.
    pub(super) return_backoff: Mutex<ReturnBackoff>,
}

#[derive(Debug, Default)]
struct PeerLinkState {
    current: Option<Arc<ClientConn>>,
    backoff: ReconnectBackoff,
    /// The last connection's error, returned to calls during the backoff.
    last_error: Option<Error>,
    /// A connection over another path, which is about to become the current one.
    standby: Option<Box<DialedConn>>,
    /// True while a search for a relay is running.
    is_searching: bool,
    /// Number of searches since the last connection that stayed up.
    searches: u32,
}

impl PeerLinkState {
    /// Stops using `conn` for new calls. Returns false if it was not the current connection.
    fn detach(&mut self, conn: &Arc<ClientConn>) -> bool {
        self.current.take_if(|it| Arc::ptr_eq(it, conn)).is_some()
    }
}

impl PeerLink {
    pub(super) fn new(addr: Arc<str>, lane: Lane, shared: Arc<ClientShared>) -> Self {
        Self {
            addr,
            lane,
            shared,
            resolver: Resolver::default(),
            state: Mutex::default(),
            standby_set: Notify::new(),
            return_backoff: Mutex::default(),
        }
    }

    pub(super) fn peer_info(&self) -> Option<Arc<PeerInfo>> {
        self.state.lock().current.as_ref()?.peer_info()
    }

    /// Returns true if no connection is established, and an earlier one has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.peer_info().is_none() && self.state.lock().last_error.is_some()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.state
            .lock()
            .current
            .as_ref()
            .is_some_and(|conn| conn.is_stalled())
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
        // The current connection may be closing, and is then replaced. Its replacement can be
        // closed too only if it failed immediately.
        for _ in 0..2 {
            let conn = match validate_call(&call, now).and_then(|()| self.connection()) {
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
                    self.state.lock().detach(&conn);
                    call = unsent;
                }
            }
        }

        call.waiter
            .finish(Err(unreachable(&self.addr, "the connection is closing")));
        None
    }

    /// Connects directly, or through a relay if that succeeds first.
    ///
    /// Fails as soon as the direct attempt does, so that callers do not wait for relays if the peer
    /// is down. The search for a relay then continues for the benefit of later calls.
    pub(super) async fn connect(self: &Arc<Self>) -> Result<DialedConn, Error> {
        let standby = async {
            loop {
                if let Some(dialed) = self.state.lock().standby.take() {
                    return *dialed;
                }
                let waited = clock::timeout(RELAY_DELAY, self.standby_set.notified()).await;
                if waited.is_err() {
                    self.search_for_relay();
                }
            }
        };
        let result = tokio::select! {
            biased;
            dialed = standby => Ok(dialed),
            result = dial(&self.addr, &self.resolver, &self.shared) => result,
        };

        if matches!(result, Err(Error::Unreachable { .. })) {
            self.search_for_relay();
        }
        result
    }

    /// Starts a search in the background, unless one is running.
    fn search_for_relay(self: &Arc<Self>) {
        if !self.shared.topology.has_relay_for(&self.addr)
            || std::mem::replace(&mut self.state.lock().is_searching, true)
        {
            return;
        }
        let link = self.clone();
        tokio::spawn(async move {
            let is_needed = || link.peer_info().is_none();
            if let Some(dialed) = relay::dial(&link.addr, &link.shared, &is_needed).await {
                link.set_standby(dialed);
                link.use_standby();
            }

            // `is_searching` stays set during this pause, which limits the rate of searches.
            let searches = link.state.lock().searches;
            clock::sleep(search_interval(searches)).await;
            let mut state = link.state.lock();
            state.searches = state.searches.saturating_add(1);
            state.is_searching = false;
        });
    }

    /// Provides the result of the running or next [`connect`](Self::connect).
    pub(super) fn set_standby(&self, dialed: DialedConn) {
        self.state.lock().standby = Some(Box::new(dialed));
        self.standby_set.notify_one();
    }

    /// Starts the standby connection, if there is one and no current connection. It would otherwise
    /// wait for the next call, and not respond to the peer's pings meanwhile.
    pub(super) fn use_standby(self: &Arc<Self>) {
        if self.state.lock().standby.is_some() {
            // This fails only if the client is closed.
            let _ = self.connection();
        }
    }

    /// Closes the current connection, if any.
    pub(super) fn disconnect(&self) {
        if let Some(conn) = self.state.lock().current.take() {
            conn.close(CloseReason::Local);
        }
    }

    /// Records that `conn` has closed and updates the backoff, during which calls get `error`.
    /// `opened_at` is the time at which its handshake completed, if it did.
    pub(super) fn on_closed(
        &self,
        conn: &Arc<ClientConn>,
        opened_at: Option<Instant>,
        error: Error,
    ) {
        let config = &self.shared.config;
        let mut state = self.state.lock();
        if !state.detach(conn) {
            return;
        }
        let now = clock::now();
        // A connection that stayed up for a while can be redialed immediately.
        if opened_at.is_some_and(|opened_at| now - opened_at >= config.backoff_max) {
            state.backoff.reset();
            state.searches = 0;
            return;
        }
        let delay = state
            .backoff
            .next_delay(config.backoff_min, config.backoff_max);
        state.backoff.record_failure(now + clock::jittered(delay));
        state.last_error = Some(error);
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
        if state.standby.is_none() && !state.backoff.has_elapsed(clock::now()) {
            let last = state.last_error.clone();
            return Err(last.unwrap_or_else(|| unreachable(&self.addr, "waiting to reconnect")));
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
