//! Tests of unary RPC calls: ordering, size limits, deadlines, errors and overload.
//!
//! The test server's `ECHO` method returns the request body. `HOLD` does not respond, but passes
//! its reply handle to the test through `next_held`. `DROP` drops that handle, and `FAIL` returns
//! an error.

use futures::future::join_all;

use super::*;

async fn echo_from_many_callers() {
    let server = TestServer::start().await;
    let client = client();
    let callers = (0..64).map(|caller| {
        let peer = client.peer(&server.addr, Lane::Fast);
        tokio::spawn(async move {
            for n in 0..50 {
                let body = number(caller * 1_000 + n);
                assert_eq!(
                    peer.call(ECHO, body.clone(), far_deadline()).await,
                    Ok(body)
                );
            }
        })
    });
    for caller in join_all(callers).await {
        caller.expect("each caller receives its own response");
    }
    assert_eq!(server.calls().len(), 64 * 50);
    server.stop().await;
}

#[tokio::test]
async fn each_caller_gets_its_own_response() {
    echo_from_many_callers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_caller_gets_its_own_response_multi_threaded() {
    echo_from_many_callers().await;
}

#[tokio::test]
async fn calls_arrive_in_submission_order() {
    let server = TestServer::start().await;
    let peer = client().peer(&server.addr, Lane::Fast);
    // The first round is queued while dialing and the second on the open connection. No call is
    // polled until its whole round is submitted.
    for round in 0..2 {
        let calls: Vec<_> = (0..500)
            .map(|n| peer.call(ECHO, number(round * 500 + n), far_deadline()))
            .collect();
        for call in calls.into_iter().rev() {
            call.await.expect("receive a response");
        }
    }
    assert_eq!(server.calls(), (0..1_000).map(number).collect::<Vec<_>>());
}

/// The server calls `Service::flush` after the requests of each socket read, so that the service
/// can process them as a batch.
#[tokio::test]
async fn requests_from_one_read_share_a_flush() {
    let server = TestServer::start().await;
    let peer = client().peer(&server.addr, Lane::Fast);
    let calls: Vec<_> = (0..100)
        .map(|n| peer.call(ECHO, number(n), far_deadline()))
        .collect();
    join_all(calls).await;
    let events = server.service.events.lock().clone();
    let flushes = events
        .iter()
        .filter(|events| matches!(events, ServiceEvent::Flush(_)))
        .count();
    assert!(matches!(events.last(), Some(ServiceEvent::Flush(_))));
    assert!(
        (1..100).contains(&flushes),
        "{flushes} flushes for 100 concurrent calls"
    );
}

#[tokio::test]
async fn bodies_of_all_sizes_round_trip() {
    let server = TestServer::start().await;
    let client = client();
    for len in [
        0,
        1,
        16 * 1024 - 1,
        16 * 1024,
        100_000,
        8 << 20,
        MAX_BODY_BYTES,
    ] {
        let body = Bytes::from((0..len).map(|n| n as u8).collect::<Vec<_>>());
        let response = client
            .call(&server.addr, Lane::Bulk, ECHO, body.clone(), far_deadline())
            .await;
        assert!(response == Ok(body), "{len} bytes");
    }
}

#[tokio::test]
async fn oversized_request_is_not_sent() {
    let server = TestServer::start().await;
    let body = Bytes::from(vec![0; MAX_BODY_BYTES + 1]);
    let error = client()
        .call(&server.addr, Lane::Bulk, ECHO, body, far_deadline())
        .await
        .expect_err("too large");
    assert_eq!(
        error,
        Error::TooLarge {
            len: MAX_BODY_BYTES + 1
        }
    );
    assert!(error.certainly_not_delivered());
}

#[tokio::test]
async fn oversized_response_becomes_an_error() {
    let mut server = TestServer::start().await;
    let client = client();
    let call = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    server
        .next_held()
        .await
        .send(Bytes::from(vec![0; MAX_BODY_BYTES + 1]));
    assert!(matches!(
        call.await,
        Err(Error::Remote {
            code: ErrorCode::Internal,
            ..
        })
    ));
}

#[tokio::test]
async fn call_times_out_and_late_response_is_dropped() {
    let mut server = TestServer::start().await;
    let peer = client().peer(&server.addr, Lane::Fast);
    peer.call(ECHO, Bytes::new(), far_deadline())
        .await
        .expect("establish the connection");
    let late = peer.call(HOLD, number(1), clock::now() + Duration::from_millis(30));
    let error = late.await.expect_err("must fail without a response");
    assert_eq!(error, Error::DeadlineExceeded { sent: true });
    assert!(!error.certainly_not_delivered());
    server.next_held().await.send(number(1));
    assert_eq!(
        peer.call(ECHO, number(2), far_deadline()).await,
        Ok(number(2))
    );
}

#[tokio::test]
async fn earlier_deadline_fires_before_a_pending_later_one() {
    let mut server = TestServer::start().await;
    let peer = client().peer(&server.addr, Lane::Fast);
    let long = peer.call(HOLD, number(1), far_deadline());
    let reply = server.next_held().await;
    let short = peer.call(HOLD, number(2), clock::now() + Duration::from_millis(10));
    assert_eq!(short.await, Err(Error::DeadlineExceeded { sent: true }));
    reply.send(number(3));
    assert_eq!(long.await, Ok(number(3)));
}

#[tokio::test]
async fn expired_call_is_not_sent() {
    let server = TestServer::start().await;
    let client = client();
    let call = client.call(&server.addr, Lane::Fast, ECHO, Bytes::new(), clock::now());
    assert_eq!(call.await, Err(Error::DeadlineExceeded { sent: false }));
    assert!(server.calls().is_empty());
}

#[tokio::test]
async fn call_that_expires_while_dialing_is_not_sent() {
    let (listener, addr) = raw_listener().await;
    let client = client();
    let call = client.call(
        &addr.to_string(),
        Lane::Fast,
        ECHO,
        number(1),
        clock::now() + Duration::from_millis(20),
    );
    let error = call.await.expect_err("must time out during the handshake");
    assert_eq!(error, Error::DeadlineExceeded { sent: false });
    // Complete the handshake only now. The first request to arrive must be this second call.
    let held = client.call(
        &addr.to_string(),
        Lane::Fast,
        ECHO,
        number(2),
        far_deadline(),
    );
    let mut server = accept_and_handshake(&listener).await;
    assert_eq!(
        server.receive().await.expect("receive the request").body,
        number(2)
    );
    drop(held);
}

#[tokio::test]
async fn service_sees_deadline_method_and_peer() {
    let server = TestServer::start().await;
    let deadline = far_deadline();
    client()
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), deadline)
        .await
        .expect("receive a response");
    let request = server.service.requests.lock()[0].clone();
    assert_eq!(request.method, ECHO);
    assert_eq!(
        (request.peer.role, request.peer.name.as_str()),
        (Role::Router, "Router-1")
    );
    assert_eq!(request.peer.cluster_id, CLUSTER);
    let received_deadline = request.deadline.expect("request has a deadline");
    assert!(
        received_deadline <= deadline + Duration::from_secs(1) && received_deadline > clock::now()
    );
}

#[tokio::test]
async fn dropped_reply_returns_abandoned() {
    let server = TestServer::start().await;
    let error = client()
        .call(&server.addr, Lane::Fast, DROP, Bytes::new(), far_deadline())
        .await
        .expect_err("abandoned");
    assert!(matches!(
        error,
        Error::Remote {
            code: ErrorCode::Abandoned,
            ..
        }
    ));
    assert!(!error.certainly_not_delivered());
}

#[tokio::test]
async fn remote_error_carries_code_and_message() {
    let server = TestServer::start().await;
    let client = client();
    let failure = client
        .call(&server.addr, Lane::Fast, FAIL, Bytes::new(), far_deadline())
        .await;
    assert_eq!(
        failure,
        Err(Error::Remote {
            code: ErrorCode::BadRequest,
            message: "requested failure".into()
        })
    );
    let unknown = client
        .call(&server.addr, Lane::Fast, 999, Bytes::new(), far_deadline())
        .await;
    assert!(matches!(
        unknown,
        Err(Error::Remote {
            code: ErrorCode::UnknownMethod,
            ..
        })
    ));
}

#[tokio::test]
async fn reply_can_be_sent_outside_a_runtime() {
    let mut server = TestServer::start().await;
    let client = client();
    let call = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    let reply = server.next_held().await;
    std::thread::spawn(move || reply.send(number(5)));
    assert_eq!(call.await, Ok(number(5)));
}

#[tokio::test]
async fn callbacks_receive_all_results_and_can_call_again() {
    let server = TestServer::start().await;
    let peer = client().peer(&server.addr, Lane::Fast);
    let (sender, mut results) = mpsc::unbounded_channel();
    let same_peer = peer.clone();
    peer.call_with(ECHO, number(1), far_deadline(), move |result| {
        let body = result.expect("receive a response");
        same_peer.call_with(ECHO, body, far_deadline(), move |result| {
            drop(sender.send(result))
        });
    });
    assert_eq!(results.recv().await, Some(Ok(number(1))));

    let (sender, mut results) = mpsc::unbounded_channel();
    peer.call_with(ECHO, number(1), clock::now(), move |result| {
        drop(sender.send(result))
    });
    assert_eq!(
        results.recv().await,
        Some(Err(Error::DeadlineExceeded { sent: false }))
    );
}

#[tokio::test]
async fn lanes_use_separate_connections() {
    let server = TestServer::start().await;
    let client = client();
    for lane in [Lane::Fast, Lane::Bulk, Lane::Fast] {
        client
            .call(&server.addr, lane, ECHO, Bytes::new(), far_deadline())
            .await
            .expect("receive a response");
    }
    let conns: Vec<_> = server
        .service
        .requests
        .lock()
        .iter()
        .map(|request| request.conn)
        .collect();
    assert_ne!(conns[0], conns[1]);
    assert_eq!(conns[0], conns[2]);
    let peer = client
        .peer(&server.addr, Lane::Fast)
        .info()
        .expect("connected");
    assert_eq!((peer.role, peer.name.as_str()), (Role::Store, "Store-1"));
}

#[tokio::test]
async fn calls_over_the_client_limit_fail_immediately() {
    let mut server = TestServer::start().await;
    let config = ClientConfig {
        max_calls: 2,
        ..ClientConfig::default()
    };
    let client = Client::new(
        config,
        ClusterIdCell::known(CLUSTER),
        identity(Role::Router),
    );
    let held: Vec<_> = (0..2)
        .map(|n| client.call(&server.addr, Lane::Fast, HOLD, number(n), far_deadline()))
        .collect();
    let error = client
        .call(&server.addr, Lane::Fast, ECHO, number(2), far_deadline())
        .await
        .expect_err("must exceed the call limit");
    assert_eq!(
        error,
        Error::QueueFull {
            addr: server.addr.as_str().into()
        }
    );
    for call in held {
        server.next_held().await.send(Bytes::new());
        call.await.expect("receive a response");
    }
    client
        .call(&server.addr, Lane::Fast, ECHO, number(3), far_deadline())
        .await
        .expect("capacity is available again");
}

#[tokio::test]
async fn requests_over_the_server_limits_are_rejected() {
    let mut server = TestServer::start_with(|config| {
        config.max_requests = 2;
        config.max_request_bytes = 1_000;
    })
    .await;
    let peer = client().peer(&server.addr, Lane::Fast);
    // A request larger than the byte limit is accepted if no other is in flight.
    let large = peer.call(HOLD, Bytes::from(vec![0; 2_000]), far_deadline());
    let reply = server.next_held().await;
    let rejected = peer
        .call(ECHO, number(1), far_deadline())
        .await
        .expect_err("too many bytes");
    assert!(matches!(
        rejected,
        Error::Remote {
            code: ErrorCode::Overloaded,
            ..
        }
    ));
    assert!(rejected.certainly_not_delivered());
    reply.send(Bytes::new());
    large.await.expect("receive a response");

    let held: Vec<_> = (0..2)
        .map(|n| peer.call(HOLD, number(n), far_deadline()))
        .collect();
    let rejected = peer
        .call(ECHO, number(1), far_deadline())
        .await
        .expect_err("too many requests");
    assert!(matches!(
        rejected,
        Error::Remote {
            code: ErrorCode::Overloaded,
            ..
        }
    ));
    for call in held {
        server.next_held().await.send(Bytes::new());
        call.await.expect("receive a response");
    }
    peer.call(ECHO, number(1), far_deadline())
        .await
        .expect("capacity is available again");
}
