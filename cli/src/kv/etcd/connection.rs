//! Calls etcd's gRPC API on either side of an import, with retries and authentication.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use holdfast_client::TlsOptions;
use holdfast_grpc::etcdserverpb::AuthenticateRequest;
use holdfast_grpc::etcdserverpb::auth_client::AuthClient;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};

use crate::exit::{CliError, CliResult, ExitKind};

/// Interval and timeout of HTTP/2 pings. etcd rejects intervals below five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The credential that a connection presents in addition to its certificate.
pub(super) enum Login {
    None,
    Token(String),
    Password(AuthenticateRequest),
}

/// The endpoints of one cluster.
pub(super) struct Connection {
    /// Not empty.
    channels: Vec<Channel>,
    /// Index of the channel in use.
    current: Cell<usize>,
    timeout: Duration,
    login: Login,
    /// The token that the password was last exchanged for.
    session: Mutex<Option<String>>,
}

impl Connection {
    /// Checks the `urls`, of which there is at least one, and the `tls` files: a CA, a certificate
    /// and its key. The first request connects.
    pub(super) fn new(
        urls: &[String],
        tls: [Option<&Path>; 3],
        login: Login,
        timeout: Duration,
    ) -> CliResult<Self> {
        let channels = urls.iter().map(|url| {
            channel(url, tls).map_err(|error| CliError::usage(format!("{url}: {error:#}")))
        });
        Ok(Self {
            channels: channels.collect::<CliResult<_>>()?,
            current: Cell::new(0),
            timeout,
            login,
            session: Mutex::default(),
        })
    }

    pub(super) fn channel(&self) -> Channel {
        self.channels[self.current.get()].clone()
    }

    pub(super) fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel())
    }

    /// Makes the next request log in again.
    pub(super) async fn end_session(&self) {
        self.session.lock().await.take();
    }

    /// Sends a message, and retries after transient errors until the timeout.
    pub(super) async fn call<M: Clone, T>(
        &self,
        message: M,
        send: impl AsyncFn(Request<M>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let index = self.current.get();
            let attempt = async { send(self.request(message.clone()).await?).await };
            match timeout_at(deadline, attempt).await {
                Ok(Err(status))
                    if is_transient(&status) && Instant::now() + 2 * RETRY_DELAY < deadline => {}
                Ok(result) => return result,
                Err(_) => return Err(Status::deadline_exceeded("no response within --timeout")),
            }

            // Tokens expire, and do not always survive a restart of etcd.
            self.end_session().await;
            self.current.set((index + 1) % self.channels.len());
            sleep(RETRY_DELAY).await;
        }
    }

    async fn request<M>(&self, message: M) -> Result<Request<M>, Status> {
        let mut session = self.session.lock().await;
        let token = match (&self.login, &mut *session) {
            (Login::None, _) => None,
            (Login::Token(token), _) => Some(token.as_str()),
            (Login::Password(_), Some(token)) => Some(token.as_str()),
            (Login::Password(user), session) => {
                let response = self.auth().authenticate(user.clone()).await?;
                Some(session.insert(response.into_inner().token).as_str())
            }
        };

        // With `hasleader`, a member without a leader ends a watch instead of sending nothing.
        let mut request = Request::new(message);
        for (name, value) in [("hasleader", Some("true")), ("token", token)] {
            if let Some(Ok(value)) = value.map(str::parse) {
                request.metadata_mut().insert(name, value);
            }
        }
        Ok(request)
    }
}

fn channel(url: &str, [ca, cert, key]: [Option<&Path>; 3]) -> anyhow::Result<Channel> {
    let mut endpoint = Endpoint::from_shared(url.to_owned())?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL)
        // An unread watch stream must not fill the connection's flow-control window.
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20);

    if let Some(ca) = ca {
        let read = |file: &Path| {
            std::fs::read(file).map_err(|error| anyhow::anyhow!("{}: {error}", file.display()))
        };
        let verifier = TlsOptions::from_ca_file(ca)?.verifier()?;
        let mut tls = ClientTlsConfig::new();
        if let (Some(cert), Some(key)) = (cert, key) {
            tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
        }
        // tonic would take the brackets of an IPv6 address as part of the name.
        let host = endpoint.uri().host().unwrap_or_default();
        tls = tls.domain_name(host.trim_matches(['[', ']']));
        // etcd does not negotiate HTTP/2 in every configuration in which it serves gRPC.
        endpoint = endpoint.tls_config_with_verifier(tls.assume_http2(true), verifier)?;
    }
    Ok(endpoint.connect_lazy())
}

pub(super) fn is_transient(status: &Status) -> bool {
    // tonic reports broken connections as `Unknown`, `Internal` or `Cancelled`. etcd rejects a
    // watch with a message but no status code, so an outdated token is also recognized by its text.
    matches!(
        status.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Internal
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Unauthenticated
    ) || status.message().ends_with("revision of auth store is old")
        || status.message().ends_with("invalid auth token")
}

/// Describes the failure of `action`.
pub(super) fn failure(action: &str, status: &Status) -> CliError {
    let kind = if is_transient(status) {
        ExitKind::Unavailable
    } else {
        ExitKind::Other
    };
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let cause = causes
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string);
    CliError::new(kind, format!("{action} failed: {cause}"))
}
