//! A TLS stream that fails once the peer's certificate is no longer trusted.
//!
//! TLS verifies a certificate only in the handshake. Here, a task verifies it again when it expires
//! and when the TLS files change. If that fails, all reads and writes fail, including those that
//! are waiting. Every TLS connection of a server process uses this stream, so the protocols above
//! it need no checks of their own.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use rustls::pki_types::CertificateDer;
use rustls::{CommonState, Side};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::{CertIdentity, RELOAD_CHECK_INTERVAL, Tls, TlsMaterial};
use crate::env::clock;
use crate::env::tcp::TcpStream;

/// An established TLS connection whose peer is verified for as long as it is open.
#[derive(Debug)]
pub struct VerifiedStream {
    stream: TlsStream<TcpStream>,
    status: Arc<TrustStatus>,
    /// `None` if the peer presented no certificate.
    _monitor: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug, Default)]
struct TrustStatus {
    failure: OnceLock<rustls::Error>,
    /// Indexed by [`Direction`]. The halves of a split stream can belong to different tasks.
    wakers: [AtomicWaker; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

/// A peer's certificates and the result of their last verification.
struct PeerChain {
    chain: Vec<CertificateDer<'static>>,
    side: Side,
    verified_with: Arc<TlsMaterial>,
    /// Earliest expiry time in the chain, in seconds since the Unix epoch.
    not_after: u64,
}

impl PeerChain {
    /// Verifies the chain again, unless the result cannot have changed.
    fn recheck(&mut self, tls: &Tls) -> Result<(), rustls::Error> {
        let (material, now) = (tls.current(), clock::wall_ms() / 1_000);
        if now > self.not_after || !Arc::ptr_eq(&material, &self.verified_with) {
            material.verify_chain(&self.chain, self.side, now)?;
            material.check_revocation(&self.chain)?;
            self.verified_with = material;
        }
        Ok(())
    }

    async fn monitor(mut self, tls: Tls, peer: CertIdentity, status: Arc<TrustStatus>) {
        let error = loop {
            clock::sleep(RELOAD_CHECK_INTERVAL).await;
            if let Err(error) = self.recheck(&tls) {
                break error;
            }
        };
        tracing::warn!(%peer, %error, "certificate is no longer trusted, closing the connection");
        status.failure.get_or_init(|| error);
        status.wakers.iter().for_each(AtomicWaker::wake);
    }
}

impl VerifiedStream {
    /// Wraps a stream whose handshake used `material`. Fails if the peer's certificate is revoked.
    pub(super) fn new(
        stream: TlsStream<TcpStream>,
        peer: Option<&CertIdentity>,
        tls: &Tls,
        material: Arc<TlsMaterial>,
    ) -> io::Result<Self> {
        let status = Arc::<TrustStatus>::default();
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        material.check_revocation(chain).map_err(io::Error::other)?;

        // A connection can outlive the peer's certificate, so a task keeps checking the chain.
        let mut monitor = None;
        if let Some(peer) = peer {
            let expiries = chain.iter().map(|der| super::identity::not_after(der));
            let not_after = expiries.filter_map(Result::ok).min().unwrap_or(0);
            let mut chain = PeerChain {
                chain: chain.to_vec(),
                side: match stream {
                    TlsStream::Client(_) => Side::Server,
                    TlsStream::Server(_) => Side::Client,
                },
                verified_with: material,
                not_after: u64::try_from(not_after).unwrap_or(0),
            };
            // The files may have changed during a slow handshake.
            chain.recheck(tls).map_err(io::Error::other)?;
            let task = tokio::spawn(chain.monitor(tls.clone(), peer.clone(), status.clone()));
            monitor = Some(AbortOnDropHandle::new(task));
        }

        Ok(Self {
            stream,
            status,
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
