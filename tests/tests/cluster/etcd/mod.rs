//! Tests of the etcd v3 API on real processes.

mod costs;
mod kv;
mod lease;
mod security;
mod services;
mod watch;

use anyhow::Result;
use bytes::Bytes;
use holdfast_grpc::etcdserverpb::{PutRequest, RangeRequest};
use holdfast_tests::Cluster;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Connects to the cluster's first router.
async fn channel(cluster: &Cluster) -> Result<Channel> {
    let url = cluster.member("router-1")?.http;
    Ok(Channel::from_shared(url)?.connect().await?)
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

/// Returns a read of `key..end`, or of `key` alone if `end` is empty.
fn range(key: impl Into<Bytes>, end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}

/// Asserts that a call failed with `code` and a message that contains `text`.
#[track_caller]
fn assert_status<T>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.map(drop).expect_err("the call should fail");
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(text), "{status}");
}
