//! Workloads with many watchers or leases. They run on one thread, and fail on the first error or
//! if an event or a lease is lost.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use futures::channel::mpsc;
use futures::future::try_join_all;
use futures::{SinkExt, StreamExt, stream};
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::pacing::Pacer;
use crate::recorder::{LatencyRecorder, OperationKind};
use crate::session::{Api, OpOutcome};
use crate::{Error, KeySpace, StreamKind, Target, Workload};

/// Number of watchers that share a stream and its connection.
const WATCHERS_PER_STREAM: usize = 10;

/// Time that the watchers may need to catch up after the last write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The TTL must cover the time that it takes to grant, and later to revoke, all leases.
const LEASE_TTL_SECONDS: i64 = 60;

/// Runs a workload with `count` watchers or leases.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(
    kind: StreamKind,
    count: usize,
    workload: &Workload,
    target: &Target,
) -> Result<LatencyRecorder, Error> {
    if target.api != Api::Etcd {
        return Err(Error::InvalidTarget {
            target: target.name().to_owned(),
            reason: format!("{} requires the etcd API", workload.kind),
        });
    }
    let run = StreamRun {
        workload,
        target,
        count,
        keys: KeySpace::new(count as u64),
        recorder: RefCell::default(),
    };
    let result = match kind {
        StreamKind::Watch => run.watch(false).await,
        StreamKind::Fanout => run.watch(true).await,
        StreamKind::Leases => run.keep_alive().await,
    };
    result.map_err(Error::Stream)?;
    Ok(run.recorder.into_inner())
}

struct StreamRun<'a> {
    workload: &'a Workload,
    target: &'a Target,
    count: usize,
    keys: KeySpace,
    recorder: RefCell<LatencyRecorder>,
}

impl StreamRun<'_> {
    /// Measures the time from each write to its events. A value starts with its scheduled time.
    async fn watch(&self, is_fanout: bool) -> Result<()> {
        let mut streams = Vec::new();
        for first in (0..self.count).step_by(WATCHERS_PER_STREAM) {
            streams.push(self.open_watches(first, is_fanout).await?);
        }
        let sessions = self.target.connect(0..self.workload.clients).await?;

        // Each value starts with the scheduled time of its write, from which the watcher computes
        // the latency.
        let start = Instant::now();
        let writes = &Cell::new(0);
        let received = &watch::Sender::new(0);
        let watchers = streams.into_iter().map(|mut stream| async move {
            while let Some(response) = stream.message().await? {
                ensure!(!response.canceled, "a watch was canceled: {response:?}");
                received.send_modify(|count| *count += response.events.len());
                for mut kv in response.events.into_iter().filter_map(|event| event.kv) {
                    self.record(start, Duration::from_micros(kv.value.try_get_u64()?));
                }
            }
            Err::<(), _>(anyhow::anyhow!("a watch stream ended"))
        });

        let writers = sessions
            .into_iter()
            .enumerate()
            .map(|(client, mut session)| {
                self.repeat(client, start, async move |due| {
                    let mut value = (due.as_micros() as u64).to_be_bytes().to_vec();
                    value.resize_with(self.workload.value_bytes.max(value.len()), rand::random);
                    // Consecutive writes go to different ranges.
                    let index = writes.replace(writes.get() + 1) * 1_000_003 % self.count;
                    session.put(self.keys.key(index as u64), &value).await?;
                    Ok(())
                })
            });

        let write_and_drain = async {
            try_join_all(writers).await?;
            let expected = writes.get() * if is_fanout { self.count } else { 1 };
            let _ = timeout(
                DRAIN_TIMEOUT,
                received.subscribe().wait_for(|count| *count >= expected),
            )
            .await;
            let received = *received.borrow();
            ensure!(
                received == expected,
                "received {received} of {expected} events"
            );
            Ok(())
        };

        tokio::select! {
            result = try_join_all(watchers) => result.map(drop),
            result = write_and_drain => result,
        }
    }

    /// Opens one stream and waits until its watchers, starting with number `first`, are created.
    async fn open_watches(
        &self,
        first: usize,
        is_fanout: bool,
    ) -> Result<Streaming<WatchResponse>> {
        let watchers = first..self.count.min(first + WATCHERS_PER_STREAM);
        let requests = watchers.clone().map(|index| {
            let (key, range_end) = match is_fanout {
                true => ("k0".into(), "k:".into()),
                false => (self.keys.key(index as u64).into(), Bytes::new()),
            };
            let create = WatchCreateRequest {
                key,
                range_end,
                ..WatchCreateRequest::default()
            };
            WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            }
        });

        let requests = stream::iter(requests.collect::<Vec<_>>()).chain(stream::pending());
        let mut client =
            WatchClient::new(self.connect().await?).max_decoding_message_size(usize::MAX);
        let mut stream = client.watch(requests).await?.into_inner();

        for _ in watchers {
            let response = stream.message().await?.context("a watch stream ended")?;
            ensure!(
                response.created && !response.canceled,
                "cannot create a watch: {response:?}"
            );
        }
        Ok(stream)
    }

    /// Grants leases with one key each, measures their keep-alives, and revokes them.
    async fn keep_alive(&self) -> Result<()> {
        let clients = self.workload.clients;
        ensure!(
            self.count >= clients,
            "there must be a lease for each client"
        );

        let connections = clients.div_ceil(self.target.clients_per_connection);
        let channels = try_join_all((0..connections).map(|_| self.connect())).await?;
        let channel = |client: usize| channels[client % connections].clone();

        let grant = async |client: usize| {
            let mut leases = LeaseClient::new(channel(client));
            let mut kv = KvClient::new(channel(client));
            let mut ids = Vec::new();
            for index in (client..self.count).step_by(clients) {
                let grant = LeaseGrantRequest {
                    ttl: LEASE_TTL_SECONDS,
                    id: 0,
                };
                let lease = leases.lease_grant(grant).await?.into_inner().id;
                let key = format!("{}/leased", self.keys.key(index as u64)).into();
                kv.put(PutRequest {
                    key,
                    lease,
                    ..PutRequest::default()
                })
                .await?;
                ids.push(lease);
            }
            anyhow::Ok(ids)
        };
        let ids = try_join_all((0..clients).map(&grant)).await?;

        let start = Instant::now();
        let renew = async |client: usize| {
            let mut leases = LeaseClient::new(channel(client));
            let ids = &ids[client];
            // etcd sends the response headers only after the first request.
            let (mut requests, receiver) = mpsc::channel(1);
            requests.try_send(LeaseKeepAliveRequest { id: ids[0] })?;
            let mut responses = leases.lease_keep_alive(receiver).await?.into_inner();
            responses.message().await?;

            let mut turn = 0;
            self.repeat(client, start, async |due| {
                turn = (turn + 1) % ids.len();
                requests
                    .send(LeaseKeepAliveRequest { id: ids[turn] })
                    .await?;
                let response = responses
                    .message()
                    .await?
                    .context("a keep-alive stream ended")?;
                ensure!(response.ttl > 0, "lease {} expired", response.id);
                self.record(start, due);
                Ok(())
            })
            .await
        };
        try_join_all((0..clients).map(&renew)).await?;

        let revoke = async |client: usize| {
            let mut leases = LeaseClient::new(channel(client));
            for &id in &ids[client] {
                leases.lease_revoke(LeaseRevokeRequest { id }).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..clients).map(&revoke)).await.map(drop)
    }

    /// Calls `request` with each of a client's scheduled times, as an offset from `start`.
    async fn repeat(
        &self,
        client: usize,
        start: Instant,
        mut request: impl AsyncFnMut(Duration) -> Result<()>,
    ) -> Result<()> {
        let workload = self.workload;
        let window = workload.window(start);
        let mut pacer = Pacer::new(workload.rate, client, workload.clients, start)?;
        loop {
            let due = pacer.next_due().await?;
            if pacer.now(due) >= window.end {
                self.recorder.borrow_mut().unsent += pacer.count_unsent(due, &window);
                return Ok(());
            }
            timeout(workload.timeout, request(due - start)).await??;
        }
    }

    /// Records a message by its time of arrival, so that a backlog does not count as throughput.
    fn record(&self, start: Instant, due: Duration) {
        let now = start.elapsed();
        let warm_up = self.workload.warm_up;
        let in_window = (warm_up..warm_up + self.workload.duration).contains(&now);
        self.recorder.borrow_mut().record(
            OperationKind::StreamMessage,
            in_window,
            now.saturating_sub(due),
            Ok(OpOutcome::Done),
        );
    }

    async fn connect(&self) -> Result<Channel> {
        let url = self.target.endpoints[0].origin.clone();
        Ok(Endpoint::from_shared(url)?.connect().await?)
    }
}
