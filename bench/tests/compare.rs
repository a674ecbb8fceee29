//! That `compare` runs, not how fast what it measures is: two clusters of one build side by side, in different numbers of ranges, and the
//! report of it. `just bench-smoke` names the build (`HOLDFAST_BIN`).

use std::path::Path;
use std::process::Command;

#[test]
fn two_builds_are_measured_and_reported() {
    let holdfast = std::env::var_os("HOLDFAST_BIN").expect("HOLDFAST_BIN: see `just bench-smoke`");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (results, picture) = (dir.path().join("results.json"), dir.path().join("results.svg"));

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
            .args(["--baseline-ranges", "2"])
    });
    let report = compare(|command| {
        command
            .arg("report")
            .arg(&results)
            .args([Path::new("--svg"), &picture])
    });
    for case in ["mixed", "scan"] {
        let row = format!("| {case}, 4 clients, 3 and 2 ranges ");
        assert!(report.contains(&row), "{report}");
    }
    assert!(picture.is_file());
}

#[test]
fn stores_are_asked_without_a_router_in_an_open_loop() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let results = dir.path().join("results.json");
    compare(|command| {
        command
            .args("--systems holdfast --holdfast-direct --cases mixed,scan --clients 4 --ranges 3".split(' '))
            .args("--seconds 1 --warm-up 0 --rounds 1 --keys 500 --rate 200".split(' '))
            .args([Path::new("--dir"), dir.path()])
            .args([Path::new("--json"), &results])
    });
    let results = std::fs::read(results).expect("results");
    let results: serde_json::Value = serde_json::from_slice(&results).expect("JSON");
    let runs = results["runs"].as_array().expect("runs");
    assert_eq!(runs.len(), 2);
    for report in runs.iter().map(|run| &run["report"]) {
        assert_eq!(report["target"], "holdfast, without a router");
        assert_eq!(report["rate"], 200.0);
        assert!(
            report["operations"].as_u64().is_some_and(|count| count > 0),
            "{report}"
        );
        assert_eq!(report["errors"], serde_json::json!({}));
    }
}

/// What `compare` prints; it has to succeed.
fn compare(arguments: impl FnOnce(&mut Command) -> &mut Command) -> String {
    let output = arguments(&mut Command::new(env!("CARGO_BIN_EXE_compare")))
        .output()
        .expect("compare can be run");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{printed}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    printed
}
