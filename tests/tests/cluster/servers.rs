//! Tests how servers found, join and rejoin a cluster. Each refusal is followed by its remedy.
//!
//! `hosts.start(2, "b", &[1])` starts the server "b" on host 2, and joins it to host 1. Dropping a
//! process kills it. A placement member that rejoins gets its previous ID plus 100, such as 101.
//! The exit codes of commands are 3 for "not found", 4 for a failed precondition and 7 for
//! corruption.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::disk_snapshot::DiskSnapshot;
use holdfast_tests::launcher::{Load, Member, Process, Site};
use holdfast_tests::metrics::exposition::Exposition;
use holdfast_tests::metrics::role_metrics;
use holdfast_tests::{Admin, Client, MemberRole};
use reqwest::Method;
use serde_json::{Value, json};

use crate::PROGRAM;
use crate::startup_checks::run_expecting_failure;

const MINUTE: Duration = Duration::from_secs(60);

/// Numbered hosts, each with its own loopback address and data directory.
pub(crate) struct Hosts(Site);

impl Hosts {
    pub(crate) async fn new() -> anyhow::Result<Self> {
        Ok(Self(Site::reserve(Load::Light).await?))
    }

    fn url(&self, host: usize, role: MemberRole) -> String {
        format!("http://{}", role.http_address(&self.0.host(host)))
    }

    pub(crate) fn dir(&self, host: usize) -> PathBuf {
        self.0.dir().join(host.to_string())
    }

    fn log(&self, host: usize) -> PathBuf {
        self.0.dir().join(format!("logs/{host}.log"))
    }

    pub(crate) fn command(&self, host: usize, name: &str, join: &[usize]) -> Command {
        let mut member = Member::new(MemberRole::Server, name, self.0.host(host), self.0.dir());
        member.data_dir = self.dir(host);
        member.flag("--die-with-parent");
        member.join(&Vec::from_iter(join.iter().map(|it| self.0.host(*it))));
        member.command(PROGRAM)
    }

    fn spawn(&self, host: usize, name: &str, join: &[usize]) -> anyhow::Result<Process> {
        Process::spawn(&mut self.command(host, name, join), &self.log(host))
    }

    /// Starts a server and waits until it is ready.
    pub(crate) async fn start(
        &self,
        host: usize,
        name: &str,
        join: &[usize],
    ) -> anyhow::Result<Process> {
        let process = self.spawn(host, name, join)?;
        let client = self.client(host);
        let is_ready = async || {
            let response = client.send(client.request(Method::GET, "/ready")).await;
            Ok(response.is_ok_and(|response| response.status == 200))
        };
        let what = format!("{name} is ready on host {host}");
        self.admin(host).wait_until(&what, MINUTE, is_ready).await?;
        Ok(process)
    }

    fn expect_refusal(
        &self,
        host: usize,
        name: &str,
        join: &[usize],
        text: &str,
    ) -> anyhow::Result<()> {
        let stderr = run_expecting_failure(&mut self.command(host, name, join))?;
        ensure!(stderr.contains(text), "{stderr}");
        Ok(())
    }

    /// Runs a client command against these hosts, and checks its exit code and output.
    pub(crate) fn cli(
        &self,
        hosts: &[usize],
        line: &str,
        code: i32,
        text: &str,
    ) -> anyhow::Result<()> {
        let urls = |role| Vec::from_iter(hosts.iter().map(|it| self.url(*it, role)));
        let output = Command::new(PROGRAM)
            .args(line.split(' '))
            .current_dir(self.0.dir())
            .env("HOLDFAST_ROUTER", urls(MemberRole::Router).join(","))
            .env("HOLDFAST_PLACEMENT", urls(MemberRole::Placement).join(","))
            .output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(code) && printed.contains(text),
            "{line}: {}: {printed}",
            output.status
        );
        Ok(())
    }

    async fn wait_for_log(&self, host: usize, text: &str) -> anyhow::Result<()> {
        let is_logged = async || Ok(fs::read_to_string(self.log(host))?.contains(text));
        self.admin(host).wait_until(text, MINUTE, is_logged).await
    }

    pub(crate) fn client(&self, host: usize) -> Client {
        Client::new(self.url(host, MemberRole::Router))
    }

    fn admin(&self, host: usize) -> Admin {
        Admin::new(self.url(host, MemberRole::Placement))
    }

    /// Waits until `/v1/cluster` satisfies `check`.
    async fn wait_for(&self, host: usize, check: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let admin = self.admin(host);
        let holds = async || Ok(admin.cluster().await.is_ok_and(|cluster| check(&cluster)));
        let result = admin
            .wait_until("the cluster has changed", MINUTE, holds)
            .await;
        result.context(format!("{:?}", admin.cluster().await))
    }
}

fn member<'a>(cluster: &'a Value, name: &str) -> &'a Value {
    let mut members = cluster["members"].as_array().into_iter().flatten();
    members
        .find(|it| it["name"] == name)
        .unwrap_or(&Value::Null)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_server_is_ready_only_once_another_may_fail() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let first = hosts.start(1, "a", &[]).await?;
    ensure!(hosts.client(1).put("k", "v").await?.status == 201);
    let second = hosts.start(2, "b", &[1]).await?;
    hosts.expect_refusal(3, "b", &[1], "use another name")?;
    fs::remove_dir_all(hosts.dir(3))?;
    let _third = hosts.start(3, "c", &[2]).await?;

    drop(first);
    // `a` loses its disk and rejoins. Once it is ready, the cluster must survive the loss of `b`.
    fs::rename(hosts.dir(1), hosts.dir(4))?;
    let _first = hosts.start(1, "a", &[2]).await?;
    drop(second);
    hosts
        .wait_for(1, |cluster| member(cluster, "a")["id"] == 101)
        .await?;
    holdfast_tests::liveness::wait_writable(&[hosts.client(1).url().to_owned()]).await?;
    ensure!(hosts.client(1).get("k").await?.body == b"v");

    // The old disk turns up again.
    hosts.expect_refusal(4, "a", &[], "aside")?;
    fs::remove_dir_all(hosts.dir(4))?;
    hosts.start(4, "d", &[1]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_logs_the_name_of_a_dead_server() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let _first = hosts.spawn(1, "a", &[])?;
    drop(hosts.start(2, "b", &[1]).await?);

    hosts.wait_for_log(1, "server b is ").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_of_a_server_keep_its_roles_apart() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let _server = hosts.start(1, "a", &[]).await?;
    let client = hosts.client(1);
    let response = client.request(Method::GET, "/metrics").send().await?;
    let text = response.text().await?;
    let differences = Exposition::parse(&text).differences(&role_metrics("server"));
    ensure!(differences.is_empty(), "{differences:#?}");

    for series in [
        r#"role="server",name="a"}"#,
        r#"wal_fsync_seconds_count{role="placement"}"#,
        r#"wal_fsync_seconds_count{role="store"}"#,
    ] {
        let is_recorded = |line: &str| line.contains(series) && !line.ends_with(" 0");
        ensure!(text.lines().any(is_recorded), "{series}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_server_and_leader_are_removed_by_name() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let all = &[3, 1, 2];
    let first = hosts.start(1, "a", &[]).await?;
    hosts.cli(
        all,
        "status",
        0,
        "start 2 more with `holdfast server --join`",
    )?;
    let _second = hosts.start(2, "b", &[1]).await?;
    let third = hosts.start(3, "c", &[1]).await?;
    hosts.wait_for(1, |it| it["health"] == "ok").await?;
    ensure!(hosts.admin(2).get("/v1/stores/c").await?["id"] == 3);

    // A corrupt server is rebuilt.
    drop(third);
    fs::remove_file(hosts.dir(3).join("store/raft/version"))?;
    hosts.cli(all, "store verify --data-dir 3", 7, "is corrupt")?;
    hosts.expect_refusal(3, "c", &[], "--rebuild-corrupt")?;
    let third = Process::spawn(
        hosts.command(3, "c", &[]).arg("--rebuild-corrupt"),
        &hosts.log(3),
    )?;
    hosts
        .wait_for(1, |it| it["health"] == "ok" && it["stores"]["removed"] == 1)
        .await?;

    // So is one whose store directory was moved aside.
    drop(third);
    fs::rename(hosts.dir(3).join("store"), hosts.dir(8))?;
    let third = hosts.start(3, "c", &[]).await?;

    // A dead server is reported as one problem, not one for each role. Commands that are given its
    // address use the other ones.
    drop(third);
    hosts
        .wait_for(1, |it| {
            member(it, "c")["reachable"] == false
                && it["problems"][0]["check"] == "server_not_up"
                && it["problems"][1].is_null()
        })
        .await?;
    hosts.cli(
        all,
        "bench put --no-load --clients 3 --warm-up 0 --seconds 1",
        0,
        "skipping",
    )?;
    hosts.cli(
        all,
        &format!("backup create file://{}", hosts.dir(9).display()),
        0,
        "",
    )?;
    // The replicas of `c` need another store before it can be removed.
    hosts.cli(all, "server remove c", 4, "add a store first")?;
    let _fourth = hosts.spawn(4, "d", &[1])?;
    let _fifth = hosts.spawn(5, "e", &[1])?;
    hosts.wait_for(1, |it| it["stores"]["up"] == 4).await?;
    hosts.cli(all, "store decommission c --no-wait", 0, "store c")?;
    hosts.cli(all, "server remove c", 0, "c: removed")?;

    hosts.wait_for(1, |it| it["health"] == "ok").await?;
    // Remove the placement leader through its own address. Repeating the command succeeds too.
    hosts.cli(all, "placement transfer-leader --to a", 0, "")?;
    hosts.wait_for(1, |it| it["leader"] == "a").await?;
    hosts.cli(&[1], "server remove a", 0, "a: removed")?;
    let has_exited = async || Ok(first.exit_status().is_some_and(|it| it.success()));
    hosts
        .admin(2)
        .wait_until("a has exited", MINUTE, has_exited)
        .await?;
    hosts.cli(all, "server remove a", 0, "a: removed")?;
    hosts.cli(all, "server remove z", 3, "not found")?;
    hosts
        .wait_for(2, |it| it["health"] == "ok" && member(it, "a").is_null())
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_server_restarts_with_removed_peers_in_its_configuration() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let first = hosts.start(1, "a", &[]).await?;
    let others = [
        hosts.start(2, "b", &[1]).await?,
        hosts.start(3, "c", &[1]).await?,
    ];
    hosts.wait_for(1, |it| it["health"] == "ok").await?;
    ensure!(hosts.client(1).put("k", "v").await?.status == 201);
    let admin = hosts.admin(1);
    admin.configure(json!({"replication_factor": 1})).await?;
    hosts.cli(&[1], "server remove c", 0, "c: removed")?;
    hosts.cli(&[1], "server remove b", 0, "b: removed")?;

    // The removals are only in the Raft log, not yet in a snapshot.
    drop((first, others));
    let _first = hosts.start(1, "a", &[1, 2, 3]).await?;
    ensure!(hosts.client(1).get("k").await?.body == b"v");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_a_range_needs_is_not_replaced() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let _first = hosts.start(1, "a", &[]).await?;
    let second = hosts.start(2, "b", &[1]).await?;
    drop(second);
    fs::rename(hosts.dir(2), hosts.dir(3))?;
    hosts.expect_refusal(2, "b", &[1], "restore its data directory")?;

    fs::remove_dir_all(hosts.dir(2))?;
    fs::rename(hosts.dir(3), hosts.dir(2))?;
    let _second = hosts.start(2, "b", &[1]).await?;
    let admin = hosts.admin(1);
    ensure!(member(&admin.cluster().await?, "b")["id"] == 2);
    ensure!(admin.store_names().await?.len() == 2);

    // A member that is removed without its store rejoins.
    admin
        .post_json("/v1/placement/remove", &json!({"name": "b"}))
        .await?;
    hosts
        .wait_for(2, |cluster| member(cluster, "b")["id"] == 102)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_server_rejoins_without_configured_peers() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let _first = hosts.start(1, "a", &[]).await?;
    let _second = hosts.start(2, "b", &[1]).await?;
    let _third = hosts.start(3, "c", &[1]).await?;
    hosts.wait_for(1, |it| it["health"] == "ok").await?;
    hosts.wait_for_log(1, "has no configured peers").await?;
    hosts.cli(&[2], "placement transfer-leader --to a", 0, "")?;
    hosts
        .wait_for(2, |it| it["warnings"][0].is_string())
        .await?;
    hosts.cli(&[2], "placement transfer-leader --to b", 0, "")?;
    hosts.wait_for(2, |it| it["leader"] == "b").await?;

    let admin = hosts.admin(2);
    admin
        .post_json("/v1/placement/remove", &json!({"name": "a"}))
        .await?;
    let has_rejoined = |it: &Value| member(it, "a")["id"] == 101 && it["health"] == "ok";
    hosts.wait_for(1, has_rejoined).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_placement_data_adopts_its_store() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let server = hosts.start(1, "a", &[]).await?;
    ensure!(hosts.client(1).put("k", "v").await?.status == 201);
    let cluster = hosts.admin(1).cluster().await?;
    drop(server);
    fs::remove_dir_all(hosts.dir(1).join("placement"))?;
    hosts.expect_refusal(1, "a", &[], "unsafe-recovery.md")?;

    let adopt = ["--adopt", cluster["id"].as_str().context("no ID")?];
    let _server = Process::spawn(hosts.command(1, "a", &[]).args(adopt), &hosts.log(1))?;
    hosts.wait_for(1, |it| it["counts"]["stores"] == 1).await?;
    hosts.cli(&[1], "token require off", 0, "authentication disabled")?;
    hosts
        .wait_for(1, |cluster| cluster["health"] == "degraded")
        .await?;
    holdfast_tests::liveness::wait_writable(&[hosts.client(1).url().to_owned()]).await?;
    ensure!(hosts.client(1).get("k").await?.body == b"v");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_placement_voters_are_reported() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let _first = hosts.start(1, "a", &[]).await?;
    let _second = hosts.start(2, "b", &[1]).await?;
    drop(hosts.start(3, "c", &[1]).await?);
    let admin = hosts.admin(1);
    admin
        .post_json("/v1/placement/remove", &json!({"name": "c"}))
        .await?;
    hosts
        .wait_for(1, |cluster| cluster.to_string().contains("only 2 members"))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_founder_stops_and_old_founder_waits_for_its_peers() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let first = hosts.start(1, "a", &[]).await?;
    ensure!(hosts.client(1).put("k", "old").await?.status == 201);
    drop(first);
    let snapshot = DiskSnapshot::take(&hosts.dir(1))?;
    let first = hosts.start(1, "a", &[]).await?;
    let others = [
        hosts.start(2, "b", &[1]).await?,
        hosts.start(3, "c", &[1]).await?,
    ];
    hosts.wait_for(1, |it| it["health"] == "ok").await?;
    ensure!(hosts.client(1).put("k", "new").await?.status == 204);

    // The first server restarts before the others, from a copy of its disk from when it was alone.
    // It must not serve the old value.
    drop((first, others));
    snapshot.restore()?;
    let first = hosts.spawn(1, "a", &[1, 2, 3])?;
    hosts
        .wait_for_log(1, "waiting for the configured peers")
        .await?;
    ensure!(hosts.client(1).get("k").await.is_err());
    let others = [hosts.spawn(2, "b", &[1])?, hosts.spawn(3, "c", &[1])?];
    hosts.wait_for(2, |it| member(it, "a")["id"] == 101).await?;

    // Next it restarts with an empty disk. On a loopback address, it then founds a new cluster. It
    // must stop once the members of the old cluster contact it.
    drop((first, others));
    fs::remove_dir_all(hosts.dir(1))?;
    let first = hosts.start(1, "a", &[]).await?;
    let _others = [hosts.spawn(2, "b", &[1])?, hosts.start(3, "c", &[1]).await?];
    hosts.wait_for_log(1, "does not serve").await?;
    ensure!(!first.wait()?.success());
    ensure!(hosts.client(3).get("k").await?.body == b"new");
    hosts.expect_refusal(1, "a", &[], "Its data is unchanged")?;

    // Only a server with its name may take its address.
    fs::remove_dir_all(hosts.dir(1))?;
    hosts.expect_refusal(1, "d", &[2], "belongs to a")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_beyond_loopback_founds_a_cluster_only_on_request() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    // Advertise the address as one decimal number. The C library resolves that form, but the server
    // does not recognize it as loopback, and so waits for `server init`.
    let number = u32::from(hosts.0.host(1).parse::<std::net::Ipv4Addr>()?);
    let flags = ["--insecure", "--advertise", &number.to_string()];
    let _server = Process::spawn(hosts.command(1, "a", &[]).args(flags), &hosts.log(1))?;
    hosts.wait_for_log(1, "holdfast server init").await?;
    hosts.cli(&[1], "server init --data-dir 1", 0, "founds a cluster")?;
    hosts.wait_for(1, |it| it["stores"]["up"] == 1).await?;
    ensure!(!hosts.dir(1).join("INIT").exists());
    hosts.cli(&[1], "server init --data-dir 1", 4, "already belongs")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_serves_stale_reads_and_is_recovered() -> anyhow::Result<()> {
    let hosts = Hosts::new().await?;
    let lost = [
        hosts.start(1, "a", &[]).await?,
        hosts.start(2, "b", &[1]).await?,
    ];
    drop(hosts.start(3, "c", &[1, 2]).await?);
    hosts.cli(&[3], "server recover --data-dir 3", 4, "may have a quorum")?;
    for line in [
        "kv put k1 v",
        "kv put k2 v",
        "range split --key m",
        "role add kept",
    ] {
        hosts.cli(&[1], line, 0, "")?;
    }
    let survivor = hosts.start(3, "c", &[1, 2]).await?;
    hosts
        .wait_for(3, |it| it["health"] == "ok" && it["counts"]["ranges"] == 2)
        .await?;
    drop(lost);

    // The keys from "k" to "l".
    let read = json!({"key": "aw==", "range_end": "bA==", "limit": 1, "serializable": true});
    let client = hosts.client(3);
    let response = client
        .send(client.request(Method::POST, "/v3/kv/range").json(&read))
        .await?;
    let page: Value = serde_json::from_slice(&response.body)?;
    ensure!(
        page["count"] == "2" && page["more"] == true && page["kvs"][0]["value"] == "dg==",
        "{page}"
    );

    hosts.cli(&[3], "server recover --data-dir 3", 4, "in use")?;
    drop(survivor);
    hosts.cli(
        &[3],
        "server recover --data-dir 3 --dry-run",
        0,
        "gives up: b",
    )?;
    for _ in 0..2 {
        hosts.cli(
            &[3],
            "server recover --data-dir 3",
            0,
            "recovered as cluster",
        )?;
    }
    let _survivor = hosts.start(3, "c", &[1, 2]).await?;
    holdfast_tests::liveness::wait_writable(&[client.url().to_owned()]).await?;
    ensure!(client.get("k2").await?.body == b"v");
    hosts.cli(&[3], "role ls", 0, "kept")?;

    // The old disks turn up again, and are then replaced.
    let mut replacements = Vec::new();
    for (host, name) in [(1, "a"), (2, "b")] {
        hosts.expect_refusal(host, name, &[], "recovered without it")?;
        fs::remove_dir_all(hosts.dir(host))?;
        replacements.push(hosts.start(host, name, &[3]).await?);
    }
    hosts.wait_for(1, |it| it["health"] == "ok").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_survivors_continue_from_the_newest_placement_state() -> anyhow::Result<()> {
    // The first three servers are the placement voters.
    let hosts = Hosts::new().await?;
    let mut servers = vec![hosts.start(1, "a", &[]).await?];
    for (host, name) in [(2, "b"), (3, "c"), (4, "d"), (5, "e")] {
        servers.push(hosts.start(host, name, &[1]).await?);
    }
    for line in ["kv put k v", "rule set kept --prefix k --max-bytes 1MiB"] {
        hosts.cli(&[1], line, 0, "")?;
    }

    // `e` misses the last change. Then two voters are lost.
    drop(servers.pop());
    hosts.cli(&[1], "role add late", 0, "")?;
    hosts.cli(&[1], "placement transfer-leader --to c", 0, "")?;
    drop(servers);

    // The recovery begins on the wrong survivor, which `c` notices.
    let command = |host| format!("server recover --data-dir {host} --survivors c,d,e");
    // Returns the command with which `host` joins the recovery that began on host `from`.
    let follow = |host, from: usize| -> anyhow::Result<String> {
        let id = fs::read_to_string(hosts.dir(from).join("placement/RECOVERY"))?;
        Ok(format!("{} --recovery-id {id}", command(host)))
    };
    hosts.cli(
        &[],
        "server recover --data-dir 5 --survivors c,x",
        4,
        "x is not part",
    )?;
    hosts.cli(&[], &command(5), 0, "gives up: b")?;
    hosts.cli(&[], &follow(3, 5)?, 4, "newer placement state")?;

    // A server that was given up cannot be added to the list afterwards.
    let with_b = |line: String| line.replace("c,d,e", "b,c,d,e");
    hosts.cli(&[], &with_b(command(5)), 4, "already recovered")?;
    hosts.cli(&[], &with_b(follow(2, 5)?), 4, "differs from the list")?;
    let abandoned = follow(4, 5)?;

    // `d` is a learner, and may have received an entry that `c` has not.
    hosts.cli(
        &[],
        &format!("{} --dry-run", command(3)),
        0,
        "continues from",
    )?;
    hosts.cli(&[], &command(3), 0, "--recovery-id")?;
    let mut newest = 3;
    if hosts.cli(&[], &follow(4, 3)?, 0, "joined cluster").is_err() {
        hosts.cli(&[], &command(4), 0, "--recovery-id")?;
        newest = 4;
    }
    hosts.cli(&[], &follow(1, newest)?, 4, "has given it up")?;
    for host in [3, 4, 5, 5] {
        hosts.cli(&[], &follow(host, newest)?, 0, "joined cluster")?;
    }

    let survivors =
        [(3, "c"), (4, "d"), (5, "e")].map(|(host, name)| hosts.spawn(host, name, &[1]));
    let survivors = survivors.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    hosts
        .wait_for(5, |it| it["health"] == "ok" && it["members"][2].is_object())
        .await?;
    hosts.cli(&[5], "kv get k", 0, "v")?;
    hosts.cli(&[5], "kv put k w", 0, "")?;
    hosts.cli(&[5], "role ls", 0, "late")?;
    hosts.cli(&[5], "rule ls", 0, "kept")?;
    hosts.expect_refusal(2, "b", &[1], "recovered without it")?;

    // The command of the abandoned recovery must fail now. The new placement log is shorter than
    // the old one, but that must not make it count as older.
    drop(survivors);
    hosts.cli(&[], &abandoned, 4, "another recovery").map(drop)
}
