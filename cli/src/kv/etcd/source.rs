//! Reads the source of an import over etcd's gRPC API, with retries and authentication.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use holdfast_client::Scan;
use holdfast_common::types::key::Span;
use holdfast_grpc::etcdserverpb::auth_client::AuthClient;
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse,
    WatchCreateRequest, WatchRequest,
};
use holdfast_grpc::mvccpb::{Event, KeyValue};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};

use super::{EtcdArgs, PassError, PassResult};
use crate::exit::{CliError, CliResult, ExitKind};

/// Target size of a page in bytes. etcd limits a page only by its number of keys, so the import
/// adjusts that number after each page.
const PAGE_BYTES: usize = 8 << 20;
const FIRST_PAGE_KEYS: usize = 32;
const MAX_PAGE_KEYS: usize = 2_048;

/// The largest message that etcd sends.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize;

/// Interval and timeout of HTTP/2 pings. etcd rejects intervals below five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// An etcd endpoint and the keys to import from it.
pub(super) struct Source {
    channel: Channel,
    span: Span,
    timeout: Duration,
    user: Option<AuthenticateRequest>,
    token: Mutex<Option<AsciiMetadataValue>>,
}

/// All keys of the source in one span. The spans of consecutive pages are adjacent.
pub(super) struct Page {
    pub(super) span: Scan,
    pub(super) kvs: Vec<KeyValue>,
}

impl Source {
    /// Checks the arguments. The first request connects.
    pub(super) fn new(args: &EtcdArgs, span: Span, timeout: Duration) -> CliResult<Self> {
        let user = args.etcd_user.clone().map(|name| {
            let password = std::env::var("ETCDCTL_PASSWORD");
            password.map(|password| AuthenticateRequest { name, password })
        });
        let user = user
            .transpose()
            .map_err(|_| CliError::usage("--etcd-user requires the variable ETCDCTL_PASSWORD"))?;
        let channel = endpoint(args)
            .map_err(|error| CliError::usage(format!("--from-etcd: {error:#}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            // An unread watch stream must not fill the connection's flow-control window.
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20)
            .connect_lazy();
        Ok(Self {
            channel,
            span,
            timeout,
            user,
            token: Mutex::default(),
        })
    }

    /// Returns the current revision.
    pub(super) async fn revision(&self) -> PassResult<i64> {
        let request = RangeRequest {
            key: bound(self.span.start()),
            count_only: true,
            ..RangeRequest::default()
        };
        Ok(self
            .range(request)
            .await?
            .header
            .unwrap_or_default()
            .revision)
    }

    /// Streams the keys at `revision`, in key order.
    pub(super) fn pages(
        &self,
        revision: i64,
        keys_only: bool,
    ) -> impl Stream<Item = PassResult<Page>> {
        let first = (Some(self.span.start().clone()), FIRST_PAGE_KEYS);
        stream::try_unfold(first, move |(start, limit)| async move {
            let Some(start) = start else {
                return Ok(None);
            };
            let request = RangeRequest {
                key: bound(&start),
                range_end: bound(self.span.end()),
                limit: limit as i64,
                revision,
                keys_only,
                ..RangeRequest::default()
            };
            let RangeResponse { kvs, more, .. } = self.range(request).await?;
            let next = kvs
                .last()
                .filter(|_| more)
                .map(|kv| Bytes::from([&kv.key[..], &[0]].concat()));
            let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            let limit = (limit * PAGE_BYTES / bytes.max(1)).clamp(1, MAX_PAGE_KEYS.min(2 * limit));
            let span = Scan::between(start, next.as_ref().unwrap_or(self.span.end()).clone());
            Ok(Some((Page { span, kvs }, (next, limit))))
        })
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call(request, async |request| {
            let mut kv =
                KvClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
            Ok(kv.range(request).await?.into_inner())
        })
        .await
    }

    /// Streams the events after `revision`, in whole revisions, until the watch is interrupted.
    pub(super) async fn watch(
        &self,
        revision: i64,
    ) -> PassResult<BoxStream<'static, PassResult<Vec<Event>>>> {
        let create = WatchCreateRequest {
            key: bound(self.span.start()),
            range_end: bound(self.span.end()),
            // Older etcd versions omit the deletes at the compact revision, so start one earlier.
            start_revision: revision.max(1),
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };

        // Authenticate again, because etcd can reject a watch with an expired token as "permission
        // denied", which the import does not retry.
        self.token.lock().await.take();
        let responses = self.call(request, async |request| {
            let mut client =
                WatchClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let request = request.map(|create| stream::iter([create]).chain(stream::pending()));
            let mut responses = client.watch(request).await?.into_inner();
            match responses.message().await? {
                Some(first) if first.canceled && first.compact_revision == 0 => {
                    Err(Status::failed_precondition(first.cancel_reason))
                }
                Some(first) => Ok(stream::iter([Ok(first)]).chain(responses)),
                None => Err(Status::unavailable("the watch ended")),
            }
        });

        let events = responses.await?.scan((), move |(), response| {
            ready(match response {
                Ok(response) if response.compact_revision != 0 => Some(Err(PassError::Compacted)),
                Ok(mut response) if !response.canceled => {
                    response.events.retain(|event| {
                        event
                            .kv
                            .as_ref()
                            .is_some_and(|kv| kv.mod_revision > revision)
                    });
                    Some(Ok(response.events))
                }
                Err(status) if !is_transient(&status) => Some(Err(status.into())),
                _ => None,
            })
        });
        Ok(events.boxed())
    }

    /// Returns the granted TTL of a lease in seconds, or `None` if it has ended.
    pub(super) async fn lease_ttl(&self, id: i64) -> PassResult<Option<u64>> {
        let response = self.call(
            LeaseTimeToLiveRequest { id, keys: false },
            async |request| {
                LeaseClient::new(self.channel.clone())
                    .lease_time_to_live(request)
                    .await
            },
        );
        let ttl = response.await?.into_inner().granted_ttl;
        Ok((ttl > 0).then_some(ttl.unsigned_abs()))
    }

    /// Lists the leases. The list can be stale, and is empty if the user may not read it.
    pub(super) async fn leases(&self) -> PassResult<BTreeSet<i64>> {
        let response = self.call(LeaseLeasesRequest {}, async |request| {
            let mut client =
                LeaseClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
            client.lease_leases(request).await
        });
        match response.await {
            Err(status) if status.code() == Code::PermissionDenied => Ok(BTreeSet::new()),
            response => Ok(response?
                .get_ref()
                .leases
                .iter()
                .map(|lease| lease.id)
                .collect()),
        }
    }

    /// Sends a message, and retries after transient errors until the timeout.
    async fn call<M: Clone, T>(
        &self,
        message: M,
        send: impl AsyncFn(Request<M>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let attempt = async { send(self.request(message.clone()).await?).await };
            match timeout_at(deadline, attempt).await {
                Ok(Err(status))
                    if is_transient(&status) && Instant::now() + 2 * RETRY_DELAY < deadline => {}
                Ok(result) => return result,
                Err(_) => return Err(Status::deadline_exceeded("no response within --timeout")),
            }
            // Tokens expire, and do not always survive a restart of etcd.
            self.token.lock().await.take();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn request<M>(&self, message: M) -> Result<Request<M>, Status> {
        let mut token = self.token.lock().await;
        if let (None, Some(user)) = (&*token, &self.user) {
            let response = AuthClient::new(self.channel.clone())
                .authenticate(user.clone())
                .await?;
            *token = response.get_ref().token.parse().ok();
        }
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        // A member without a leader then ends the watch instead of sending nothing.
        metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = token.clone() {
            metadata.insert("token", token);
        }
        Ok(request)
    }
}

fn endpoint(args: &EtcdArgs) -> anyhow::Result<Endpoint> {
    let url = args.from_etcd.as_deref().unwrap_or_default();
    let expected = if args.etcd_ca.is_some() {
        "https"
    } else {
        "http"
    };
    let (scheme, address) = url.split_once("://").unwrap_or((expected, url));
    anyhow::ensure!(
        scheme == expected && !address.contains(','),
        "expected one http URL, or one https URL and --etcd-ca"
    );
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?;
    let Some(ca) = &args.etcd_ca else {
        return Ok(endpoint);
    };
    let read = |file: &Path| {
        std::fs::read(file).map_err(|error| anyhow::anyhow!("{}: {error}", file.display()))
    };
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)?));
    if let (Some(cert), Some(key)) = (&args.etcd_cert, &args.etcd_key) {
        tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
    }
    // etcd does not negotiate HTTP/2 in every configuration in which it serves gRPC.
    Ok(endpoint.tls_config(tls.assume_http2(true))?)
}

/// Encodes a bound of a span. In etcd, a zero byte stands for either end of the key space.
fn bound(key: &Bytes) -> Bytes {
    match key.is_empty() {
        true => Bytes::from_static(&[0]),
        false => key.clone(),
    }
}

fn is_transient(status: &Status) -> bool {
    // tonic reports broken connections as `Unknown`, `Internal` or `Cancelled`.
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
}

impl From<Status> for PassError {
    fn from(status: Status) -> Self {
        if status
            .message()
            .ends_with("required revision has been compacted")
        {
            return Self::Compacted;
        }
        let kind = if is_transient(&status) {
            ExitKind::Unavailable
        } else {
            ExitKind::Other
        };
        let causes =
            std::iter::successors(std::error::Error::source(&status), |cause| cause.source());
        let cause = causes
            .last()
            .map_or_else(|| status.message().to_owned(), ToString::to_string);
        CliError::new(kind, format!("request to etcd failed: {cause}")).into()
    }
}
