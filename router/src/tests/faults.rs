//! Tests of stores that move, reject, hang or crash. Clients should notice as little as possible
//! and never receive a wrong outcome.
//!
//! The mock cluster starts with one range (index 0) on stores 1 to 3, led by store 1. `fail_next`
//! queues one fault for each of the next requests. A write is *ambiguous* once one of its attempts
//! may have been applied.

use holdfast_common::proto::kv;
use holdfast_common::proto::kv::WriteOutcome;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::mock_cluster::{Fault, descriptor};
use super::*;

/// Returns limits with a short attempt timeout, so that unresponsive stores are detected quickly.
fn short_timeouts() -> Limits {
    Limits {
        attempt_timeout_ms: 50,
        ..Limits::default()
    }
}

fn not_ready() -> Fault {
    Fault::Reject(kv::Error::NotReady("injected fault".to_owned()))
}

fn always(fault: Fault) -> impl Iterator<Item = Fault> {
    std::iter::repeat_n(fault, 1_000)
}

#[tokio::test]
async fn new_leader_is_found_through_hint() {
    let (cluster, _router, mut client) = start().await;
    cluster.set_leader(0, Some(3));
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    assert_eq!(
        cluster.state.lock().requests,
        2,
        "the old leader returned a hint"
    );
    assert_eq!(client.get("/v1/kv/a").await.status, 200);
    assert_eq!(cluster.state.lock().requests, 3, "the new leader is cached");
}

/// The writes of one client connection have the same `origin`, which stores use for admission.
#[tokio::test]
async fn writes_name_their_connection() {
    let (cluster, router, mut first) = start().await;
    let mut second = router.client().await;
    first.put("/v1/kv/a", b"v").await;
    first.put("/v1/kv/b", b"v").await;
    second.put("/v1/kv/a", b"v").await;
    let origins = Vec::from_iter(cluster.state.lock().writes.iter().map(|it| it.origin));
    assert_eq!(origins[0], origins[1]);
    assert_ne!(origins[0], origins[2]);
}

/// The `gate` delays the store's response. Meanwhile the router asks whether the store still leads,
/// and keeps waiting as long as it does.
#[tokio::test]
async fn write_is_not_resent_to_a_slow_leader() {
    let (cluster, _router, mut client) = start().await;
    let gate = tokio_util::sync::CancellationToken::new();
    cluster.state.lock().gate = Some(gate.clone());
    let open_gate = async {
        while cluster.state.lock().leader_checks < 3 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        gate.cancel();
        std::future::pending().await
    };
    tokio::select! {
        response = client.put("/v1/kv/a", b"v") => assert_eq!(response.status, 201),
        () = open_gate => {}
    }
    assert_eq!(cluster.state.lock().writes.len(), 1);
}

#[tokio::test]
async fn other_replicas_are_tried_without_hint() {
    let (cluster, _router, mut client) = start().await;
    cluster.set_leader(0, Some(3));
    let replica = descriptor(1, Span::everything(), 1);
    let no_hint = kv::Error::NotLeader {
        leader: None,
        descriptor: Box::new(replica),
    };
    cluster.fail_next([Fault::Reject(no_hint.clone()), Fault::Reject(no_hint)]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    assert_eq!(cluster.state.lock().requests, 3);
}

#[tokio::test]
async fn request_waits_for_election() {
    let (cluster, _router, mut client) = start().await;
    cluster.set_leader(0, None);
    let state = cluster.state.clone();
    let put = client.put("/v1/kv/a", b"v");
    let elect = async {
        // A full round of rejections shows that there is no leader.
        while state.lock().requests < 4 {
            tokio::task::yield_now().await;
        }
        state.lock().ranges[0].leader = Some(StoreId(2));
    };
    let (response, ()) = tokio::join!(put, elect);
    assert_eq!(response.status, 201);
}

#[tokio::test]
async fn leaderless_range_is_unavailable_not_unknown() {
    let (cluster, _router, mut client) = start().await;
    cluster.set_leader(0, None);
    for method in ["PUT", "GET", "DELETE"] {
        let response = client
            .send(method, "/v1/kv/a?timeout_ms=500", &[], b"")
            .await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (503, "unavailable"),
            "{method}"
        );
        assert_eq!(response.header("retry-after"), Some("1"));
        let location = "(range 1, last tried store ";
        assert!(
            response.text().contains(location),
            "{method}: {}",
            response.text()
        );
    }
}

#[tokio::test]
async fn split_is_learned_from_stale_epoch_error() {
    let (cluster, _router, mut client) = start().await;
    cluster.split("m", 2);
    assert_eq!(client.put("/v1/kv/z", b"v").await.status, 201);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    let before = cluster.state.lock().requests;
    client.get("/v1/kv/z").await;
    client.get("/v1/kv/a").await;
    assert_eq!(
        cluster.state.lock().requests,
        before + 2,
        "both halves are cached"
    );

    cluster.merge_all(3);
    assert_eq!(client.get("/v1/kv/z").await.status, 200);
    assert_eq!(client.get("/v1/kv/a").await.status, 200);
}

#[tokio::test]
async fn lost_response_is_retried_with_same_sequence() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::LoseResponse]);
    let response = client
        .send("PUT", "/v1/kv/a", &["if-none-match: *"], b"v")
        .await;
    assert_eq!(
        (response.status, response.header("etag")),
        (201, Some("\"1\"")),
        "the outcome of the first attempt"
    );
    let state = cluster.state.lock();
    let write_ids: Vec<_> = state
        .writes
        .iter()
        .map(|write| (write.session, write.sequence))
        .collect();
    assert!(
        write_ids.len() >= 2 && write_ids.iter().all(|write_id| *write_id == write_ids[0]),
        "{write_ids:?}"
    );
    assert_eq!(state.applied, 1);
}

#[tokio::test]
async fn lost_request_is_resent() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::LoseRequest, Fault::LoseRequest]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    assert_eq!(cluster.state.lock().applied, 1);
}

#[tokio::test]
async fn each_write_is_applied_once_despite_lost_responses() {
    let (cluster, _router, mut client) = start().await;
    for number in 0..50 {
        let fault = [
            Fault::LoseResponse,
            Fault::LoseRequest,
            Fault::Reject(kv::Error::OutcomeUnknown),
        ];
        cluster.fail_next([fault[number % 3].clone()]);
        let revision = client
            .put("/v1/kv/counter", number.to_string().as_bytes())
            .await;
        assert_eq!(
            revision.header("etag"),
            Some(format!("\"{}\"", number + 1).as_str())
        );
    }
    let state = cluster.state.lock();
    assert_eq!(state.applied, 50);
    let last = state.writes.last().expect("writes");
    assert_eq!(
        last.finished_below, last.sequence,
        "every earlier write is finished"
    );
}

#[tokio::test]
async fn hung_leader_times_out_before_deadline() {
    let (cluster, _router, mut client) = start_with(short_timeouts()).await;
    cluster.fail_next([Fault::Hang]);
    let response = client.put("/v1/kv/a", b"v").await;
    assert_eq!(
        (response.status, response.header("etag")),
        (201, Some("\"1\""))
    );
    assert_eq!(cluster.state.lock().applied, 1);
}

#[tokio::test]
async fn write_without_response_has_unknown_outcome() {
    let (cluster, _router, mut client) = start_with(short_timeouts()).await;
    for fault in [
        Fault::Hang,
        Fault::Ignore,
        Fault::LoseResponse,
        Fault::Reject(kv::Error::OutcomeUnknown),
    ] {
        cluster.state.lock().faults.clear();
        cluster.fail_next(always(fault.clone()));
        for method in ["PUT", "DELETE"] {
            let response = client
                .send(method, "/v1/kv/a?timeout_ms=100", &[], b"")
                .await;
            assert_eq!(
                (response.status, response.problem_code().as_str()),
                (504, "outcome_unknown"),
                "{method} {fault:?}"
            );
            assert_eq!(
                response.header("retry-after"),
                None,
                "a retry might apply it twice"
            );
        }
    }
    let state = cluster.state.lock();
    let mut write_ids: Vec<_> = state
        .writes
        .iter()
        .map(|write| (write.session, write.sequence))
        .collect();
    write_ids.dedup();
    assert_eq!(
        write_ids.len(),
        8,
        "each write keeps one sequence number across retries"
    );
}

#[tokio::test]
async fn outcome_stays_unknown_after_later_rejections() {
    let (cluster, _router, mut client) = start().await;
    let rejections = [
        not_ready(),
        Fault::Reject(kv::Error::DiskFull),
        Fault::Reject(kv::Error::Busy { retry_after_ms: 1 }),
    ];
    for rejection in rejections {
        cluster.state.lock().faults.clear();
        cluster.fail_next([Fault::LoseResponse]);
        cluster.fail_next(always(rejection));
        let response = client.put("/v1/kv/a?timeout_ms=100", b"v").await;
        assert_eq!(response.problem_code(), "outcome_unknown");
    }
    // The outcome is resolved as soon as the range responds again.
    cluster.state.lock().faults.clear();
    cluster.fail_next([
        Fault::LoseResponse,
        Fault::Reject(kv::Error::DiskFull),
        not_ready(),
    ]);
    assert_eq!(client.put("/v1/kv/b", b"v").await.status, 201);
}

/// An error would imply that nothing was applied.
#[tokio::test]
async fn partial_range_delete_reports_deleted_count() {
    let (cluster, _router, mut client) = start().await;
    for key in 0..5 {
        cluster.put(format!("k{key}").as_bytes(), b"v");
    }
    let busy = || Fault::Reject(kv::Error::Busy { retry_after_ms: 1 });
    // The scan page and two deletions are served.
    cluster.state.lock().serve_first = 3;
    cluster.fail_next(always(busy()));
    let response = client.send("DELETE", "/v1/kv?prefix=k", &[], b"").await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(response.json()["deleted"], 2);
    assert!(response.json()["next_cursor"].is_string());

    cluster.state.lock().serve_first = 2;
    let accept = ["accept: application/x-ndjson"];
    let response = client.send("DELETE", "/v1/kv?prefix=k", &accept, b"").await;
    let (count, error) = response.text().split_once('\n').expect("two lines");
    assert_eq!(count, "{\"deleted\":1}");
    assert!(error.contains("\"overloaded\""), "{error}");

    // One deletion is rejected, and the other's response is lost.
    cluster.state.lock().faults.clear();
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([busy(), Fault::LoseResponse]);
    cluster.fail_next(always(busy()));
    let unknown = client
        .send("DELETE", "/v1/kv?prefix=k&timeout_ms=200", &[], b"")
        .await;
    assert_eq!(unknown.problem_code(), "outcome_unknown");
}

#[tokio::test]
async fn read_without_response_is_unavailable() {
    let (cluster, _router, mut client) = start_with(short_timeouts()).await;
    for fault in [Fault::Hang, Fault::LoseResponse] {
        cluster.state.lock().faults.clear();
        cluster.fail_next(always(fault));
        assert_eq!(
            client.get("/v1/kv/a?timeout_ms=100").await.problem_code(),
            "unavailable"
        );
        assert_eq!(
            client.get("/v1/kv?timeout_ms=100").await.problem_code(),
            "unavailable"
        );
    }
}

#[tokio::test]
async fn requests_fail_over_after_leader_is_killed() {
    let (mut cluster, _router, mut client) = start().await;
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    cluster.kill(1).await;
    cluster.set_leader(0, Some(2));
    assert_eq!(client.put("/v1/kv/a", b"w").await.status, 204);
    assert_eq!(client.get("/v1/kv/a").await.text(), "w");
}

#[tokio::test]
async fn unsent_write_is_reported_as_not_applied() {
    let (mut cluster, _router, mut client) = start().await;
    for store in 1..=3 {
        cluster.kill(store).await;
    }
    let response = client.put("/v1/kv/a?timeout_ms=100", b"v").await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (503, "unavailable")
    );
}

#[tokio::test]
async fn overload_is_reported_after_few_retries() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::Reject(kv::Error::Busy { retry_after_ms: 1 })]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    cluster.fail_next(always(Fault::Reject(kv::Error::Busy { retry_after_ms: 1 })));
    for method in ["PUT", "GET"] {
        let response = client.send(method, "/v1/kv/a", &[], b"").await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (429, "overloaded"),
            "{method}"
        );
        assert_eq!(response.header("retry-after"), Some("1"));
    }
}

#[tokio::test]
async fn large_write_waits_for_a_busy_store() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next((0..5).map(|_| Fault::Reject(kv::Error::Busy { retry_after_ms: 1 })));
    assert_eq!(client.put("/v1/kv/a", &[b'v'; 100_000]).await.status, 201);
}

#[tokio::test]
async fn disk_full_is_reported_without_retry() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::Reject(kv::Error::DiskFull)]);
    let response = client.put("/v1/kv/a", b"v").await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (507, "disk_full")
    );
    assert_eq!(cluster.state.lock().requests, 1);
}

#[tokio::test]
async fn not_ready_range_is_retried() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([
        not_ready(),
        not_ready(),
        Fault::Reject(kv::Error::NoSuchRange),
    ]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    cluster.fail_next(always(not_ready()));
    assert_eq!(
        client
            .put("/v1/kv/a?timeout_ms=50", b"v")
            .await
            .problem_code(),
        "unavailable"
    );
}

/// Every write carries a revision that precedes it. The router gets the first from the sequencer,
/// and later ones from the responses to its writes.
#[tokio::test]
async fn only_the_first_write_asks_for_the_current_revision() {
    let (cluster, _router, mut client) = start().await;
    let last_known = || cluster.state.lock().writes.last().unwrap().known_revision;
    cluster.state.lock().last_revision = 1_000;
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    assert_eq!(last_known(), Some(Revision(1_000)));

    cluster.state.lock().last_revision = 2_000;
    assert_eq!(client.put("/v1/kv/b", b"v").await.status, 201);
    assert_eq!(last_known(), Some(Revision(1_001)));
}

/// A range that has evicted sessions cannot tell a retry from a new write, and rejects it. The
/// router can send it again with a later revision, unless an earlier attempt may have been applied.
#[tokio::test]
async fn session_eviction_fails_only_an_ambiguous_write() {
    let (cluster, _router, mut client) = start().await;
    let evicted = |revision| Fault::Reject(kv::Error::SessionEvicted(Revision(revision)));
    let last_known = || cluster.state.lock().writes.last().unwrap().known_revision;
    cluster.state.lock().last_revision = 1 << 40;
    cluster.fail_next([1 << 40; 10].map(evicted));
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    assert_eq!(last_known(), Some(Revision(1 << 40)));

    cluster.fail_next([Fault::LoseResponse, evicted(1 << 41)]);
    assert_eq!(client.put("/v1/kv/b", b"v").await.status, 504);
    assert_eq!(cluster.state.lock().applied, 2);
}

/// A write that gets a revision which the router has already seen reveals a rollback of the
/// cluster's disks. Its outcome is reported as unknown.
#[tokio::test]
async fn reused_revision_is_not_acknowledged() {
    let (cluster, _router, mut client) = start().await;
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    cluster.state.lock().last_revision -= 1;
    assert_eq!(client.put("/v1/kv/b", b"v").await.status, 504);
    assert_eq!(client.put("/v1/kv/c", b"v").await.status, 201);
}

/// A range rejects a sequence number that its session has declared finished. A retry needs a new
/// number, which would apply an ambiguous write twice.
#[tokio::test]
async fn retired_sequence_is_replaced_only_if_unambiguous() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::Reject(kv::Error::SequenceRetired)]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    {
        let state = cluster.state.lock();
        let sequences: Vec<_> = state.writes.iter().map(|write| write.sequence).collect();
        assert!(
            sequences.len() == 2 && sequences[0] != sequences[1],
            "{sequences:?}"
        );
    }
    cluster.fail_next([
        Fault::LoseResponse,
        Fault::Reject(kv::Error::SequenceRetired),
    ]);
    let response = client.put("/v1/kv/b", b"v").await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (504, "outcome_unknown")
    );
    assert_eq!(
        cluster.state.lock().applied,
        2,
        "the write was not resent with a new sequence number"
    );
}

#[tokio::test]
async fn invalid_responses_are_treated_as_failures() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::CorruptResponse]);
    assert_eq!(
        client.put("/v1/kv/a", b"v").await.status,
        201,
        "another store is tried"
    );
    cluster.fail_next(always(Fault::CorruptResponse));
    assert_eq!(
        client.put("/v1/kv/a", b"v").await.problem_code(),
        "outcome_unknown"
    );
    assert_eq!(client.get("/v1/kv/a").await.problem_code(), "internal");
    let state = &cluster.state;
    state.lock().faults.clear();
    cluster.fail_next(always(Fault::Reject(kv::Error::Invalid(
        "injected fault".to_owned(),
    ))));
    assert_eq!(
        client.put("/v1/kv/a", b"v").await.problem_code(),
        "internal"
    );
}

#[tokio::test]
async fn response_that_contradicts_request_is_rejected() {
    // Ranges record outcomes by sequence number. A deletion's outcome in response to a put
    // contradicts the request.
    let (cluster, _router, mut client) = start().await;
    cluster.state.lock().forced_write_outcome = Some(WriteOutcome::WasAbsent);
    assert_eq!(
        client.put("/v1/kv/a", b"v").await.problem_code(),
        "outcome_unknown"
    );
}

#[tokio::test]
async fn starting_router_refuses_requests() {
    let cluster = MockCluster::start().await;
    let router = TestRouter::start_cold(Limits::default()).await;
    let mut client = router.client().await;
    let early = client.put("/v1/kv/a", b"v").await;
    assert_eq!(early.status, 503);
    assert!(early.text().contains("is starting"), "{}", early.text());

    router.send_map(cluster.map());
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
}

#[tokio::test]
async fn router_serves_without_placement_driver() {
    let (cluster, mut router, mut client) = start().await;
    assert_eq!(client.put("/v1/kv/z", b"v").await.status, 201);
    // End the map stream, as if the placement driver were down.
    router.map_tx = mpsc::unbounded_channel().0;
    cluster.split("m", 3);
    cluster.split("x", 2);
    cluster.set_leader(0, Some(2));
    for key in ["a", "n", "z"] {
        assert!(
            client.put(&format!("/v1/kv/{key}"), b"w").await.status < 300,
            "{key}"
        );
    }
    let mut late = router.client().await;
    assert_eq!(
        late.get("/v1/kv?keys_only=true").await.json()["items"]
            .as_array()
            .map(Vec::len),
        Some(3)
    );
}

#[tokio::test]
async fn full_idempotency_table_is_named_in_the_error() {
    let (cluster, _router, mut client) = start().await;
    cluster.fail_next([Fault::Reject(kv::Error::IdempotencyTableFull)]);
    let response = client.send("PUT", "/v1/kv/a", &[], b"1").await;
    assert_eq!(response.status, 429);
    assert!(response.text().contains("limit of idempotency keys"));
}
