//! A socket that is either plaintext or TLS. The choice is made once, at connection time, and costs
//! one branch per operation afterwards.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::Side;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf, WriteHalf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::handshake::Handshake;
use super::identity::{self, CertIdentity};
use super::material::PeerKind;
use super::{IdentityKind, Rejection, Tls, VerifiedStream};
use crate::env::tcp::{OwnedReadHalf, OwnedWriteHalf, TcpStream};

/// The server name that the TLS API requires. It is never checked, because peers are identified by
/// their certificates.
const PLACEHOLDER_SERVER_NAME: &str = "holdfast.invalid";

/// A plaintext or TLS connection.
#[derive(Debug)]
pub enum Socket {
    /// Plaintext.
    Plain(TcpStream),
    /// Encrypted with TLS.
    Tls(Box<VerifiedStream>),
}

/// The read half of a [`Socket`].
#[derive(Debug)]
pub enum SocketReader {
    /// Plaintext.
    Plain(OwnedReadHalf),
    /// Encrypted with TLS.
    Tls(ReadHalf<VerifiedStream>),
}

/// The write half of a [`Socket`].
#[derive(Debug)]
pub enum SocketWriter {
    /// Plaintext.
    Plain(OwnedWriteHalf),
    /// Encrypted with TLS.
    Tls(WriteHalf<VerifiedStream>),
}

/// A failure to establish a TLS connection.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The handshake failed. The peer may not use TLS, may not trust this process's certificate, or
    /// may have presented no certificate.
    #[error("TLS handshake failed: {0}")]
    Handshake(#[from] io::Error),
    /// The peer's certificate is not trusted.
    #[error("invalid peer certificate: {0}")]
    Certificate(#[from] Rejection),
    /// The peer's certificate is trusted, but its identity is not accepted here.
    #[error(transparent)]
    Identity(#[from] identity::Error),
}

/// The kind of listener that accepted a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// RPC between processes. The client must present a certificate for this cluster.
    Rpc,
    /// HTTP. The client may be anonymous.
    Http,
    /// A router's HTTP, which also uses the [files for clients](super::ClientTlsFiles).
    Public,
}

impl Socket {
    /// Performs the server side of the TLS handshake, if `tls` is set. Returns the socket and the
    /// client's identity, if it presented a certificate.
    ///
    /// # Errors
    /// Fails if the handshake fails or the certificate is not trusted.
    pub async fn accept(
        socket: TcpStream,
        tls: Option<&Tls>,
        kind: ListenerKind,
    ) -> Result<(Self, Option<CertIdentity>), Error> {
        let Some(tls) = tls else {
            return Ok((Self::Plain(socket), None));
        };
        let peer = match kind {
            ListenerKind::Rpc | ListenerKind::Http => PeerKind::Cluster(Side::Client),
            ListenerKind::Public => PeerKind::Public,
        };
        let handshake = Handshake::new(tls.current(), peer, kind != ListenerKind::Rpc);
        let config = handshake.server_config().map_err(io::Error::other)?;
        let stream = TlsAcceptor::from(config).accept(socket).await;
        Self::finish(stream.map(Into::into), &handshake, tls)
    }

    /// Performs the client side of the TLS handshake, if `tls` is set. Returns the socket and the
    /// server's identity.
    ///
    /// # Errors
    /// Fails if the handshake fails or the server is not a process of this cluster.
    pub async fn connect(
        socket: TcpStream,
        tls: Option<&Tls>,
    ) -> Result<(Self, Option<CertIdentity>), Error> {
        let Some(tls) = tls else {
            return Ok((Self::Plain(socket), None));
        };
        let handshake = Handshake::new(tls.current(), PeerKind::Cluster(Side::Server), false);
        let config = handshake.client_config().map_err(io::Error::other)?;
        let name = ServerName::try_from(PLACEHOLDER_SERVER_NAME).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, socket).await;
        let (socket, peer) = Self::finish(stream.map(Into::into), &handshake, tls)?;

        let peer = peer.ok_or(identity::Error::Missing)?;
        if peer.kind == IdentityKind::Client {
            return Err(Error::Identity(identity::Error::Mismatch {
                identity: peer,
                used_as: "a server".to_owned(),
            }));
        }
        Ok((socket, Some(peer)))
    }

    fn finish(
        stream: io::Result<TlsStream<TcpStream>>,
        handshake: &Handshake,
        tls: &Tls,
    ) -> Result<(Self, Option<CertIdentity>), Error> {
        // A rejection has more detail than the handshake error that it caused.
        let peer = handshake.peer.get().cloned().transpose()?;
        let identity = peer.as_ref().and_then(|peer| peer.identity.clone());
        let stream = VerifiedStream::new(stream?, peer, handshake, tls)?;
        Ok((Self::Tls(Box::new(stream)), identity))
    }

    /// Sets `TCP_NODELAY`, so that small packets are sent without delay.
    ///
    /// # Errors
    /// Can fail if the peer has disconnected.
    pub fn set_nodelay(&self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.set_nodelay(true),
            Self::Tls(stream) => stream.get_ref().0.set_nodelay(true),
        }
    }

    /// Enables TCP keepalive, which detects a lost peer on an idle connection.
    ///
    /// # Errors
    /// Can fail if the peer has disconnected.
    pub fn set_keepalive(&self) -> io::Result<()> {
        crate::env::tcp::set_keepalive(match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.get_ref().0,
        })
    }

    /// Splits the socket into its read and write halves.
    pub fn split(self) -> (SocketReader, SocketWriter) {
        match self {
            Self::Plain(socket) => {
                let (reader, writer) = socket.into_split();
                (SocketReader::Plain(reader), SocketWriter::Plain(writer))
            }
            Self::Tls(stream) => {
                let (reader, writer) = tokio::io::split(*stream);
                (SocketReader::Tls(reader), SocketWriter::Tls(writer))
            }
        }
    }
}

/// Implements `AsyncRead` by delegating to the plaintext or TLS stream.
macro_rules! impl_async_read {
    ($name:ident) => {
        impl AsyncRead for $name {
            fn poll_read(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Plain(socket) => Pin::new(socket).poll_read(context, buffer),
                    Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
                }
            }
        }
    };
}

/// Implements `AsyncWrite` by delegating to the plaintext or TLS stream.
macro_rules! impl_async_write {
    ($name:ident) => {
        impl AsyncWrite for $name {
            fn poll_write(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Plain(socket) => Pin::new(socket).poll_write(context, bytes),
                    Self::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
                }
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                slices: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Plain(socket) => Pin::new(socket).poll_write_vectored(context, slices),
                    Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
                }
            }

            fn is_write_vectored(&self) -> bool {
                match self {
                    Self::Plain(socket) => socket.is_write_vectored(),
                    Self::Tls(stream) => stream.is_write_vectored(),
                }
            }

            fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Plain(socket) => Pin::new(socket).poll_flush(context),
                    Self::Tls(stream) => Pin::new(stream).poll_flush(context),
                }
            }

            fn poll_shutdown(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Plain(socket) => Pin::new(socket).poll_shutdown(context),
                    Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
                }
            }
        }
    };
}

impl_async_read!(Socket);
impl_async_read!(SocketReader);
impl_async_write!(Socket);
impl_async_write!(SocketWriter);
