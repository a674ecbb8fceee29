//! Tests for clients that share HTTP/2 connections.
//!
//! `workload` returns a workload with 4 clients and 200 keys.

use super::*;

/// Runs `workload` with `clients` clients per connection.
fn run_shared(server: &MockServer, workload: &Workload, clients: usize) -> RunReport {
    run(
        workload,
        &target(server).with_clients_per_connection(clients),
    )
    .expect("connect to the test server")
}

fn connections(server: &MockServer) -> u64 {
    server.connections.load(Ordering::Relaxed)
}

#[test]
fn one_connection_carries_every_workload() {
    let server = MockServer::start(ServerFault::None);
    let shared = target(&server).with_clients_per_connection(64);
    load(&workload("put"), &shared).expect("connect to the test server");
    assert_eq!((server.values().len(), connections(&server)), (200, 1));
    assert!(server.values().values().all(|value| value.len() == 128));
    for (before, kind) in (1..).zip(["put", "get", "mixed:80", "scan:10"]) {
        let report = run_shared(&server, &workload(kind), 64);
        assert!(report.total.operations > 0, "{report}");
        assert_eq!((report.error_count(), report.not_found), (0, 0), "{report}");
        assert_eq!(connections(&server), before + 1, "{report}");
    }
}

#[test]
fn values_larger_than_the_window_arrive_intact() {
    let server = MockServer::start(ServerFault::None);
    let large = Workload {
        value_bytes: 3 << 20,
        keys: 4,
        ..workload("mixed")
    };
    let shared = target(&server).with_clients_per_connection(4);
    load(&large, &shared).expect("connect to the test server");
    assert!(server.values().values().all(|value| value.len() == 3 << 20));
    let report = run(&large, &shared).expect("connect to the test server");
    assert!(report.total.operations > 0, "{report}");
    assert_eq!((report.error_count(), report.not_found), (0, 0), "{report}");
}

#[test]
fn only_the_needed_connections_are_opened() {
    let server = MockServer::start(ServerFault::None);
    let report = run_shared(&server, &workload("put"), 3);
    assert_eq!(
        (report.error_count(), connections(&server)),
        (0, 2),
        "{report}"
    );
}

#[test]
fn clients_share_one_reconnect() {
    let server = MockServer::start(ServerFault::CloseAfter(20));
    let report = run_shared(&server, &workload("put"), 4);
    assert!(report.total.operations > 100, "{report}");
    let connection_count = connections(&server);
    // The first client to notice reconnects for all four, so 20 requests never take four
    // connections.
    assert!(
        connection_count > 2 && connection_count <= 2 + report.total_operations / 10,
        "{connection_count} connections: {report}"
    );
}

#[test]
fn timeout_keeps_the_shared_connection_open() {
    let server = MockServer::start(ServerFault::Hang);
    let short_timeout = Workload {
        timeout: Duration::from_millis(50),
        ..workload("get")
    };
    let report = run_shared(&server, &short_timeout, 4);
    assert_eq!(
        report.errors.keys().map(String::as_str).collect::<Vec<_>>(),
        ["timeout"],
        "{report}"
    );
    assert_eq!(connections(&server), 1);
}

#[test]
fn rejections_are_counted_and_unreachable_target_fails() {
    let server = MockServer::start(ServerFault::Status(503));
    let report = run_shared(&server, &workload("put"), 4);
    assert!(report.errors["status 503"] > 0, "{report}");
    assert_eq!(report.errors.len(), 1, "{report}");
    drop(server);

    let unreachable =
        Target::holdfast(&[UNREACHABLE_ADDRESS], &Credentials::default()).expect("valid address");
    assert!(matches!(
        run(
            &workload("get"),
            &unreachable.with_clients_per_connection(4)
        ),
        Err(Error::Connect { .. })
    ));
}
