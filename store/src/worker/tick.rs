//! What a store looks after regularly, for all its replicas in one task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::telemetry::peer_label;
use holdfast_common::types::ids::StoreId;
use tokio_util::sync::CancellationToken;

use crate::health::{disk_status, slow_disk};
use crate::host::Host;
use crate::metrics::{self, Groups};
use crate::replica::Replica;
use crate::replica::log_retention::Compaction;
use crate::replica::read::lease::Voting;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_millis(200);

/// Rounds between two looks at those, too, who slept at the last one and had been asked for nothing: there may be thousands.
const ROUNDS_PER_ROLL_CALL: u32 = 5;

/// Most logs that are looked at in every round. More share the writes, so that each grows slowly, and wait for the roll call.
const FEW: usize = 256;

/// Rounds between two counts of the groups.
const ROUNDS_PER_COUNT: u32 = 10;

/// Rounds between two looks at the sizes of ranges.
const ROUNDS_PER_SIZING: u32 = 50;

/// Runs until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut ticks = clock::every(INTERVAL);
    let mut round = 0u32;
    let mut shortages = disk_status::LastLook::default();
    let mut disk = slow_disk::Judge::default();
    while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
        let now = clock::now();
        mind_the_engine(&host, now);
        // What sleeps and was asked for nothing has nothing that waits, and nothing to compact.
        let everybody = round.is_multiple_of(ROUNDS_PER_ROLL_CALL);
        let stirring = tend(&host, everybody, now);
        slow_disk::look(&host, &mut disk, &stirring, now);
        if everybody {
            disk_status::look(&host, &mut shortages, now);
        }
        if everybody || stirring.len() <= FEW {
            compact(&stirring, now).await;
        }
        if round.is_multiple_of(ROUNDS_PER_COUNT) {
            count(&host);
            metrics::feeds(&host.site.feeds);
            host.observe_storage();
        }
        if round.is_multiple_of(ROUNDS_PER_SIZING) {
            size(&host);
        }
        round = round.wrapping_add(1);
    }
}

/// Looks after `everybody`, or those who have stirred; returns who stirs still.
fn tend(host: &Host, everybody: bool, now: Instant) -> Vec<Arc<Replica>> {
    let all = host.replicas();
    let due: Vec<_> = all
        .iter()
        .filter(|replica| everybody || replica.stirred())
        .collect();
    let mut stirring = Vec::new();
    for replica in due.into_iter().filter(|replica| replica.tend(now)) {
        replica.turn_away_late(now);
        replica.mind_silence(now);
        stirring.push(replica.clone());
    }
    stirring
}

/// One replica's compaction syncs what all of them have written, so others come along.
async fn compact(replicas: &[Arc<Replica>], now: Instant) {
    let wishes: Vec<_> = replicas.iter().map(|replica| replica.compaction(now)).collect();
    let due = wishes.contains(&Compaction::Due);
    for (replica, wish) in replicas.iter().zip(wishes) {
        if due && wish != Compaction::No {
            replica.compact().await;
        }
        replica.purge().await;
    }
}

/// Tells those who go by how far behind it is.
fn mind_the_engine(host: &Host, now: Instant) {
    let pressure = host.site.engine.pressure();
    host.site.flow.mind(&pressure, now);
    host.site.disk.keep_for_merge(pressure.backlog.next_bytes);
    metrics::behind(&pressure);
}

fn count(host: &Host) {
    let mut groups = Groups::default();
    let mut slowest = BTreeMap::new();
    let (mut leaders, mut followers) = (0, 0);
    for replica in host.replicas().iter() {
        match replica.bed() {
            Some(bed) if bed.leads => leaders += 1,
            Some(_) => followers += 1,
            None => {}
        }
        let standing = replica.standing();
        if standing.leads {
            groups.leader += 1;
            observe_lag(replica, &mut slowest);
        } else if replica.leader().is_none() {
            groups.no_leader += 1;
        } else if standing.voting == Voting::No {
            groups.learner += 1;
        } else {
            groups.follower += 1;
        }
    }
    metrics::groups(groups);
    metrics::asleep(leaders, followers);
    let labelled = slowest.into_iter().map(|(store, lag)| (peer_label(store), lag));
    metrics::slowest(&labelled.collect());
}

/// How far the followers of a range are behind, and the slowest on each store.
fn observe_lag(replica: &Replica, slowest: &mut BTreeMap<StoreId, u64>) {
    let Some(descriptor) = replica.descriptor() else {
        return;
    };
    for peer in replica.peers() {
        let store = descriptor.replica(peer.id).map(|member| member.store);
        let (Some(lag), Some(store)) = (peer.lag, store) else {
            continue;
        };
        metrics::lags(lag);
        let most = slowest.entry(store).or_default();
        *most = lag.max(*most);
    }
}

/// Samples the sizes of the ranges that are led here.
fn size(host: &Host) {
    let replicas = host.replicas();
    let led = replicas.iter().filter(|replica| replica.leads());
    led.for_each(|replica| metrics::range_size(replica.shared.read().size_bytes));
}
