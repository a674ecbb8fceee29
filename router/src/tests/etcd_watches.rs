//! Tests of etcd watch streams: progress, idle watches and stalled clients.

use bytes::{Buf, BytesMut};
use h2::{RecvStream, SendStream};
use holdfast_common::proto::history::ChangeKind;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use prost::Message;

use super::grpc::{frame, open};
use super::slow_readers::connect_with_window;
use super::*;

/// A watch stream on its own connection. The router stalls while the test does not read.
struct Watches {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    buffer: BytesMut,
}

impl Watches {
    async fn open(router: &TestRouter) -> Self {
        let client = connect_with_window(router, 256 << 10).await;
        let (response, requests) = open(&client, "etcdserverpb.Watch/Watch", &[])
            .await
            .unwrap();
        Self {
            requests,
            responses: response.await.unwrap().into_body(),
            buffer: BytesMut::new(),
        }
    }

    fn send(&mut self, request: RequestUnion) {
        let request_union = Some(request);
        let frame = frame(&WatchRequest { request_union }.encode_to_vec());
        self.requests.send_data(frame.into(), false).unwrap();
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
                .unwrap();
            self.responses
                .flow_control()
                .release_capacity(data.len())
                .unwrap();
            self.buffer.extend_from_slice(&data);
        }
    }

    async fn next(&mut self) -> WatchResponse {
        self.receive(5).await;
        let len = self.buffer.get_uint(5) as usize;
        self.receive(len).await;
        WatchResponse::decode(self.buffer.split_to(len).freeze()).unwrap()
    }

    /// Returns the watch ID and the revision of the next response.
    async fn next_header(&mut self) -> (i64, u64) {
        let response = self.next().await;
        (response.watch_id, response.header.unwrap().revision as u64)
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

/// Starts a router with little memory and frequent progress notifications.
async fn start_small() -> (MockCluster, TestRouter) {
    let limits = Limits {
        watch_progress_interval_ms: 100,
        max_body_bytes_in_flight: 64 << 20,
        ..Limits::default()
    };
    let (cluster, router, _) = start_with(limits).await;
    (cluster, router)
}

#[tokio::test]
async fn idle_watches_need_no_reads_and_survive_compaction() {
    let (cluster, router) = start_small().await;
    let mut watches = Watches::open(&router).await;
    for key in 0..300 {
        watches.send(RequestUnion::CreateRequest(watch(key, "")));
    }
    while watches.next().await.watch_id < 299 {}

    for step in 0..3 {
        match step {
            1 => cluster.split("2", 2),
            _ => cluster.set_leader(0, Some(1 + step)),
        }
        let (_, revision) = cluster.write("1x", "");
        watches.request_progress();
        assert_eq!(watches.next_header().await, (-1, revision));
        let mut state = cluster.state.lock();
        (state.sequencer.compact.0, state.feeds.compacted.0) = (revision, revision);
    }
    let (_, revision) = cluster.write("77", "");
    assert_eq!(watches.next_header().await, (77, revision));
    let feeds = &cluster.state.lock().feeds;
    assert_eq!((feeds.requests.len(), feeds.subscribers.len()), (1, 3));
}

#[tokio::test]
async fn one_revision_wakes_more_feeds_than_there_are_read_slots() {
    let (cluster, router) = start_small().await;
    let mut watches = Watches::open(&router).await;
    let keys = Vec::from_iter((0..200).map(|key| cluster.write(&key.to_string(), "").0));
    for key in &keys {
        watches.send(RequestUnion::CreateRequest(watch(key, "")));
    }
    while watches.next().await.watch_id < 199 {}
    cluster.remove(
        &Vec::from_iter(keys.iter().map(String::as_bytes)),
        ChangeKind::Deleted,
    );
    for _ in keys {
        assert_eq!(watches.next().await.events.len(), 1);
    }
}

#[tokio::test]
async fn progress_never_goes_back_and_ignores_other_ranges() {
    let (cluster, router) = start_small().await;
    cluster.split("m", 1);
    cluster.set_leader(1, None);
    let created = cluster.write("other", "").1;
    let mut watches = Watches::open(&router).await;
    let mut other = Watches::open(&router).await;
    other.create(notifying("a", 0)).await;

    // Watch 0 cannot catch up, so the progress request stays pending while the revision advances.
    watches.create(notifying("z", 1)).await;
    watches.create(notifying("a", 0)).await;
    watches.request_progress();
    assert_eq!(watches.next_header().await, (1, created));
    for _ in 0..3 {
        let (_, revision) = cluster.write("b", "");
        while other.next_header().await.1 < revision {}
    }

    cluster.set_leader(1, Some(2));
    let mut seen = vec![(1, created)];
    while seen.iter().all(|(id, _)| *id != -1) || !seen.contains(&(0, created + 3)) {
        seen.push(watches.next_header().await);
        assert!(seen.is_sorted_by_key(|(_, revision)| revision), "{seen:?}");
    }
}

/// The stalled clients wait for more bytes than the router can keep.
#[tokio::test]
async fn stalled_clients_lose_their_values_and_later_get_them_again() {
    let (cluster, router) = start_small().await;
    let mut stalled = Vec::new();
    for key in ["a", "b", "c", "d"] {
        let mut watches = Watches::open(&router).await;
        let value = key.repeat(6 << 20);
        watches.create(watch(key, "")).await;
        cluster.write(key, &value);
        watches.receive(1).await;
        stalled.push((watches, value));
    }
    let reads = cluster.state.lock().requests;
    for (mut watches, value) in stalled {
        assert!(watches.next().await.events.remove(0).kv.unwrap().value == value);
    }
    assert!(cluster.state.lock().requests >= reads + 2);
}

#[tokio::test]
async fn revision_larger_than_the_memory_is_one_response_for_each_watcher() {
    let (cluster, router) = start_small().await;
    let write = |n| cluster.write(&format!("k{n:03}"), &"x".repeat(30_000)).0;
    let keys = Vec::from_iter((0..300).map(write));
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
    cluster.remove(
        &Vec::from_iter(keys.iter().map(String::as_bytes)),
        ChangeKind::Deleted,
    );
    for watches in &mut streams {
        watches.receive(1).await;
    }

    for mut watches in streams {
        let reads = cluster.state.lock().feeds.requests.len();
        let events = watches.next().await.events;
        assert!(
            events
                .iter()
                .flat_map(|it| &it.prev_kv)
                .map(|it| &it.key)
                .eq(&keys)
        );
        assert!(
            cluster.state.lock().feeds.requests.len() > reads,
            "the router kept the whole revision"
        );
    }
}
