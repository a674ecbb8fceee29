//! Tests leases in the Rust client and the CLI, and the fencing of HTTP writes by an etcd lock.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use holdfast_client::{Client, Condition, Operation, Txn};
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
async fn leases_and_fencing() -> Result<()> {
    let cluster = start_cluster(ClusterOptions {
        stores: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let client = Client::new(cluster.client().url())?;
    let checks = async {
        lease_commands(&cluster, &client).await?;
        lock_fences_writes(&cluster, &client).await
    };
    timeout(2 * TIMEOUT, checks).await??;
    cluster.assert_no_errors()
}

/// Runs the lease commands. The exit codes are 2 for invalid input, 3 if the lease or the key does
/// not exist, and 4 for a failed precondition.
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
    // Nothing listens at the first address, so the command must fail over.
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

/// Takes a lock twice. The create revision of the lock's key is the fencing token, and must
/// increase. A write that is conditional on that key must fail once the lock is lost.
async fn lock_fences_writes(cluster: &Cluster, client: &Client) -> Result<()> {
    let channel = Channel::from_shared(cluster.client().url().to_owned())?;
    let mut locks = LockClient::new(channel.connect().await?);
    let mut previous_token = 0;
    for _ in 0..2 {
        let lease = client.grant_lease(600).await?.id;
        let request = LockRequest {
            name: "queue".into(),
            lease: lease.cast_signed(),
        };
        let key = locks.lock(request).await?.into_inner().key;
        let record = client.get(&key).await?.context("no lock key")?;
        assert!(record.create_revision > previous_token);
        previous_token = record.create_revision;

        let guarded = Txn::new()
            .when(key.clone(), Condition::Revision(record.revision))
            .then(Operation::put("guarded", "1"));
        assert!(client.txn(&guarded).await?.succeeded);
        client.revoke_lease(lease).await?;
        assert_eq!(client.get(&key).await?, None);
        assert!(!client.txn(&guarded).await?.succeeded);
    }
    Ok(())
}
