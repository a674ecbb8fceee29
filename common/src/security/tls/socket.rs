//! A socket that is either plaintext or TLS. The choice is made once, at connection time, and costs
//! one branch per operation afterwards.

use std::io;
use std::time::Duration;

use rustls::Side;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;

use super::handshake::Handshake;
use super::identity::{self, CertIdentity};
use super::material::PeerKind;
use super::{IdentityKind, Rejection, Tls, VerifiedStream};
use crate::env::clock;
use crate::env::tcp::{OwnedReadHalf, OwnedWriteHalf, TcpStream};

/// The server name that the TLS API requires. It is never checked, because peers are identified by
/// their certificates.
const PLACEHOLDER_SERVER_NAME: &str = "holdfast.invalid";

/// Limits on discarding the input of a rejected client.
const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: u64 = 256 << 10;

/// A plaintext (left) or TLS (right) connection.
pub type Socket = Either<TcpStream, Box<VerifiedStream>>;

/// The read half of a [`Socket`].
pub type SocketReader = Either<OwnedReadHalf, ReadHalf<VerifiedStream>>;

/// The write half of a [`Socket`].
pub type SocketWriter = Either<OwnedWriteHalf, WriteHalf<VerifiedStream>>;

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

/// Performs the server side of the TLS handshake, if `tls` is set. Returns the socket and the
/// client's identity, if it presented a certificate.
///
/// # Errors
/// Fails if the handshake fails or the certificate is not trusted.
pub async fn accept(
    socket: TcpStream,
    tls: Option<&Tls>,
    kind: ListenerKind,
) -> Result<(Socket, Option<CertIdentity>), Error> {
    let Some(tls) = tls else {
        return Ok((Either::Left(socket), None));
    };
    let peer = match kind {
        ListenerKind::Rpc | ListenerKind::Http => PeerKind::Cluster(Side::Client),
        ListenerKind::Public => PeerKind::Public,
    };
    let handshake = Handshake::new(tls.current(), peer, kind != ListenerKind::Rpc);
    let config = handshake.server_config().map_err(io::Error::other)?;
    let stream = match TlsAcceptor::from(config)
        .accept(socket)
        .into_fallible()
        .await
    {
        Ok(stream) => Ok(stream),
        // Closing with unread input would reset the connection before the client reads the alert.
        Err((error, socket)) => {
            let mut rest = socket.take(LINGER_BYTES);
            let _ =
                clock::timeout(LINGER, tokio::io::copy(&mut rest, &mut tokio::io::sink())).await;
            Err(error)
        }
    };
    finish(stream.map(Into::into), &handshake, tls)
}

/// Performs the client side of the TLS handshake, if `tls` is set. Returns the socket and the
/// server's identity.
///
/// # Errors
/// Fails if the handshake fails or the server is not a process of this cluster.
pub async fn connect(
    socket: TcpStream,
    tls: Option<&Tls>,
) -> Result<(Socket, Option<CertIdentity>), Error> {
    let Some(tls) = tls else {
        return Ok((Either::Left(socket), None));
    };
    let handshake = Handshake::new(tls.current(), PeerKind::Cluster(Side::Server), false);
    let config = handshake.client_config().map_err(io::Error::other)?;
    let name = ServerName::try_from(PLACEHOLDER_SERVER_NAME).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, socket).await;
    let (socket, peer) = finish(stream.map(Into::into), &handshake, tls)?;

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
) -> Result<(Socket, Option<CertIdentity>), Error> {
    // A rejection has more detail than the handshake error that it caused.
    let peer = handshake.peer.get().cloned().transpose()?;
    let identity = peer.as_ref().and_then(|peer| peer.identity.clone());
    let stream = VerifiedStream::new(stream?, peer, handshake, tls)?;
    Ok((Either::Right(Box::new(stream)), identity))
}

/// Sets `TCP_NODELAY`, and enables TCP keepalive, which detects a lost peer on an idle connection.
///
/// # Errors
/// Can fail if the peer has disconnected.
pub fn set_tcp_options(socket: &Socket) -> io::Result<()> {
    let tcp = match socket {
        Either::Left(tcp) => tcp,
        Either::Right(stream) => stream.get_ref().0,
    };
    tcp.set_nodelay(true)?;
    crate::env::tcp::set_keepalive(tcp)
}

/// Splits the socket into its read and write halves.
pub fn split(socket: Socket) -> (SocketReader, SocketWriter) {
    match socket {
        Either::Left(socket) => {
            let (reader, writer) = socket.into_split();
            (Either::Left(reader), Either::Left(writer))
        }
        Either::Right(stream) => {
            let (reader, writer) = tokio::io::split(*stream);
            (Either::Right(reader), Either::Right(writer))
        }
    }
}
