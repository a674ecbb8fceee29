//! Tests of calls and streams while the server shuts down or the client closes.
//!
//! The test server responds to `ECHO` at once. For `HOLD`, it passes the reply handle to the test
//! (`next_held`), so the call stays in flight until the test responds.

use futures::StreamExt;

use super::*;

#[tokio::test]
async fn shutdown_drains_in_flight_requests_and_rejects_new_ones() {
    let mut server = TestServer::start().await;
    let client = client();
    let peer = client.peer(&server.addr, Lane::Fast);
    let in_flight = peer.call(HOLD, number(1), far_deadline());
    let reply = server.next_held().await;
    server.shutdown.cancel();
    // The server rejects requests until the `Goodbye` arrives. After that, reconnecting fails
    // because the listener is closed.
    let rejected = loop {
        match peer.call(ECHO, number(2), far_deadline()).await {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert!(rejected.certainly_not_delivered(), "{rejected}");
    reply.send(number(3));
    assert_eq!(in_flight.await, Ok(number(3)));
    server.task.await.expect("server shuts down cleanly");
}

#[tokio::test]
async fn idle_connection_does_not_delay_shutdown() {
    let server =
        TestServer::start_with(|config| config.shutdown_grace = Duration::from_secs(3_600)).await;
    let client = client();
    client
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect("receive a response");
    server.stop().await;
}

#[tokio::test]
async fn shutdown_ends_after_the_grace_period() {
    let mut server =
        TestServer::start_with(|config| config.shutdown_grace = Duration::from_millis(20)).await;
    let client = client();
    let in_flight = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    let _held = server.next_held().await;
    server.stop().await;
    assert!(matches!(in_flight.await, Err(Error::ConnectionLost { .. })));
}

#[tokio::test]
async fn streams_end_with_an_error_on_shutdown() {
    let mut server = TestServer::start().await;
    let client = client();
    let opening = client.stream(
        &server.addr,
        Lane::Fast,
        STREAM,
        Bytes::new(),
        far_deadline(),
    );
    let (reader, writer) = tokio::join!(opening, server.next_stream());
    let mut reader = reader.expect("the stream opens");
    server.stop().await;
    writer.closed().await;
    let end = reader.next().await.expect("stream must end with an error");
    assert!(matches!(
        end,
        Err(Error::Remote {
            code: ErrorCode::Abandoned,
            ..
        })
    ));
}

#[tokio::test]
async fn closed_client_fails_in_flight_and_later_calls() {
    let mut server = TestServer::start().await;
    let client = client();
    let in_flight = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    let _held = server.next_held().await;
    client.close();
    assert!(matches!(
        in_flight.await,
        Err(Error::ConnectionLost {
            reason: CloseReason::Local,
            ..
        })
    ));
    let later = client
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await;
    assert_eq!(later, Err(Error::Closed));
}

#[tokio::test]
async fn connections_close_with_the_last_handle() {
    let mut server = TestServer::start().await;
    let client = client();
    let peer = client.peer(&server.addr, Lane::Fast);
    drop(client);
    peer.call(ECHO, Bytes::new(), far_deadline())
        .await
        .expect("a peer handle keeps the client alive");
    drop(peer);
    server.next_closed().await;
}

#[tokio::test]
async fn peer_reconnects_after_disconnect() {
    let mut server = TestServer::start().await;
    let client = client();
    let peer = client.peer(&server.addr, Lane::Fast);
    peer.call(ECHO, Bytes::new(), far_deadline())
        .await
        .expect("receive a response");
    client.disconnect(&server.addr);
    server.next_closed().await;
    peer.call(ECHO, Bytes::new(), far_deadline())
        .await
        .expect("receive a response on a new connection");
}

#[test]
fn calls_fail_when_the_client_runtime_shuts_down() {
    let build = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("build a runtime")
    };
    let conn_runtime = build();
    let caller_runtime = build();
    let (client, mut server) =
        conn_runtime.block_on(async { (client(), TestServer::start().await) });
    let call = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    let _held = conn_runtime.block_on(server.next_held());
    drop(conn_runtime);
    assert!(matches!(
        caller_runtime.block_on(call),
        Err(Error::ConnectionLost { .. })
    ));
}
