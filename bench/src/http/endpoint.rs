//! A server's address, TLS settings and bearer token.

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

/// A plaintext or TLS connection.
type MaybeTlsStream = Either<TcpStream, TlsStream<TcpStream>>;

/// Timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// TLS configuration and bearer token for connecting to a router.
#[derive(Clone, Default)]
pub struct Credentials {
    /// TLS configuration for `https` addresses.
    pub tls: Option<Arc<ClientConfig>>,
    /// A bearer token.
    pub token: Option<String>,
}

// Omits the token, which is a secret.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

/// A server to connect to.
#[derive(Clone)]
pub struct Endpoint {
    /// The server's socket address.
    pub address: SocketAddr,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    /// URI prefix for HTTP/2 requests: `http://HOST:PORT`.
    origin: String,
    /// The token as an `Authorization` header value.
    authorization: Option<HeaderValue>,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.address)
    }
}

impl Endpoint {
    /// Creates a plaintext endpoint without credentials.
    pub fn plain(address: SocketAddr) -> Self {
        Self {
            address,
            tls: None,
            origin: format!("http://{address}"),
            authorization: None,
        }
    }

    /// Creates a TLS endpoint for a server whose certificate is issued to `name`.
    ///
    /// # Errors
    /// Fails if there is no TLS configuration or `name` is not a valid server name.
    pub fn with_tls(
        address: SocketAddr,
        name: &str,
        credentials: &Credentials,
    ) -> Result<Self, String> {
        let config = credentials
            .tls
            .clone()
            .ok_or("https requires the CA certificate that signed the router's certificate")?;
        let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
        let tls = Some((TlsConnector::from(config), name));
        Ok(Self {
            tls,
            origin: format!("https://{address}"),
            ..Self::plain(address)
        })
    }

    /// Adds the bearer token from `credentials`, if there is one.
    #[must_use]
    pub fn with_token(mut self, credentials: &Credentials) -> Self {
        if let Some(token) = &credentials.token {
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
    pub(super) async fn dial(&self, protocols: Option<Vec<Vec<u8>>>) -> io::Result<MaybeTlsStream> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await??;
        stream.set_nodelay(true)?;
        match &self.tls {
            None => Ok(MaybeTlsStream::Left(stream)),
            Some((connector, name)) => {
                let connecting = match protocols {
                    None => connector.connect(name.clone(), stream),
                    Some(protocols) => connector.with_alpn(protocols).connect(name.clone(), stream),
                };
                Ok(MaybeTlsStream::Right(connecting.await?))
            }
        }
    }
}
