//! Sends traces to an OTLP/gRPC collector. A slow or absent collector never delays a request.
//!
//! The OpenTelemetry SDK does not fit here: it attributes all spans to one process, and its queue
//! drops single spans, regardless of their trace and principal.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::clock;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataKey, MetadataMap};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};

use super::FinishedRequest;
use super::spans::SpanBatch;
use crate::config::ConfigError;
use crate::metrics::{METRICS, TraceResult};

/// Capacity of the queue. A trace uses one unit, plus one for each of its recorded calls.
const QUEUE_CAPACITY: usize = 16_384;

/// Number of spans at which a batch is full. Such a batch is well below gRPC's usual 4 MiB limit.
const BATCH_SPANS: usize = 1_024;

/// Time for which a batch collects traces. It also limits the CPU time that exports take.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Timeout of one export. A failed batch is not retried.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for exporting the queue at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

type QueuedTrace = (Arc<FinishedRequest>, Reservation);

/// The handle of the export task.
pub(super) struct Exporter {
    /// Bounded by `budget`.
    queue: mpsc::UnboundedSender<QueuedTrace>,
    budget: Budget,
    stopping: CancellationToken,
}

impl Exporter {
    /// Spawns the export task of the router at the address `router`. It connects on first use.
    pub(super) fn start(
        url: &str,
        headers: &BTreeMap<String, String>,
        router: &str,
    ) -> Result<Self, ConfigError> {
        let invalid = |setting, error: Box<dyn Error>| {
            ConfigError::Tracing(setting, error.source().unwrap_or(&*error).to_string())
        };
        let channel = channel(url).map_err(|error| invalid("otlp_endpoint", error))?;
        let collector = Collector {
            client: TraceServiceClient::new(channel),
            metadata: metadata(headers).map_err(|error| invalid("otlp_headers", error))?,
            router: router.to_owned(),
        };
        let (queue, traces) = mpsc::unbounded_channel();
        let stopping = CancellationToken::new();
        tokio::spawn(collector.run(traces, stopping.clone()));
        Ok(Self {
            queue,
            budget: Budget::new(QUEUE_CAPACITY),
            stopping,
        })
    }

    /// Queues the trace of a request, if it is sampled and fits in its user's share of the queue.
    pub(super) fn enqueue(&self, request: &Arc<FinishedRequest>) {
        let Some(trace) = &request.trace else { return };
        let share = self.budget.share(request.principal.id());
        // A trace has a parent if the client asked for it. Keep most of the queue for those: a
        // trace that the router started itself is dropped once its user holds a quarter of the
        // queue.
        if (trace.parent_id != 0 || share.held() < QUEUE_CAPACITY / 4)
            && let Some(reservation) = share.reserve(1 + request.calls.longest.len())
        {
            // The task only ends at shutdown.
            let _ = self.queue.send((request.clone(), reservation));
        } else {
            METRICS.traces[TraceResult::Dropped].increment(1);
        }
    }

    /// Waits until the queue is exported, for at most [`SHUTDOWN_TIMEOUT`].
    pub(super) async fn shutdown(&self) {
        self.stopping.cancel();
        let _ = clock::timeout(SHUTDOWN_TIMEOUT, self.queue.closed()).await;
    }
}

fn channel(url: &str) -> Result<Channel, Box<dyn Error>> {
    let endpoint = Endpoint::from_shared(url.to_owned())?.connect_timeout(EXPORT_TIMEOUT);
    let endpoint = match (endpoint.uri().scheme_str(), endpoint.uri().path()) {
        (Some("http"), "/") => endpoint,
        (Some("https"), "/") => endpoint.tls_config(ClientTlsConfig::new().with_native_roots())?,
        _ => return Err("expected an OTLP/gRPC URL, such as http://127.0.0.1:4317".into()),
    };
    Ok(endpoint.connect_lazy())
}

fn metadata(headers: &BTreeMap<String, String>) -> Result<MetadataMap, Box<dyn Error>> {
    let mut metadata = MetadataMap::new();
    for (name, value) in headers {
        metadata.insert(name.parse::<AsciiMetadataKey>()?, value.parse()?);
    }
    Ok(metadata)
}

/// The connection to the collector.
struct Collector {
    client: TraceServiceClient<Channel>,
    metadata: MetadataMap,
    router: String,
}

impl Collector {
    async fn run(
        mut self,
        mut queue: mpsc::UnboundedReceiver<QueuedTrace>,
        stopping: CancellationToken,
    ) {
        let mut is_failing = false;
        loop {
            let first = tokio::select! {
                biased;
                first = queue.recv() => first,
                () = stopping.cancelled() => queue.try_recv().ok(),
            };
            let Some((first, _)) = first else { return };

            stopping
                .run_until_cancelled(clock::sleep(BATCH_DELAY))
                .await;
            let mut batch = SpanBatch::default();
            let mut traces = 1;
            batch.add(&first);
            while batch.span_count() < BATCH_SPANS
                && let Ok((request, _)) = queue.try_recv()
            {
                batch.add(&request);
                traces += 1;
            }

            let result = self.export(batch).await;
            match &result {
                Err(error) if !is_failing => {
                    tracing::warn!(%error, "trace export failed: check that otlp_endpoint is the \
                        gRPC port of a collector");
                }
                Ok(()) if is_failing => tracing::info!("trace export recovered"),
                _ => {}
            }
            is_failing = result.is_err();
            let result = if is_failing {
                TraceResult::Failed
            } else {
                TraceResult::Exported
            };
            METRICS.traces[result].increment(traces);
        }
    }

    async fn export(&mut self, batch: SpanBatch) -> Result<(), Status> {
        let mut request = Request::new(batch.into_request(&self.router));
        *request.metadata_mut() = self.metadata.clone();
        let response = clock::timeout(EXPORT_TIMEOUT, self.client.export(request)).await;
        let response = response.map_err(|_| Status::deadline_exceeded("no response"))??;
        match response.into_inner().partial_success {
            Some(partial) if partial.rejected_spans > 0 => {
                Err(Status::data_loss(partial.error_message))
            }
            _ => Ok(()),
        }
    }
}
