//! Tests of the RPC transport with lost connections, misbehaving peers, connection limits, and
//! peers from another cluster or release.

use super::*;
use crate::types::version::{ClusterVersion, SupportedVersions, VersionCell, VersionState};

#[tokio::test]
async fn client_reconnects_to_a_restarted_server() {
    let port = crate::testing::port::ReservedPort::new().expect("bind a port");
    let server = TestServer::start_at(&port.address(), |_| {}).await;
    let peer = client().peer(&server.addr, Lane::Fast);
    peer.call(ECHO, number(1), far_deadline())
        .await
        .expect("receive a response");
    let addr = server.stop().await;
    let error = peer
        .call(ECHO, number(2), far_deadline())
        .await
        .expect_err("the server is stopped");
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    assert!(error.certainly_not_delivered());

    let server = TestServer::start_at(&addr, |_| {}).await;
    let response = loop {
        match peer.call(ECHO, number(3), far_deadline()).await {
            // Calls fail immediately during the reconnect backoff.
            Err(Error::Unreachable { .. }) => clock::sleep(Duration::from_millis(5)).await,
            result => break result,
        }
    };
    assert_eq!(response, Ok(number(3)));
    assert_eq!(server.calls(), [number(3)]);
}

#[tokio::test]
async fn in_flight_calls_fail_when_the_connection_is_lost() {
    let (listener, addr) = raw_listener().await;
    let client = client();
    let call = client.call(
        &addr.to_string(),
        Lane::Fast,
        ECHO,
        number(1),
        far_deadline(),
    );
    let mut server = accept_and_handshake(&listener).await;
    server.receive().await.expect("receive the request");
    drop(server);
    let error = call.await.expect_err("must fail without a response");
    assert!(matches!(error, Error::ConnectionLost { .. }), "{error}");
    assert!(!error.certainly_not_delivered());
}

#[tokio::test]
async fn disconnect_before_welcome_means_not_delivered() {
    let (listener, addr) = raw_listener().await;
    let client = client();
    let call = client.call(
        &addr.to_string(),
        Lane::Fast,
        ECHO,
        number(1),
        far_deadline(),
    );
    drop(listener.accept().await.expect("accept a client"));
    let error = call.await.expect_err("the handshake must fail");
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    assert!(error.certainly_not_delivered());
}

#[tokio::test]
async fn wrong_cluster_error_is_repeated_during_backoff() {
    let server = TestServer::start().await;
    let client = client_in_cluster(OTHER_CLUSTER);
    for _ in 0..2 {
        let error = client
            .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
            .await
            .expect_err("must be rejected");
        assert_eq!(
            error,
            Error::WrongCluster {
                ours: OTHER_CLUSTER,
                theirs: CLUSTER
            }
        );
        assert!(error.certainly_not_delivered());
    }
    assert!(server.calls().is_empty());
}

#[tokio::test]
async fn peer_without_cluster_id_is_accepted_only_if_enabled() {
    let strict = TestServer::start().await;
    let open = TestServer::start_with(|config| config.accept_unknown_cluster = true).await;
    let cluster = ClusterIdCell::default();
    let joining = Client::new(
        ClientConfig::default(),
        cluster.clone(),
        identity(Role::Store),
    );
    let rejected = joining
        .call(&strict.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await;
    assert!(matches!(
        rejected,
        Err(Error::Rejected {
            code: ErrorCode::UnknownCluster,
            ..
        })
    ));
    joining
        .call(&open.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect("peer is accepted");
    cluster.set(CLUSTER).expect("cluster ID is unset");
    joining
        .call(&open.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect("the connection remains usable");
}

#[tokio::test]
async fn cluster_id_is_checked_on_every_request() {
    let server = TestServer::start_with(|config| config.accept_unknown_cluster = true).await;
    let cluster = ClusterIdCell::default();
    let client = Client::new(
        ClientConfig::default(),
        cluster.clone(),
        identity(Role::Store),
    );
    client
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect("peer is accepted without a cluster ID");
    cluster.set(OTHER_CLUSTER).expect("cluster ID is unset");
    let error = client
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await;
    assert_eq!(
        error,
        Err(Error::WrongCluster {
            ours: OTHER_CLUSTER,
            theirs: CLUSTER
        })
    );
    assert_eq!(server.calls().len(), 1);
}

#[tokio::test]
async fn garbage_closes_only_the_offending_connection() {
    let server = TestServer::start().await;
    for garbage in [
        &b"GET / HTTP/1.1\r\nHost: here\r\n\r\n"[..],
        &[0; 100],
        &[1, 200, 0, 0],
        &[255; 3],
    ] {
        let mut raw = RawPeer::connect(&server.addr).await;
        raw.send_bytes(garbage).await;
        raw.socket.shutdown().await.expect("shut down the socket");
        assert_eq!(raw.receive().await, None);
    }
    let mut raw = RawPeer::handshake(&server.addr).await;
    raw.send_bytes(b"no frame").await;
    assert_eq!(raw.receive().await, None);
    client()
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect("receive a response");
}

#[tokio::test]
async fn invalid_first_frame_is_rejected() {
    let server = TestServer::start().await;
    let mut raw = RawPeer::connect(&server.addr).await;
    raw.send(FrameKind::Request, 1, ECHO, Bytes::new()).await;
    assert_eq!(raw.receive().await, None);
    let mut raw = RawPeer::connect(&server.addr).await;
    raw.send(FrameKind::Hello, 0, 0, Bytes::from_static(b"cut"))
        .await;
    let response = raw.receive().await.expect("receive the error frame");
    assert_eq!(response.header.kind, FrameKind::Error);
    assert_eq!(raw.receive().await, None);
    assert!(server.calls().is_empty());
}

#[tokio::test]
async fn oversized_frame_closes_the_connection() {
    let mut server = TestServer::start().await;
    let mut raw = RawPeer::handshake(&server.addr).await;
    let mut bytes = BytesMut::new();
    FrameHeader::new(FrameKind::Request, 1, CLUSTER).encode_into(0, &mut bytes);
    // Overwrite the body length in the header.
    bytes[4..8].copy_from_slice(&(MAX_BODY_BYTES as u32 + 1).to_be_bytes());
    raw.send_bytes(&bytes).await;
    assert_eq!(raw.receive().await, None);
    server.next_closed().await;
}

#[tokio::test]
async fn frame_size_is_limited_before_the_handshake() {
    let server = TestServer::start().await;
    let mut raw = RawPeer::connect(&server.addr).await;
    let mut bytes = BytesMut::new();
    // A `Hello` may have at most 1,024 bytes.
    FrameHeader::new(FrameKind::Hello, 0, CLUSTER).encode_into(2_000, &mut bytes);
    raw.send_bytes(&bytes).await;
    assert_eq!(raw.receive().await, None);
}

#[tokio::test]
async fn client_disconnects_a_server_that_sends_garbage() {
    let (listener, addr) = raw_listener().await;
    let client = client();
    let call = client.call(
        &addr.to_string(),
        Lane::Fast,
        ECHO,
        Bytes::new(),
        far_deadline(),
    );
    let mut server = accept_and_handshake(&listener).await;
    server.receive().await.expect("receive the request");
    server.send_bytes(b"garbage").await;
    let error = call.await.expect_err("must fail without a response");
    assert!(
        matches!(
            error,
            Error::ConnectionLost {
                reason: CloseReason::Frame(_),
                ..
            }
        ),
        "{error}"
    );
}

#[tokio::test]
async fn peer_that_does_not_read_is_disconnected() {
    let bound = 4 << 20;
    let mut server = TestServer::start_with(|config| config.outbound_hard_limit = bound).await;
    let mut raw = RawPeer::handshake(&server.addr).await;
    // Request far more data than the socket buffers hold, and read nothing.
    let mut request = BytesMut::new();
    let header = FrameHeader {
        method: ECHO,
        ..FrameHeader::new(FrameKind::Request, 1, CLUSTER)
    };
    Frame {
        header,
        body: Bytes::from(vec![0; 1 << 20]),
    }
    .encode_into(&mut request);
    for _ in 0..200 {
        if raw.socket.write_all(&request).await.is_err() {
            break;
        }
    }
    server.next_closed().await;
    assert!(
        server.calls().len() < 200,
        "must be disconnected before the last request"
    );
}

#[tokio::test]
async fn unresponsive_peer_is_disconnected() {
    let (listener, addr) = raw_listener().await;
    let keep_alive = KeepAlive {
        interval: Duration::from_millis(20),
        max_misses: 2,
    };
    let config = ClientConfig {
        keep_alive,
        ..ClientConfig::default()
    };
    let client = Client::new(
        config,
        ClusterIdCell::known(CLUSTER),
        identity(Role::Router),
    );
    let call = client.call(
        &addr.to_string(),
        Lane::Fast,
        ECHO,
        Bytes::new(),
        far_deadline(),
    );
    let _silent = accept_and_handshake(&listener).await;
    let error = call.await.expect_err("keepalive must time out");
    assert!(
        matches!(
            error,
            Error::ConnectionLost {
                reason: CloseReason::KeepAliveTimeout,
                ..
            }
        ),
        "{error}"
    );
}

#[tokio::test]
async fn idle_peer_that_responds_to_pings_stays_connected() {
    let keep_alive = KeepAlive {
        interval: Duration::from_millis(10),
        max_misses: 50,
    };
    let mut server = TestServer::start_with(|config| config.keep_alive = keep_alive).await;
    let config = ClientConfig {
        keep_alive,
        ..ClientConfig::default()
    };
    let client = Client::new(
        config,
        ClusterIdCell::known(CLUSTER),
        identity(Role::Router),
    );
    let call = client.call(&server.addr, Lane::Fast, HOLD, Bytes::new(), far_deadline());
    let reply = server.next_held().await;
    // Wait for twice the keepalive timeout.
    clock::sleep(Duration::from_secs(1)).await;
    reply.send(number(1));
    assert_eq!(call.await, Ok(number(1)));
}

#[tokio::test]
async fn ping_gets_a_pong() {
    let server = TestServer::start().await;
    let mut raw = RawPeer::handshake(&server.addr).await;
    raw.send(FrameKind::Ping, 0, 0, Bytes::new()).await;
    assert_eq!(
        raw.receive().await.expect("receive a response").header.kind,
        FrameKind::Pong
    );
}

#[tokio::test]
async fn handshake_times_out_without_a_hello() {
    let server =
        TestServer::start_with(|config| config.hello_timeout = Duration::from_millis(20)).await;
    let mut raw = RawPeer::connect(&server.addr).await;
    assert_eq!(raw.receive().await, None);
}

#[tokio::test]
async fn routers_and_stores_have_separate_connection_limits() {
    let mut server = TestServer::start_with(|config| config.max_connections = 1).await;
    let first = RawPeer::handshake(&server.addr).await;
    let error = client()
        .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
        .await
        .expect_err("must exceed the router connection limit");
    let overloaded = |error: &Error| {
        matches!(
            error,
            Error::Rejected {
                code: ErrorCode::Overloaded,
                ..
            }
        )
    };
    assert!(overloaded(&error), "{error}");
    let store = || {
        Client::new(
            ClientConfig::default(),
            ClusterIdCell::known(CLUSTER),
            identity(Role::Store),
        )
    };
    let one = store();
    let another = store();
    let echo = async |client: &Client| {
        client
            .call(&server.addr, Lane::Fast, ECHO, Bytes::new(), far_deadline())
            .await
    };
    assert_eq!(echo(&one).await, Ok(Bytes::new()));
    let error = echo(&another)
        .await
        .expect_err("must exceed the store connection limit");
    assert!(overloaded(&error), "{error}");

    drop(first);
    server.next_closed().await;
    RawPeer::handshake(&server.addr).await;
}

#[tokio::test]
async fn stalled_handshake_is_evicted_by_a_new_connection() {
    let server = TestServer::start_with(|config| {
        config.max_pending_handshakes = 1;
        config.hello_timeout = Duration::from_secs(3_600);
    })
    .await;
    let mut silent = RawPeer::connect(&server.addr).await;
    let client = client();
    let call = client.call(&server.addr, Lane::Fast, ECHO, number(1), far_deadline());
    assert_eq!(call.await, Ok(number(1)));
    assert_eq!(silent.receive().await, None);
    let _silent = RawPeer::connect(&server.addr).await;
    let _silent_too = RawPeer::connect(&server.addr).await;
    let call = client.call(&server.addr, Lane::Fast, ECHO, number(2), far_deadline());
    assert_eq!(
        call.await,
        Ok(number(2)),
        "an established connection must not be evicted"
    );
}

/// The server supports this binary's newest cluster version and the next. *Finalizing* the upgrade
/// makes the next one required, which excludes the client. A process exits when it learns of a
/// version that it does not support (`refused`), but it accepts that version only from a placement
/// member.
#[tokio::test]
async fn finalizing_disconnects_an_old_client_and_only_a_placement_member_makes_it_exit() {
    let oldest = SupportedVersions::BINARY.newest;
    let newest = ClusterVersion(oldest.0, oldest.1 + 1);
    for role in [Role::Store, Role::Placement] {
        let versions = VersionCell::new(SupportedVersions { oldest, newest });
        versions.raise(VersionState::at(oldest));
        let own = identity(role).with_versions(versions.clone());
        let mut server = TestServer::start_at("127.0.0.1:0", |config| config.identity = own).await;
        let addr = server.addr.clone();
        let call =
            |client: &Client| client.call(&addr, Lane::Fast, ECHO, number(1), far_deadline());
        let connected = client();
        call(&connected).await.expect("the old release is accepted");

        versions.raise(VersionState {
            active: oldest,
            required: newest,
        });
        server.next_closed().await;

        let old = client();
        let error = call(&old).await.expect_err("the old release is rejected");
        assert!(error.certainly_not_delivered(), "{error}");
        assert!(error.to_string().contains("too old"), "{error}");
        let refusal = futures::FutureExt::now_or_never(old.versions().refused());
        assert_eq!(refusal.is_some(), role == Role::Placement);
    }
}

#[tokio::test]
async fn client_that_claims_every_version_stays_connected_to_any_release() {
    for oldest in [ClusterVersion::V0_3, ClusterVersion(7, 0)] {
        let newest = ClusterVersion(oldest.0, oldest.1 + 1);
        let versions = VersionCell::new(SupportedVersions { oldest, newest });
        versions.raise(VersionState::at(oldest));
        let own = identity(Role::Placement).with_versions(versions.clone());
        let server = TestServer::start_at("127.0.0.1:0", |config| config.identity = own).await;
        let prober = Client::new(
            ClientConfig::default(),
            ClusterIdCell::known(CLUSTER),
            identity(Role::Placement).with_versions(VersionCell::new(SupportedVersions::ALL)),
        );
        for version in [oldest, newest, newest] {
            versions.raise(VersionState::at(version));
            let call = prober.call(&server.addr, Lane::Fast, ECHO, number(1), far_deadline());
            call.await.expect("the probe is accepted");
        }
        let requests = server.service.requests.lock();
        assert_eq!(requests[0].conn, requests[2].conn);
    }
}
