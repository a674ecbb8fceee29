//! The [`Client`] type and its options.

use std::time::Duration;

use bytes::Bytes;
use reqwest::ClientBuilder;
use reqwest::header::{AUTHORIZATION, HeaderMap};
use reqwest::redirect::Policy;

use crate::error::Error;
use crate::idempotency::KeyGenerator;
use crate::routers::RouterSet;
use crate::security::{HTTP1, HTTP2, TlsOptions, Token};

/// Interval and timeout of HTTP/2 keepalive pings.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 flow-control windows, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Configuration of a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Total timeout for a request, including retries. Each attempt is limited to one minute.
    ///
    /// A write that may have been applied is retried for at most 100 seconds, during which its
    /// range is guaranteed to retain the idempotency key. For scans and range deletes, this is an
    /// idle timeout. A watch fails if no router serves it for this long.
    pub timeout: Duration,
    /// Timeout for establishing a connection. Capped at half of `timeout`.
    pub connect_timeout: Duration,
    /// Timeout for a request when no router accepts a connection. Every router is tried at least
    /// once. This applies only until the client first reaches a router. After that, routers are
    /// expected to come back and only `timeout` applies.
    pub unreachable_timeout: Duration,
    /// Use HTTP/2 with prior knowledge for `http` addresses, so that this client and its clones
    /// multiplex all requests over one connection. This more than halves CPU usage on both sides.
    /// All routers support it, but a proxy may not.
    ///
    /// For `https` addresses, HTTP/2 is negotiated regardless of this setting. Watches and exports
    /// always use dedicated connections.
    pub http2: bool,
    /// Trusted CAs and an optional client certificate. Required for `https`.
    pub tls: Option<TlsOptions>,
    /// Bearer token sent with every request.
    pub token: Option<Token>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(2),
            unreachable_timeout: Duration::from_secs(30),
            http2: false,
            tls: None,
            token: None,
        }
    }
}

/// A Holdfast client that connects to one or more routers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) routers: RouterSet,
    pub(crate) http: reqwest::Client,
    /// HTTP/1 client for watches and exports. Routers limit the concurrent requests per connection,
    /// and each long-lived stream would hold one of those slots.
    pub(crate) streaming_http: reqwest::Client,
    pub(crate) options: ClientOptions,
    pub(crate) key_generator: KeyGenerator,
}

/// The value and metadata of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The value.
    pub value: Bytes,
    /// Revision of the last write to the key.
    pub revision: u64,
    /// Revision of the write that created the key, after it was last absent.
    pub create_revision: u64,
    /// Number of puts since the key was last absent, starting at 1.
    pub version: u64,
    /// Expiry time in milliseconds since the Unix epoch, or `None` if the key has no TTL.
    pub expires_ms: Option<u64>,
    /// ID of the lease that the key is attached to.
    pub lease: Option<u64>,
}

impl Client {
    /// Creates a client with default options for the router at `address`, for example
    /// `http://127.0.0.1:7400`.
    ///
    /// # Errors
    /// Returns [`Error::InvalidAddress`] if the address is not an HTTP URL.
    pub fn new(address: &str) -> Result<Self, Error> {
        Self::with_options(address, ClientOptions::default())
    }

    /// Creates a client with the given options for one router.
    ///
    /// # Errors
    /// Returns [`Error::InvalidAddress`] or [`Error::InvalidCredentials`].
    pub fn with_options(address: &str, options: ClientOptions) -> Result<Self, Error> {
        Self::with_routers([address], options)
    }

    /// Creates a client for one or more routers of the same cluster. The client picks a router at
    /// random and keeps using it. It fails over to the next one if that router is unreachable,
    /// drops a connection or is unavailable.
    ///
    /// # Errors
    /// Returns [`Error::InvalidAddress`] or [`Error::InvalidCredentials`].
    pub fn with_routers<A: AsRef<str>>(
        addresses: impl IntoIterator<Item = A>,
        mut options: ClientOptions,
    ) -> Result<Self, Error> {
        // The connect timeout must fire first. A write that hits the request timeout while
        // connecting would be treated as possibly sent.
        options.connect_timeout = options.connect_timeout.min(options.timeout / 2);

        let addresses = addresses
            .into_iter()
            .map(|address| validate_address(address.as_ref(), &options))
            .collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(Error::InvalidAddress(String::new()));
        }

        let mut http = reqwest::Client::builder()
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let mut protocols: &[_] = &[HTTP2, HTTP1];
        if options.http2 {
            (http, protocols) = (http.http2_prior_knowledge(), &[HTTP2]);
        }

        Ok(Self {
            routers: RouterSet::new(addresses),
            http: build_http_client(http, protocols, &options)?,
            streaming_http: build_http_client(
                reqwest::Client::builder().http1_only(),
                &[HTTP1],
                &options,
            )?,
            options,
            key_generator: KeyGenerator::new(),
        })
    }
}

/// Builds an HTTP client from the options. With TLS, it offers `protocols`.
pub(crate) fn build_http_client(
    http: ClientBuilder,
    protocols: &[&str],
    options: &ClientOptions,
) -> Result<reqwest::Client, Error> {
    // Routers never redirect. A redirect from a proxy could turn a DELETE into a GET, whose success
    // would be mistaken for the delete's.
    let http = http.redirect(Policy::none());
    let mut http = http.connect_timeout(options.connect_timeout).no_proxy();
    if let Some(Token(value)) = &options.token {
        http = http.default_headers(HeaderMap::from_iter([(AUTHORIZATION, value.clone())]));
    }
    if let Some(tls) = &options.tls {
        http = http.use_preconfigured_tls(tls.client_config(protocols)?);
    }
    http.build()
        .map_err(|error| Error::InvalidCredentials(error.to_string()))
}

/// Checks that the address is usable with these options, and returns it without trailing slashes.
pub(crate) fn validate_address(address: &str, options: &ClientOptions) -> Result<String, Error> {
    let base = address.trim_end_matches('/');
    // A proxy may need a path prefix, but a path under `/v1/kv` would become part of every key.
    let is_base_url = reqwest::Url::parse(base).is_ok_and(|url| {
        !url.path().contains("/v1/kv") && url.query().is_none() && url.fragment().is_none()
    });
    if !is_base_url || (!base.starts_with("http://") && !base.starts_with("https://")) {
        return Err(Error::InvalidAddress(address.to_owned()));
    }
    if base.starts_with("https://") && options.tls.is_none() {
        let message = "https requires the CA that signed the server's certificate";
        return Err(Error::InvalidCredentials(message.to_owned()));
    }
    Ok(base.to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::Scan;
    use crate::mock_router::{MockRouter, record, record_headers, reply};

    /// Returns the first bytes that a client with these options sends for a get or a watch.
    async fn first_request_bytes(options: ClientOptions, use_watch: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
        let address = format!(
            "http://{}",
            listener.local_addr().expect("get the local address")
        );
        let client = Client::with_options(&address, options).expect("create the client");
        let request_task = tokio::spawn(async move {
            if use_watch {
                client.watch(Scan::all()).await.map(drop)
            } else {
                client.get("k").await.map(drop)
            }
        });
        let (mut socket, _) = listener.accept().await.expect("accept a connection");
        let mut buffer = [0; 14];
        socket
            .read_exact(&mut buffer)
            .await
            .expect("read the request");
        request_task.abort();
        String::from_utf8_lossy(&buffer).into_owned()
    }

    #[tokio::test]
    async fn http2_is_opt_in_and_not_used_for_watches() {
        assert_eq!(
            first_request_bytes(ClientOptions::default(), false).await,
            "GET /v1/kv/k?t"
        );
        let http2 = ClientOptions {
            http2: true,
            ..ClientOptions::default()
        };
        assert_eq!(
            first_request_bytes(http2.clone(), false).await,
            "PRI * HTTP/2.0"
        );
        assert_eq!(first_request_bytes(http2, true).await, "GET /v1/watch?");
    }

    #[tokio::test]
    async fn get_returns_expiry() {
        let no_ttl = &record_headers(7);
        let with_ttl = &(record_headers(8) + "Holdfast-Expires-Ms: 1700\r\n");
        let router =
            MockRouter::start(vec![reply(200, no_ttl, "v"), reply(200, with_ttl, "v")]).await;
        let client = Client::new(&router.address).expect("create the client");
        for (revision, expires_ms) in [(7, None), (8, Some(1_700))] {
            let record = Record {
                expires_ms,
                ..record(revision, "v")
            };
            assert_eq!(
                client.get("k").await.expect("request succeeds"),
                Some(record)
            );
        }
    }

    #[test]
    fn addresses_are_validated() {
        let connect =
            |addresses: &[&str]| Client::with_routers(addresses, ClientOptions::default());
        assert!(connect(&["http://a:1", "http://b:1/"]).is_ok());
        for address in ["http://a:99999", "http://a:1/v1/kv", "http://a:1/?x"] {
            assert!(connect(&[address]).is_err(), "{address}");
        }
        assert!(matches!(connect(&[]), Err(Error::InvalidAddress(_))));
        assert!(matches!(
            connect(&["http://a:1", "b:1"]),
            Err(Error::InvalidAddress(address)) if address == "b:1"
        ));
    }
}
