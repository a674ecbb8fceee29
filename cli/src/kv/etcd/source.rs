//! Reads the keys, changes and leases of an import's source, which is a running etcd cluster.
//!
//! The import copies the source in *passes*. A `PassError` ends the current one. If the source has
//! compacted a revision that it needs, the import starts another.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use holdfast_client::Scan;
use holdfast_common::types::key::Span;
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse,
    WatchCreateRequest, WatchRequest,
};
use holdfast_grpc::mvccpb::{Event, KeyValue};
use tonic::{Code, Status};

use super::connection::{Connection, Login, failure, is_transient};
use super::{EtcdArgs, PassError, PassResult};
use crate::exit::{CliError, CliResult};

/// Target size of a page in bytes. etcd limits a page only by its number of keys, so the import
/// adjusts that number after each page.
const PAGE_BYTES: usize = 8 << 20;
const FIRST_PAGE_KEYS: usize = 32;
const MAX_PAGE_KEYS: usize = 2_048;

/// The largest message that etcd sends.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize;

/// An etcd endpoint and the keys to import from it.
pub(super) struct Source {
    pub(super) conn: Connection,
    pub(super) span: Span,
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
        let login = user.map_or(Login::None, Login::Password);

        let expected = args.etcd_ca.as_ref().map_or("http", |_| "https");
        let url = args.from_etcd.as_deref().unwrap_or_default();
        let (scheme, address) = url.split_once("://").unwrap_or((expected, url));
        if scheme != expected || address.contains(',') {
            let message = "--from-etcd: expected one http URL, or one https URL and --etcd-ca";
            return Err(CliError::usage(message));
        }
        let tls = [&args.etcd_ca, &args.etcd_cert, &args.etcd_key].map(Option::as_deref);
        let conn = Connection::new(&[format!("{scheme}://{address}")], tls, login, timeout)?;
        Ok(Self { conn, span })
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
            // The next page starts directly after the last key. Its limit aims at `PAGE_BYTES`, but
            // at most doubles.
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
        self.conn
            .call(request, async |request| {
                let mut kv =
                    KvClient::new(self.conn.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES);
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
            // If a watch starts exactly at the compact revision, older etcd versions omit the
            // deletes of that revision. So start at `revision` instead of the next one, and drop
            // its events below.
            start_revision: revision.max(1),
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };

        // Authenticate again, because etcd can reject a watch with an expired token as "permission
        // denied", which the import does not retry.
        self.conn.end_session().await;
        let responses = self.conn.call(request, async |request| {
            let mut client =
                WatchClient::new(self.conn.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES);
            // Keep the request stream open. The first response shows whether etcd has rejected the
            // watch. A cancellation for a compacted revision is handled below instead.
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

        // A cancellation or a transient error ends the stream without an error.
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
        let response = self.conn.call(
            LeaseTimeToLiveRequest { id, keys: false },
            async |request| {
                LeaseClient::new(self.conn.channel())
                    .lease_time_to_live(request)
                    .await
            },
        );
        let ttl = response.await?.into_inner().granted_ttl;
        Ok((ttl > 0).then_some(ttl.unsigned_abs()))
    }

    /// Lists the leases. The list can be stale, and is empty if the user may not read it.
    pub(super) async fn leases(&self) -> PassResult<BTreeSet<i64>> {
        let response = self.conn.call(LeaseLeasesRequest {}, async |request| {
            let mut client =
                LeaseClient::new(self.conn.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES);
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
}

/// Encodes a bound of a span. In etcd, a zero byte stands for either end of the key space.
pub(super) fn bound(key: &Bytes) -> Bytes {
    if key.is_empty() {
        Bytes::from_static(&[0])
    } else {
        key.clone()
    }
}

impl From<Status> for PassError {
    fn from(status: Status) -> Self {
        if status
            .message()
            .ends_with("required revision has been compacted")
        {
            return Self::Compacted;
        }
        failure("request to etcd", &status).into()
    }
}
