//! An etcd client that uses the servers in turn, as etcd's Go client does, and retries.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::latency;

/// Time after which one attempt is abandoned.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time without success after which the run fails. It exceeds the time for which the soak keeps its
/// cluster full.
pub(crate) const GIVE_UP_AFTER: Duration = Duration::from_secs(300);
/// Pause after every server has failed once.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Limits all clients to this many of the first servers, while the others are not in the cluster.
static SERVERS: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Makes later requests use only the first `count` servers.
pub(crate) fn use_servers(count: NonZeroUsize) {
    SERVERS.store(count.get(), Ordering::Relaxed);
}

/// One connection to each server.
pub(crate) struct Client {
    channels: Vec<Channel>,
    requests: AtomicUsize,
}

impl Client {
    pub(crate) fn new(endpoints: &[Endpoint]) -> Self {
        let connect =
            |endpoint: &Endpoint| endpoint.clone().timeout(ATTEMPT_TIMEOUT).connect_lazy();
        Self {
            channels: endpoints.iter().map(connect).collect(),
            requests: AtomicUsize::new(0),
        }
    }

    /// Sends the first request to the server with this index.
    pub(crate) fn starting_at(mut self, index: usize) -> Self {
        *self.requests.get_mut() = index;
        self
    }

    /// Repeats `send` until it succeeds. A failed attempt may have been applied.
    pub(crate) async fn call<T, F>(&self, mut send: impl FnMut(Channel) -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let first = self.requests.fetch_add(1, Ordering::Relaxed);
        let started = Instant::now();
        loop {
            let servers = self.channels.len().min(SERVERS.load(Ordering::Relaxed));
            for index in first..first + servers {
                let status = match send(self.channels[index % servers].clone()).await {
                    Ok(response) => return Ok(response.into_inner()),
                    Err(status) => status,
                };
                latency::record_error(&status);
                ensure!(started.elapsed() < GIVE_UP_AFTER, "giving up: {status}");
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(crate) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let send = |channel| async {
            let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
            kv.range(request.clone()).await
        };
        self.call(send).await
    }
}

/// Returns a request for the keys under `prefix`, which ends with a slash.
pub(crate) fn under(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(prefix.as_bytes()),
        range_end: format!("{}0", prefix.trim_end_matches('/')).into(),
        ..RangeRequest::default()
    }
}

pub(crate) fn revision(header: Option<ResponseHeader>) -> Result<i64> {
    Ok(header.context("a response has no header")?.revision)
}
