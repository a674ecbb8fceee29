//! Traces, the slow-request log and the debug bundle.

use std::collections::BTreeMap;
use std::fs::File;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use flate2::read::GzDecoder;
use holdfast_tests::{Cluster, ClusterOptions};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::start_cluster;

const TIMEOUT: Duration = Duration::from_secs(30);
/// ID of the client's span, which each request names as its parent.
const CLIENT_SPAN: u64 = 7;

/// Occurs in the keys, the values and the collector's credential. No span or bundle may contain it.
const PRIVATE: &str = "confidential";

/// An OTLP receiver.
#[derive(Clone, Default)]
struct Collector(watch::Sender<Vec<Span>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        if request
            .metadata()
            .get("api-key")
            .is_none_or(|key| key != PRIVATE)
        {
            return Err(Status::unauthenticated("wrong api-key"));
        }
        let resources = request.into_inner().resource_spans.into_iter();
        let spans = resources
            .flat_map(|resource| resource.scope_spans)
            .flat_map(|scope| scope.spans);
        self.0.send_modify(|all| all.extend(spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    async fn serve(self, listener: TcpListener) {
        while let Ok((socket, _)) = listener.accept().await {
            let service = TowerToHyperService::new(TraceServiceServer::new(self.clone()));
            let server = http2::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection(TokioIo::new(socket), service).await;
        }
    }

    /// Sends a request as part of the trace `id`, and checks that all its spans descend from the
    /// client's. Returns the path to each span.
    async fn trace(&self, id: u128, request: RequestBuilder) -> anyhow::Result<Vec<String>> {
        let parent = format!("00-{id:032x}-{CLIENT_SPAN:016x}-01");
        request
            .header("traceparent", parent)
            .send()
            .await?
            .error_for_status()?;
        let is_ours = |span: &Span| span.trace_id == id.to_be_bytes();
        let mut received = self.0.subscribe();
        let arrival = received.wait_for(|spans| spans.iter().any(is_ours));
        let mut spans = tokio::time::timeout(TIMEOUT, arrival).await??.clone();
        spans.retain(is_ours);
        ensure!(!format!("{spans:?}").contains(PRIVATE));
        spans.iter().map(|span| path(span, &spans)).collect()
    }
}

/// Returns the names of the spans that lead to `span`, as in `get > rpc get`. Checks that each lies
/// within the time of its parent.
fn path(span: &Span, spans: &[Span]) -> anyhow::Result<String> {
    if span.parent_span_id == CLIENT_SPAN.to_be_bytes() {
        return Ok(span.name.clone());
    }
    let parent = spans
        .iter()
        .find(|parent| parent.span_id == span.parent_span_id);
    let parent = parent.with_context(|| format!("no parent: {span:?}"))?;
    let times = [
        parent.start_time_unix_nano,
        span.start_time_unix_nano,
        span.end_time_unix_nano,
        parent.end_time_unix_nano,
    ];
    ensure!(times.is_sorted(), "{span:?} is outside {parent:?}");
    Ok(format!("{} > {}", path(parent, spans)?, span.name))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_traced_logged_and_bundled() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint: &str = format!("http://{}", listener.local_addr()?).leak();
    let collector = Collector::default();
    let serving = tokio::spawn(collector.clone().serve(listener));
    let environment = vec![
        ("HOLDFAST_SERVER_OTLP_ENDPOINT", endpoint),
        ("HOLDFAST_SERVER_OTLP_HEADERS", "api-key=confidential"),
        ("HOLDFAST_SERVER_TRACE_SAMPLE_RATIO", "0"),
        ("HOLDFAST_SERVER_SLOW_REQUEST_MS", "1ms"),
    ];
    let cluster = start_cluster(ClusterOptions {
        environment: environment.leak(),
        ..ClusterOptions::default()
    })
    .await?;
    cluster.admin().split("m").await?;
    check_traces(&cluster, &collector).await?;

    // Stop the collector. The export of the slow request's trace must then count as failed.
    serving.abort();
    let _ = serving.await;
    check_slow_request(&cluster).await?;
    cluster
        .await_metric(
            "router-1",
            "holdfast_router_traces_total{result=\"failed\"} 1",
        )
        .await?;
    cluster.assert_no_errors()?;
    check_bundles(&cluster).await
}

async fn check_traces(cluster: &Cluster, collector: &Collector) -> anyhow::Result<()> {
    let client = cluster.client();
    let key = format!("/v1/kv/{PRIVATE}");
    let (get, post) = (
        |path| client.request(Method::GET, path),
        |path, body: Value| client.request(Method::POST, path).json(&body),
    );
    // A client that is not authenticated must not be able to create traces. The router rejects this
    // call for its invalid timeout, before authentication and with a status other than 401. Its
    // trace must not be exported.
    let rejected = post("/v3/kv/put", json!({}))
        .header("grpc-timeout", "never")
        .header(
            "traceparent",
            format!("00-{:x}-{CLIENT_SPAN:016x}-01", u128::MAX),
        );
    ensure!(!rejected.send().await?.status().is_success());
    let puts = ["a", "z"].map(|key| json!({"put": {"key": key, "value": PRIVATE}}));

    // Each case is a request, a path of spans, and the minimum number of spans with that path. The
    // scan and the transaction involve both ranges.
    let cases = [
        (
            client.request(Method::PUT, &key).body(PRIVATE),
            "put > rpc write > store write > apply",
            1,
        ),
        (get(key.as_str()), "get > rpc get > store get > read", 1),
        (get("/v1/kv"), "scan > rpc scan > store scan > scan", 2),
        (
            post("/v1/txn", json!({"then": puts})),
            "txn > rpc write > store write > replicate",
            2,
        ),
        (
            post("/v1/leases", json!({"ttl": 60})),
            "lease > rpc lease",
            1,
        ),
        (
            post("/v3/kv/put", json!({"key": "YQ=="})),
            "etcdserverpb.KV/Put > rpc write > store write > apply",
            1,
        ),
    ];
    let exported = format!(
        "holdfast_router_traces_total{{result=\"exported\"}} {}",
        cases.len()
    );
    for (id, (request, expected, at_least)) in (1..).zip(cases) {
        let paths = collector.trace(id, request).await?;
        let count = paths.iter().filter(|path| *path == expected).count();
        ensure!(count >= at_least, "expected {expected} in {paths:#?}");
    }
    let is_rejected = |span: &Span| span.trace_id == u128::MAX.to_be_bytes();
    ensure!(!collector.0.borrow().iter().any(is_rejected));
    cluster.await_metric("router-1", &exported).await
}

async fn check_slow_request(cluster: &Cluster) -> anyhow::Result<()> {
    // No cluster replicates 6 MB within the threshold of a millisecond.
    let trace_id = format!("{:032x}", 99);
    let put = cluster
        .client()
        .request(Method::PUT, &format!("/v1/kv/{PRIVATE}"));
    let put = put.header(
        "traceparent",
        format!("00-{trace_id}-{CLIENT_SPAN:016x}-01"),
    );
    put.body(PRIVATE.repeat(500_000))
        .send()
        .await?
        .error_for_status()?;
    let admin = cluster.admin();
    let mut entry = Value::Null;
    let is_listed = async || {
        entry = admin.get("/v1/slow-requests?limit=1").await?["items"][0].clone();
        Ok(entry["trace_id"] == trace_id)
    };
    admin
        .wait_until("the slow request is listed", TIMEOUT, is_listed)
        .await?;
    ensure!(
        entry["op"] == "put" && entry["status"] == 204 && entry["key"] == PRIVATE,
        "{entry}"
    );
    let parts = ["router", "network", "store"].map(|part| entry["us"][part].as_u64());
    ensure!(
        entry["us"]["total"].as_u64() == parts.into_iter().sum(),
        "{entry}"
    );
    ensure!(
        entry["attempts"].to_string().contains("replicate_us"),
        "{entry}"
    );
    Ok(())
}

async fn check_bundles(cluster: &Cluster) -> anyhow::Result<()> {
    // Put a token into a log, from which the bundle must remove it.
    let token = format!("hf_{}", PRIVATE.repeat(4));
    std::fs::write(cluster.dir().join("logs/client.log"), token)?;

    // The bundle has the metrics of three roles, and the ranges of one store, for each of the two
    // running servers.
    cluster.kill("server-3")?;
    cluster.admin().wait_settled(3, TIMEOUT).await?;
    let files = bundle(cluster, "first.tar.gz")?;
    let count = |suffix| files.keys().filter(|name| name.ends_with(suffix)).count();
    ensure!(
        count("/metrics.txt") == 6 && count("/ranges.json") == 2,
        "{:?}",
        files.keys()
    );
    ensure!(files["slow-requests.json"].contains("replicate_us"));
    ensure!(files["logs/server-1.log"].contains("slow request"));
    for (name, text) in &files {
        ensure!(!text.contains(PRIVATE), "{name} contains private data");
    }

    // The manifest lists the files of the killed server as missing: `metrics.txt` and `ready.json`
    // for each role, and `ranges.json` for its store.
    let manifest: Value = serde_json::from_str(&files["manifest.json"])?;
    let mut missing = manifest["errors"].as_object().context("no errors")?.keys();
    ensure!(
        missing.len() == 7 && missing.all(|name| name.contains(&cluster.host(3))),
        "{manifest}"
    );

    // The command does not overwrite a file.
    ensure!(bundle(cluster, "first.tar.gz").is_err());

    // Without the placement driver, the bundle still has the store that `--process` names.
    cluster.kill("server-1")?;
    let files = bundle(cluster, "second.tar.gz")?;
    ensure!(files.keys().any(|name| name.ends_with("/ranges.json")));
    Ok(())
}

/// Creates a bundle and returns its files.
fn bundle(cluster: &Cluster, file: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let output = Command::new(cluster.program())
        .current_dir(cluster.dir())
        .args(["debug", "bundle", file, "--logs", "logs"])
        .args(["--placement", &cluster.member("placement-1")?.http])
        .args(["--process", &cluster.member("store-2")?.http])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(cluster.dir().join(file))?));
    let mut files = BTreeMap::new();
    for entry in archive.entries()? {
        let entry = entry?;
        let name = entry
            .path()?
            .strip_prefix("holdfast-debug")?
            .display()
            .to_string();
        files.insert(name, std::io::read_to_string(entry)?);
    }
    Ok(files)
}
