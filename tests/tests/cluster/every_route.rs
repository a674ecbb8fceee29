//! Sends anonymous, denied and stalled requests to every route of the client port and the admin
//! port. The routes come from the OpenAPI documents and the gRPC descriptors, so a new route is
//! covered without a change here, and counts as protected unless it is listed below.
//!
//! A *denied* request comes from the *tenant*, a token that may only read under `own/`. A *stalled*
//! request never sends its body or never reads its response.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use futures::stream;
use holdfast_tests::{ClusterOptions, TlsCluster};
use prost_reflect::{DescriptorPool, Kind};
use reqwest::{Body, Certificate, Client, Method, RequestBuilder, Response};
use serde_json::{Value, json};

use crate::PROGRAM;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Prefixes of the paths that need no credential. The router checks those under `/router/`.
const PUBLIC: &[&str] = &[
    "/health",
    "/livez",
    "/ready",
    "/metrics",
    "/openapi.json",
    "/assets/",
    "/router/",
    "/v1/session",
    "/v1/login",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Auth/Authenticate",
    "/grpc.health.v1.Health/Check",
];

/// Prefixes of the client port's paths on which a user without rights to a key can succeed. A
/// batch reports denials in its body, and the transaction here is empty.
const ANY_USER: &[&str] = &[
    "/join",
    "/status",
    "/v1/batch",
    "/v1/leases",
    "/v1/revision",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Lease/",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Watch/",
    "/grpc.",
    "/holdfast.v1.Cluster/JoinCluster",
];

/// One operation, with a request for it.
struct Route {
    is_admin: bool,
    is_grpc: bool,
    method: Method,
    path: String,
    body: Vec<u8>,
}

impl Route {
    fn is_in(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|it| self.path.starts_with(it))
    }

    /// Returns the ID that finds the audit line of a request.
    fn request_id(&self, token: Option<&str>) -> String {
        let port = if self.is_admin { "admin" } else { "client" };
        format!("{port}:{}:{}:{};", self.method, self.path, token.is_some())
    }
}

fn openapi_routes(document: &str, is_admin: bool) -> Result<Vec<Route>> {
    let document: Value = serde_json::from_str(document)?;
    let mut routes = Vec::new();
    for (path, operations) in document["paths"].as_object().context("no paths")? {
        let path = path.replace("{path}", "metrics").replace("{id}", "1");
        for (method, operation) in operations.as_object().context("no operations")? {
            let example = &operation["requestBody"]["content"]["application/json"]["example"];
            routes.push(Route {
                is_admin,
                is_grpc: false,
                method: method.to_uppercase().parse()?,
                path: path.replace(['{', '}'], ""),
                body: example.to_string().into(),
            });
        }
    }
    Ok(routes)
}

/// Returns all gRPC methods. The first field of a request is its key or name, if it has one.
fn grpc_routes() -> Result<Vec<Route>> {
    let mut routes = Vec::new();
    for service in DescriptorPool::decode(holdfast_grpc::DESCRIPTORS)?.services() {
        for method in service.methods() {
            // A gRPC frame: a compression flag, a 4-byte length and the message. The message sets
            // field 1 to `k`, or is empty.
            let body: &[u8] = match method.input().get_field(1).map(|it| it.kind()) {
                Some(Kind::Bytes | Kind::String) => b"\0\0\0\0\x03\x0a\x01k",
                _ => b"\0\0\0\0\0",
            };
            routes.push(Route {
                is_admin: false,
                is_grpc: true,
                method: Method::POST,
                path: format!("/{}/{}", service.full_name(), method.name()),
                body: body.into(),
            });
        }
    }
    Ok(routes)
}

/// Returns the HTTP status of a response, or the equivalent of its gRPC status.
fn status(response: &Response) -> u16 {
    match response
        .headers()
        .get("grpc-status")
        .map(|it| it.as_bytes())
    {
        None | Some(b"0") => response.status().as_u16(),
        // These are `PERMISSION_DENIED`, `UNIMPLEMENTED` and `UNAUTHENTICATED`.
        Some(b"7") => 403,
        Some(b"12") => 501,
        Some(b"16") => 401,
        // As in etcd, a missing credential is an invalid argument.
        Some(_) => 400,
    }
}

/// A server under test, and the address from which its clients connect.
struct Target {
    cluster: TlsCluster,
    client_host: String,
}

impl Target {
    async fn start(servers: u16) -> Result<Self> {
        let options = ClusterOptions::servers(servers).heavy();
        let cluster = TlsCluster::start_with(PROGRAM, options).await?;
        cluster.create_token("root", "admin").await?;
        let client_host = cluster.host(200);
        Ok(Self {
            cluster,
            client_host,
        })
    }

    /// Returns a client that has one HTTP/2 connection per port, and accepts `window` unread bytes.
    fn client(&self, window: u32) -> Result<Client> {
        let builder = Client::builder()
            .no_proxy()
            .add_root_certificate(Certificate::from_pem(&self.cluster.ca()?)?)
            .local_address(Some(self.client_host.parse()?))
            .http2_prior_knowledge()
            .http2_initial_stream_window_size(window);
        Ok(builder.build()?)
    }

    fn request(
        &self,
        client: &Client,
        route: &Route,
        token: Option<&str>,
    ) -> Result<RequestBuilder> {
        let member = if route.is_admin {
            "placement-1"
        } else {
            "router-1"
        };
        let url = self.cluster.url(member)? + &route.path;
        let mut request = client.request(route.method.clone(), url);
        if route.is_grpc {
            request = request.header("content-type", "application/grpc");
        }
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        Ok(request.header("x-request-id", route.request_id(token)))
    }

    /// Returns true if `log` has an audit line with the client's address and all of `parts`.
    fn has_audit_line(&self, log: &str, parts: &[&str]) -> bool {
        let from = format!("{}:", self.client_host);
        let mut lines = log
            .lines()
            .filter(|it| it.contains("audit") && it.contains(&from));
        lines.any(|line| parts.iter().all(|part| line.contains(part)))
    }

    /// Repeats the requests until each has an audit line. The server limits the rate of such lines,
    /// so it may not have logged the first attempt.
    async fn await_audit_lines(&self, routes: &[&Route], token: Option<&str>) -> Result<()> {
        let client = self.client(1 << 20)?;
        let principal = token.map_or("unknown", |_| "token:tenant");
        let missing = || {
            let log = self.cluster.log("server-1")?;
            let is_logged =
                |it: &Route| self.has_audit_line(&log, &[&it.request_id(token), principal]);
            anyhow::Ok(Vec::from_iter(routes.iter().filter(|it| !is_logged(it))))
        };
        let are_logged = async || {
            let missing = missing()?;
            for route in &missing {
                let request = self.request(&client, route, token)?;
                request.body(route.body.clone()).send().await?;
            }
            Ok(missing.is_empty())
        };
        let admin = self.cluster.admin();
        let result = admin
            .wait_until("denials are audited", TIMEOUT, are_logged)
            .await;
        let missing = Vec::from_iter(missing()?.iter().map(|it| it.request_id(token)));
        result.with_context(|| format!("{missing:?}"))
    }

    /// Returns the server's peak memory in bytes, its file descriptors and the bytes of its log.
    fn usage(&self) -> Result<[usize; 3]> {
        let pid = self
            .cluster
            .member("server-1")?
            .pid
            .context("not running")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let peak = status.lines().find_map(|it| it.strip_prefix("VmHWM:"));
        let peak_kib: usize = peak
            .context("no VmHWM")?
            .trim_end_matches("kB")
            .trim()
            .parse()?;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        Ok([
            peak_kib << 10,
            descriptors,
            self.cluster.log("server-1")?.len(),
        ])
    }
}

/// Adds a body that never arrives to a request that can have one.
fn stalled(request: RequestBuilder, route: &Route) -> RequestBuilder {
    if route.method.is_safe() {
        request
    } else {
        request.body(Body::wrap_stream(stream::pending::<Result<Vec<u8>>>()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_withstands_anonymous_denied_and_stalled_requests() -> Result<()> {
    let target = Target::start(1).await?;
    let cluster = &target.cluster;
    let (_, tenant) = cluster
        .create_token_for("tenant", "read-only", &["own/"])
        .await?;
    let tenant = Some(tenant.as_str());
    let client = target.client(1 << 20)?;

    let mut routes = grpc_routes()?;
    routes.extend(openapi_routes(
        include_str!("../../../docs/reference/api/router.json"),
        false,
    )?);
    routes.extend(openapi_routes(
        include_str!("../../../docs/reference/api/placement.json"),
        true,
    )?);
    // Add the console's script, which no API document lists. Its name is in the console's page.
    let page = client
        .get(cluster.url("placement-1")?)
        .send()
        .await?
        .text()
        .await?;
    let script = page
        .split('"')
        .find(|it| it.starts_with("/assets/") && it.ends_with(".js"));
    routes.push(Route {
        is_admin: true,
        is_grpc: false,
        method: Method::GET,
        path: script.context("the console has no script")?.to_owned(),
        body: Vec::new(),
    });

    // An anonymous request is rejected without its body. A user without rights gets nothing done.
    let mut protected = Vec::new();
    let mut denied = Vec::new();
    let mut failures = Vec::new();
    for route in routes.iter().filter(|it| !it.is_in(PUBLIC)) {
        let anonymous = stalled(target.request(&client, route, None)?, route);
        let anonymous = anonymous.timeout(TIMEOUT).send().await;
        match status(&anonymous.with_context(|| route.request_id(None))?) {
            501 => continue,
            401 => protected.push(route),
            400 if route.is_grpc => protected.push(route),
            status => failures.push((route.request_id(None), status)),
        }

        let request = target.request(&client, route, tenant)?;
        let request = if route.is_admin {
            stalled(request, route)
        } else {
            request.body(route.body.clone())
        };
        let response = request.timeout(TIMEOUT).send().await;
        match status(&response.with_context(|| route.request_id(tenant))?) {
            403 => denied.push(route),
            400..500 if !route.is_admin => {}
            _ if !route.is_admin && route.is_in(ANY_USER) => {}
            status => failures.push((route.request_id(tenant), status)),
        }
    }
    ensure!(failures.is_empty(), "{failures:?}");
    target.await_audit_lines(&protected, None).await?;
    target.await_audit_lines(&denied, tenant).await?;

    // Send no bodies and read no responses. The server may reject these requests or disconnect.
    let before = target.usage()?;
    let started = Instant::now();
    let mut held = Vec::new();
    let mut connections = 0;
    for token in [None, tenant] {
        for is_admin in [true, false] {
            // Send many copies of the costly requests: an asset is a large response, and a proxied
            // request takes a connection to the router.
            let copies = |route: &Route| {
                if route.is_in(&["/assets/", "/router/"]) {
                    400
                } else {
                    4
                }
            };
            let of_port = routes.iter().filter(|it| it.is_admin == is_admin);
            let all = Vec::from_iter(of_port.flat_map(|it| vec![it; copies(it)]));

            let mut sending = Vec::new();
            for batch in all.chunks(100) {
                let client = target.client(1)?;
                connections += 1;
                for route in batch {
                    let request = stalled(target.request(&client, route, token)?, route);
                    sending.push(tokio::spawn(request.send()));
                }
            }
            // A request that waits for its body gets no response, so this wait must end by itself.
            let responses = sending
                .iter_mut()
                .map(|it| tokio::time::timeout(Duration::from_secs(3), it));
            held.push((join_all(responses).await, sending));
        }
    }

    // The admin port has 16 MiB for anonymous requests and 32 MiB for one tenant's. At 256 KiB
    // each, that is 192 connections from the console's proxy to the router. Both run in the same
    // server, so each connection takes two of its file descriptors.
    let after = target.usage()?;
    let [memory, descriptors, log] = [0, 1, 2].map(|i| after[i].saturating_sub(before[i]));
    ensure!(memory < 128 << 20, "{memory} bytes of memory");
    ensure!(
        descriptors < connections + 2 * 192 + 64,
        "{descriptors} descriptors"
    );
    // There are three kinds of audit lines for rejections, each limited to 100 per second.
    let lines = 300 * (started.elapsed().as_secs() as usize + 2);
    ensure!(log < lines * 512, "{log} bytes of log");
    cluster.admin().cluster().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_and_audit_lines_follow_the_client_through_any_member() -> Result<()> {
    let target = Target::start(3).await?;
    let cluster = &target.cluster;
    let admin = cluster.admin();
    let (_, root) = cluster.create_token("operator", "admin").await?;
    let client = target.client(1 << 20)?;
    let state = admin.cluster().await?;
    let leader = state["leader"].as_str().context("no leader")?;
    let follower = if leader == "server-1" { 2 } else { 1 };
    let api = cluster.url(&format!("placement-{follower}"))?;
    let send = async |method, path: &str, token: &str, body: Value| {
        let request = client.request(method, format!("{api}{path}"));
        let request = request.header("x-holdfast-client", "192.0.2.1:1");
        anyhow::Ok(request.bearer_auth(token).json(&body).send().await?)
    };

    // A follower forwards these requests to the leader or to a router. The process that authorizes
    // a request must log the client's real address, not the one in `x-holdfast-client`.
    let user = json!({"name": "app", "password": "secret"});
    send(Method::POST, "/v1/users", &root, user.clone())
        .await?
        .error_for_status()?;
    send(Method::POST, "/v1/roles", "hf_unknown", json!({})).await?;
    let role = json!({"name": "proxied"});
    let are_logged = async || {
        send(
            Method::POST,
            "/router/v3/auth/role/add",
            &root,
            role.clone(),
        )
        .await?;
        let logs = String::from_iter(cluster.logs()?.into_iter().map(|(_, log)| log));
        let paths = ["/v1/users", "/v1/roles", "Auth/RoleAdd"];
        Ok(paths
            .iter()
            .all(|path| target.has_audit_line(&logs, &[path, " via "])))
    };
    admin
        .wait_until("the client is logged", TIMEOUT, are_logged)
        .await?;
    ensure!(
        cluster
            .logs()?
            .iter()
            .all(|(_, log)| !log.contains("192.0.2.1"))
    );

    // A user's limits apply to its logins on both ports, and to admin requests that are denied.
    let limits = json!({"requests_per_second": 1});
    send(Method::PUT, "/v1/users/app/limits", &root, limits)
        .await?
        .error_for_status()?;
    let log_in = async || {
        let response = send(Method::POST, "/v1/login", &root, user.clone()).await?;
        anyhow::Ok(response.error_for_status()?.json::<Value>().await?)
    };
    let login = log_in().await?;
    let token = login["token"].as_str().context("no token")?;
    for (method, path) in [
        (Method::GET, "/v1/cluster"),
        (Method::POST, "/v1/login"),
        (Method::POST, "/router/v3/auth/authenticate"),
    ] {
        let is_limited = async || {
            let burst = join_all([(); 4].map(|()| send(method.clone(), path, token, user.clone())));
            Ok(burst.await.iter().flatten().any(|it| it.status() == 429))
        };
        admin
            .wait_until(&format!("{path} is limited"), TIMEOUT, is_limited)
            .await?;
    }
    Ok(())
}

/// The name of a placement rule can reveal a tenant. It may appear in metrics and in the status for
/// an admin or for the metrics certificate, but not for anonymous clients or other tenants.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_trusted_clients_see_the_names_of_rules() -> Result<()> {
    let target = Target::start(1).await?;
    let cluster = &target.cluster;
    let (_, root) = cluster.create_token("operator", "admin").await?;
    let (_, tenant) = cluster
        .create_token_for("tenant", "read-only", &["own/"])
        .await?;
    let client = target.client(1 << 20)?;

    // No store has this label, so the rule also becomes a reason of the cluster's health.
    let rule = json!({"prefix": "acme/", "max_bytes": 1 << 30, "require": ["disk=none"]});
    let url = cluster.url("placement-1")? + "/v1/rules/acme?force=true";
    let response = client
        .put(url)
        .bearer_auth(&root)
        .json(&rule)
        .send()
        .await?;
    ensure!(response.status().is_success(), "{}", response.text().await?);

    cluster.cert_command(&["create-client", "--name=holdfast-metrics"])?;
    let read = |name| fs::read(cluster.pki().join(name));
    let pem = [
        read("holdfast-metrics.pem")?,
        read("holdfast-metrics-key.pem")?,
    ]
    .concat();
    let prometheus = Client::builder()
        .no_proxy()
        .add_root_certificate(Certificate::from_pem(&cluster.ca()?)?)
        .identity(reqwest::Identity::from_pem(&pem)?)
        .build()?;

    let names_rule = async |request: RequestBuilder| {
        Ok(request
            .send()
            .await?
            .error_for_status()?
            .text()
            .await?
            .contains("acme"))
    };
    let admin = cluster.admin();
    for member in ["router-1", "placement-1"] {
        let url = cluster.url(member)? + "/metrics";
        let is_named = async || names_rule(prometheus.get(&url)).await;
        admin
            .wait_until("the metrics name the rule", TIMEOUT, is_named)
            .await?;
    }
    let status = cluster.url("router-1")? + "/status";
    let is_named = async || names_rule(client.get(&status).bearer_auth(&root)).await;
    admin
        .wait_until("the status names the rule", TIMEOUT, is_named)
        .await?;

    ensure!(!names_rule(client.get(&status).bearer_auth(&tenant)).await?);
    for member in ["router-1", "placement-1", "store-1"] {
        let url = cluster.url(member)? + "/metrics";
        ensure!(!names_rule(client.get(&url)).await?, "{member}");
        ensure!(
            !names_rule(client.get(&url).bearer_auth(&tenant)).await?,
            "{member}"
        );
    }
    Ok(())
}
