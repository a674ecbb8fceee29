//! Runs one round of a workload on one cluster, and measures it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Buf;
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use hdrhistogram::Histogram;
use holdfast_bench::{Pacer, Target};
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use serde::Serialize;
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Endpoint;

use crate::requests::Api;
use crate::usage::Servers;
use crate::workloads::{Client, OBJECT_BYTES, Run, Workload};

const CONNECTIONS: usize = 4;

/// Puts per second of the watch workload.
const WATCH_RATE: f64 = 1_000.0;

/// Time that operations and events get to finish after the end of a round.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a round.
pub(crate) struct Round {
    /// A name that is unique within the comparison.
    pub(crate) name: String,
    pub(crate) workload: Workload,
    pub(crate) clients: usize,
    pub(crate) objects: usize,
    /// The measured part of the round, as times since its start.
    pub(crate) window: Range<Duration>,
}

/// The result of a round. Costs are per operation and include the warm-up.
#[derive(Default, Serialize)]
pub(crate) struct Measurement {
    pub(crate) operations_per_second: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) server_cpu_us: f64,
    pub(crate) client_cpu_us: f64,
    pub(crate) raft_entries: f64,
    /// Bytes that all servers together wrote to disk.
    pub(crate) disk_bytes: f64,
    /// Average number of cores used by anything else, including the other cluster.
    pub(crate) other_cores: f64,
    /// Failed operations and checks, by message.
    pub(crate) errors: BTreeMap<String, u64>,
}

/// Connects `clients` clients over [`CONNECTIONS`] connections, which go to `urls` in turn.
pub(crate) async fn connect(urls: &[String], clients: usize) -> Result<Vec<Api>> {
    let share = clients.div_ceil(CONNECTIONS);
    let mut apis = Vec::new();
    for (first, url) in (0..clients).step_by(share).zip(urls.iter().cycle()) {
        let target = Target::etcd(url)?.with_clients_per_connection(share);
        let sessions = target.connect(0..share.min(clients - first)).await?;
        apis.extend(sessions.into_iter().map(Api));
    }
    Ok(apis)
}

impl Round {
    /// Sends the load to `urls`, and measures the resources that `servers` use.
    pub(crate) async fn measure(&self, urls: &[String], servers: &Servers) -> Result<Measurement> {
        let apis = connect(urls, self.clients).await?;
        let (run, mut clients) =
            Run::prepare(self.workload, self.name.clone(), self.objects, apis).await?;
        let watch = match self.workload {
            Workload::Watch => Some(watch_everything(&urls[0]).await?),
            _ => None,
        };

        let before = servers.usage_when_idle().await?;
        // `profile.sh` waits for this text.
        eprint!("measuring {:<21}", self.name);
        let load = Load {
            round: self,
            run: &run,
            start: Instant::now(),
            events: Cell::default(),
            latencies: Histogram::new_with_max(u32::MAX.into(), 3)?.into(),
            errors: RefCell::default(),
        };
        let finished = timeout(
            self.window.end + DRAIN_TIMEOUT,
            load.run(&mut clients, watch),
        );
        let stalled = |_| Err(anyhow!("a response or an event did not arrive"));
        load.count_error(finished.await.unwrap_or_else(stalled));
        let after = servers.usage_when_idle().await?;

        let latencies = load.latencies.into_inner();
        let mut errors = load.errors.into_inner();
        let operations = run.started.get().max(1) as f64;
        if errors.is_empty()
            && let Err(error) = run.verify(&mut clients).await
        {
            errors.insert(error.to_string(), 1);
        }

        let seconds = (self.window.end - self.window.start).as_secs_f64();
        let server_cpu = after.server_cpu - before.server_cpu;
        let client_cpu = after.client_cpu - before.client_cpu;
        let other_cpu = after.machine_cpu - before.machine_cpu - server_cpu - client_cpu;
        Ok(Measurement {
            operations_per_second: latencies.len() as f64 / seconds,
            p50_ms: latencies.value_at_quantile(0.5) as f64 / 1e3,
            p99_ms: latencies.value_at_quantile(0.99) as f64 / 1e3,
            server_cpu_us: server_cpu * 1e6 / operations,
            client_cpu_us: client_cpu * 1e6 / operations,
            raft_entries: (after.raft_entries - before.raft_entries) / operations,
            disk_bytes: (after.disk_bytes - before.disk_bytes) / operations,
            other_cores: other_cpu.max(0.0) / (after.at - before.at).as_secs_f64(),
            errors,
        })
    }
}

/// A round in progress.
struct Load<'a> {
    round: &'a Round,
    run: &'a Run,
    start: Instant,
    /// Number of watch events received.
    events: Cell<usize>,
    /// In microseconds.
    latencies: RefCell<Histogram<u64>>,
    errors: RefCell<BTreeMap<String, u64>>,
}

impl Load<'_> {
    async fn run(
        &self,
        clients: &mut [Client],
        watch: Option<Streaming<WatchResponse>>,
    ) -> Result<()> {
        let clients = clients.iter_mut().map(|client| self.repeat(client));
        let mut clients = FuturesUnordered::from_iter(clients).try_collect::<()>();
        let Some(mut watch) = watch else {
            return clients.await;
        };

        let mut is_writing = true;
        while is_writing || self.events.get() < self.run.started.get() {
            tokio::select! {
                result = &mut clients, if is_writing => {
                    result?;
                    is_writing = false;
                }
                response = watch.message() => self.receive(response?.context("the watch ended")?)?,
            }
        }
        ensure!(self.events.get() == self.run.started.get(), "extra events");
        Ok(())
    }

    async fn repeat(&self, client: &mut Client) -> Result<()> {
        let rate = (self.round.workload == Workload::Watch).then_some(WATCH_RATE);
        let mut pacer = Pacer::new(rate, client.index, self.round.clients, self.start)?;
        loop {
            let due = pacer.next_due().await? - self.start;
            if due >= self.round.window.end {
                return Ok(());
            }
            match self.run.operate(client, due).await {
                Ok(()) if rate.is_none() => self.record(due),
                result => self.count_error(result),
            }
        }
    }

    /// Records the events. Each value starts with the scheduled time of its put.
    fn receive(&self, response: WatchResponse) -> Result<()> {
        ensure!(!response.canceled, "the watch was canceled");
        self.events.set(self.events.get() + response.events.len());
        for event in response.events {
            let (mut kv, previous) = event.kv.zip(event.prev_kv).context("incomplete event")?;
            ensure!(previous.value.len() == OBJECT_BYTES, "wrong value");
            self.record(Duration::from_micros(kv.value.try_get_u64()?));
        }
        Ok(())
    }

    /// Records an operation by its time of completion, so that a backlog is not throughput.
    fn record(&self, due: Duration) {
        let now = self.start.elapsed();
        if self.round.window.contains(&now) {
            let micros = now.saturating_sub(due).as_micros() as u64;
            self.latencies.borrow_mut().saturating_record(micros);
        }
    }

    fn count_error(&self, result: Result<()>) {
        if let Err(error) = result {
            *self
                .errors
                .borrow_mut()
                .entry(error.to_string())
                .or_default() += 1;
        }
    }
}

async fn watch_everything(url: &str) -> Result<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());

    let channel = Endpoint::from_shared(url.to_owned())?.connect().await?;
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut watch = client.watch(requests).await?.into_inner();
    let first = watch.message().await?.context("the watch ended")?;
    ensure!(first.created && !first.canceled, "cannot watch: {first:?}");
    Ok(watch)
}
