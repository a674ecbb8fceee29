//! Upgrades three servers under checked load, rolls them back, upgrades them again and finalizes:
//! `just upgrade-test`. `run.py` builds the two binaries. A failed run keeps the servers' logs.
//!
//! Upgraded servers keep using the old *cluster version*, so they can be rolled back. To *finalize*
//! is to raise that version, after which the old binary is refused. A *blocker* is a process that
//! prevents finalizing, because it is old or down (`docs/internals/upgrades.md`).

mod load;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use holdfast_tests::disk_snapshot::DiskSnapshot;
use holdfast_tests::launcher::Member;
use holdfast_tests::workload::KEY_PREFIXES;
use holdfast_tests::{Admin, Cluster, ClusterOptions, MemberRole, liveness, replica_check};
use reqwest::Method;
use serde_json::Value;

use self::load::Load;

/// A generous timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// Tests a rolling upgrade between two binaries.
#[derive(Parser)]
struct Args {
    /// The `holdfast` binary of the previous release
    #[arg(long)]
    old: PathBuf,
    /// The `holdfast` binary of the next minor release
    #[arg(long)]
    new: PathBuf,
}

/// A `holdfast` binary.
struct Binary {
    path: PathBuf,
    release: String,
    /// The major and minor number of the release.
    version: String,
}

impl Binary {
    async fn inspect(path: PathBuf) -> Result<Self> {
        let mut command = Command::new(&path);
        command.arg("--version");
        let output = expect_exit(command, 0).await?;
        let release = output.split_whitespace().nth(1).context("no release")?;
        let (version, _) = release.rsplit_once('.').context("malformed release")?;
        Ok(Self {
            path,
            release: release.to_owned(),
            version: version.to_owned(),
        })
    }
}

/// The way in which a server changes its binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restart {
    Graceful,
    Kill,
    /// The host is lost, and one with an empty disk takes its place.
    Replace,
}

struct UpgradeTest<'a> {
    cluster: &'a Cluster,
    old: &'a Binary,
    new: &'a Binary,
    load: Load,
    started: Instant,
    /// Number of calls to [`Self::exercise`], by which the leaders rotate.
    turn: usize,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    let args = Args::parse();
    let old = Binary::inspect(args.old).await?;
    let new = Binary::inspect(args.new).await?;
    ensure!(old.version != new.version, "both are {}", old.version);

    let cluster = Cluster::start(&old.path.to_string_lossy(), ClusterOptions::default()).await?;
    let result = run(&cluster, &old, &new).await;
    if result.is_err() {
        let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join("upgrade-logs");
        fs::create_dir_all(&kept)?;
        for log in fs::read_dir(cluster.dir().join("logs"))? {
            let log = log?;
            fs::copy(log.path(), kept.join(log.file_name()))?;
        }
        println!("logs kept in {}", kept.display());
    }
    result
}

async fn run(cluster: &Cluster, old: &Binary, new: &Binary) -> Result<()> {
    cluster.admin().disable_schedulers().await?;
    for key in &KEY_PREFIXES[2..] {
        cluster.admin().split(key).await?;
    }
    let set_quota = "rule set quota --prefix quota/ --max-bytes 1KiB";
    expect_exit(client_command(cluster, &old.path, set_quota), 0).await?;

    let mut test = UpgradeTest {
        cluster,
        old,
        new,
        load: Load::start(cluster, rand::random()).await?,
        started: Instant::now(),
        turn: 0,
    };
    let [first, second, third] = SERVERS;
    test.exercise().await?;

    // Upgrade. The replaced server's peers are both old, so its snapshots come from the old binary.
    test.restart(first, new, Restart::Graceful).await?;
    test.restart(first, new, Restart::Replace).await?;
    test.restart(second, new, Restart::Kill).await?;
    test.expect_blocker(third).await?;
    test.restart(third, new, Restart::Graceful).await?;
    test.wait_for_status("ready", old).await?;

    // Roll back. This time, the snapshots come from the new binary.
    test.restart(second, old, Restart::Replace).await?;
    test.restart(first, old, Restart::Kill).await?;
    test.restart(third, old, Restart::Graceful).await?;
    test.wait_for_status("current", old).await?;

    // Upgrade again.
    test.restart(third, new, Restart::Kill).await?;
    test.restart(second, new, Restart::Graceful).await?;
    test.restart(first, new, Restart::Graceful).await?;
    cluster.kill(second)?;
    test.expect_blocker(second).await?;
    cluster.start_member(second).await?;

    test.finalize().await?;
    test.check_refusals(third).await?;

    test.report("checking the histories and the backup");
    test.load.finish(cluster, &new.path).await?;
    cluster.assert_no_errors()
}

impl UpgradeTest<'_> {
    fn report(&self, step: &str) {
        println!("{:>4} s: {step}", self.started.elapsed().as_secs());
    }

    /// Restarts a server with `binary`, and exercises the cluster.
    async fn restart(&mut self, name: &str, binary: &Binary, restart: Restart) -> Result<()> {
        self.report(&format!("{name} to {}: {restart:?}", binary.release));
        let cluster = self.cluster;
        match restart {
            Restart::Graceful => cluster.stop_member(name).await?,
            Restart::Kill | Restart::Replace => cluster.kill(name)?,
        }
        if restart == Restart::Replace {
            fs::remove_dir_all(cluster.data_dir(name))?;
        }

        // The server must have entries of its peers to catch up on.
        self.load.make_progress().await?;
        cluster.set_program(name, &binary.path);
        cluster.start_member(name).await?;
        liveness::wait_replicated(&cluster.admin()).await?;

        if restart == Restart::Replace {
            self.wait_for_snapshots(name).await?;
        }
        self.exercise().await
    }

    /// Waits until a server has installed a snapshot of each range since it started.
    async fn wait_for_snapshots(&self, name: &str) -> Result<()> {
        let admin = self.cluster.admin();
        // The list omits the system range.
        let ranges = admin.ranges().await?.len() + 1;
        let client = holdfast_tests::Client::new(self.cluster.member(name)?.http);
        let has_snapshots = async || {
            let response = client.send(client.request(Method::GET, "/metrics")).await?;
            let text = String::from_utf8(response.body)?;
            let parts = [
                "holdfast_raft_snapshots_total{",
                "store",
                "receive",
                "\"ok\"",
            ];
            let mut lines = text.lines();
            let line = lines.find(|line| parts.iter().all(|part| line.contains(part)));
            let count = line.and_then(|line| line.rsplit(' ').next()?.parse::<usize>().ok());
            Ok(count >= Some(ranges))
        };
        let description = format!("{name} has received {ranges} snapshots");
        admin.wait_until(&description, TIMEOUT, has_snapshots).await
    }

    /// Makes each server lead, split and merge a range under load, and compares all replicas.
    async fn exercise(&mut self) -> Result<()> {
        self.turn += 1;
        let admin = self.cluster.admin();
        let mut ranges = admin.wait_settled(3, TIMEOUT).await?;
        ranges.push(admin.system_range().await?);
        for (range, turn) in ranges.iter().zip(self.turn..) {
            let voters = range.voters();
            replica_check::make_leader(&admin, range, voters[turn % voters.len()]).await?;
        }

        // These keys are in three adjacent ranges, which have different leaders.
        let prefixes = KEY_PREFIXES[2..].iter();
        let keys = Vec::from_iter(prefixes.map(|prefix| format!("{prefix}-register")));
        for key in &keys {
            set_boundary(&admin, key, true).await?;
        }
        self.load.make_progress().await?;
        for key in &keys {
            set_boundary(&admin, key, false).await?;
        }

        // Compare the replicas now. A later step may replace one from a snapshot, which would hide
        // that it had diverged.
        replica_check::check_all_ranges(&admin).await?;
        self.check_quota().await
    }

    /// Checks that every router enforces the quota of 1 KiB. The quota is left exceeded, so that
    /// the restore of the backup at the end of the test also has to work in that state.
    async fn check_quota(&self) -> Result<()> {
        let admin = self.cluster.admin();
        for url in urls(self.cluster, MemberRole::Router) {
            let client = holdfast_tests::Client::new(url);
            let is_rejected = async || {
                // The first put exceeds the quota. Repeating it would be admitted, because it adds
                // no bytes, so the put that must be rejected creates a key.
                client.put("quota/k", vec![0; 2_048]).await?;
                client.delete("quota/new").await?;
                let response = client.put("quota/new", "v").await?;
                Ok(response.code().as_deref() == Some("quota_exceeded"))
            };
            admin
                .wait_until("the quota is enforced", TIMEOUT, is_rejected)
                .await?;
        }
        Ok(())
    }

    /// Waits until the upgrade is in `state`, and the cluster runs at the version of `binary`.
    async fn wait_for_status(&self, state: &str, binary: &Binary) -> Result<()> {
        self.wait_for(state, |status| {
            // A new placement leader knows nothing of a process that has not reported yet.
            let mut processes = status["processes"].as_array().into_iter().flatten();
            status["state"] == state
                && status["cluster_version"] == binary.version
                && processes.all(|it| it["release"].is_string())
        })
        .await
    }

    /// Waits until the body of `GET /v1/upgrade` satisfies `check`.
    async fn wait_for(&self, description: &str, check: impl Fn(&Value) -> bool) -> Result<()> {
        let admin = self.cluster.admin();
        let mut status = Value::Null;
        let holds = async || {
            status = admin.get("/v1/upgrade").await.unwrap_or_default();
            Ok(check(&status))
        };
        let result = admin.wait_until(description, TIMEOUT, holds).await;
        result.with_context(|| status.to_string())
    }

    /// Checks that finalizing is refused, and that the server `name` is given as the reason.
    async fn expect_blocker(&self, name: &str) -> Result<()> {
        self.report(&format!("{name} blocks finalizing"));
        self.wait_for(&format!("only {name} is a blocker"), |status| {
            let processes = status["processes"].as_array().into_iter().flatten();
            let blockers = processes.filter(|it| it["blocker"].is_string());
            let blockers = blockers.filter(|it| it["role"] != "router");
            BTreeSet::from_iter(blockers.filter_map(|it| it["name"].as_str()))
                == BTreeSet::from([name])
        })
        .await?;

        let output = expect_exit(self.finalize_command(), 4).await?;
        ensure!(output.contains(name), "{output}");
        let status = self.cluster.admin().get("/v1/upgrade").await?;
        ensure!(
            status["cluster_version"] == self.old.version && status["finalizing_to"].is_null(),
            "{status}"
        );
        Ok(())
    }

    fn finalize_command(&self) -> Command {
        client_command(self.cluster, &self.new.path, "upgrade finalize")
    }

    /// Starts finalizing, and kills the placement leader. Its successor must finish without another
    /// request.
    async fn finalize(&mut self) -> Result<()> {
        self.wait_for_status("ready", self.old).await?;
        let admin = self.cluster.admin();
        let status = admin.cluster().await?;
        let leader = status["leader"].as_str().context("no placement leader")?;

        self.report(&format!("finalizing, and killing {leader}"));
        let (code, status) = admin.post("/v1/upgrade/finalize").await?;
        self.cluster.kill(leader)?;
        ensure!(code == 202 && status["state"] == "finalizing", "{status}");
        self.load.make_progress().await?;
        self.cluster.start_member(leader).await?;
        self.wait_for_status("current", self.new).await?;

        // Finalizing is safe to repeat.
        expect_exit(self.finalize_command(), 0).await?;
        self.exercise().await
    }

    /// Checks that the old binary can neither start on the directory of `name` nor join.
    async fn check_refusals(&mut self, name: &str) -> Result<()> {
        self.report("the old binary is refused");
        let cluster = self.cluster;
        let advice = format!("use release {}", self.new.version);
        let expect_refusal = async |command: Command| -> Result<()> {
            let (code, output) = run_command(command).await?;
            ensure!(code != 0 && output.contains(&advice), "{code}: {output}");
            Ok(())
        };

        cluster.stop_member(name).await?;
        let before = DiskSnapshot::take(&cluster.data_dir(name))?;
        cluster.set_program(name, &self.old.path);
        expect_refusal(cluster.command(name)?).await?;
        let mut diff = Command::new("diff");
        diff.args(["-r", "-x", "LOCK"]).arg(before.path());
        diff.arg(cluster.data_dir(name));
        expect_exit(diff, 0).await?;
        cluster.set_program(name, &self.new.path);
        cluster.start_member(name).await?;

        for role in [MemberRole::Server, MemberRole::Router] {
            let mut member = Member::new(role, "newcomer", cluster.host(4), cluster.dir());
            member.join(&[1, 2, 3].map(|number| cluster.host(number)));
            expect_refusal(member.command(&self.old.path)).await?;
        }
        let status = cluster.admin().get("/v1/upgrade").await?;
        ensure!(!status.to_string().contains("newcomer"), "{status}");
        self.exercise().await
    }
}

/// Splits or merges until `key` is the start of a range, or is not. A recent restart can make an
/// operator fail.
async fn set_boundary(admin: &Admin, key: &str, is_boundary: bool) -> Result<()> {
    let mut last_error = None;
    let attempt = async || {
        let ranges = admin.wait_settled(3, TIMEOUT).await?;
        let result = match (ranges.iter().find(|range| range.end == key), is_boundary) {
            (None, true) => admin.split(key).await,
            (Some(left), false) => {
                let path = format!("/v1/ranges/{}/merge", left.id);
                admin.run_operator(&path, serde_json::json!({})).await
            }
            _ => return Ok(true),
        };
        last_error = result.err();
        Ok(false)
    };
    let description = format!("a range starts at {key}: {is_boundary}");
    let result = admin.wait_until(&description, TIMEOUT, attempt).await;
    result.with_context(|| format!("last error: {last_error:?}"))
}

/// Returns the HTTP addresses of a role on all servers.
fn urls(cluster: &Cluster, role: MemberRole) -> Vec<String> {
    Vec::from_iter(cluster.with_role(role).into_iter().map(|it| it.http))
}

/// Returns a command of `program` that fails over between the servers.
fn client_command(cluster: &Cluster, program: &Path, line: &str) -> Command {
    let addresses = |role| urls(cluster, role).join(",");
    let mut command = Command::new(program);
    command
        .args(line.split(' '))
        .env("HOLDFAST_ROUTER", addresses(MemberRole::Router))
        .env("HOLDFAST_PLACEMENT", addresses(MemberRole::Placement));
    command
}

/// Runs a command. Returns its exit code, and stdout followed by stderr.
async fn run_command(command: Command) -> Result<(i32, String)> {
    let description = format!("{command:?}");
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{description} did not exit"))??;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    let code = output.status.code();
    Ok((
        code.with_context(|| format!("{description}: {text}"))?,
        text,
    ))
}

/// Runs a command, checks its exit code and returns its output.
async fn expect_exit(command: Command, expected: i32) -> Result<String> {
    let description = format!("{command:?}");
    let (code, output) = run_command(command).await?;
    ensure!(code == expected, "{description}: status {code}: {output}");
    Ok(output)
}
