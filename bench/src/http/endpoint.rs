//! Where to dial, whom to believe there, and what to say in every request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use http::HeaderValue;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// A plain or encrypted connection.
type Stream = Either<TcpStream, TlsStream<TcpStream>>;

/// How long a server may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How a router is spoken to: encrypted or not, and in whose name.
#[derive(Clone, Default)]
pub struct Access {
    /// What `https` is spoken with.
    pub tls: Option<Arc<ClientConfig>>,
    /// A bearer token.
    pub token: Option<String>,
}

// The token is a secret.
impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access")
            .field("tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

/// A server.
#[derive(Clone)]
pub struct Endpoint {
    /// Where it is.
    pub address: SocketAddr,
    secured: Option<(TlsConnector, ServerName<'static>)>,
    /// What a path is put behind, for HTTP/2: `http://HOST:PORT`.
    origin: String,
    /// The token as a header.
    authorization: Option<HeaderValue>,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.address)
    }
}

impl Endpoint {
    /// The server at `address`, in plain text and in nobody's name.
    pub fn plain(address: SocketAddr) -> Self {
        Self {
            address,
            secured: None,
            origin: format!("http://{address}"),
            authorization: None,
        }
    }

    /// The server at `address`, which calls itself `name` in its certificate.
    ///
    /// # Errors
    /// Why it can't be spoken to: there is nothing to believe it by, or the name is none.
    pub fn secured(address: SocketAddr, name: &str, access: &Access) -> Result<Self, String> {
        let config = access
            .tls
            .clone()
            .ok_or("https needs the authority that signed the router's certificate")?;
        let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
        let secured = Some((TlsConnector::from(config), name));
        Ok(Self {
            secured,
            origin: format!("https://{address}"),
            ..Self::plain(address)
        })
    }

    /// With a token, if there is one.
    #[must_use]
    pub fn in_the_name_of(mut self, access: &Access) -> Self {
        if let Some(token) = &access.token {
            self.authorization = HeaderValue::try_from(format!("Bearer {token}")).ok();
        }
        self
    }

    pub(super) fn origin(&self) -> &str {
        &self.origin
    }

    pub(super) fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }

    /// Connects, and offers `protocols` by ALPN if the endpoint uses TLS.
    pub(super) async fn dial(&self, protocols: Option<Vec<Vec<u8>>>) -> io::Result<Stream> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await??;
        stream.set_nodelay(true)?;
        match &self.secured {
            None => Ok(Stream::Left(stream)),
            Some((connector, name)) => {
                let connecting = match protocols {
                    None => connector.connect(name.clone(), stream),
                    Some(protocols) => connector.with_alpn(protocols).connect(name.clone(), stream),
                };
                Ok(Stream::Right(connecting.await?))
            }
        }
    }
}
