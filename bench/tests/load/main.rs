//! Tests the load generator against an in-memory HTTP server that implements the router's data
//! routes.

mod etcd;
mod server;
mod shared_connections;

use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Parser;
use holdfast_bench::{Credentials, Error, RunReport, Target, Workload, load, run};
use server::{MockServer, ServerFault};

/// No server listens on this port, and the OS never assigns it to another test.
const UNREACHABLE_ADDRESS: &str = "127.0.0.1:1";

fn workload(kind: &str) -> Workload {
    let mut workload = Workload::parse_from(["bench", kind]);
    workload.clients = 4;
    workload.keys = 200;
    workload.warm_up = Duration::from_millis(20);
    workload.duration = Duration::from_millis(200);
    workload
}

fn run_on(server: &MockServer, workload: &Workload) -> RunReport {
    run(workload, &target(server)).expect("connect to the test server")
}

fn target(server: &MockServer) -> Target {
    Target::holdfast(
        &[format!("http://{}", server.address)],
        &Credentials::default(),
    )
    .expect("valid address")
}

#[test]
fn loading_writes_every_key_once() {
    let server = MockServer::start(ServerFault::None);
    load(&workload("put"), &target(&server)).expect("connect to the test server");
    let values = server.values();
    assert_eq!(values.len(), 200);
    assert!(values.values().all(|value| value.len() == 128));
    assert!(values.contains_key("k000000000000000") && values.contains_key("k995000000000000"));
    assert_eq!(server.requests.load(Ordering::Relaxed), 200);
}

#[test]
fn every_workload_runs_without_errors() {
    let server = MockServer::start(ServerFault::None);
    load(&workload("put"), &target(&server)).expect("connect to the test server");
    for kind in ["put", "get", "mixed:80", "scan:10"] {
        let report = run_on(&server, &workload(kind));
        assert!(
            report.total.operations > 0 && report.total_operations >= report.total.operations,
            "{report}"
        );
        assert_eq!(
            (report.error_count(), report.not_found, report.unsent),
            (0, 0, 0),
            "{report}"
        );
    }
}

#[test]
fn lost_put_fails_the_data_check() {
    let server = MockServer::start(ServerFault::LoseWrites);
    let report = run_on(&server, &workload("put"));
    assert_eq!(report.errors["a put was lost"], 1, "{report}");
    assert_eq!(report.failed_checks, 1, "{report}");
}

#[test]
fn missing_keys_are_not_counted_as_errors() {
    let server = MockServer::start(ServerFault::None);
    let report = run_on(&server, &workload("get"));
    assert!(report.not_found > 0);
    assert_eq!(
        (report.not_found, report.error_count()),
        (report.total.operations, 0)
    );
}

#[test]
fn rejections_are_counted_by_status() {
    let server = MockServer::start(ServerFault::Status(503));
    let report = run_on(&server, &workload("put"));
    assert_eq!(report.total.operations, 0);
    assert!(report.errors["status 503"] > 0, "{report}");
    assert_eq!(report.errors.len(), 1, "{report}");
    assert_eq!(report.failed_checks, 0, "{report}");
}

#[test]
fn clients_reconnect_after_the_server_closes() {
    let server = MockServer::start(ServerFault::CloseAfter(5));
    let report = run_on(&server, &workload("put"));
    assert!(
        report.total.operations > 20,
        "expected more operations than the first connections allow: {report}"
    );
}

#[test]
fn unresponsive_server_causes_timeouts() {
    let server = MockServer::start(ServerFault::Hang);
    let report = run_on(
        &server,
        &Workload {
            timeout: Duration::from_millis(50),
            ..workload("get")
        },
    );
    assert_eq!(
        (
            report.total.operations,
            report.errors.keys().map(String::as_str).collect::<Vec<_>>()
        ),
        (0, vec!["timeout"]),
        "{report}"
    );
}

#[test]
fn open_loop_sends_at_the_target_rate() {
    let server = MockServer::start(ServerFault::None);
    let report = run_on(
        &server,
        &Workload {
            rate: Some(500.0),
            ..workload("put")
        },
    );
    assert_eq!(
        report.total.operations + report.error_count() + report.unsent,
        100,
        "{report}"
    );
}

#[test]
fn open_loop_counts_unsent_requests_during_a_stall() {
    let server = MockServer::start(ServerFault::Hang);
    let stalled = Workload {
        rate: Some(500.0),
        timeout: Duration::from_millis(100),
        ..workload("put")
    };
    let report = run_on(&server, &stalled);
    assert!(report.unsent > 0, "{report}");
    assert_eq!(report.total.operations, 0, "{report}");
}

#[test]
fn unreachable_target_is_an_error() {
    let target =
        Target::holdfast(&[UNREACHABLE_ADDRESS], &Credentials::default()).expect("valid address");
    assert!(matches!(
        run(&workload("get"), &target),
        Err(Error::Connect { .. })
    ));
    assert!(matches!(
        load(&workload("get"), &target),
        Err(Error::Connect { .. })
    ));
}
