//! A TLS stream that fails once the peer's certificate is no longer trusted.
//!
//! TLS verifies a certificate only in the handshake. Here, a task verifies it again when it
//! expires, when the TLS files change and when the cluster revokes a certificate. If that fails,
//! all reads and writes fail, including those that are waiting. Every TLS connection of a server
//! process uses this stream, so the protocols above it need no checks of their own.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::handshake::Handshake;
use super::material::{PeerKind, TlsMaterial, VerifiedPeer};
use super::socket::Socket;
use super::{RELOAD_CHECK_INTERVAL, Rejection, Tls, wall_seconds};
use crate::env::clock;
use crate::env::tcp::TcpStream;

/// An established TLS connection whose peer is verified for as long as it is open.
#[derive(Debug)]
pub struct VerifiedStream {
    stream: TlsStream<TcpStream>,
    status: Arc<TrustStatus>,
    trust: PeerTrust,
    /// `None` if the peer presented no certificate.
    _monitor: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug, Default)]
struct TrustStatus {
    failure: OnceLock<Rejection>,
    /// Indexed by [`Direction`]. The halves of a split stream can belong to different tasks.
    wakers: [AtomicWaker; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

/// A handle for checking that a connection's certificate is still trusted. A request may have been
/// read before the stream failed, so its handler can check again with this.
#[derive(Clone, Debug, Default)]
pub struct PeerTrust(Option<Arc<Mutex<PeerChain>>>);

impl PeerTrust {
    /// Returns the handle for the peer of `socket`.
    pub fn of(socket: &Socket) -> Self {
        match socket {
            // A plaintext connection has no certificate.
            Socket::Left(_) => Self::default(),
            Socket::Right(stream) => stream.trust.clone(),
        }
    }

    /// Returns true if the peer has presented a certificate that is no longer trusted.
    pub fn has_ended(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|chain| chain.lock().recheck().is_err())
    }
}

/// A peer's certificates and the result of their last verification.
#[derive(Debug)]
struct PeerChain {
    chain: Vec<CertificateDer<'static>>,
    kind: PeerKind,
    tls: Tls,
    /// The CAs and revocations of that verification. Any change to them creates a new `Arc`.
    verified_with: Arc<TlsMaterial>,
    peer: VerifiedPeer,
}

impl PeerChain {
    /// Verifies the chain again, unless the result cannot have changed.
    fn recheck(&mut self) -> Result<(), Rejection> {
        let material = self.tls.current();
        let now = wall_seconds();
        if now > self.peer.not_after || !Arc::ptr_eq(&material, &self.verified_with) {
            let peer = material.identify(&self.chain, self.kind, now)?;
            // The identity also depends on the CA file. For example, an admin becomes an ordinary
            // user if its CA moves to the client CA file. The connection must not keep its old
            // rights.
            if peer.identity != self.peer.identity {
                return Err("the certificate now has another identity".to_owned().into());
            }
            self.peer = peer;
            self.verified_with = material;
        }
        Ok(())
    }

    async fn monitor(chain: Arc<Mutex<Self>>, tls: Tls, status: Arc<TrustStatus>) {
        let error = loop {
            // The next revocation cancels this token. Take it before the check, so that none is
            // missed.
            let revocation = tls.0.lock().next_revocation.clone();
            if let Err(error) = chain.lock().recheck() {
                break error;
            }
            revocation
                .run_until_cancelled(clock::sleep(RELOAD_CHECK_INTERVAL))
                .await;
        };
        tracing::warn!(%error, "certificate is no longer trusted, closing the connection");
        status.failure.get_or_init(|| error);
        status.wakers.iter().for_each(AtomicWaker::wake);
    }
}

impl VerifiedStream {
    /// Wraps the stream of a completed handshake.
    pub(super) fn new(
        stream: TlsStream<TcpStream>,
        peer: Option<VerifiedPeer>,
        handshake: &Handshake,
        tls: &Tls,
    ) -> Result<Self, Rejection> {
        // A connection can outlive the peer's certificate, so a task keeps checking the chain.
        let status = Arc::<TrustStatus>::default();
        let mut monitor = None;
        let mut trust = PeerTrust::default();
        if let Some(peer) = peer {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let mut chain = PeerChain {
                chain: chain.to_vec(),
                kind: handshake.kind,
                tls: tls.clone(),
                verified_with: handshake.material.clone(),
                peer,
            };
            // The files may have changed during a slow handshake.
            chain.recheck()?;
            let chain = trust.0.insert(Arc::new(Mutex::new(chain))).clone();
            let task = tokio::spawn(PeerChain::monitor(chain, tls.clone(), status.clone()));
            monitor = Some(AbortOnDropHandle::new(task));
        }

        Ok(Self {
            stream,
            status,
            trust,
            _monitor: monitor,
        })
    }

    pub(super) fn get_ref(&self) -> (&TcpStream, &CommonState) {
        self.stream.get_ref()
    }

    /// Returns the stream if the peer is still trusted, and wakes the task when that changes.
    fn trusted(
        &mut self,
        direction: Direction,
        context: &Context<'_>,
    ) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        self.status.wakers[direction as usize].register(context.waker());
        match self.status.failure.get() {
            None => Ok(Pin::new(&mut self.stream)),
            Some(error) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                error.clone(),
            )),
        }
    }
}

impl AsyncRead for VerifiedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.trusted(Direction::Read, context)?
            .poll_read(context, buffer)
    }
}

impl AsyncWrite for VerifiedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.trusted(Direction::Write, context)?
            .poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.trusted(Direction::Write, context)?
            .poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted(Direction::Write, context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted(Direction::Write, context)?
            .poll_shutdown(context)
    }
}
