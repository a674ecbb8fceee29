//! Tests of etcd's Watch service.
//!
//! As in etcd, a client can request a *progress* response, which means that it has all events up to
//! that response's revision. Such a response has the watch ID -1, and so has the rejection of a new
//! watch.

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::request_op::Request as Op;
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_create_request::FilterType;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RequestOp, TxnRequest, WatchCancelRequest,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use holdfast_tests::ClusterOptions;
use tonic::transport::Channel;
use tonic::{Code, Request, Streaming};

use super::{assert_status, channel, put};
use crate::{env_or, start_cluster};

/// A watch stream.
struct Watches {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watches {
    async fn open(channel: &Channel, requires_leader: bool) -> Result<Self> {
        let (requests, receiver) = mpsc::unbounded();
        let mut request = Request::new(receiver);
        request
            .metadata_mut()
            .insert("hasleader", requires_leader.to_string().parse()?);
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await?.into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    fn send(&self, request: RequestUnion) -> Result<()> {
        let request_union = Some(request);
        Ok(self
            .requests
            .unbounded_send(WatchRequest { request_union })?)
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        self.responses.message().await?.context("the stream ended")
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<WatchResponse> {
        self.send(RequestUnion::CreateRequest(request))?;
        let response = self.next().await?;
        assert!(response.created, "{response:?}");
        Ok(response)
    }

    async fn cancel(&mut self, watch_id: i64) -> Result<()> {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))?;
        let response = self.next().await?;
        assert_eq!((response.watch_id, response.canceled), (watch_id, true));
        Ok(())
    }

    fn request_progress(&self) -> Result<()> {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
    }

    /// Requests progress, and returns the responses that precede the progress response, sorted by
    /// watch ID. Nothing may write meanwhile.
    async fn drain(&mut self) -> Result<Vec<WatchResponse>> {
        self.request_progress()?;
        let responses = self
            .responses
            .by_ref()
            .try_take_while(|it| std::future::ready(Ok(it.watch_id != -1)));
        let mut responses: Vec<_> = responses.try_collect().await?;
        responses.sort_by_key(|it| it.watch_id);
        Ok(responses)
    }
}

fn watch(key: impl Into<Bytes>, end: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        range_end: end.into(),
        start_revision,
        prev_kv: true,
        ..WatchCreateRequest::default()
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.unwrap_or_default().revision
}

/// Returns the watch, type and key of every event.
fn summary(responses: &[WatchResponse]) -> Vec<String> {
    let mut lines = Vec::new();
    for WatchResponse {
        watch_id, events, ..
    } in responses
    {
        for event in events {
            let key = event.kv.clone().unwrap_or_default().key;
            lines.push(format!(
                "{watch_id} {:?} {}",
                event.r#type(),
                key.escape_ascii()
            ));
        }
    }
    lines
}

/// Puts `keys` in one transaction, with values of `bytes` bytes. Returns the revision.
async fn write(channel: &Channel, keys: &[impl ToString], bytes: usize) -> Result<i64> {
    let ops = keys.iter().map(|key| RequestOp {
        request: Some(Op::RequestPut(put(key.to_string(), vec![7; bytes]))),
    });
    let request = TxnRequest {
        success: ops.collect(),
        ..TxnRequest::default()
    };
    let response = KvClient::new(channel.clone()).txn(request).await?;
    Ok(response.into_inner().header.context("no header")?.revision)
}

async fn delete(channel: &Channel, key: &'static str, end: &'static str) -> Result<i64> {
    let mut request = Request::new(DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    });
    request.set_timeout(holdfast_common::types::limits::MAX_DEADLINE);
    let response = KvClient::new(channel.clone()).delete_range(request).await?;
    Ok(response.into_inner().header.context("no header")?.revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_follow_etcd() -> Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1).heavy()).await?;
    cluster.admin().disable_schedulers().await?;
    cluster.admin().split("m").await?;
    let channel = channel(&cluster).await?;

    // This watch sees no event, so it must get a periodic progress notification.
    let mut idle = Watches::open(&channel, false).await?;
    idle.create(WatchCreateRequest {
        progress_notify: true,
        ..watch("idle", "", 0)
    })
    .await?;

    ids_filters_and_order(&channel).await?;
    future_start_and_half_close(&channel).await?;
    progress_is_exact_under_writes(&channel).await?;
    compaction_spares_running_watches(&channel).await?;
    large_revision_is_whole_or_fragmented(&channel).await?;
    many_watches_share_a_stream(&channel).await?;

    let notification = idle.next().await?;
    assert_eq!(
        notification,
        WatchResponse {
            header: notification.header,
            ..WatchResponse::default()
        }
    );

    // Stop the only server, while a separate router keeps running. A stream that requires a leader
    // then fails by itself. Any other fails when it needs a revision from the sequencer. The stream
    // to the stopped server ends with an error too.
    let router = cluster.add_router("router").await?;
    let channel = Channel::from_shared(router.url().to_owned())?
        .connect()
        .await?;
    let mut strict = Watches::open(&channel, true).await?;
    let mut lenient = Watches::open(&channel, false).await?;
    cluster.stop_member("server-1").await?;
    lenient.request_progress()?;
    assert_status(
        strict.responses.message().await,
        Code::Unavailable,
        "etcdserver: no leader",
    );
    assert_status(
        lenient.responses.message().await,
        Code::Unavailable,
        "sequencer",
    );
    assert_status(
        idle.responses.try_collect::<Vec<_>>().await,
        Code::Unavailable,
        "server stopped",
    );
    Ok(())
}

async fn ids_filters_and_order(channel: &Channel) -> Result<()> {
    let mut watches = Watches::open(channel, true).await?;

    // A request for ID 0 gets the next free ID. A request for an ID that is in use is rejected.
    for (watch_id, filter, assigned) in [
        (1, Some(FilterType::Noput), 1),
        (0, None, 0),
        (0, Some(FilterType::Nodelete), 2),
        (2, None, -1),
    ] {
        let filters = Vec::from_iter(filter.map(i32::from));
        let created = watches
            .create(WatchCreateRequest {
                watch_id,
                filters,
                ..watch("", "\0", 0)
            })
            .await?;
        assert_eq!(
            (created.watch_id, created.canceled),
            (assigned, assigned == -1)
        );
    }
    let empty = watches.create(watch("b", "a", 0)).await?;
    assert_eq!(empty.cancel_reason, "mvcc: watcher range is empty");

    let written = write(channel, &["z", "b", "y", "a"], 1).await?;
    let deleted = delete(channel, "a", "").await?;
    let live = watches.drain().await?;
    assert_eq!(
        summary(&live).join(","),
        "0 Put z,0 Put b,0 Put y,0 Put a,0 Delete a,1 Delete a,2 Put z,2 Put b,2 Put y,2 Put a"
    );

    // This is the delete that watch 1 has received.
    let event = &live[live.len() - 2].events[0];
    let revisions = [&event.prev_kv, &event.kv].map(|kv| kv.as_ref().map(|it| it.mod_revision));
    assert_eq!(revisions, [Some(written), Some(deleted)]);

    // A watch from a past revision gets the same five events as watch 0, in the same order.
    let mut late = Watches::open(channel, false).await?;
    late.create(watch("a", "\0", written)).await?;
    assert_eq!(summary(&late.drain().await?), summary(&live)[..5]);

    watches.cancel(0).await?;
    write(channel, &["a"], 1).await?;
    assert_eq!(summary(&watches.drain().await?), ["2 Put a"]);
    Ok(())
}

/// A watch that starts at a future revision skips the earlier writes. It keeps running after the
/// client has closed its side of the stream.
async fn future_start_and_half_close(channel: &Channel) -> Result<()> {
    let mut watches = Watches::open(channel, false).await?;
    let mut last = write(channel, &["f"], 1).await?;
    let start = last + 50;
    watches.create(watch("f", "", start)).await?;
    // As in etcd, a watch gets no progress below its start revision, so this has no response.
    watches.request_progress()?;
    watches.create(watch("other", "", 0)).await?;
    watches.requests.close_channel();
    while last < start {
        last = write(channel, &["f"], 1).await?;
    }
    let response = watches.next().await?;
    assert_eq!((revision(&response), response.events.len()), (last, 1));
    Ok(())
}

/// While two ranges are written, a progress response must not be below an earlier event, and every
/// later event must be above it.
async fn progress_is_exact_under_writes(channel: &Channel) -> Result<()> {
    let mut watches = Watches::open(channel, false).await?;
    for key in ["a", "z", "unchanged"] {
        watches.create(watch(key, "", 0)).await?;
    }
    let keys = stream::iter([&["a"], &["z"]]).cycle();
    let writes = keys
        .map(Ok)
        .try_for_each_concurrent(4, async |keys| write(channel, keys, 1).await.map(drop));
    let check = async {
        let mut progress = 0;
        let mut highest = 0;
        let mut rounds = 0;
        while rounds < 50 {
            let response = watches.next().await?;
            for kv in response.events.iter().flat_map(|event| &event.kv) {
                assert!(kv.mod_revision > progress);
                highest = highest.max(kv.mod_revision);
            }
            if response.watch_id == -1 {
                (progress, rounds) = (revision(&response), rounds + 1);
                assert!(progress >= highest);
            } else {
                watches.request_progress()?;
            }
        }
        Ok(())
    };
    tokio::select! {
        result = writes => result,
        result = check => result,
    }
}

/// A compaction cancels a new watch that starts below it, but not one that is already running. A
/// watch that starts at the compact revision still gets the previous value.
async fn compaction_spares_running_watches(channel: &Channel) -> Result<()> {
    let mut watches = Watches::open(channel, false).await?;
    watches.create(watch("unchanged", "", 0)).await?;
    write(channel, &["c"], 200_000).await?;
    let revision = write(channel, &["c"], 300_000).await?;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    KvClient::new(channel.clone()).compact(request).await?;

    let created = watches.create(watch("c", "", revision - 1)).await?;
    let compacted = watches.next().await?;
    assert!(!created.canceled && compacted.canceled);
    assert_eq!(
        (compacted.watch_id, compacted.compact_revision),
        (1, revision)
    );

    watches.create(watch("c", "", revision)).await?;
    let responses = watches.drain().await?;
    assert_eq!(responses.len(), 1);
    let event = &responses[0].events[0];
    let sizes = [&event.prev_kv, &event.kv].map(|kv| kv.as_ref().map(|it| it.value.len()));
    assert_eq!(sizes, [Some(200_000), Some(300_000)]);
    Ok(())
}

/// Deletes about 2 MB in two ranges at one revision. A watch gets all those events with their
/// previous values, and gets them in smaller responses if it has asked for fragments.
async fn large_revision_is_whole_or_fragmented(channel: &Channel) -> Result<()> {
    let count = env_or("WATCHED_DELETES", 2_000)?;
    let mut keys: Vec<_> = (0..count)
        .map(|n| format!("{}{n:080}", ["l", "m"][n as usize % 2]))
        .collect();
    keys.sort();
    for keys in keys.chunks(100) {
        write(channel, keys, 1_000).await?;
    }
    let mut watches = Watches::open(channel, false).await?;
    watches.create(watch("l", "n", 0)).await?;
    let deleted = delete(channel, "l", "n").await?;
    let whole = watches.drain().await?;
    watches
        .create(WatchCreateRequest {
            fragment: true,
            ..watch("l", "n", deleted)
        })
        .await?;
    let fragments = watches.drain().await?;
    assert!(whole[0].events.len() >= 2_000 && fragments[0].events.len() < 1_000);
    for responses in [whole, fragments] {
        assert_eq!(
            responses.iter().position(|it| !it.fragment),
            Some(responses.len() - 1)
        );
        let events = responses.iter().flat_map(|it| &it.events);
        let previous = events
            .flat_map(|it| &it.prev_kv)
            .filter(|it| it.value.len() == 1_000);
        assert!(previous.map(|it| &it.key).eq(&keys));
    }
    Ok(())
}

async fn many_watches_share_a_stream(channel: &Channel) -> Result<()> {
    let mut watches = Watches::open(channel, false).await?;
    let keys: Vec<_> = (0..env_or("WATCHES", 1_500)?)
        .map(|n| format!("w{n}"))
        .collect();
    for key in &keys {
        assert!(!watches.create(watch(key.clone(), "", 0)).await?.canceled);
    }
    for keys in keys.chunks(100) {
        write(channel, keys, 1).await?;
    }
    let expected = (0..keys.len()).map(|n| format!("{n} Put w{n}"));
    assert!(summary(&watches.drain().await?).into_iter().eq(expected));
    Ok(())
}
