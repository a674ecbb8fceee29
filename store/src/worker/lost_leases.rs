//! Reports leased keys to the lease service after an *unsafe recovery*, which rebuilds a range that
//! has lost its quorum from one surviving replica.
//!
//! That can lose a lease, one of the spans in which the lease records that it has keys, or the
//! deletion of its keys. Such keys would never expire. After a report, the service adds the missing
//! span, or recreates a lost lease as expired, so that routers delete its keys.
//!
//! The reports repeat, because a key can also arrive later, from a transaction or a snapshot.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::lease::{Op, Request};
use holdfast_common::proto::sequencer::generation_of;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::span_set::SpanSet;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::storage::engine::{EngineSnapshot, Error};
use crate::storage::record_index::LEASE_INDEX;

/// Pause between two rounds, and the timeout of a report.
const INTERVAL: Duration = Duration::from_secs(10);

/// Number of keys that are reported at once, and the pause after them.
const PAGE_KEYS: usize = 256;
const PAGE_PAUSE: Duration = Duration::from_millis(250);

/// Runs until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let rounds = async {
        loop {
            clock::sleep(INTERVAL).await;
            if was_recovered(&host)
                && let Err(error) = report_keys(&host).await
            {
                host.ctx.engine.report_failure(error);
                return;
            }
        }
    };
    shutdown.run_until_cancelled(rounds).await;
}

/// Returns true if the sequencer or a local range has been through an unsafe recovery. A range's
/// *generation* counts those recoveries, and the sequencer's is in the high bits of each revision.
fn was_recovered(host: &Host) -> bool {
    let replicas = host.replicas();
    let mut descriptors = replicas.iter().filter_map(|replica| replica.descriptor());
    generation_of(host.ctx.engine.gc_revision()) > 0
        || descriptors.any(|it| it.epoch.generation() > 0)
}

/// Reports each leased key that this store leads once. The next round repeats a failed report.
pub(crate) async fn report_keys(host: &Host) -> Result<(), Error> {
    // A lagging follower still has deleted keys, and would bring their leases back in every round.
    let led: SpanSet = host
        .replicas()
        .iter()
        .filter(|replica| replica.is_leader() && !replica.is_system())
        .filter_map(|replica| Some(replica.descriptor()?.span.clone()))
        .collect();

    let mut remaining = LEASE_INDEX.all();
    loop {
        let interval = remaining.clone();
        let read = move |view: &EngineSnapshot| view.rows(&interval).take(PAGE_KEYS).collect();
        let rows: Vec<(Bytes, Bytes)> = host.ctx.engine.read(read).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(());
        };
        remaining.start = [&last[..], &[0]].concat().into();

        let mut reports = Vec::new();
        for (row, _) in &rows {
            if let Some((id, key)) = LEASE_INDEX.decode_key(row)
                && led.contains(key)
                && let Ok(key) = Key::new(key.to_vec())
            {
                let caller = None;
                let id = LeaseId(id);
                let op = Op::Reattach(clock::random_id(), key);
                let request = Request { caller, id, op };
                reports.push(host.ctx.sequencer.lease(request, clock::now() + INTERVAL));
            }
        }
        futures::future::join_all(reports).await;
        clock::sleep(PAGE_PAUSE).await;
    }
}
