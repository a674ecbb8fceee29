//! A watcher that keeps a copy of one resource, like an API server's watch cache.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use holdfast_grpc::etcdserverpb::watch_client::WatchClient;
use holdfast_grpc::etcdserverpb::watch_request::RequestUnion;
use holdfast_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use crate::client::{self, Client, GIVE_UP_AFTER, RETRY_PAUSE};
use crate::contents::Contents;
use crate::latency;

/// Name of the key whose creation ends the watchers of a resource.
pub(crate) const END: &str = "end";

/// Applies the changes after a scan, and returns the keys as of the creation of [`END`]. A broken
/// stream is resumed on the next server.
///
/// Listing again could hide a gap. So the watcher does that only after an expected outage, in which
/// a full cluster may discard the history that it needs.
pub(crate) async fn follow(
    client: Client,
    prefix: &str,
    (mut contents, mut revision): (Contents, i64),
) -> Result<Contents> {
    let end = format!("{prefix}{END}");
    let mut responses = open(&client, prefix, revision + 1).await?;
    let mut progressed = Instant::now();
    loop {
        let next = timeout_at(progressed + GIVE_UP_AFTER, responses.message()).await;
        let next = next.ok().filter(|_| progressed.elapsed() < GIVE_UP_AFTER);
        let next = next.with_context(|| format!("the watch is stuck at {revision}"))?;
        let Ok(Some(response)) = next.inspect_err(latency::record_error) else {
            sleep(RETRY_PAUSE).await;
            responses = open(&client, prefix, revision + 1).await?;
            continue;
        };
        if response.compact_revision > 0 && latency::is_outage_expected() {
            eprintln!("{prefix}: the history after {revision} is discarded; listing again later");
            latency::end_of_outage().await;
            (contents, revision) = Contents::scan(&client, prefix, 0).await?;
            responses = open(&client, prefix, revision + 1).await?;
            progressed = Instant::now();
            continue;
        }
        ensure!(
            !response.canceled,
            "canceled after {revision}: {response:?}"
        );
        if response.created {
            continue;
        }

        // A progress notification promises that no earlier event follows.
        progressed = Instant::now();
        let complete = revision;
        if response.events.is_empty() {
            revision = revision.max(client::revision(response.header)?);
        }

        for event in &response.events {
            let kv = event.kv.as_ref().context("an event has no key")?;
            let is_ordered = kv.mod_revision > complete && kv.mod_revision >= revision;
            ensure!(is_ordered, "event {} follows {revision}", kv.mod_revision);
            revision = kv.mod_revision;
            contents.apply(event)?;

            if let Some(sent) = kv.value.first_chunk().copied().map(u64::from_le_bytes) {
                let delay = latency::timestamp().saturating_sub(sent);
                latency::record("event", Duration::from_micros(delay));
            }
            if kv.key == end {
                return Ok(contents);
            }
        }
    }
}

async fn open(
    client: &Client,
    prefix: &str,
    start_revision: i64,
) -> Result<Streaming<WatchResponse>> {
    let send = |channel| {
        let keys = client::under(prefix);
        let create = WatchCreateRequest {
            key: keys.key,
            range_end: keys.range_end,
            start_revision,
            prev_kv: true,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let messages = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
        let mut request = Request::new(messages);
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));

        let mut watch = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        async move { watch.watch(request).await }
    };
    client.call(send).await
}
