//! The etcd requests that the workloads send.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::types::key::Span;
use holdfast_grpc::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_grpc::etcdserverpb::request_op::Request;
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use holdfast_grpc::mvccpb::KeyValue;
use holdfast_grpc::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::Streaming;
use tonic::transport::Endpoint;

use crate::keys::{PREFIXES, key, prefix};
use crate::session::{Session, Target};

/// Limits on a transaction that loads keys, which are within etcd's defaults.
const BATCH_KEYS: usize = 100;
const BATCH_BYTES: usize = 1 << 20;

/// Long enough that no lease expires during a comparison.
const LEASE_TTL_SECONDS: i64 = 86_400;

/// Divides the first `count` keys of a group into transactions.
pub(crate) fn batches(group: &str, count: usize, value_bytes: usize) -> Vec<Vec<Bytes>> {
    // In key order, a transaction rarely spans ranges.
    let mut keys = Vec::from_iter((0..count).map(|index| key(group, index)));
    keys.sort();
    let size = (BATCH_BYTES / value_bytes.max(1)).clamp(1, BATCH_KEYS);
    keys.chunks(size).map(Vec::from).collect()
}

pub(crate) fn put(key: Bytes, value: impl Into<Bytes>, lease: i64) -> PutRequest {
    PutRequest {
        key,
        value: value.into(),
        lease,
        ..PutRequest::default()
    }
}

/// Returns a request for all keys with `prefix`.
pub(crate) fn list(prefix: String) -> RangeRequest {
    let span = Span::prefix(prefix.into_bytes());
    RangeRequest {
        key: span.start().clone(),
        range_end: span.end().clone(),
        ..RangeRequest::default()
    }
}

/// Watches all keys on the target's first server, with their previous values.
pub(crate) async fn watch_everything(target: &Target) -> Result<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());

    let url = target.endpoints[0].origin.clone();
    let channel = Endpoint::from_shared(url)?.connect().await?;
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut watch = client.watch(requests).await?.into_inner();
    let first = watch.message().await?.context("the watch ended")?;
    ensure!(first.created && !first.canceled, "cannot watch: {first:?}");
    Ok(watch)
}

impl Session {
    pub(crate) async fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse> {
        Ok(self.unary("/etcdserverpb.KV/Range", request).await?)
    }

    /// Reads a key that must exist.
    pub(crate) async fn get(&mut self, key: Bytes, serializable: bool) -> Result<KeyValue> {
        let request = RangeRequest {
            key,
            serializable,
            ..RangeRequest::default()
        };
        let found = self.range(&request).await?.kvs.pop();
        found
            .filter(|kv| kv.key == request.key)
            .context("a key is missing")
    }

    /// Reads a key, and returns its mod revision, or 0 if it is absent.
    pub(crate) async fn mod_revision(&mut self, key: Bytes) -> Result<i64> {
        let request = RangeRequest {
            key,
            ..RangeRequest::default()
        };
        let found = self.range(&request).await?.kvs.pop();
        Ok(found.map_or(0, |kv| kv.mod_revision))
    }

    /// Reads all keys of a group.
    pub(crate) async fn group(&mut self, group: &str, keys_only: bool) -> Result<Vec<KeyValue>> {
        let mut kvs = Vec::new();
        for index in 0..PREFIXES {
            let request = RangeRequest {
                keys_only,
                ..list(prefix(group, index))
            };
            kvs.extend(self.range(&request).await?.kvs);
        }
        Ok(kvs)
    }

    /// Returns the revision of the write.
    pub(crate) async fn put(&mut self, request: &PutRequest) -> Result<i64> {
        let response: PutResponse = self.unary("/etcdserverpb.KV/Put", request).await?;
        revision(response.header)
    }

    /// Writes atomically if the first keys have the `expected` mod revisions (0 for an absent key).
    /// Returns the revision of the writes, or `None` if a comparison fails.
    pub(crate) async fn put_if(
        &mut self,
        expected: &[i64],
        puts: Vec<PutRequest>,
    ) -> Result<Option<i64>> {
        let compare = puts.iter().zip(expected).map(|(put, revision)| Compare {
            key: put.key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(*revision)),
            ..Compare::default()
        });
        let operation = |put| RequestOp {
            request: Some(Request::RequestPut(put)),
        };
        let request = TxnRequest {
            compare: compare.collect(),
            success: puts.into_iter().map(operation).collect(),
            failure: Vec::new(),
        };
        let response: TxnResponse = self.unary("/etcdserverpb.KV/Txn", &request).await?;
        Ok(response.succeeded.then_some(revision(response.header)?))
    }

    /// Returns the number of deleted keys.
    pub(crate) async fn delete_prefix(&mut self, prefix: String) -> Result<i64> {
        let RangeRequest { key, range_end, .. } = list(prefix);
        let request = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        let path = "/etcdserverpb.KV/DeleteRange";
        let response: DeleteRangeResponse = self.unary(path, &request).await?;
        Ok(response.deleted)
    }

    pub(crate) async fn grant(&mut self) -> Result<i64> {
        let request = LeaseGrantRequest {
            ttl: LEASE_TTL_SECONDS,
            id: 0,
        };
        let path = "/etcdserverpb.Lease/LeaseGrant";
        let LeaseGrantResponse { id, .. } = self.unary(path, &request).await?;
        (id != 0).then_some(id).context("a lease has no ID")
    }

    pub(crate) async fn revoke(&mut self, id: i64) -> Result<()> {
        let path = "/etcdserverpb.Lease/LeaseRevoke";
        let _: LeaseRevokeResponse = self.unary(path, &LeaseRevokeRequest { id }).await?;
        Ok(())
    }

    /// Acquires a lock and releases it. Returns the revisions of both steps.
    pub(crate) async fn lock_and_unlock(&mut self, name: Bytes, lease: i64) -> Result<(i64, i64)> {
        let request = LockRequest { name, lease };
        let LockResponse { header, key } = self.unary("/v3lockpb.Lock/Lock", &request).await?;
        let request = UnlockRequest { key };
        let unlocked: UnlockResponse = self.unary("/v3lockpb.Lock/Unlock", &request).await?;
        Ok((revision(header)?, revision(unlocked.header)?))
    }
}

fn revision(header: Option<ResponseHeader>) -> Result<i64> {
    Ok(header.context("a response has no header")?.revision)
}
