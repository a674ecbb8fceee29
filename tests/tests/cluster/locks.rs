//! Tests leases, locks and elections in the Rust client and the CLI.

use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::TryStreamExt;
use holdfast_client::{Client, Operation, Scan, Txn};
use holdfast_grpc::v3lockpb::LockRequest;
use holdfast_grpc::v3lockpb::lock_client::LockClient;
use holdfast_tests::{Cluster, ClusterOptions};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, Command};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::start_cluster;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running `holdfast` command.
pub(crate) struct Process {
    child: Child,
    stderr: Lines<BufReader<ChildStderr>>,
}

impl Process {
    /// Starts a command with the words of `line`, followed by `more`.
    pub(crate) fn start(cluster: &Cluster, line: &str, more: &[&str]) -> Result<Self> {
        let mut child = Command::new(cluster.program())
            .args(line.split(' '))
            .args(more)
            .env("HOLDFAST_ROUTER", cluster.client().url())
            .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let stderr = BufReader::new(child.stderr.take().context("no stderr")?).lines();
        Ok(Self { child, stderr })
    }

    /// Waits for `text` on stderr, and returns the rest of its line.
    pub(crate) async fn wait_for(&mut self, text: &str) -> Result<String> {
        while let Some(line) = timeout(TIMEOUT, self.stderr.next_line()).await?? {
            match line.split_once(text) {
                Some((_, rest)) => return Ok(rest.to_owned()),
                None => eprintln!("{line}"),
            }
        }
        bail!("the command did not print {text:?}")
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self
            .child
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(kill_process(
            pid.context("the command has exited")?,
            signal,
        )?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }

    /// Checks the exit code and returns stdout.
    pub(crate) async fn expect_exit(mut self, code: i32) -> Result<String> {
        let output = timeout(TIMEOUT, self.child.wait_with_output()).await??;
        while let Some(line) = self.stderr.next_line().await? {
            eprintln!("{line}");
        }
        assert_eq!(output.status.code(), Some(code));
        Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_locks_and_elections() -> Result<()> {
    let cluster = start_cluster(ClusterOptions {
        stores: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let client = Client::new(cluster.client().url())?;
    let checks = async {
        lease_commands(&cluster, &client).await?;
        locks_queue_and_fence(&cluster, &client).await?;
        elections(&client).await?;
        lock_command(&cluster, &client).await?;
        tokio::try_join!(
            command_stops_before_expiry(&cluster, &client, "killed", Signal::KILL),
            command_stops_before_expiry(&cluster, &client, "paused", Signal::STOP),
        )
    };
    timeout(2 * TIMEOUT, checks).await??;
    cluster.assert_no_errors()
}

async fn lease_commands(cluster: &Cluster, client: &Client) -> Result<()> {
    let run = async |line: &str, code| Process::start(cluster, line, &[])?.expect_exit(code).await;
    assert_eq!(run("lease grant 10m --id 0x10", 0).await?, "16");
    run("lease grant 5 --id 16", 4).await?;
    run("kv put a 1 --lease 16", 0).await?;
    client.batch(&[Operation::put("b", "1").lease(16)]).await?;
    client
        .txn(&Txn::new().then(Operation::put("c", "1").lease(16)))
        .await?;
    assert_eq!(client.lease_with_keys(16).await?.1, ["a", "b", "c"]);
    assert!(
        run("kv get a -o json", 0)
            .await?
            .contains(r#""lease": "16""#)
    );
    assert!(run("lease show 16", 0).await?.ends_with("key        c"));
    assert!(run("lease ls", 0).await?.contains("600s"));
    let routers = format!("127.0.0.1:1,{}", cluster.client().url());
    run(&format!("lease keep-alive 16 --once --router {routers}"), 0).await?;
    run("lease revoke 16", 0).await?;
    for line in [
        "lease revoke 16",
        "lease show 16",
        "lease keep-alive 16",
        "kv put a 1 --lease 16",
        "kv get c",
    ] {
        run(line, 3).await?;
    }
    run("kv history a --at 2999-01-01T00:00:00Z", 2)
        .await
        .map(drop)
}

async fn wait_for_contenders(cluster: &Cluster, name: &str, count: u64) -> Result<()> {
    let client = Client::new(cluster.client().url())?;
    let has_count =
        async || Ok(client.count(Scan::prefix(format!("{name}/"))).await?.keys == count);
    cluster
        .admin()
        .wait_until("the queue has the expected length", TIMEOUT, has_count)
        .await
}

async fn locks_queue_and_fence(cluster: &Cluster, client: &Client) -> Result<()> {
    let session = client.session(60).await?;
    let first = session.lock("queue").await?;
    assert!(session.try_lock("queue").await?.is_none());
    let sessions = [client.session(60).await?, client.session(60).await?];
    let mut waiters = Vec::new();
    for (count, session) in (2..).zip(sessions.clone()) {
        waiters.push(tokio::spawn(async move { session.lock("queue").await }));
        wait_for_contenders(cluster, "queue", count).await?;
    }
    waiters.remove(0).abort();
    wait_for_contenders(cluster, "queue", 2).await?;

    let mut etcd = LockClient::new(
        Channel::from_shared(cluster.client().url().to_owned())?
            .connect()
            .await?,
    );
    let lease = client.grant_lease(600).await?.id.cast_signed();
    let etcd = tokio::spawn(async move {
        etcd.lock(LockRequest {
            name: "queue".into(),
            lease,
        })
        .await
    });
    wait_for_contenders(cluster, "queue", 3).await?;

    let guarded = first.guard(Txn::new().then(Operation::put("guarded", "1")));
    assert!(client.txn(&guarded).await?.succeeded);
    assert!(!waiters[0].is_finished());
    client.revoke_lease(session.lease()).await?;
    first.lost().await;
    let second = waiters.remove(0).await??;
    assert!(second.token() > first.token());
    assert!(!client.txn(&guarded).await?.succeeded);
    assert!(!etcd.is_finished());
    drop(second);
    etcd.await??;
    assert!(sessions[0].try_lock("queue").await?.is_none());
    wait_for_contenders(cluster, "queue", 1).await
}

async fn elections(client: &Client) -> Result<()> {
    let mut values = pin!(
        client
            .observe("election")
            .map_ok(|leader| leader.map(|item| item.record.value))
    );
    assert_eq!(values.try_next().await?, Some(None));
    let session = client.session(60).await?;
    let (mut leader, value) =
        tokio::try_join!(session.campaign("election", "a"), values.try_next())?;
    assert_eq!(value, Some(Some("a".into())));
    leader.proclaim("b").await?;
    assert_eq!(values.try_next().await?, Some(Some("b".into())));
    assert!(client.txn(&leader.guard(Txn::new())).await?.succeeded);
    let (_next, ()) = tokio::try_join!(session.campaign("election", "c"), leader.unlock())?;
    assert_eq!(values.try_next().await?, Some(Some("c".into())));
    session.close().await?;
    assert_eq!(client.leader("election").await?, None);
    Ok(())
}

async fn lock_command(cluster: &Cluster, client: &Client) -> Result<()> {
    let start = |line| Process::start(cluster, line, &[]);
    let script = "trap 'exit 42' TERM; sleep 600 & echo token $HOLDFAST_LOCK_TOKEN >&2; wait";
    let contend = || Process::start(cluster, "lock job --ttl 60 -- sh -c", &[script]);
    let mut first = contend()?;
    let token: u64 = first.wait_for("token ").await?.parse()?;
    start("lock job --no-wait -- true")?.expect_exit(4).await?;
    let mut second = contend()?;
    let interrupted = contend()?;
    wait_for_contenders(cluster, "job", 3).await?;
    interrupted.signal(Signal::INT)?;
    interrupted.expect_exit(130).await?;
    first.signal(Signal::TERM)?;
    first.expect_exit(42).await?;

    assert!(second.wait_for("token ").await?.parse::<u64>()? > token);
    client
        .delete(client.leader("job").await?.context("no holder")?.key)
        .await?;
    second.expect_exit(9).await?;
    start("lock job -- /no/such/program")?
        .expect_exit(127)
        .await?;
    assert_eq!(client.leader("job").await?, None);
    Ok(())
}

/// The process to stop is a grandchild in another session that ignores SIGTERM.
async fn command_stops_before_expiry(
    cluster: &Cluster,
    client: &Client,
    name: &str,
    signal: Signal,
) -> Result<()> {
    let script = "trap '' TERM; setsid sleep 600 & echo pid $! >&2; wait";
    let mut holder = Process::start(cluster, &format!("lock {name} --ttl 5 -- sh -c"), &[script])?;
    let process = Path::new("/proc").join(holder.wait_for("pid ").await?);
    holder.signal(signal)?;
    // The first keep-alive is due during the wait, and has eight seconds to succeed.
    let ttl = Duration::from_secs(12);
    let session = client.session(ttl.as_secs()).await?;
    let first_expiry = Instant::now() + ttl;
    let lock = session.lock(name).await?;
    assert!(!process.exists(), "the {name} holder's command is running");
    let is_renewed = async || {
        let unrenewed = first_expiry.saturating_duration_since(Instant::now());
        Ok(session.remaining() > unrenewed)
    };
    cluster
        .admin()
        .wait_until("the session is renewed", TIMEOUT, is_renewed)
        .await?;
    Ok(lock.unlock().await?)
}
