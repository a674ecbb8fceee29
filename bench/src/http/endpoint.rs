//! A server's address, TLS settings and bearer token.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use http::{HeaderValue, Request, header, request};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::error::Failure;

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

/// A server to connect to.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    /// The URI prefix of HTTP/2 requests, such as `http://HOST:PORT`.
    pub(crate) origin: String,
    /// The `Host` header of HTTP/1.1 requests.
    pub(super) host: HeaderValue,
    authorization: Option<HeaderValue>,
}

impl Endpoint {
    /// Parses and resolves `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`.
    pub(crate) fn resolve(server: &str, credentials: &Credentials) -> anyhow::Result<Self> {
        let (scheme, authority) = server.split_once("://").unwrap_or(("http", server));
        let address = authority.trim_end_matches('/').to_socket_addrs()?.next();
        let address = address.context("host name resolves to no address")?;

        let tls = match scheme {
            "http" => None,
            "https" => {
                let config = credentials.tls.clone().context(
                    "https requires the CA certificate that signed the router's certificate",
                )?;
                let (name, _) = authority.rsplit_once(':').unwrap_or_default();
                let name = ServerName::try_from(name.trim_matches(['[', ']']).to_owned())?;
                Some((TlsConnector::from(config), name))
            }
            _ => anyhow::bail!("the scheme must be http or https"),
        };

        let bearer = |token| HeaderValue::try_from(format!("Bearer {token}"));
        let authorization = credentials.token.as_ref().map(bearer).transpose();
        Ok(Self {
            address,
            tls,
            origin: format!("{scheme}://{address}"),
            host: address.to_string().try_into()?,
            authorization: authorization.context("token contains invalid characters")?,
        })
    }

    /// Completes a request, with the bearer token if there is one.
    pub(super) fn build<B>(
        &self,
        mut request: request::Builder,
        body: B,
    ) -> Result<Request<B>, Failure> {
        if let Some(token) = &self.authorization {
            request = request.header(header::AUTHORIZATION, token.clone());
        }
        request.body(body).map_err(|_| Failure::Malformed)
    }

    /// Connects, and offers `protocol` by ALPN if the endpoint uses TLS.
    pub(super) async fn dial(&self, protocol: &str) -> Result<MaybeTlsStream, Failure> {
        let connect = async {
            let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await??;
            stream.set_nodelay(true)?;
            let Some((connector, name)) = &self.tls else {
                return Ok(Either::Left(stream));
            };
            let connector = connector.with_alpn(vec![protocol.into()]);
            Ok(Either::Right(
                connector.connect(name.clone(), stream).await?,
            ))
        };
        connect
            .await
            .map_err(|error: io::Error| Failure::Connect(error.kind()))
    }
}

/// One or more servers, and the position of a connection among them.
#[derive(Clone)]
pub(crate) struct Servers {
    pub(crate) endpoints: Arc<[Endpoint]>,
    /// Increases with each failover, and wraps around the endpoints.
    pub(crate) position: usize,
}

impl Servers {
    pub(crate) fn current(&self) -> &Endpoint {
        &self.endpoints[self.position % self.endpoints.len()]
    }
}
