//! Smoke test for `compare`; it does not check performance. `just bench-smoke` sets `HOLDFAST`.

use std::process::Command;

use serde_json::Value;

#[test]
fn every_row_passes_its_checks_on_one_range_and_on_several() {
    let holdfast = std::env::var_os("HOLDFAST").expect("HOLDFAST is set: see `just bench-smoke`");
    let file = tempfile::NamedTempFile::new().expect("create a file");
    let status = Command::new(env!("CARGO_BIN_EXE_compare"))
        .args("--seconds 0.2 --warm-up 0 --rounds 1 --objects 1000".split(' '))
        .args(["--spread", "--baseline-separate"])
        .args(["--baseline-ranges", "8", "--baseline"])
        .arg(holdfast)
        .arg("--json")
        .arg(file.path())
        .status();
    assert!(status.expect("run compare").success());

    let results: Value = serde_json::from_reader(file).expect("parse the results");
    let rows = results["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 20);
    let put = rows.iter().find(|row| row["name"] == "put-1").expect("row");
    for system in 0..2 {
        let entries = put["systems"][system][0]["raft_entries"].as_f64();
        assert!(entries > Some(0.5), "{put}");
    }
}
