//! Tests of etcd watch streams: progress, idle watches and stalled clients.
//!
//! A stream numbers its watches from 0, and a response to a progress request has the watch ID -1. A
//! *feed* reads the changes of one span for all its watchers.

use bytes::{Buf, Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use holdfast_common::proto::sequencer::{self, Request};
use holdfast_common::proto::{self, method};
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use prost::Message;

use super::proxy::decode;
use super::watches::connect_http2;
use super::*;

/// A watch stream on its own connection. The router stalls while the test does not read.
struct Watches {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    buffer: BytesMut,
}

impl Watches {
    async fn open(router: &TestRouter) -> Self {
        let mut client = connect_http2(router, 256 << 10).await;
        let request = http::Request::post("http://router/etcdserverpb.Watch/Watch")
            .header("content-type", "application/grpc")
            .body(());
        let (response, requests) = client
            .send_request(request.expect("valid request"), false)
            .expect("send");
        Self {
            requests,
            responses: response.await.expect("a response").into_body(),
            buffer: BytesMut::new(),
        }
    }

    fn send(&mut self, request: RequestUnion) {
        let request_union = Some(request);
        let message = WatchRequest { request_union }.encode_to_vec();
        let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        self.requests
            .send_data(frame.into(), false)
            .expect("stream is open");
    }

    fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    async fn create(&mut self, request: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request));
        while !self.next().await.created {}
    }

    async fn receive(&mut self, bytes: usize) {
        while self.buffer.len() < bytes {
            let data = self
                .responses
                .data()
                .await
                .expect("stream is open")
                .expect("data arrives");
            self.responses
                .flow_control()
                .release_capacity(data.len())
                .expect("stream is open");
            self.buffer.extend_from_slice(&data);
        }
    }

    async fn next(&mut self) -> WatchResponse {
        // A gRPC frame starts with a compression flag, which is 0 here, and four bytes of length.
        self.receive(5).await;
        let len = self.buffer.get_uint(5) as usize;
        self.receive(len).await;
        WatchResponse::decode(self.buffer.split_to(len).freeze()).expect("valid response")
    }

    /// Returns the watch ID and the revision of the next response.
    async fn next_header(&mut self) -> (i64, u64) {
        let response = self.next().await;
        (
            response.watch_id,
            response.header.expect("a header").revision as u64,
        )
    }
}

fn watch(key: impl ToString, end: impl ToString) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_string().into(),
        range_end: end.to_string().into(),
        ..WatchCreateRequest::default()
    }
}

fn notifying(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        progress_notify: true,
        start_revision,
        ..watch(key, "")
    }
}

/// Starts a router with frequent progress notifications and little memory. Watches get 8 MiB of it.
async fn start_small(cluster: &TestCluster) -> TestRouter {
    let limits = Limits {
        watch_progress_interval_ms: 100,
        max_body_bytes_in_flight: 64 << 20,
        ..Limits::default()
    };
    cluster.router(limits).await
}

#[test]
fn idle_watches_need_no_reads_and_survive_compaction() {
    simulate(async |cluster| {
        let router = start_small(cluster).await;
        let mut watches = Watches::open(&router).await;
        for key in 0..300 {
            watches.send(RequestUnion::CreateRequest(watch(key, "")));
        }
        while watches.next().await.watch_id < 299 {}

        // A compaction normally leaves the history to running watches for another minute. Rewrite
        // the sequencer's responses to remove that delay.
        cluster.traffic().rewrite = Some(Box::new(|request, response| {
            if request.header.method != method::SEQUENCER {
                return None;
            }
            let mut response: sequencer::Response = decode(response);
            let (bounds, _) = response.as_mut().ok()?;
            bounds.retained = bounds.compact;
            Some(proto::encode(&response))
        }));

        // Move the leader, split the range and move the leader again. Each time, write a key that
        // has no watch and compact up to it. The watches must advance without reading.
        for step in 0..3 {
            match step {
                1 => cluster.split("2", 2).await,
                _ => cluster.set_leader("", 1 + step).await,
            }
            cluster.write("1x", "").await;
            let revision = cluster.revision().await;
            watches.request_progress();
            assert_eq!(watches.next_header().await, (-1, revision));
            cluster
                .sequencer(Request::CompactNow(Revision(revision)))
                .await;
        }

        // Watch 77 still works, and its event takes the only read of changes in the whole test.
        let (_, revision) = cluster.write("77", "").await;
        assert_eq!(watches.next_header().await, (77, revision));
        let traffic = cluster.traffic();
        assert_eq!(
            (traffic.feed_reads.len(), traffic.subscribers.len()),
            (1, 3)
        );
    });
}

/// The router starts at most 64 reads at once, and one delete has an event for 200 feeds.
#[test]
fn one_revision_wakes_more_feeds_than_there_are_read_slots() {
    simulate_stores(1, async |cluster| {
        let router = start_small(cluster).await;
        let mut watches = Watches::open(&router).await;
        let keys = Vec::from_iter((0..200).map(|key| key.to_string()));
        cluster.write_all(&keys, "").await;
        for key in &keys {
            watches.send(RequestUnion::CreateRequest(watch(key, "")));
        }
        while watches.next().await.watch_id < 199 {}
        cluster.delete(b"0", b"z").await;
        for _ in keys {
            assert_eq!(watches.next().await.events.len(), 1);
        }
    });
}

#[test]
fn progress_never_goes_back_and_ignores_other_ranges() {
    simulate(async |cluster| {
        let router = start_small(cluster).await;
        cluster.split("m", 2).await;
        cluster.traffic().unavailable.insert(2);
        cluster.write("c", "").await;
        let created = cluster.revision().await;
        let mut watches = Watches::open(&router).await;
        let mut other = Watches::open(&router).await;
        other.create(notifying("a", 0)).await;

        // The range of `z` is unavailable, so watch 0 cannot catch up. The progress request
        // therefore stays pending while the revision advances. The other stream still gets its
        // notifications.
        watches.create(notifying("z", 1)).await;
        watches.create(notifying("a", 0)).await;
        watches.request_progress();
        assert_eq!(watches.next_header().await, (1, created));
        for _ in 0..3 {
            let (_, revision) = cluster.write("b", "").await;
            while other.next_header().await.1 < revision {}
        }

        let last = cluster.revision().await;
        cluster.traffic().unavailable.clear();
        let mut seen = vec![(1, created)];
        while seen.iter().all(|(id, _)| *id != -1) || !seen.contains(&(0, last)) {
            seen.push(watches.next_header().await);
            assert!(seen.is_sorted_by_key(|(_, revision)| revision), "{seen:?}");
        }
    });
}

/// Four clients stop reading in the middle of a 6 MiB value, which is more than the router can
/// keep. It must drop values, and read them from the store again when the clients continue.
#[test]
fn stalled_clients_lose_their_values_and_later_get_them_again() {
    simulate_stores(1, async |cluster| {
        let router = start_small(cluster).await;
        let mut stalled = Vec::new();
        for key in ["a", "b", "c", "d"] {
            let mut watches = Watches::open(&router).await;
            let value = key.repeat(6 << 20);
            watches.create(watch(key, "")).await;
            cluster.write(key, &value).await;
            watches.receive(1).await;
            stalled.push((watches, value));
        }
        let reads = cluster.traffic().requests;
        for (mut watches, value) in stalled {
            assert!(watches.next().await.events.remove(0).kv.unwrap().value == value);
        }
        assert!(cluster.traffic().requests >= reads + 2);
    });
}

/// One delete has 9 MB of previous values. Each watcher must get all its events in one response,
/// which the router can only do by reading them again as it sends them.
#[test]
fn revision_larger_than_the_memory_is_one_response_for_each_watcher() {
    simulate_stores(1, async |cluster| {
        let router = start_small(cluster).await;
        let keys = Vec::from_iter((0..300).map(|n| format!("k{n:03}")));
        cluster.write_all(&keys, &"x".repeat(30_000)).await;
        let mut streams = Vec::new();
        for end in ["l", "l", "m"] {
            let mut watches = Watches::open(&router).await;
            watches
                .create(WatchCreateRequest {
                    prev_kv: true,
                    ..watch("k", end)
                })
                .await;
            streams.push(watches);
        }
        cluster.delete(b"0", b"z").await;
        for watches in &mut streams {
            watches.receive(1).await;
        }

        for mut watches in streams {
            let reads = cluster.traffic().feed_reads.len();
            let events = watches.next().await.events;
            assert!(
                events
                    .iter()
                    .flat_map(|it| &it.prev_kv)
                    .map(|it| &it.key)
                    .eq(&keys)
            );
            assert!(
                cluster.traffic().feed_reads.len() > reads,
                "the router kept the whole revision"
            );
        }
    });
}
