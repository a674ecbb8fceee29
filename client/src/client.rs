//! The client: what it is made of, and reading one key.

use std::time::Duration;

use bytes::Bytes;
use reqwest::header::HeaderMap;
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Method};

use crate::encoding::{path_of, with};
use crate::error::Error;
use crate::idempotency::Names;
use crate::routers::Routers;
use crate::security::{Tls, Token, secured};

/// How often a connection that requests share is asked whether it lives, and how long it may take to say so.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of one answer, and of all on a shared connection, that a router may send ahead of their being read.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The most that may be asked for, which is a day.
const MAX_STALENESS: Duration = Duration::from_secs(24 * 60 * 60);

/// How a client behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a request is tried, all attempts together; at most a minute of it is given to each. A write that may have been applied is
    /// repeated for 100 seconds at most: for as long as its range is sure to remember it. A scan or a removal of many keys takes as long as it
    /// takes: it is given up when for so long nothing comes any more. So is a watch when for so long no router serves it.
    pub timeout: Duration,
    /// How long a connection may take to be made; at most half of `timeout`.
    pub connect_timeout: Duration,
    /// How long a request is tried while nothing can be connected at all, each router having been asked. This holds until one was there for
    /// the first time: from then on they are taken to come back, and `timeout` alone counts.
    pub unreachable_timeout: Duration,
    /// Speak HTTP/2 to an `http` address from the first byte on, so that all requests of this client and its clones share a
    /// connection, which takes both sides less than half the processor time. Every router understands it; a proxy in between may not. To an
    /// `https` address it is spoken whatever this says, if the other end agrees. Watches and exports have connections of their own in any
    /// case.
    pub http2: bool,
    /// Whom to believe and what to show; without it there is no `https`.
    pub tls: Option<Tls>,
    /// What proves who asks, with every request.
    pub token: Option<Token>,
}

impl Default for Options {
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

/// A client of one or several routers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) routers: Routers,
    pub(crate) http: reqwest::Client,
    /// For watches and exports. A router takes a number of requests at a time on a connection, and each of these would be one for as long as it lasts.
    pub(crate) apart: reqwest::Client,
    pub(crate) options: Options,
    pub(crate) names: Names,
}

/// A record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its value.
    pub value: Bytes,
    /// The write that made it.
    pub revision: u64,
    /// When it ceases to exist, milliseconds since the Unix epoch; none if it does not. Batches and transactions do not tell.
    pub expires_ms: Option<u64>,
}

impl Client {
    /// A client of the router at `address`, for example `http://127.0.0.1:7400`.
    ///
    /// # Errors
    /// [`Error::Address`].
    pub fn new(address: &str) -> Result<Self, Error> {
        Self::with(address, Options::default())
    }

    /// A client of one router that behaves as `options` say.
    ///
    /// # Errors
    /// [`Error::Address`] and [`Error::Credentials`].
    pub fn with(address: &str, options: Options) -> Result<Self, Error> {
        Self::with_routers([address], options)
    }

    /// A client that knows several routers of a cluster, at least one. It stays with one of them, at first any, and goes on to the next
    /// when that can't be reached, loses a connection or can't serve.
    ///
    /// # Errors
    /// [`Error::Address`] and [`Error::Credentials`].
    pub fn with_routers<A: AsRef<str>>(
        addresses: impl IntoIterator<Item = A>,
        mut options: Options,
    ) -> Result<Self, Error> {
        // A write that is cut off while it connects would count as sent.
        options.connect_timeout = options.connect_timeout.min(options.timeout / 2);
        let addresses = addresses
            .into_iter()
            .map(|address| checked(address.as_ref(), &options))
            .collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(Error::Address(String::new()));
        }
        let mut http = reqwest::Client::builder()
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        if options.http2 {
            http = http.http2_prior_knowledge();
        }
        Ok(Self {
            routers: Routers::at(addresses),
            http: built(http, &options)?,
            apart: built(reqwest::Client::builder().http1_only(), &options)?,
            options,
            names: Names::fresh(),
        })
    }

    /// Reads a record: everything that was acknowledged before is seen.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>, Error> {
        self.read(&path_of(key.as_ref())).await
    }

    /// Reads what any replica has, which may lag behind by up to `max_staleness`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get_stale(
        &self,
        key: impl AsRef<[u8]>,
        max_staleness: Duration,
    ) -> Result<Option<Record>, Error> {
        let most = max_staleness.min(MAX_STALENESS).as_millis();
        let parameters = format!("consistency=stale&max_staleness={most}");
        self.read(&with(&path_of(key.as_ref()), &parameters)).await
    }

    async fn read(&self, path: &str) -> Result<Option<Record>, Error> {
        match self.send(Method::GET, path, HeaderMap::new(), Bytes::new()).await {
            Ok(answer) => Ok(Some(Record {
                revision: answer.revision()?,
                expires_ms: answer.expires_ms(),
                value: answer.body,
            })),
            Err(Error::Refused(problem)) if problem.code == "not_found" => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// What makes connections as the options say.
fn built(http: ClientBuilder, options: &Options) -> Result<reqwest::Client, Error> {
    // No router sends anybody elsewhere. Whoever is in front of it and does would have a removal become a question, which is answered well.
    let http = http.redirect(Policy::none());
    let http = http.connect_timeout(options.connect_timeout).no_proxy();
    let http = secured(http, options.tls.as_ref(), options.token.as_ref())?;
    http.build()
        .map_err(|error| Error::Credentials(error.to_string()))
}

/// An address that a client with these options can speak to, without a slash at its end.
fn checked(address: &str, options: &Options) -> Result<String, Error> {
    let base = address.trim_end_matches('/');
    if !base.starts_with("http://") && !base.starts_with("https://") {
        return Err(Error::Address(address.to_owned()));
    }
    if base.starts_with("https://") && options.tls.is_none() {
        let missing = "https needs the authority that signed the router's certificate";
        return Err(Error::Credentials(missing.to_owned()));
    }
    Ok(base.to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::Scan;
    use crate::mock_router::{FakeRouter, reply};

    /// What a client with these options says first, when it reads a key and when it watches.
    async fn first_words(options: Options, watches: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = format!("http://{}", listener.local_addr().expect("bound"));
        let client = Client::with(&address, options).expect("an address");
        let asking = tokio::spawn(async move {
            match watches {
                true => client.watch(Scan::everything()).await.map(drop),
                false => client.get("k").await.map(drop),
            }
        });
        let (mut socket, _) = listener.accept().await.expect("a connection");
        let mut said = [0; 14];
        socket.read_exact(&mut said).await.expect("a request");
        asking.abort();
        String::from_utf8_lossy(&said).into_owned()
    }

    #[tokio::test]
    async fn http2_is_spoken_to_those_who_ask_for_it() {
        assert_eq!(first_words(Options::default(), false).await, "GET /v1/kv/k?t");
        let http2 = Options {
            http2: true,
            ..Options::default()
        };
        assert_eq!(first_words(http2.clone(), false).await, "PRI * HTTP/2.0");
        assert_eq!(first_words(http2, true).await, "GET /v1/watch?");
    }

    #[tokio::test]
    async fn a_record_tells_when_it_ceases_to_exist() {
        let (lasting, passing) = ("ETag: \"7\"\r\n", "ETag: \"8\"\r\nHoldfast-Expires-Ms: 1700\r\n");
        let router = FakeRouter::start(vec![reply(200, lasting, "v"), reply(200, passing, "v")]).await;
        let client = Client::new(&router.address).expect("an address");
        for (revision, expires_ms) in [(7, None), (8, Some(1_700))] {
            let record = Record {
                value: "v".into(),
                revision,
                expires_ms,
            };
            assert_eq!(client.get("k").await.expect("an answer"), Some(record));
        }
    }

    #[test]
    fn a_client_needs_addresses_that_are_some() {
        let with = |addresses: &[&str]| Client::with_routers(addresses, Options::default());
        assert!(with(&["http://a:1", "http://b:1/"]).is_ok());
        assert!(matches!(with(&[]), Err(Error::Address(_))));
        assert!(matches!(
            with(&["http://a:1", "b:1"]),
            Err(Error::Address(address)) if address == "b:1"
        ));
    }
}
