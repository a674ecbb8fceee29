//! Smoke tests for `compare`; they do not check performance. They compare two clusters of the same
//! build with different range counts and render the report. `just bench-smoke` sets `HOLDFAST_BIN`.

use std::path::Path;
use std::process::Command;

use parking_lot::Mutex;

#[test]
fn two_builds_are_measured_and_reported() {
    let holdfast =
        std::env::var_os("HOLDFAST_BIN").expect("HOLDFAST_BIN must be set: see `just bench-smoke`");
    let dir = tempfile::tempdir().expect("create temp dir");
    let (results, chart) = (
        dir.path().join("results.json"),
        dir.path().join("results.svg"),
    );

    compare(|command| {
        command
            .args(["--cases", "mixed,scan", "--clients", "4", "--ranges", "3"])
            .args([
                "--seconds",
                "1",
                "--warm-up",
                "0",
                "--rounds",
                "1",
                "--keys",
                "500",
            ])
            .args([Path::new("--dir"), dir.path()])
            .args([Path::new("--json"), &results])
            .args([Path::new("--baseline"), holdfast.as_ref()])
            .args(["--baseline-ranges", "2", "--baseline-base-port", "0"])
    });
    let report = compare(|command| {
        command
            .arg("report")
            .arg(&results)
            .args([Path::new("--svg"), &chart])
    });
    for case in ["mixed", "scan"] {
        let row = format!("| {case}, 4 clients, 3 and 2 ranges ");
        assert!(report.contains(&row), "{report}");
    }
    assert!(chart.is_file());
}

#[test]
fn http_mode_runs_an_open_loop() {
    check_open_loop(
        "--holdfast-clients-per-connection=1",
        "mixed,scan",
        "holdfast",
    );
}

#[test]
fn grpc_mode_runs_unary_and_streaming_calls() {
    check_open_loop(
        "--holdfast-grpc",
        "mixed,watch:25,fanout:3,leases:20",
        "etcd API",
    );
}

fn check_open_loop(mode: &str, cases: &str, target: &str) {
    let dir = tempfile::tempdir().expect("create temp dir");
    let results = dir.path().join("results.json");
    compare(|command| {
        command
            .args([mode, "--cases", cases])
            .args("--systems holdfast --clients 4 --ranges 3".split(' '))
            .args("--seconds 1 --warm-up 0 --rounds 1 --keys 500 --rate 200".split(' '))
            .args([Path::new("--dir"), dir.path()])
            .args([Path::new("--json"), &results])
    });
    let results = std::fs::read(results).expect("read results");
    let results: serde_json::Value = serde_json::from_slice(&results).expect("parse results");
    let runs = results["runs"].as_array().expect("runs");
    assert_eq!(runs.len(), cases.split(',').count());
    // A stream message is measured only if it arrives within the measurement window. A stalled
    // machine can miss the window, so check the total instead.
    let counter = match mode {
        "--holdfast-grpc" => "total_operations",
        _ => "operations",
    };
    for report in runs.iter().map(|run| &run["report"]) {
        assert_eq!(report["target"], target);
        assert_eq!(report["rate"], 200.0);
        assert!(
            report[counter].as_u64().is_some_and(|count| count > 0),
            "{report}"
        );
        assert_eq!(report["errors"], serde_json::json!({}));
    }
}

/// Runs `compare`, asserts success and returns its stdout.
fn compare(arguments: impl FnOnce(&mut Command) -> &mut Command) -> String {
    // Launchers that start together could choose the same free ports.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock();

    let output = arguments(&mut Command::new(env!("CARGO_BIN_EXE_compare")))
        .output()
        .expect("run compare");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    stdout
}
