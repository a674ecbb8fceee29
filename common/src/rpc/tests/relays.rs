//! Tests of relayed connections (`docs/internals/relays.md`).
//!
//! A client that cannot reach a server connects through a store, the *relay*, with which that
//! server has registered. The relay opens a *tunnel* between the two, and admits one socket at each
//! end by a secret *ticket*.

use super::*;
use crate::proto::relay::Ticket;
use crate::proto::{self, method};

/// An address on which nothing accepts connections.
pub(super) const CLOSED_PORT: &str = "127.0.0.1:1";

/// Starts a relay, and a store that advertises `address` and registers with it. `configure`
/// applies to both, and `relay_client` is the store's client.
pub(super) async fn relay_and_store(
    address: &str,
    relay_client: Client,
    configure: impl Fn(&mut ServerConfig),
) -> (TestServer, TestServer) {
    let relay = TestServer::start_with(&configure).await;
    relay_client.set_stores([(&*relay.addr, None)]);
    let store = TestServer::start_with(|config| {
        configure(config);
        config.listen_on_relays = Some((relay_client, address.to_owned()));
    });
    (relay, store.await)
}

fn client_with_role(role: Role) -> Client {
    let cluster = ClusterIdCell::known(CLUSTER);
    Client::new(ClientConfig::default(), cluster, identity(role))
}

/// Repeats a call for as long as it is certainly not delivered.
pub(super) async fn call_until_delivered(peer: &Peer, method: u16, body: Bytes) -> Bytes {
    let deadline = far_deadline();
    loop {
        match peer.call(method, body.clone(), deadline).await {
            Ok(response) => return response,
            Err(error) => assert!(
                error.certainly_not_delivered() && clock::now() < deadline,
                "{error}"
            ),
        }
        clock::sleep(Duration::from_millis(10)).await;
    }
}

async fn open_tunnel(relay: &TestServer) -> Ticket {
    let request = proto::encode(&identity(Role::Store).endpoint(CLOSED_PORT.to_owned()));
    let relay = client().peer(&relay.addr, Lane::Fast);
    proto::decode(&call_until_delivered(&relay, method::RELAY_OPEN, request).await).unwrap()
}

#[tokio::test]
async fn stalled_connection_moves_to_a_relay_and_resends_nothing() {
    let (listener, address) = raw_listener().await;
    let address = address.to_string();
    let (relay, store) = relay_and_store(&address, client_with_role(Role::Store), |_| {}).await;
    let client = client();
    client.set_stores([(&*relay.addr, None), (&address, Some("Store-1"))]);
    let peer = client.peer(&address, Lane::Fast);

    // The direct link carries the handshake and nothing more.
    let call = peer.call(ECHO, number(1), far_deadline());
    let _stalled = accept_and_handshake(&listener).await;
    let addr = address.into();
    let reason = CloseReason::Replaced;
    assert_eq!(call.await, Err(Error::ConnectionLost { addr, reason }));

    let large = Bytes::from(vec![7; 4 << 20]);
    let response = peer.call(ECHO, large.clone(), far_deadline()).await;
    assert!(response.unwrap() == large && store.calls() == [large]);
    assert!(relay.calls().is_empty());
}

#[tokio::test]
async fn store_cannot_respond_in_place_of_another_server() {
    for (role, name) in [(Role::Placement, None), (Role::Store, Some("Store-1"))] {
        // As a malicious relay could, this one leads the callers of one server to another.
        let rename = |config: &mut ServerConfig| config.identity.name = "other".to_owned();
        let (relay, mut other) = relay_and_store(CLOSED_PORT, client_with_role(role), rename).await;
        let client = client();
        client.set_stores([(&*relay.addr, None), (CLOSED_PORT, name)]);

        let peer = client.peer(CLOSED_PORT, Lane::Fast);
        tokio::select! {
            _ = call_until_delivered(&peer, ECHO, number(1)) => panic!("the store was trusted"),
            _ = other.next_closed() => {}
        }
        assert!(other.calls().is_empty());
    }
}

#[tokio::test]
async fn link_that_carries_only_handshakes_is_reported_as_broken() {
    let (listener, address) = raw_listener().await;
    let address = address.to_string();
    let (relay, _store) = relay_and_store(&address, client_with_role(Role::Store), |_| {}).await;
    let client = client();
    client.set_stores([(&*relay.addr, None), (&address, Some("Store-1"))]);

    // The client opens its connection, probes once, and reports the link before it probes again.
    let _call = client.call(&address, Lane::Fast, ECHO, number(1), far_deadline());
    let mut stalled = Vec::new();
    for _ in 0..3 {
        stalled.push(accept_and_handshake(&listener).await);
    }
    assert_eq!(client.broken_links(), [address]);
}

#[tokio::test]
async fn ticket_admits_one_socket() {
    let (relay, _store) = relay_and_store(CLOSED_PORT, client_with_role(Role::Store), |_| {}).await;
    let ticket = open_tunnel(&relay).await;
    for (ticket, is_admitted) in [(Ticket::default(), false), (ticket, true), (ticket, false)] {
        // A tunnel's preamble is a magic byte, the ticket, and nine bytes for the role and node ID.
        let mut bytes = BytesMut::from(&[&[0xF7][..], &ticket, &[0; 9]].concat()[..]);
        let header = FrameHeader::new(FrameKind::Hello, 0, CLUSTER);
        let body = identity(Role::Router).encode();
        Frame { header, body }.encode_into(&mut bytes);

        let mut raw = RawPeer::connect(&relay.addr).await;
        raw.send_bytes(&bytes).await;
        assert_eq!(raw.receive().await.is_some(), is_admitted);
    }
}

#[tokio::test]
async fn server_reports_progress_while_a_request_arrives_slowly() {
    let server = TestServer::start().await;
    let mut raw = RawPeer::handshake(&server.addr).await;
    let mut header = BytesMut::new();
    FrameHeader::new(FrameKind::Request, 1, CLUSTER).encode_into(1_000, &mut header);
    raw.send_bytes(&header).await;

    // Send the announced 1,000 bytes one at a time, until the server sends a frame.
    let frame = loop {
        raw.send_bytes(&[0]).await;
        if let Ok(frame) = clock::timeout(Duration::from_millis(10), raw.receive()).await {
            break frame.unwrap();
        }
    };
    assert_eq!(frame.header.kind, FrameKind::Pong);
}
