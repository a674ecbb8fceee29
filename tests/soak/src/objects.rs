//! Objects that are written with the API server's conditional transactions.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use holdfast_grpc::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::request_op::Request;
use holdfast_grpc::etcdserverpb::response_op::Response;
use holdfast_grpc::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::client::{self, Client, GIVE_UP_AFTER, RETRY_PAUSE};
use crate::contents::{Contents, Record};
use crate::latency;

/// A key with one writer, and its last acknowledged write.
pub(crate) struct Object {
    key: Bytes,
    /// The revision and the hash of the value, or `None` if the key does not exist.
    written: Option<(i64, u64)>,
}

impl Object {
    pub(crate) fn absent(key: String) -> Self {
        Self {
            key: key.into(),
            written: None,
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.written.is_some()
    }

    /// Writes a new value of `bytes` bytes, at least 16, half of which are random.
    pub(crate) async fn put(&mut self, client: &Client, bytes: usize, lease: i64) -> Result<()> {
        let mut value = vec![b'v'; bytes];
        SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut value[..bytes / 2]);
        value[..8].copy_from_slice(&latency::timestamp().to_le_bytes());

        let hash = xxh3_64(&value);
        let put = PutRequest {
            key: self.key.clone(),
            value: value.into(),
            lease,
            ..PutRequest::default()
        };
        self.write(client, Request::RequestPut(put), Some(hash))
            .await
    }

    pub(crate) async fn delete(&mut self, client: &Client) -> Result<()> {
        let delete = DeleteRangeRequest {
            key: self.key.clone(),
            ..DeleteRangeRequest::default()
        };
        self.write(client, Request::RequestDeleteRange(delete), None)
            .await
    }

    /// Fails unless a linearizable read returns the last write.
    pub(crate) async fn read(&self, client: &Client) -> Result<()> {
        let found = client.range(&self.get()).await?.kvs.pop();
        self.ensure_equal(found.as_ref().map(Record::from))
    }

    /// Waits until the expiry of its lease has deleted the key.
    pub(crate) async fn wait_until_deleted(&self, client: &Client) -> Result<()> {
        let started = Instant::now();
        while client.range(&self.get()).await?.count > 0 {
            ensure!(
                started.elapsed() < GIVE_UP_AFTER,
                "{:?} outlives its lease",
                self.key
            );
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Fails unless `contents` has the last write.
    pub(crate) fn ensure_in(&self, contents: &Contents) -> Result<()> {
        self.ensure_equal(contents.get(&self.key).copied())
    }

    fn ensure_equal(&self, found: Option<Record>) -> Result<()> {
        let Self { key, written } = self;
        let found = found.map(|record| (record.revision, record.value_hash));
        ensure!(
            found == *written,
            "{key:?}: wrote {written:?}, but read {found:?}"
        );
        Ok(())
    }

    fn get(&self) -> RangeRequest {
        RangeRequest {
            key: self.key.clone(),
            ..RangeRequest::default()
        }
    }

    /// Applies `change` if the key is unchanged. `hash` is that of the new value, if there is one.
    async fn write(&mut self, client: &Client, change: Request, hash: Option<u64>) -> Result<()> {
        let expected = self.written.map_or(0, |(revision, _)| revision);
        let branch = |request| {
            vec![RequestOp {
                request: Some(request),
            }]
        };
        let request = TxnRequest {
            compare: vec![Compare {
                key: self.key.clone(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(expected)),
                ..Compare::default()
            }],
            success: branch(change),
            failure: branch(Request::RequestRange(self.get())),
        };

        let mut attempts = 0;
        let send = |channel| {
            attempts += 1;
            async { KvClient::new(channel).txn(request.clone()).await }
        };
        let mut response = client.call(send).await?;
        if response.succeeded {
            self.written = Some(client::revision(response.header)?).zip(hash);
            return Ok(());
        }

        // The comparison may fail only because an earlier attempt was applied.
        let Some(Response::ResponseRange(read)) =
            response.responses.pop().and_then(|it| it.response)
        else {
            bail!("{:?}: a failed transaction returned no read", self.key);
        };
        let found = read.kvs.first().map(Record::from);
        ensure!(
            attempts > 1 && found.map(|record| record.value_hash) == hash,
            "{:?}: expected revision {expected}, but attempt {attempts} found {found:?}",
            self.key
        );
        self.written = found.map(|record| (record.revision, record.value_hash));
        Ok(())
    }
}
