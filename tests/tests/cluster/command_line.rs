//! Tests how the CLI handles mistakes, truncated files and data with control characters.
//!
//! The expected exit codes are 0 for success, 1 for a general error, 2 for invalid usage or input,
//! 3 for "not found" and 4 for a failed precondition.

use std::fs::{self, File};
use std::io::Read;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, ClusterOptions};
use rustix::pty::{self, OpenptFlags};

use crate::start_cluster;

/// C0, C1 and bidirectional controls, followed by an attempt to forge a line.
const HOSTILE: &str = "x\u{1b}[2J\u{9b}2J\u{202e}\nforged";

async fn one_server(environment: &'static [(&'static str, &'static str)]) -> Result<Cluster> {
    start_cluster(ClusterOptions {
        stores: 1,
        environment,
        ..ClusterOptions::default()
    })
    .await
}

/// Builds a command from arguments that are separated by spaces.
fn command(cluster: &Cluster, line: &str) -> Result<Command> {
    let mut command = Command::new(cluster.program());
    command
        .args(line.split(' '))
        .current_dir(cluster.dir())
        .env("HOLDFAST_ROUTER", cluster.client().url())
        .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http);
    Ok(command)
}

/// Runs a command, checks its exit code, and returns its stdout followed by its stderr.
pub(crate) fn run(cluster: &Cluster, line: &str, code: i32) -> Result<String> {
    let output = command(cluster, line)?.output()?;
    ensure!(output.status.code() == Some(code), "{line:?}: {output:?}");
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Returns what a command prints to a terminal. The output must fit in the terminal's buffer.
fn run_on_terminal(cluster: &Cluster, line: &str) -> Result<String> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let controller = pty::openpt(flags)?;
    pty::unlockpt(&controller)?;
    let terminal = pty::ioctl_tiocgptpeer(&controller, flags)?;
    command(cluster, line)?
        .stdout(terminal.try_clone()?)
        .stderr(terminal)
        .status()?;
    let mut text = Vec::new();
    // A closed terminal returns EIO after its last byte.
    let _ = File::from(controller).read_to_end(&mut text);
    Ok(String::from_utf8(text)?)
}

fn check_escaped(text: &str) -> Result<()> {
    let has_controls = text.contains(['\u{1b}', '\u{9b}', '\u{202e}']);
    ensure!(text.contains("forged") && !has_controls, "{text:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_and_logs_escape_control_characters() -> Result<()> {
    let cluster = one_server(&[]).await?;
    run(&cluster, &format!("kv put {HOSTILE} {HOSTILE}"), 0)?;
    cluster.admin().split(HOSTILE).await?;
    for line in [
        "range ls",
        "range ls -o json",
        "range heat",
        "kv scan",
        "kv scan -o json",
        &format!("kv history {HOSTILE}"),
        &format!("kv history -o json {HOSTILE}"),
        "kv export -",
        "kv export --format tsv -",
    ] {
        let text = run(&cluster, line, 0)?;
        check_escaped(&text)?;
        ensure!(
            !text.lines().any(|line| line.trim().starts_with("forged")),
            "{text}"
        );
    }
    ensure!(run(&cluster, &format!("kv get {HOSTILE}"), 0)? == HOSTILE);
    for line in ["kv get", "range show", "placement replace"] {
        check_escaped(&run_on_terminal(&cluster, &format!("{line} {HOSTILE}"))?)?;
    }
    // The router logs the path of the missing file and exits.
    let tls = format!("--tls-ca {HOSTILE} --tls-cert {HOSTILE} --tls-key {HOSTILE}");
    for format in ["text", "json"] {
        let addresses = "--http 127.0.0.1:0 --placement 127.0.0.1:1";
        let line = format!("router {addresses} {tls} --log-format {format}");
        let log = String::from_utf8(command(&cluster, &line)?.output()?.stderr)?;
        check_escaped(&log)?;
        ensure!(log.contains(r"\nforged"), "{log}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_export_is_rejected() -> Result<()> {
    let cluster = one_server(&[]).await?;
    run(&cluster, "kv put a first", 0)?;
    run(&cluster, "kv put b second", 0)?;
    run(&cluster, "kv export whole.tsv", 0)?;
    run(&cluster, "kv delete --all", 0)?;
    let whole = fs::read_to_string(cluster.dir().join("whole.tsv"))?;
    // Cut the file in the middle of the value `second`.
    let (truncated, _) = whole
        .split_once("cond")
        .expect("the second row was exported");
    fs::write(cluster.dir().join("cut.tsv"), truncated)?;

    let error = run(&cluster, "kv import cut.tsv", 2)?;
    ensure!(
        error.contains("0 rows written") && error.contains("incomplete"),
        "{error}"
    );
    ensure!(run(&cluster, "kv scan", 0)?.is_empty());

    // Standard input is not checked in advance, so the complete row before the cut is imported.
    let stdin = File::open(cluster.dir().join("cut.tsv"))?;
    let piped = command(&cluster, "kv import --format tsv -")?
        .stdin(stdin)
        .output()?;
    ensure!(
        str::from_utf8(&piped.stderr)?.contains("1 rows written"),
        "{piped:?}"
    );
    ensure!(run(&cluster, "kv scan", 0)? == "a\tfirst\n");

    run(&cluster, "kv import whole.tsv", 0)?;
    ensure!(run(&cluster, "kv get b", 0)? == "second");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_port_is_not_reported_as_not_found() -> Result<()> {
    let cluster = one_server(&[]).await?;
    run(&cluster, "kv get missing", 3)?;
    run(&cluster, "range show 999", 3)?;
    for (line, member) in [
        ("kv get k --router", "placement-1"),
        ("kv get k --router", "store-1"),
        ("kv export export.tsv --router", "store-1"),
        ("range show 1 --placement", "router-1"),
        ("status --placement", "store-1"),
    ] {
        let error = run(
            &cluster,
            &format!("{line} {}", cluster.member(member)?.http),
            2,
        )?;
        ensure!(error.contains("check that --"), "{error}");
    }
    let bench = "bench get --no-load --clients 1 --warm-up 0 --seconds 100ms --router";
    run(
        &cluster,
        &format!("{bench} {}", cluster.member("store-1")?.http),
        1,
    )?;
    // The failed export must leave no file, not even a temporary one.
    for entry in fs::read_dir(cluster.dir())? {
        let name = entry?.file_name();
        ensure!(
            !name.to_string_lossy().contains("export"),
            "{name:?} was left behind"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_read_a_revision_until_it_is_compacted() -> Result<()> {
    let cluster = one_server(&[]).await?;
    run(&cluster, "kv put a first", 0)?;
    let revision: u64 = run(&cluster, "kv revision", 0)?.trim().parse()?;
    let time = Command::new("date").args(["-u", "+%FT%T.%3NZ"]).output()?;
    let time = str::from_utf8(&time.stdout)?.trim();
    let client = holdfast_client::Client::new(cluster.client().url())?;
    let second = client.put("a", "second").await?.revision;
    run(&cluster, "kv delete a", 0)?;

    let reads = [
        ("get a", "first".to_owned()),
        ("scan", "a\tfirst\n".to_owned()),
        ("count", "1\n".to_owned()),
        ("history a", "\tput\tfirst\n".to_owned()),
        (
            "export --format tsv -",
            format!("begin revision={revision}\na\tfirst\n"),
        ),
    ];
    for (read, expected) in &reads {
        let text = run(&cluster, &format!("kv {read} --revision {revision}"), 0)?;
        ensure!(text.contains(expected), "{read}: {text}");
        run(&cluster, &format!("kv {read} --revision {}", i64::MAX), 2)?;
    }
    let text = run(&cluster, "kv history a", 0)?;
    ensure!(
        text.contains(&format!("\tdelete\n{second}\tput\tsecond\n")),
        "{text}"
    );
    run(&cluster, "kv history missing", 3)?;
    run(&cluster, "kv get a --at yesterday", 2)?;
    run(&cluster, "kv get a --at 2001-01-01T00:00:00Z", 4)?;
    // A time maps to a revision that is at most the one that was current then.
    let count = run(&cluster, &format!("kv count -o json --at {time}"), 0)?;
    let count: serde_json::Value = serde_json::from_str(&count)?;
    ensure!(
        count["revision"]
            .as_str()
            .unwrap_or_default()
            .parse::<u64>()?
            <= revision
    );

    run(
        &cluster,
        "config set history_retention_seconds=10 history_retention_bytes=0",
        0,
    )?;
    let is_compacted = async || Ok(client.revision().await?.compact > revision);
    cluster
        .admin()
        .wait_until(
            "the revision is compacted",
            Duration::from_secs(60),
            is_compacted,
        )
        .await?;
    for (read, _) in &reads {
        let text = run(&cluster, &format!("kv {read} --revision {revision}"), 4)?;
        ensure!(!text.contains("first"), "{read}: {text}");
    }
    run(
        &cluster,
        &format!("kv watch a --from-revision {revision}"),
        4,
    )?;
    cluster.assert_no_errors()
}

/// With `zones.enabled`, the Helm chart produces this variable in a pod that has no zone label.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_starts_without_a_zone() -> Result<()> {
    let cluster = one_server(&[("HOLDFAST_SERVER_LABELS", "zone=,node=n1")]).await?;
    let stores = run(&cluster, "store ls", 0)?;
    ensure!(
        stores.contains("node=n1") && !stores.contains("zone"),
        "{stores}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_remedies_work() -> Result<()> {
    let cluster = one_server(&[]).await?;
    for line in [
        "kv put a 1",
        "kv put a 2",
        "kv put b 1",
        "cert create-ca --out ca",
    ] {
        run(&cluster, line, 0)?;
    }
    // Each command prints a hint. The remedy follows that hint, and must succeed without printing
    // it.
    for (line, code, hint, remedy) in [
        ("kv scan --limit 1", 0, "raise --limit", "kv scan --limit 9"),
        (
            "kv history a --limit 1",
            0,
            "raise --limit",
            "kv history a --limit 9",
        ),
        (
            "kv export a.xml",
            2,
            "set --format",
            "kv export a.xml --format tsv",
        ),
        ("kv delete --prefix=", 2, "use --all", "kv delete --all"),
        (
            "cert create-ca --out ca",
            4,
            "--force",
            "cert create-ca --out ca --force",
        ),
        ("store show x", 3, "holdfast store ls", "store ls"),
        ("router remove x", 3, "holdfast router ls", "router ls"),
        (
            "status",
            0,
            "no redundancy",
            "config set replication_factor=1",
        ),
    ] {
        let output = run(&cluster, line, code)?;
        ensure!(output.contains(hint), "{line}: {output}");
        ensure!(!run(&cluster, remedy, 0)?.contains(hint), "{remedy}");
    }

    cluster.add_store("new").await?;
    let admin = cluster.admin();
    let has_joined = async || Ok(admin.cluster().await?["stores"]["up"] == 2);
    admin
        .wait_until("the store has joined", Duration::from_secs(60), has_joined)
        .await?;
    ensure!(run(&cluster, "server remove new", 2)?.contains("store decommission new"));
    run(&cluster, "store decommission new --dry-run", 0)?;

    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heat_map_counts_an_import_before_a_split() -> Result<()> {
    let cluster = one_server(&[]).await?;
    let rows = String::from_iter((0..500).map(|n| format!("k{n}\tv\n")));
    fs::write(cluster.dir().join("rows.tsv"), rows)?;
    run(&cluster, "kv import rows.tsv", 0)?;
    run(&cluster, "range split --at k2", 0)?;

    // A cell is a mean rate over at most the cluster's lifetime. So the sum of the cells times that
    // lifetime is at least the number of writes counted. Require 90% of the 500.
    let admin = cluster.admin();
    let created = fs::metadata(cluster.dir())?.created()?;
    let has_all_writes = async || {
        let mut map = admin.get("/v1/heatmap?metric=writes").await?;
        let cells: Vec<Vec<f64>> = serde_json::from_value(map["values"].take())?;
        Ok(cells.concat().iter().sum::<f64>() * created.elapsed()?.as_secs_f64() >= 450.0)
    };
    admin
        .wait_until(
            "the import is counted",
            Duration::from_secs(20),
            has_all_writes,
        )
        .await
}
