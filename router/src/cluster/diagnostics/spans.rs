//! Converts finished requests to OTLP spans. Performs no I/O.
//!
//! Spans contain no keys, values or credentials.
//!
//! A request has one root span, with a child for each of its longest RPCs. If the store reported
//! its timing, the RPC has a child for the store, with one span for each stage. The router exports
//! the stores' spans on their behalf.

use std::collections::BTreeMap;

use holdfast_common::env::clock;
use holdfast_common::types::ids::StoreId;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};

use super::FinishedRequest;
use super::timeline::CallRecord;

/// The W3C trace flag of a sampled span.
const SAMPLED: u32 = 1;

/// The spans of one export, by store. `None` is the router.
#[derive(Default)]
pub(super) struct SpanBatch(BTreeMap<Option<StoreId>, Vec<Span>>);

impl SpanBatch {
    /// Returns the number of spans.
    pub(super) fn span_count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// Adds the spans of a request, if it is sampled.
    pub(super) fn add(&mut self, request: &FinishedRequest) {
        let Some(trace) = &request.trace else { return };

        // This stands for the client's span, and is not exported. It only gives the root its trace,
        // its parent and its times.
        let client = Span {
            trace_id: trace.trace_id.to_be_bytes().into(),
            span_id: match trace.parent_id {
                0 => Vec::new(),
                id => id.to_be_bytes().into(),
            },
            trace_state: trace.state.clone(),
            start_time_unix_nano: request.ended_us.saturating_sub(request.total_us) * 1_000,
            end_time_unix_nano: request.ended_us * 1_000,
            ..Span::default()
        };
        let mut root = child(&client, request.name, SpanKind::Server, 0, request.total_us);
        root.attributes = vec![
            number("http.response.status_code", request.status.into()),
            text("holdfast.request_id", &request.id),
            number("holdfast.calls", request.calls.count),
        ];
        root.status = (request.status >= 500).then(|| error(String::new()));
        for call in &request.calls.longest {
            self.add_call(&root, call);
        }
        self.0.entry(None).or_default().push(root);
    }

    fn add_call(&mut self, root: &Span, call: &CallRecord) {
        let name = format!("rpc {}", call.name());
        let mut rpc = child(root, &name, SpanKind::Client, call.start_us, call.us);
        rpc.status = call.failure.clone().map(String::from).map(error);
        if let Some((range, store)) = call.target {
            rpc.attributes = vec![
                number("holdfast.range_id", range.0),
                number("holdfast.store_id", store.0),
            ];
        }
        if let (Some((_, store)), Some(timing)) = (call.target, call.store) {
            // The store reports only durations. Assume equal network delays in both directions.
            let name = format!("store {}", call.name());
            let us = call.store_us();
            let server = child(&rpc, &name, SpanKind::Server, (call.us - us) / 2, us);
            let spans = self.0.entry(Some(store)).or_default();
            let mut offset_us = 0;
            for (stage, us) in timing.stages() {
                spans.push(child(&server, stage, SpanKind::Internal, offset_us, us));
                offset_us += us;
            }
            spans.push(server);
        }
        self.0.entry(None).or_default().push(rpc);
    }

    /// Builds the OTLP export request. `router` is this router's address.
    pub(super) fn into_request(self, router: &str) -> ExportTraceServiceRequest {
        let resource_spans = self.0.into_iter().map(|(store, spans)| {
            let (service, instance) = match store {
                Some(store) => ("holdfast-store", store.to_string()),
                None => ("holdfast-router", router.to_owned()),
            };
            let attributes = vec![
                text("service.name", service),
                text("service.instance.id", &instance),
            ];
            let scope = Some(InstrumentationScope {
                name: "holdfast".to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                ..InstrumentationScope::default()
            });

            ResourceSpans {
                resource: Some(Resource {
                    attributes,
                    ..Resource::default()
                }),
                scope_spans: vec![ScopeSpans {
                    scope,
                    spans,
                    ..ScopeSpans::default()
                }],
                ..ResourceSpans::default()
            }
        });

        ExportTraceServiceRequest {
            resource_spans: resource_spans.collect(),
        }
    }
}

/// Creates a span that starts `offset_us` after its parent, and ends no later than its parent.
fn child(parent: &Span, name: &str, kind: SpanKind, offset_us: u64, us: u64) -> Span {
    let time = |us: u64| (parent.start_time_unix_nano + us * 1_000).min(parent.end_time_unix_nano);
    Span {
        trace_id: parent.trace_id.clone(),
        trace_state: parent.trace_state.clone(),
        span_id: clock::random_id().to_be_bytes().into(),
        parent_span_id: parent.span_id.clone(),
        flags: SAMPLED,
        name: name.to_owned(),
        kind: kind.into(),
        start_time_unix_nano: time(offset_us),
        end_time_unix_nano: time(offset_us + us),
        ..Span::default()
    }
}

fn error(message: String) -> Status {
    Status {
        message,
        code: StatusCode::Error.into(),
    }
}

fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn number(key: &str, value: u64) -> KeyValue {
    attribute(key, Value::IntValue(value.cast_signed()))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
