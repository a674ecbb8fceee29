//! Tests that plaintext on a non-loopback address is rejected, and is logged prominently when
//! overridden with `--insecure`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_tests::ClusterOptions;
use holdfast_tests::launcher::Process;

use crate::startup_checks::run_expecting_failure;
use crate::{PROGRAM, start_cluster};

#[test]
fn plaintext_on_a_public_address_is_rejected() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let unreachable = "127.0.0.1:1";
    for (role, args) in [
        ("router", ["--placement", unreachable, "--http"].as_slice()),
        (
            "store",
            ["--name", "s", "--placement", unreachable, "--http"].as_slice(),
        ),
        (
            "store",
            ["--name", "s", "--placement", unreachable, "--rpc"].as_slice(),
        ),
        (
            "placement",
            &["--name", "p", "--members", "p=127.0.0.1:7450", "--http"],
        ),
        (
            "placement",
            &["--name", "p", "--members", "p=0.0.0.0:0", "--rpc"],
        ),
    ] {
        let mut command = Command::new(PROGRAM);
        command.arg(role).args(args).arg("0.0.0.0:0");
        if role == "placement" {
            command.arg("--bootstrap");
        }
        let data_dir = dir.path().join("home");
        if role != "router" {
            command.arg("--data-dir").arg(&data_dir);
        }
        let stderr = run_expecting_failure(&mut command)?;
        ensure!(
            stderr.contains("can be reached from other machines") && stderr.contains("--insecure"),
            "{command:?}: {stderr}"
        );
        ensure!(
            !data_dir.exists(),
            "data directory was created despite the rejection"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insecure_flag_is_reported_in_log_and_metrics() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("router.log");
    let mut command = Command::new(PROGRAM);
    command.args(["router", "--http", "0.0.0.0:0", "--insecure", "--placement"]);
    command.arg(cluster.placement_rpc());
    let _router = Process::spawn(&mut command, &log)?;
    let port = wait_for_http_port(&log).await?;
    let log_text = fs::read_to_string(&log)?;
    ensure!(
        log_text.contains("INSECURE: started with --insecure"),
        "{log_text}"
    );
    let metrics = reqwest::Client::builder()
        .no_proxy()
        .build()?
        .get(format!("http://127.0.0.1:{port}/metrics"));
    let metrics = metrics.send().await?.text().await?;
    ensure!(metrics.contains("\nholdfast_insecure 1\n"), "{metrics}");
    Ok(())
}

/// Waits until the router logs its HTTP address and returns the port.
async fn wait_for_http_port(log: &Path) -> anyhow::Result<u16> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let log_text = fs::read_to_string(log)?;
        let line = log_text
            .lines()
            .find(|line| line.contains("router listening for HTTP"));
        if let Some((_, rest)) = line.and_then(|line| line.split_once("0.0.0.0:")) {
            let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
            return digits.parse().context(rest.to_owned());
        }
        ensure!(Instant::now() < deadline, "{log_text}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
