//! Purges the entries that every replica of their range has, just before the log would write them into a table.
//!
//! By itself a replica [keeps](crate::replica::retention) some megabytes of its log, since it does not know whether another lacks them. Over all
//! ranges that is more than a memtable holds, so each entry would be written a second time, and again with each merge. But leaders know. A store
//! asks them whenever its log has a full memtable, which [waits](holdfast_common::raft::lsm::Respite) meanwhile: once for each range and memtable, however
//! small its entries are. TiKV and CockroachDB also truncate behind their slowest follower, by an entry of the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::clock;
use holdfast_common::ids::StoreId;
use holdfast_common::net::Lane;
use holdfast_common::proto::trim::{AskCopied, Copied, MAX_RANGES};
use holdfast_common::proto::{self, method};
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::replica::Replica;

/// How long another store may take to answer. What it leads is written into a table then.
const PATIENCE: Duration = Duration::from_millis(250);

/// Replicas that are trimmed at a time: they share a sync of the data, and requests have their turn in between.
const AT_A_TIME: usize = 64;

/// Runs until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut respites = host.log.respites();
    let trimming = async {
        while let Some(respite) = respites.recv().await {
            trim(&host).await;
            drop(respite);
        }
    };
    shutdown.run_until_cancelled(trimming).await;
}

/// Trims every log that is worth it. What was purged is left out of tables when this returns.
pub(crate) async fn trim(host: &Host) {
    let mut by_leader = BTreeMap::<StoreId, Vec<Arc<Replica>>>::new();
    let now = clock::now();
    for replica in host.replicas().iter() {
        if let Some(store) = replica.leading_store().filter(|_| replica.is_worth_trimming(now)) {
            by_leader.entry(store).or_default().push(replica.clone());
        }
    }
    let questions = by_leader.iter().flat_map(|(store, led)| {
        led.chunks(MAX_RANGES).map(async |replicas| {
            let copied = ask(host, *store, replicas).await.unwrap_or_default();
            replicas.iter().zip(copied).collect::<Vec<_>>()
        })
    });
    let copied = join_all(questions.collect::<Vec<_>>()).await.concat();
    for some in copied.chunks(AT_A_TIME) {
        join_all(some.iter().map(|(replica, copied)| replica.trim(*copied))).await;
    }
    // Of a log that has failed the store hears by itself.
    let _ = host.log.sync().await;
}

/// How far the logs of ranges that `store` leads have been copied. None if it does not say, as one of an earlier build.
async fn ask(host: &Host, store: StoreId, replicas: &[Arc<Replica>]) -> Option<Vec<u64>> {
    let ranges = replicas.iter().map(|replica| replica.range).collect();
    let question = AskCopied { ranges };
    if store == host.site.store {
        return Some(answer(host, &question).upto);
    }
    let address = host.site.addresses.get(store)?;
    let peer = host.site.client.peer(&address, Lane::Fast);
    let deadline = clock::now() + PATIENCE;
    let call = peer.call(method::STORE_COPIED, proto::encode(&question), deadline);
    let copied: Copied = proto::decode(&call.await.ok()?).ok()?;
    Some(copied.upto)
}

/// Tells how far the logs of ranges that are led here have been copied.
pub(crate) fn answer(host: &Host, question: &AskCopied) -> Copied {
    let ranges = question.ranges.iter().take(MAX_RANGES);
    let upto = ranges.map(|range| host.replica(*range).map_or(0, |replica| replica.copied()));
    Copied { upto: upto.collect() }
}
