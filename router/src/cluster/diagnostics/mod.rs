//! Request diagnostics: the slow-request log and OpenTelemetry traces.
//!
//! While a request runs, its calls to stores are recorded in a [`timeline`], each with the timing
//! that the store returns. When it ends, a slow request goes to the [`slow_log`], and a sampled one
//! to the [`exporter`], which converts it to [`spans`]. Stores thus need neither the trace context
//! nor a connection to the collector.

mod exporter;
mod slow_log;
mod spans;
#[cfg(test)]
mod tests;
pub(crate) mod timeline;
pub(crate) mod trace_context;

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::security::acl::Principal;
use holdfast_common::telemetry::declare::LabelValue;
use http::{HeaderMap, StatusCode};

use self::exporter::Exporter;
use self::slow_log::SlowLog;
use self::timeline::{Calls, Timeline};
use self::trace_context::TraceContext;
use crate::config::{Config, ConfigError};
use crate::metrics::RequestOp;

/// The status of a request whose client disconnected, as in the metrics.
const CLIENT_CLOSED: u16 = 499;

/// The diagnostics of one router.
pub(crate) struct Diagnostics {
    /// The slow requests since the last heartbeat.
    pub(crate) slow_log: SlowLog,
    /// Latency threshold of the slow-request log, in microseconds. 0 disables the log.
    slow_us: u64,
    exporter: Option<Exporter>,
    sample_ratio: f64,
}

/// The diagnostic state of an in-flight request.
pub(crate) struct Recording {
    pub(crate) timeline: Arc<Timeline>,
    /// Set if the request is sampled.
    trace: Option<Box<TraceContext>>,
    /// The method, if the request is a gRPC or JSON gateway call.
    pub(crate) grpc_path: Option<&'static str>,
    /// True for a call such as `Lock`, which waits by design and is never logged as slow.
    pub(crate) is_long_lived: bool,
    /// True once the request has passed authentication. Other recordings are discarded.
    pub(crate) is_authenticated: bool,
}

/// A slow or sampled request that has ended.
struct FinishedRequest {
    id: String,
    principal: Principal,
    name: &'static str,
    status: u16,
    trace: Option<Box<TraceContext>>,
    /// Time of the response, in microseconds since the Unix epoch.
    ended_us: u64,
    total_us: u64,
    calls: Calls,
}

impl Diagnostics {
    /// Starts the diagnostics of the router at `address`.
    ///
    /// # Errors
    /// The collector's URL or headers are invalid.
    pub(crate) fn start(config: &Config, address: &str) -> Result<Self, ConfigError> {
        let start = |url| Exporter::start(url, &config.otlp_headers, address);
        Ok(Self {
            slow_log: SlowLog::default(),
            slow_us: config.slow_request_ms.saturating_mul(1_000),
            exporter: config.otlp_endpoint.as_deref().map(start).transpose()?,
            sample_ratio: config.trace_sample_ratio,
        })
    }

    /// Starts recording a request. Returns `None` if it is not sampled and the slow-request log is
    /// disabled.
    pub(crate) fn begin(&self, headers: &HeaderMap, started: Instant) -> Option<Recording> {
        let sample = |_| TraceContext::sample(headers, self.sample_ratio).map(Box::new);
        let trace = self.exporter.as_ref().and_then(sample);
        (trace.is_some() || self.slow_us > 0).then(|| Recording {
            timeline: Arc::new(Timeline::new(started)),
            trace,
            grpc_path: None,
            is_long_lived: false,
            is_authenticated: false,
        })
    }

    /// Ends the recording of a request. `status` is `None` if the client disconnected.
    pub(crate) fn end(
        &self,
        recording: Recording,
        id: &str,
        principal: &Principal,
        op: RequestOp,
        status: Option<StatusCode>,
    ) {
        let total_us = recording.timeline.offset_us(clock::now());
        let is_slow = (1..=total_us).contains(&self.slow_us) && !recording.is_long_lived;
        if !recording.is_authenticated || (!is_slow && recording.trace.is_none()) {
            return;
        }

        let calls = recording.timeline.take(total_us);
        // Requests such as `MemberList` would only displace useful entries.
        if calls.count == 0 && op == RequestOp::Other {
            return;
        }

        let request = Arc::new(FinishedRequest {
            id: id.to_owned(),
            principal: principal.clone(),
            name: recording
                .grpc_path
                .unwrap_or(op.label())
                .trim_start_matches('/'),
            status: status.map_or(CLIENT_CLOSED, u16::from),
            trace: recording.trace,
            ended_us: clock::wall_us(),
            total_us,
            calls,
        });

        if let Some(exporter) = &self.exporter {
            exporter.enqueue(&request);
        }
        if is_slow {
            self.slow_log.record(request);
        }
    }

    /// Logs the remaining slow requests and exports the remaining traces.
    pub(crate) async fn shutdown(&self) {
        self.slow_log.flush();
        if let Some(exporter) = &self.exporter {
            exporter.shutdown().await;
        }
    }
}
