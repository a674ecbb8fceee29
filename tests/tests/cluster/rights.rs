//! Checks that both APIs grant the same rights, and that withdrawn rights never return.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, ClusterOptions, TlsCluster};
use reqwest::{Certificate, Identity};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::PROGRAM;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client of one server.
#[derive(Clone, Copy)]
struct Caller<'a> {
    cluster: &'a Cluster,
    server: u8,
    certificate: Option<&'a str>,
    token: Option<&'a str>,
}

impl<'a> Caller<'a> {
    fn anonymous(cluster: &'a Cluster, server: u8) -> Self {
        Self {
            cluster,
            server,
            certificate: None,
            token: None,
        }
    }

    fn certificate(mut self, name: &'a str) -> Self {
        self.certificate = Some(name);
        self
    }

    fn token(mut self, token: &'a str) -> Self {
        self.token = Some(token);
        self
    }

    fn url(self, role: &str) -> Result<String> {
        Ok(self
            .cluster
            .member(&format!("{role}-{}", self.server))?
            .http)
    }

    /// Sends `METHOD PATH` to a role on a new connection. The status is 0 without a response.
    async fn send(self, role: &str, line: &str, body: Value) -> Result<(u16, String)> {
        let read = |file: &str| fs::read(self.cluster.pki().join(format!("{file}.pem")));
        let mut client = reqwest::Client::builder()
            .no_proxy()
            .add_root_certificate(Certificate::from_pem(&read("ca")?)?);
        if let Some(name) = self.certificate {
            client = client.identity(Identity::from_pem(
                &[read(name)?, read(&format!("{name}-key"))?].concat(),
            )?);
        }

        let (method, path) = line.split_once(' ').context("no method")?;
        let mut request = client
            .build()?
            .request(method.parse()?, self.url(role)? + path);
        if !body.is_null() {
            request = request.json(&body);
        }
        if let Some(token) = self.token {
            request = request.bearer_auth(token);
        }
        match request.send().await {
            Ok(response) => Ok((response.status().as_u16(), response.text().await?)),
            Err(_) => Ok((0, String::new())),
        }
    }

    async fn get(self, role: &str, path: &str) -> Result<u16> {
        Ok(self
            .send(role, &format!("GET {path}"), Value::Null)
            .await?
            .0)
    }

    /// Runs the CLI, by default with the admin certificate, and returns its output.
    async fn cli(self, line: &str) -> Result<String> {
        let name = self.certificate.unwrap_or("admin");
        let output = Command::new(PROGRAM)
            .args(line.split(' '))
            .current_dir(self.cluster.dir())
            .env("HOLDFAST_ROUTER", self.url("router")?)
            .env("HOLDFAST_PLACEMENT", self.url("placement")?)
            .env("HOLDFAST_CA", "pki/ca.pem")
            .env("HOLDFAST_CERT", format!("pki/{name}.pem"))
            .env("HOLDFAST_CERT_KEY", format!("pki/{name}-key.pem"))
            .output()
            .await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

/// Checks that one server rejects four kinds of withdrawn access: a revoked token, a token whose
/// user has lost its role, an old password and a revoked certificate.
async fn check_withdrawn(caller: Caller<'_>, [revoked, demoted]: &[String; 2]) -> Result<()> {
    let read = async |caller: Caller<'_>| caller.get("router", "/v1/kv/secret").await;
    let serves = async || Ok(read(caller.certificate("admin")).await? == 200);
    caller
        .cluster
        .admin()
        .wait_until("the server is in use", TIMEOUT, serves)
        .await?;

    ensure!(read(caller.token(revoked)).await? == 401);
    ensure!(read(caller.token(demoted)).await? == 403);
    let login = json!({"name": "app", "password": "old"});
    ensure!(
        caller
            .send("router", "POST /v3/auth/authenticate", login)
            .await?
            .0
            == 400
    );
    ensure!(read(caller.certificate("stolen")).await? == 0);
    ensure!(
        caller
            .certificate("stolen")
            .get("placement", "/v1/tokens")
            .await?
            != 200
    );
    Ok(())
}

/// Withdraws access, and then checks it after each event that could bring back older state: a
/// restart, a lost disk, a new server, an unsafe recovery, a restore, and the loss of the placement
/// driver.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withdrawn_access_never_returns() -> Result<()> {
    let cluster = &*TlsCluster::start_with(PROGRAM, ClusterOptions::default().heavy()).await?;
    let on = |server| Caller::anonymous(cluster, server);
    let admin = on(1).certificate("admin");
    admin
        .send(
            "placement",
            "POST /v1/users",
            json!({"name": "app", "password": "old"}),
        )
        .await?;
    for line in [
        "token create --name root --role admin",
        "user grant-role app root",
        "cert create-client --ca pki --out pki --name stolen --admin",
    ] {
        admin.cli(line).await?;
    }
    let tokens = [
        admin.cli("token create --name revoked --user app").await?,
        admin.cli("token create --name demoted --user app").await?,
    ];
    on(1).certificate("stolen").cli("kv put secret v").await?;

    // This backup is from before the access is withdrawn.
    let backup = format!("file://{}/backup", cluster.dir().display());
    let saved: Value = serde_json::from_str(
        &admin
            .cli(&format!("backup create {backup} -o json"))
            .await?,
    )?;
    let revision = saved["revision"].as_str().context("no revision")?;

    // Revoke the certificate with a copy of the CA, so that the revocation list is written where no
    // server reads it. The servers must learn of it through the cluster. Server 2 is down
    // meanwhile. Token 3 is the one named `revoked`.
    fs::create_dir(cluster.dir().join("ca"))?;
    for file in ["ca.pem", "ca-key.pem"] {
        fs::copy(
            cluster.pki().join(file),
            cluster.dir().join("ca").join(file),
        )?;
    }
    cluster.stop_member("server-2").await?;
    for line in [
        "kv put later v",
        "token revoke 3",
        "user revoke-role app root",
        "cert revoke --ca ca pki/stolen.pem",
    ] {
        admin.cli(line).await?;
    }
    admin
        .send(
            "placement",
            "POST /v1/users/app/password",
            json!({"password": "new"}),
        )
        .await?;
    admin.cli(&format!("backup create {backup}")).await?;
    cluster.start_member("server-2").await?;
    check_withdrawn(on(2), &tokens).await.context("restart")?;
    let refused = on(2).certificate("stolen").cli("kv get secret").await;
    ensure!(
        format!("{refused:?}").contains("client certificate"),
        "{refused:?}"
    );

    cluster.kill("server-3")?;
    fs::remove_dir_all(cluster.data_dir("server-3"))?;
    cluster.start_member("server-3").await?;
    check_withdrawn(on(3), &tokens)
        .await
        .context("replaced host")?;

    // Server 1 is later recovered alone, so its replicas must not move to the new server.
    cluster
        .admin()
        .configure(json!({"schedulers": {"balance": false}}))
        .await?;
    cluster.add_server("server-4").await?;
    check_withdrawn(on(4), &tokens).await.context("new host")?;

    cluster.kill_all()?;
    admin.cli("server recover --data-dir server-1").await?;
    cluster.spawn("server-1")?;
    check_withdrawn(on(1), &tokens).await.context("recovery")?;

    // Found a new cluster, which admits the stolen certificate. Then restore the keys as of the
    // first backup. That must not restore the access of that time.
    cluster.kill_all()?;
    let founders = ["server-1", "server-2", "server-3"];
    for name in founders {
        fs::remove_dir_all(cluster.data_dir(name))?;
    }
    futures::future::try_join_all(founders.map(|name| cluster.start_member(name))).await?;
    ensure!(
        on(1)
            .certificate("stolen")
            .get("router", "/v1/kv/secret")
            .await?
            == 404
    );
    admin
        .cli(&format!("backup restore {backup} --to-revision {revision}"))
        .await?;
    check_withdrawn(on(2), &tokens).await.context("restore")?;

    // Erase all placement data, and start a new placement driver for the stores (`--adopt`). That
    // loses the tokens and users. Only the stores keep the revoked certificates, so first wait
    // until each has saved them. The stolen one must not be admitted at any time during the start.
    let status = admin
        .send("placement", "GET /v1/cluster", Value::Null)
        .await?;
    let status: Value = serde_json::from_str(&status.1)?;
    let has_copy = |name| fs::metadata(cluster.data_dir(name).join("store/REVOKED"));
    let have_copies = async || {
        Ok(founders
            .iter()
            .all(|it| has_copy(it).is_ok_and(|file| file.len() > 16)))
    };
    let waiter = cluster.admin();
    waiter
        .wait_until("the list is saved", TIMEOUT, have_copies)
        .await?;
    cluster.kill_all()?;
    for name in founders {
        fs::remove_dir_all(cluster.data_dir(name).join("placement"))?;
    }
    cluster.spawn_with(
        "server-1",
        &["--adopt", status["id"].as_str().context("no ID")?],
    )?;
    cluster.spawn("server-2")?;
    cluster.spawn("server-3")?;
    let serves = async || -> Result<bool> {
        for (role, path) in [
            ("router", "/v1/kv/secret"),
            ("placement", "/v1/tokens"),
            ("store", "/debug/ranges"),
        ] {
            for server in 1..=3 {
                let status = on(server).certificate("stolen").get(role, path).await?;
                ensure!(
                    status != 200,
                    "adoption: {role}-{server} admits the certificate"
                );
            }
        }
        let read = on(3).certificate("admin").get("router", "/v1/kv/secret");
        Ok(read.await? == 200)
    };
    let poll = async {
        while !serves().await? {}
        serves().await
    };
    tokio::time::timeout(TIMEOUT, poll).await??;
    let listed = admin
        .send("placement", "GET /v1/revocations", Value::Null)
        .await?;
    ensure!(listed.1.contains("serials"), "{listed:?}");
    Ok(())
}

/// The CLI refuses to revoke a server's own certificate without `--yes`, and health reports a
/// damaged revocation list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_learns_of_a_harmful_revocation_and_of_an_unusable_list() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let admin = Caller::anonymous(&cluster, 1).certificate("admin");
    let list = cluster.pki().join("crl.pem");
    let refused = admin.cli("cert revoke --ca pki pki/server-1.pem").await;
    ensure!(format!("{refused:?}").contains("--yes"), "{refused:?}");
    ensure!(!list.exists());

    let is_reported = async || {
        let (_, status) = admin
            .send("placement", "GET /v1/cluster", Value::Null)
            .await?;
        anyhow::Ok(status.contains("tls_reload_failed") && status.contains("crl.pem"))
    };
    let waiter = cluster.admin();
    fs::write(&list, "damaged")?;
    waiter
        .wait_until("health reports the list", TIMEOUT, is_reported)
        .await?;
    fs::remove_file(&list)?;
    let has_cleared = async || Ok(!is_reported().await?);
    waiter
        .wait_until("health recovers", TIMEOUT, has_cleared)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_apis_follow_one_table_of_rights() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let anyone = Caller::anonymous(&cluster, 1);
    anyone.cli("token create --name root --role admin").await?;
    anyone.cli("user add no-roles --no-password").await?;
    let mut tokens = Vec::new();
    for rights in [
        "owner --role read-write --prefix a",
        "writer --role read-write --prefix a",
        "reader --role read-only --prefix a",
        "other --role read-write --prefix b",
        "no-roles --user no-roles",
    ] {
        tokens.push(anyone.cli(&format!("token create --name {rights}")).await?);
    }

    // Each row has an HTTP request, its etcd route and body, a text that a successful response of
    // each API contains, and a number N. The first N users above may send the request, and the
    // others may not. Lease 700001 has the key "abc" (`YWJj` in base64), and lease 700002 has none.
    let key = json!({"key": "YWJj"});
    let lease = json!({"ID": 700_001, "keys": true});
    let table = [
        ("GET /v1/kv/abc", "kv/range", &key, ["", ""], 3),
        ("PUT /v1/kv/abc", "kv/put", &key, ["", ""], 2),
        ("DELETE /v1/kv/abc", "kv/deleterange", &key, ["", ""], 2),
        (
            "GET /v1/leases",
            "lease/leases",
            &json!({}),
            ["700001"; 2],
            3,
        ),
        (
            "GET /v1/leases",
            "lease/leases",
            &json!({}),
            ["700002"; 2],
            1,
        ),
        (
            "GET /v1/leases/700001",
            "lease/timetolive",
            &lease,
            ["\"abc", "YWJj"],
            3,
        ),
        (
            "POST /v1/leases/700001/keepalive",
            "lease/keepalive",
            &lease,
            ["", ""],
            2,
        ),
        (
            "DELETE /v1/leases/700001",
            "lease/revoke",
            &lease,
            ["", ""],
            2,
        ),
        (
            "DELETE /v1/leases/700002",
            "lease/revoke",
            &json!({"ID": 700_002}),
            ["", ""],
            1,
        ),
    ];

    let owner = anyone.token(&tokens[0]);
    for (http, etcd, body, proofs, allowed) in table {
        let etcd = format!("POST /v3/{etcd}");
        for (line, body, proof) in [(http, &Value::Null, proofs[0]), (&etcd, body, proofs[1])] {
            for (user, token) in tokens.iter().enumerate() {
                // The previous request may have removed the key or a lease.
                for id in [700_001, 700_002] {
                    owner
                        .send(
                            "router",
                            "POST /v3/lease/grant",
                            json!({"ID": id, "TTL": 600}),
                        )
                        .await?;
                }
                ensure!(
                    owner
                        .send(
                            "router",
                            "POST /v3/kv/put",
                            json!({"key": "YWJj", "lease": 700_001})
                        )
                        .await?
                        .0
                        == 200
                );

                let (status, text) = anyone
                    .token(token)
                    .send("router", line, body.clone())
                    .await?;
                let succeeded = (200..300).contains(&status) && text.contains(proof);
                ensure!(
                    succeeded == (user < allowed),
                    "user {user}, {line}: {status} {text}"
                );
                ensure!(
                    succeeded || !line.contains("lease") || !text.contains("\"abc"),
                    "{text}"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_ca_requires_a_certificate() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    let (_, token) = cluster.create_token("root", "admin").await?;
    let caller = Caller::anonymous(&cluster, 1).token(&token);
    let flag = format!("--client-ca={}/ca.pem", cluster.pki().display());

    // The caller has a token, but no certificate. 404 means that it was admitted, because the key
    // does not exist. The admin port forwards `/router/` to the router, under the same rule.
    for (flags, status) in [
        (&[&*flag][..], 401),
        (&[&flag, "--client-cert-optional"], 404),
    ] {
        cluster.stop_member("server-1").await?;
        cluster.spawn_with("server-1", flags)?;
        let is_ready = async || {
            Ok(caller.get("router", "/ready").await? == 200
                && caller
                    .certificate("admin")
                    .get("placement", "/router/v1/kv/k")
                    .await?
                    == 404)
        };
        cluster
            .admin()
            .wait_until("the server is ready", TIMEOUT, is_ready)
            .await?;
        ensure!(caller.get("router", "/metrics").await? == 200);
        ensure!(caller.get("router", "/v1/kv/k").await? == status);
        ensure!(caller.get("placement", "/router/v1/kv/k").await? == status);
    }
    Ok(())
}
