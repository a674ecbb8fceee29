//! Connection setup: TCP, optional TLS, then the `Hello`/`Welcome` handshake. No request is sent
//! before the `Welcome` arrives, so any failure here means that the call was not delivered.

use std::fmt::Display;
use std::sync::Arc;

use futures::future::BoxFuture;

use super::ClientShared;
use super::path::Path;
use super::resolver::Resolver;
use crate::env::clock;
use crate::env::tcp::TcpStream;
use crate::rpc::conn::{FrameReader, write_frame};
use crate::rpc::error::{Error, ErrorCode};
use crate::rpc::frame::{Frame, FrameHeader, FrameKind};
use crate::rpc::handshake::{PeerInfo, check_cluster_id};
use crate::security::tls::socket::{self, SocketReader, SocketWriter};
use crate::types::role::Role;

/// Size of the ping that tests a path, in bytes. It exceeds a jumbo Ethernet frame.
const LARGE_PING_BYTES: usize = 10_000;

/// A connection that has completed the handshake.
#[derive(Debug)]
pub(super) struct DialedConn {
    pub(super) reader: FrameReader<SocketReader>,
    pub(super) writer: SocketWriter,
    pub(super) peer: PeerInfo,
    pub(super) path: Path,
}

impl DialedConn {
    /// Checks that the path carries full-sized packets in both directions. One with a wrong MTU
    /// completes the handshake and stalls later.
    pub(super) async fn check_large_packets(
        mut self,
        addr: &Arc<str>,
        shared: &ClientShared,
    ) -> Result<Self, Error> {
        let header = FrameHeader::new(FrameKind::Ping, 0, shared.cluster.get());
        let body = vec![0; LARGE_PING_BYTES].into();
        let ping = Frame { header, body };

        let exchange = async {
            write_frame(&mut self.writer, ping).await.ok()?;
            while self.reader.next().await.ok()?.body.len() < LARGE_PING_BYTES {}
            Some(())
        };
        match clock::timeout(shared.config.connect_timeout, exchange).await {
            Ok(Some(())) => Ok(self),
            _ => Err(unreachable(addr, "large packets are lost: check the MTU")),
        }
    }
}

/// Connects to `addr` and performs the handshake within the connect timeout.
///
/// The handshake needs far more stack than frame handling does. If it were inlined into the
/// connection's task, all frames would be handled below that large stack frame. So it is boxed and
/// not inlined.
#[inline(never)]
pub(super) fn dial<'a>(
    addr: &'a Arc<str>,
    lookup: &'a Resolver,
    shared: &'a ClientShared,
) -> BoxFuture<'a, Result<DialedConn, Error>> {
    Box::pin(async move {
        let connect = async {
            let socket = lookup.connect(addr).await;
            let socket = socket.map_err(|error| unreachable(addr, error))?;
            handshake(addr, socket, shared).await
        };
        let timeout = shared.config.connect_timeout;
        match clock::timeout(timeout, connect).await {
            Ok(dialed) => dialed,
            Err(_) => Err(unreachable(
                addr,
                format_args!("connection timed out after {timeout:?}"),
            )),
        }
    })
}

/// Performs the TLS and RPC handshakes with the server at `addr`, to which `socket` leads.
pub(super) async fn handshake(
    addr: &Arc<str>,
    socket: TcpStream,
    shared: &ClientShared,
) -> Result<DialedConn, Error> {
    let peer_addr = socket.peer_addr().ok();
    socket
        .set_nodelay(true)
        .map_err(|error| unreachable(addr, error))?;
    let (socket, peer_identity) = socket::connect(socket, shared.config.tls.as_ref())
        .await
        .map_err(|error| unreachable(addr, warn_untrusted(addr, error)))?;
    let (reader, mut writer) = socket::split(socket);
    let mut reader = FrameReader::new(reader);
    let started = clock::now();

    let header = FrameHeader::new(FrameKind::Hello, 0, shared.cluster.get());
    let body = shared.identity.encode();
    write_frame(&mut writer, Frame { header, body })
        .await
        .map_err(|error| unreachable(addr, error))?;

    let Frame { header, body } = reader
        .next()
        .await
        .map_err(|reason| unreachable(addr, format_args!("handshake failed: {reason}")))?;
    let (ours, theirs) = (shared.cluster.get(), header.cluster_id);
    match header.kind {
        FrameKind::Welcome => {}
        FrameKind::Error => {
            return Err(match ErrorCode::decode(&body) {
                (ErrorCode::WrongCluster, _) => Error::WrongCluster { ours, theirs },
                (code, message) => Error::Rejected {
                    addr: addr.clone(),
                    code,
                    message,
                },
            });
        }
        _ => {
            return Err(unreachable(
                addr,
                "protocol violation: expected a Welcome frame",
            ));
        }
    }

    // The peer must be in this cluster, or not know its cluster yet (`true`). With TLS, the role
    // and the name that it claims must also match its certificate.
    check_cluster_id(ours, theirs, true).map_err(|_| Error::WrongCluster { ours, theirs })?;
    let peer =
        PeerInfo::decode(&body, theirs, peer_addr).map_err(|error| unreachable(addr, error))?;
    if let Some(identity) = &peer_identity {
        identity
            .check_claim(peer.role, &peer.name, theirs)
            .map_err(|error| unreachable(addr, warn_untrusted(addr, error)))?;
        // Router and admin keys are more widely distributed, so they must not be usable to
        // impersonate a store or a placement member.
        if matches!(peer.role, Role::Router | Role::Admin) {
            let reason = format!(
                "the peer has role {:?}, which may not serve RPCs",
                peer.role
            );
            return Err(unreachable(addr, warn_untrusted(addr, reason)));
        }
    }

    if let Err(error) = shared.identity.check_versions(&peer) {
        // A process exits when it learns of a cluster version that it does not support. So accept
        // that version only from a placement member, and not from any other peer.
        if let (Role::Placement, Some(state)) = (peer.role, peer.versions.state()) {
            shared.identity.versions.learn(state);
        }
        tracing::warn!(%addr, %error, "incompatible release");
        return Err(unreachable(addr, error));
    }

    // The peer has passed all checks, so lift the small frame size limit of the handshake.
    reader.allow_large_bodies();
    Ok(DialedConn {
        reader,
        writer,
        peer,
        path: Path {
            relay: None,
            follows_dns_change: false,
            round_trip: started.elapsed(),
        },
    })
}

/// Logs a failed peer authentication, which may be an attack or a misconfiguration that needs
/// fixing.
fn warn_untrusted<E: Display>(addr: &Arc<str>, error: E) -> E {
    tracing::warn!(%addr, %error, "peer authentication failed");
    error
}

pub(super) fn unreachable(addr: &Arc<str>, reason: impl Display) -> Error {
    Error::Unreachable {
        addr: addr.clone(),
        reason: reason.to_string().into(),
    }
}
