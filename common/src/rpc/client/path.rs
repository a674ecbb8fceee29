//! Path selection for an open connection: it moves to a relay when it stalls, and back when the
//! direct link works again (`docs/internals/relays.md`).
//!
//! A connection is given up only once the peer has responded over another path. A slow or paused
//! peer responds over none, so the timeouts here can be much shorter than the keepalive timeout.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;

use super::conn::ClientConn;
use super::dial::{DialedConn, dial};
use super::link::PeerLink;
use super::{Lane, relay};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::rpc::error::{CloseReason, Error};
use crate::rpc::frame::FrameKind;

/// Interval between checks of a connection with pending calls. A stall is detected within three
/// intervals, which is less than a Raft election timeout.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// Interval between checks of other connections.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Ping timeout on the bulk lane. It outlasts two TCP retransmissions, because a snapshot starts
/// over on a new connection.
const BULK_PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum time between two searches for a relay.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// Time between two probes of the direct link while a relay is in use.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds of the number of consecutive probes that must succeed before the direct link is used.
const MIN_PROBES: u32 = 3;
const MAX_PROBES: u32 = 300;

/// Time for which the direct link must work before the number of probes is reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Delays the return to a direct link that passes its probes and then fails again. Performs no I/O.
#[derive(Debug, Default)]
pub(super) struct ReturnBackoff {
    /// The time of the last return, and the number of probes that preceded it.
    last: Option<(Instant, u32)>,
}

impl ReturnBackoff {
    fn required_probes(&self, now: Instant) -> u32 {
        match self.last {
            Some((at, probes)) if now < at + STABLE_AFTER => MAX_PROBES.min(2 * probes),
            _ => MIN_PROBES,
        }
    }
}

/// The path of an open connection.
#[derive(Clone, Debug)]
pub(super) struct Path {
    /// The relay's address, or `None` for a direct connection.
    pub(super) relay: Option<Arc<str>>,
    /// Duration of the `Hello` exchange.
    pub(super) round_trip: Duration,
}

impl Path {
    /// Waits until there is a better connection than `conn`, and passes it to `link`.
    pub(super) async fn monitor(self, conn: &ClientConn, link: &PeerLink) -> CloseReason {
        link.set_standby(tokio::select! {
            biased;
            dialed = self.relay_when_stalled(conn, link) => dialed,
            dialed = self.direct_when_repaired(conn, link), if self.relay.is_some() => dialed,
        });
        CloseReason::Replaced
    }

    async fn relay_when_stalled(&self, conn: &ClientConn, link: &PeerLink) -> DialedConn {
        let ping_timeout = match conn.lane {
            Lane::Fast => CHECK_INTERVAL,
            Lane::Bulk => BULK_PING_TIMEOUT,
        };
        loop {
            let seen = conn.progress();
            let _ = clock::timeout(IDLE_CHECK_INTERVAL, conn.wait_for_call()).await;
            clock::sleep(CHECK_INTERVAL).await;
            if conn.progress() != seen || !conn.shared.topology.has_relay_for(&link.addr) {
                continue;
            }

            // A call may simply be slow, but the peer responds to a ping at once.
            conn.wire.push(FrameKind::Ping, 0, Bytes::new());
            clock::sleep(ping_timeout + self.round_trip.min(CHECK_INTERVAL)).await;

            let is_stalled = || conn.progress() == seen;
            while is_stalled() {
                if let Some(dialed) = relay::dial(&link.addr, &conn.shared, &is_stalled).await {
                    return dialed;
                }
                clock::sleep(SEARCH_INTERVAL).await;
            }
        }
    }

    async fn direct_when_repaired(&self, conn: &ClientConn, link: &PeerLink) -> DialedConn {
        let (addr, mut successes) = (&link.addr, 0);
        let required = link.return_backoff.lock().required_probes(clock::now());
        loop {
            let probe = dial(addr, &link.resolver, &conn.shared)
                .and_then(|dialed| dialed.check_large_packets(addr, &conn.shared));
            let error = match probe.await {
                Ok(dialed) if successes + 1 == required => {
                    link.return_backoff.lock().last = Some((clock::now(), required));
                    return dialed;
                }
                result => result.err(),
            };
            successes = if error.is_none() { successes + 1 } else { 0 };

            // The link is at fault, and not the peer, only if the peer responds through the relay.
            let seen = conn.progress();
            conn.wire.push(FrameKind::Ping, 0, Bytes::new());
            clock::sleep(PROBE_INTERVAL).await;
            if let Some(Error::Unreachable { reason, .. }) = error
                && conn.progress() != seen
                && conn.shared.topology.record_broken_link(addr.clone())
            {
                let relay = self.relay.as_deref();
                tracing::warn!(%addr, relay, %reason, "peer is reachable only through a relay: \
                    check the network and firewall rules");
            }
        }
    }
}
