//! Path selection for an open connection: it moves to a relay when it stalls, and back when the
//! direct link works again (`docs/internals/relays.md`). It is also replaced if its host name now
//! resolves to another process.
//!
//! A missing response can also mean that the peer is slow or paused, and closing the connection
//! would then fail its calls for nothing. Such a peer does not respond through a relay either. So a
//! connection is replaced only after a handshake over another path, and the timeouts here can be
//! much shorter than the keepalive timeout.
//!
//! A *search* is one attempt to connect through the relays. A *probe* is a new direct connection
//! that tests whether the link works again. A connection's *progress* is a counter that advances
//! while it works in both directions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;

use super::conn::ClientConn;
use super::dial::{DialedConn, dial, unreachable};
use super::link::PeerLink;
use super::{Lane, relay};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::rpc::error::{CloseReason, Error};
use crate::rpc::frame::FrameKind;
use crate::rpc::handshake::PeerInfo;
use crate::types::limits::DEFAULT_ELECTION_TIMEOUT;

/// Interval between checks of a connection with pending calls. A stall is detected within three
/// intervals, which is less than a Raft election timeout.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);

// Otherwise a broken link would cause an election before a relay replaces it.
const _: () = assert!(3 * CHECK_INTERVAL.as_millis() < DEFAULT_ELECTION_TIMEOUT.as_millis());

/// Interval between checks of other connections.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Ping timeout on the bulk lane, the connection for large transfers. A Raft snapshot starts over
/// on a new connection, so this is long enough for two TCP retransmissions.
const BULK_PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum time between two searches for a relay.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// Time between two probes of the direct link while a relay is in use.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds of the number of consecutive probes that must succeed before the direct link is used.
const MIN_PROBES: u32 = 3;
const MAX_PROBES: u32 = 300;

/// Time for which the direct link must work before the number of probes is reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Bounds of the time between two lookups of a connection's host name. It doubles with each lookup.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
const MAX_LOOKUP_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the pause after a search for a relay. It doubles with the number of `earlier` searches,
/// up to 4 s.
pub(super) fn search_interval(earlier: u32) -> Duration {
    SEARCH_INTERVAL * (1 << earlier.min(4))
}

/// Delays the return to a direct link that passes its probes and then fails again. Performs no I/O.
#[derive(Debug, Default)]
pub(super) struct ReturnBackoff {
    /// The time of the last return, and the number of probes that preceded it.
    last: Option<(Instant, u32)>,
}

impl ReturnBackoff {
    /// Returns the number of probes for the next return to the direct link. It doubles if the link
    /// has failed again soon after the last return.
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
    /// True if the connection replaced one whose DNS record had changed.
    pub(super) follows_dns_change: bool,
    /// Duration of the `Hello` exchange.
    pub(super) round_trip: Duration,
}

impl Path {
    /// Waits until there is a better connection than `conn`, and passes it to `link`.
    ///
    /// `conn.shared.direct` is the client for calls to relays. It is `None` in that client itself,
    /// whose connections must not be relayed.
    pub(super) async fn monitor(self, conn: &ClientConn, link: &PeerLink) -> CloseReason {
        let is_direct_by_name = self.relay.is_none() && link.addr.parse::<SocketAddr>().is_err();
        link.set_standby(tokio::select! {
            biased;
            dialed = self.relay_when_stalled(conn, link), if conn.shared.direct.is_some() => dialed,
            dialed = self.direct_when_repaired(conn, link), if self.relay.is_some() => dialed,
            dialed = self.redial_when_dns_changes(conn, link), if is_direct_by_name => dialed,
            else => std::future::pending().await,
        });
        CloseReason::Replaced
    }

    /// Waits until `conn` stalls, and returns a connection to the same peer through a relay.
    async fn relay_when_stalled(&self, conn: &ClientConn, link: &PeerLink) -> DialedConn {
        let ping_timeout = match conn.lane {
            Lane::Fast | Lane::Control => CHECK_INTERVAL,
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

            // Unless something has arrived by now, search until a relay works or `conn` recovers.
            let is_stalled = || conn.progress() == seen;
            *conn.overdue_ping.lock() = Some((seen, clock::now()));
            for earlier in (0..u32::MAX).take_while(|_| is_stalled()) {
                if let Some(dialed) = relay::dial(&link.addr, &conn.shared, &is_stalled).await {
                    return dialed;
                }
                clock::sleep(search_interval(earlier)).await;
            }
        }
    }

    /// Probes the direct link while `conn` uses a relay. Returns a direct connection to the same
    /// process once enough consecutive probes have succeeded.
    async fn direct_when_repaired(&self, conn: &ClientConn, link: &PeerLink) -> DialedConn {
        let addr = &link.addr;
        let mut successes = 0;
        let required = link.return_backoff.lock().required_probes(clock::now());
        loop {
            let probe = dial(addr, &link.resolver, &conn.shared)
                .and_then(|dialed| dialed.check_large_packets(addr, &conn.shared));
            let error = match probe.await {
                Ok(dialed)
                    if conn
                        .peer_info()
                        .is_some_and(|it| it.name != dialed.peer.name) =>
                {
                    Some(unreachable(addr, "another process listens at this address"))
                }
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

    /// Waits until the host name leads to another process than `conn` does. A stale DNS record can
    /// point to an address that another member of the cluster has taken over. Such a connection
    /// responds to pings, so nothing else would close it.
    async fn redial_when_dns_changes(&self, conn: &ClientConn, link: &PeerLink) -> DialedConn {
        // A name that rotates among processes must not interrupt calls every few seconds.
        let mut interval = if self.follows_dns_change {
            MAX_LOOKUP_INTERVAL
        } else {
            MIN_LOOKUP_INTERVAL
        };
        loop {
            clock::sleep(interval).await;
            interval = MAX_LOOKUP_INTERVAL.min(2 * interval);

            let addr = &link.addr;
            let addresses = link.resolver.addresses(addr).await.unwrap_or_default();
            let is_listed = |peer: &PeerInfo| peer.addr.is_some_and(|it| addresses.contains(&it));
            let Some(peer) = conn.peer_info().filter(|peer| !is_listed(peer)) else {
                continue;
            };

            // Dial by address, because a second lookup could exceed the connect timeout.
            for address in addresses {
                let address = address.to_string().into();
                if let Ok(mut dialed) = dial(&address, &link.resolver, &conn.shared).await
                    && dialed.peer.name != peer.name
                {
                    let (from, to) = (&peer.name, &dialed.peer.name);
                    tracing::info!(%addr, from, to, "host name now leads to another process");
                    dialed.path.follows_dns_change = true;
                    return dialed;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::tests::{ECHO, TestServer, client};

    #[tokio::test]
    async fn connection_follows_its_host_name_to_another_process() {
        let mut wrong = TestServer::start_with(|it| it.identity.name = "wrong".into()).await;
        let right = TestServer::start_with(|it| it.identity.name = "right".into()).await;
        let client = client();
        let link = client.link(&right.addr.replace("127.0.0.1", "localhost"), Lane::Fast);

        // Connect as if the first lookup had returned a stale record.
        let stale = wrong.addr.as_str().into();
        link.set_standby(
            dial(&stale, &link.resolver, &client.pool.shared)
                .await
                .unwrap(),
        );
        link.use_standby();

        let closed = clock::timeout(MAX_LOOKUP_INTERVAL, wrong.next_closed()).await;
        closed.expect("leave the wrong server");
        let deadline = clock::now() + MAX_LOOKUP_INTERVAL;
        let call = client.call(&link.addr, Lane::Fast, ECHO, Bytes::new(), deadline);
        call.await.unwrap();
        assert_eq!(link.peer_info().unwrap().name, "right");
    }
}
