//! Tests what a restore does with metadata, leases, tokens and existing keys.
//!
//! The tests expect these exit codes from `holdfast backup`: 3 (not found), 4 (precondition failed)
//! and 7 (corrupt).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use holdfast_client::{Client, ClientOptions, Scan, ScanItem, Token};
use holdfast_common::proto::sequencer::initial_revision;
use holdfast_common::security::acl::key_tag;
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use holdfast_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_grpc::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use holdfast_tests::{Cluster, ClusterOptions};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::Command;
use tonic::transport::Channel;
use tonic::{Code, Request, Streaming};

use crate::history::next_changes;
use crate::start_cluster;

/// A cluster, and the token with which to use it, which may be empty.
#[derive(Clone, Copy)]
struct User<'a>(&'a Cluster, &'a str);

impl User<'_> {
    fn client(self) -> Result<Client> {
        let token = (!self.1.is_empty())
            .then(|| Token::new(self.1))
            .transpose()?;
        let options = ClientOptions {
            token,
            ..ClientOptions::default()
        };
        Ok(Client::with_options(self.0.client().url(), options)?)
    }

    /// Waits until the router accepts the token.
    async fn connect(self) -> Result<Client> {
        let client = self.client()?;
        let is_known = async || Ok(client.revision().await.is_ok());
        self.0
            .admin()
            .wait_until("the token is valid", Duration::from_secs(30), is_known)
            .await?;
        Ok(client)
    }

    async fn admin(self, method: Method, path: &str, body: Value) -> Result<Value> {
        let http = holdfast_tests::Client::new(self.0.member("placement-1")?.http);
        let mut request = http.request(method, path).json(&body);
        if !self.1.is_empty() {
            request = request.bearer_auth(self.1);
        }
        Ok(serde_json::from_slice(&http.send(request).await?.body).unwrap_or_default())
    }

    async fn get(self, path: &str) -> Result<Value> {
        self.admin(Method::GET, path, json!({})).await
    }

    async fn create_token(self, name: &str, role: &str) -> Result<String> {
        let body = json!({"name": name, "role": role});
        let created = self.admin(Method::POST, "/v1/tokens", body).await?;
        Ok(created["token"].as_str().context("no token")?.to_owned())
    }

    /// Starts a snapshot, of which the router can send only 64 KiB ahead.
    async fn snapshot(self) -> Result<tonic::Result<Streaming<SnapshotResponse>>> {
        let endpoint = Channel::from_shared(self.0.client().url().to_owned())?;
        let channel = endpoint
            .initial_stream_window_size(1 << 16)
            .connect()
            .await?;
        let mut request = Request::new(SnapshotRequest {});
        request.metadata_mut().insert("token", self.1.parse()?);
        let response = MaintenanceClient::new(channel).snapshot(request).await;
        Ok(response.map(tonic::Response::into_inner))
    }

    /// Runs `holdfast backup`, checks its exit code, and returns its output if that is JSON.
    async fn backup(self, args: &str, code: i32) -> Result<Value> {
        let output = Command::new(self.0.program())
            .arg("backup")
            .args(args.split(' '))
            .env("HOLDFAST_ROUTER", self.0.client().url())
            .env("HOLDFAST_PLACEMENT", self.0.member("placement-1")?.http)
            .env("HOLDFAST_TOKEN", self.1)
            .output()
            .await?;
        ensure!(output.status.code() == Some(code), "{args}: {output:?}");
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }
}

async fn scan(client: &Client) -> Result<Vec<ScanItem>> {
    Ok(client.scan(Scan::all()).try_collect().await?)
}

/// Takes two backups of a cluster with users, tokens and leases. Then resumes an interrupted
/// restore in a second cluster, with the keys of the first backup and the access rules of the
/// second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_keeps_metadata_leases_and_access() -> Result<()> {
    let options = ClusterOptions::servers(1);
    let source = start_cluster(options).await?;
    let url = format!("file://{}/backup", source.dir().display());
    source
        .admin()
        .configure(json!({"split_bytes": "16MiB"}))
        .await?;
    let root = User(&source, "").create_token("root", "admin").await?;
    let admin = User(&source, &root);
    let app = admin.create_token("app", "read-write").await?;
    admin.create_token("leaked", "admin").await?;
    let login = |password| json!({"name": "jo", "password": password});
    admin.admin(Method::POST, "/v1/users", login("old")).await?;
    admin
        .admin(
            Method::PUT,
            "/v1/rules/all-keys?force=true",
            json!({"prefix": "", "replicas": 1}),
        )
        .await?;
    let tenant = User(&source, &app).connect().await?;
    // The endpoints for backups and restores need an admin.
    ensure!(tenant.ingest(&[], &[]).await.is_err() && tenant.discard_history(9).await.is_err());
    ensure!(User(&source, &app).get("/v1/backup/config").await?["status"] == 403);

    // A cluster has such revisions after an unsafe recovery of its sequencer.
    admin
        .client()?
        .discard_history(initial_revision(2).0)
        .await?;
    let lease = tenant.grant_lease(600).await?.id;
    tenant.put(b"big\xff", vec![0xff; MAX_VALUE_BYTES]).await?;
    tenant.put("p/plain", "1").await?;
    tenant.put("p/plain", "2").await?;
    tenant.write("p/ttl", "").ttl(600).send().await?;
    tenant.write("p/leased", "l").lease(lease).send().await?;
    admin.backup(&format!("create {url}"), 0).await?;
    let revision = admin.backup(&format!("ls {url} -o json"), 0).await?["revision"].take();
    let rows = scan(&tenant).await?;
    // Before the second backup, add a key, change a password and delete the token `leaked`.
    let later = tenant.put("p/later", "x").await?.revision;
    admin
        .admin(
            Method::POST,
            "/v1/users/jo/password",
            json!({"password": "new"}),
        )
        .await?;
    let logged_in = admin.admin(Method::POST, "/v1/login", login("new")).await?;
    admin
        .admin(Method::DELETE, "/v1/tokens/3", json!({}))
        .await?;
    admin.backup(&format!("create {url}"), 0).await?;
    // A cluster that has keys rejects a restore.
    let restore = format!("restore {url} -o json");
    admin.backup(&restore, 4).await?;

    // The state that an interrupted restore of the first backup with `--access newest` leaves.
    let target = source.start_another(options).await?;
    let anonymous = User(&target, "");
    let newest = admin.get("/v1/backup/config").await?;
    let access = json!([newest["users"], newest["roles"]]).to_string();
    let id = admin.get("/v1/cluster").await?["id"].take();
    let id = id.as_str().context("no cluster ID")?;
    let origin = format!("{id}/{}", key_tag(access.as_bytes()));
    let record = json!({"source": origin, "revision": revision});
    anonymous
        .admin(Method::PUT, "/v1/restore", record.clone())
        .await?;
    // It has loaded one of the four keys. Discarding the history, as a restore does, ends a watch.
    let early = anonymous.client()?;
    early.discard_history(later).await?;
    ensure!(early.ingest(&rows[2..3], &[]).await? == 0);
    let mut watch = early.watch(Scan::all()).await?;
    let written = early.put("x", "").await?.revision;
    next_changes(&mut watch).await?;
    early.discard_history(written).await?;
    early.delete("x").await?;
    ensure!(next_changes(&mut watch).await.is_err());
    // While the restore is unfinished, the cluster reports it and rejects backups. It also rejects
    // a restore with another revision, other access rules or a prefix.
    let problems = target.admin().cluster().await?["problems"].to_string();
    ensure!(problems.contains("restore_unfinished"));
    ensure!(anonymous.get("/v1/backup/config").await?["status"] == 409);
    let other_revision = format!("--access newest --to-revision {later}");
    for other in [other_revision.as_str(), "--access both", "--access point"] {
        anonymous.backup(&format!("{restore} {other}"), 4).await?;
    }

    anonymous
        .backup(&format!("{restore} --prefix big"), 4)
        .await?;

    // The matching command finishes the restore, and turns authentication on. A delayed request of
    // the interrupted attempt is then rejected.
    let summary = anonymous
        .backup(&format!("{restore} --access newest"), 0)
        .await?;
    ensure!(
        summary["restored"] == 3 && summary["existing"] == 1,
        "{summary}"
    );
    ensure!(anonymous.get("/v1/restore").await?["status"] == 401);
    let operator = User(&target, summary["token"].as_str().context("no token")?);
    let late = operator.connect().await?.ingest(&rows[2..3], &[]).await;
    ensure!(
        late.is_err_and(|error| error.is_precondition_failed()),
        "ingest after the restore"
    );
    ensure!(
        operator
            .admin(Method::PUT, "/v1/restore?force=true", record)
            .await?["status"]
            == 409,
        "late start"
    );

    // The configuration is the source's, except for its creation time and for the user that the
    // restore has created for its own token. Passwords are restored, but logins are not.
    let mut config = operator.get("/v1/backup/config").await?;
    config["users"].as_array_mut().context("no users")?.pop();
    let mut original = admin.get("/v1/backup/config").await?;
    ensure!(config["created_ms"].take() != original["created_ms"].take());
    ensure!(config == original, "{config}");
    for (password, is_valid) in [("old", false), ("new", true)] {
        let response = anonymous
            .admin(Method::POST, "/v1/login", login(password))
            .await?;
        ensure!(response["token"].is_string() == is_valid, "{password}");
    }
    let earlier = User(&target, logged_in["token"].as_str().context("no login")?);
    ensure!(earlier.get("/v1/auth").await?["status"] == 401);
    // Keys and leases are intact, and new revisions are far above any that the source has used.
    let restored = User(&target, &app).connect().await?;
    ensure!(scan(&restored).await? == rows);
    ensure!(restored.revision().await?.compact > later + 1_000_000_000);
    ensure!(restored.keep_alive(lease).await?.ttl == 600);
    ensure!(restored.revoke_lease(lease).await? && restored.get("p/leased").await?.is_none());

    check_prefix_restore(User(&target, &app), &restore).await?;
    target.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_a_full_backup_at_one_revision() -> Result<()> {
    let options = ClusterOptions::servers(1);
    let source = start_cluster(options).await?;
    let root = User(&source, "").create_token("root", "admin").await?;
    let admin = User(&source, &root);
    let app = admin.create_token("app", "read-write").await?;
    let tenant = User(&source, &app).connect().await?;
    let denied = User(&source, &app).snapshot().await?;
    ensure!(denied.is_err_and(|status| status.code() == Code::PermissionDenied));

    // The first key fills a chunk, so the router reads the others only after the client has it.
    let noise = Vec::from_iter((0..1 << 16).flat_map(|_| rand::random::<[u8; 4]>()));
    tenant.put("big", noise.repeat(16)).await?;
    let lease = tenant.grant_lease(600).await?.id;
    tenant.write("leased", "l").lease(lease).send().await?;
    tenant.write("ttl", "").ttl(600).send().await?;
    let rows = scan(&tenant).await?;
    // Start two snapshots. Compaction must keep the history that they need, so the first succeeds.
    // The second fails, because its history is discarded before the client reads on.
    let stream = admin.snapshot().await??;
    let doomed = admin.snapshot().await??;
    let later = tenant.put("ttl", "later").await?.revision;
    let http = source.client();
    let compact = http
        .request(Method::POST, "/v3/kv/compaction")
        .bearer_auth(&root);
    ensure!(
        http.send(compact.json(&json!({"revision": later})))
            .await?
            .status
            == 200
    );
    ensure!(admin.get("/v1/cluster").await?["backup"].is_null());

    let messages: Vec<_> = stream.try_collect().await?;
    ensure!(messages.iter().position(|it| it.remaining_bytes == 0) == Some(messages.len() - 1));
    let contents = Vec::from_iter(messages.into_iter().map(|it| it.blob)).concat();
    ensure!(admin.get("/v1/cluster").await?["backup"]["continuous"] == false);
    admin.client()?.discard_history(later).await?;
    ensure!(doomed.try_collect::<Vec<_>>().await.is_err());

    // A snapshot does not hide a continuous backup that has stalled.
    let stalled = json!({"revision": "1", "time_ms": 1, "continuous": true});
    admin
        .admin(Method::PUT, "/v1/backup", stalled.clone())
        .await?;
    admin.snapshot().await??.try_collect::<Vec<_>>().await?;
    ensure!(admin.get("/v1/cluster").await?["backup"] == stalled);

    // A truncated file is rejected before the restore begins. The complete one is restored.
    let target = source.start_another(options).await?;
    let file = source.dir().join("snapshot.db");
    let anonymous = User(&target, "");
    let restore = format!("restore {}", file.display());
    std::fs::write(&file, &contents[..contents.len() - 512])?;
    anonymous.backup(&restore, 7).await?;
    ensure!(anonymous.get("/v1/restore").await?["restore"].is_null());

    std::fs::write(&file, contents)?;
    anonymous.backup(&restore, 0).await?;
    ensure!(anonymous.get("/v1/restore").await?["status"] == 401);
    let restored = User(&target, &app).connect().await?;
    ensure!(scan(&restored).await? == rows);
    ensure!(restored.keep_alive(lease).await?.ttl == 600);

    // Each restore starts above the previous one, whether its file is newer or older.
    let older = std::fs::read(&file)?;
    let mut used = restored.put("x", "").await?.revision;
    ensure!(admin.get("/v1/backup/config").await?["created_ms"].is_u64());
    admin.client()?.advance_revision(10_000_000_000).await?;
    let blobs = admin.snapshot().await??.map_ok(|it| it.blob.to_vec());
    for contents in [blobs.try_concat().await?, older] {
        let target = source.start_another(options).await?;
        std::fs::write(&file, contents)?;
        User(&target, "").backup(&restore, 0).await?;
        let restored = User(&target, &app).connect().await?;
        ensure!(restored.revision().await?.compact > used);
        used = restored.put("x", "").await?.revision;
    }
    source.assert_no_errors()
}

/// Restores the prefix `p/` into the live cluster. The newest backup has `p/later`, `p/leased`,
/// `p/plain` and `p/ttl`. The cluster lacks `p/later`, and has revoked the lease of `p/leased`.
async fn check_prefix_restore(user: User<'_>, restore: &str) -> Result<()> {
    let client = user.client()?;
    user.backup(&format!("{restore} --prefix q/"), 3).await?;
    let restore = format!("{restore} --prefix p/");
    client.delete(b"big\xff").await?;
    client.delete("p/ttl").await?;
    client.put("p/plain", "changed").await?;
    client.put("p/new", "kept").await?;
    let before = scan(&client).await?;
    // By default, the changed `p/plain` is a conflict, and nothing is written.
    user.backup(&restore, 4).await?;
    ensure!(scan(&client).await? == before);

    // `--if-absent` restores `p/later` and `p/ttl`, and `--overwrite` then restores `p/plain`.
    let summary = user.backup(&format!("{restore} --if-absent"), 0).await?;
    ensure!(
        summary["restored"] == 2 && summary["conflicts"] == 1,
        "{summary}"
    );
    let summary = user.backup(&format!("{restore} --overwrite"), 0).await?;
    ensure!(
        summary["restored"] == 1 && summary["lease_ended"] == 1,
        "{summary}"
    );
    let after = scan(&client).await?;
    ensure!(
        Vec::from_iter(after.iter().map(|row| row.record.value.clone())) == ["x", "kept", "2", ""]
    );
    ensure!(after[3].record.expires_ms.is_some());
    ensure!(user.backup(&restore, 0).await?["existing"] == 3);
    ensure!(scan(&client).await? == after);
    Ok(())
}
