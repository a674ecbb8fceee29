//! Purges the Raft logs before their memtable is flushed.
//!
//! A flush omits the entries that are already purged. An entry can be purged only after a
//! *checkpoint*, which makes its effects durable in the data engine. The periodic
//! [tick](super::tick) checkpoints a log, and purges it on a later tick if that frees enough. Under
//! heavy writes, or with many ranges, most entries would then be flushed and written to disk twice.
//! So this job runs as the log is written, and purges all that it can while the memtable is at
//! least half full.

use std::sync::Arc;

use futures::future::join_all;
use holdfast_common::env::clock;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// Fill of the log's memtable from which all logs are purged.
const MIN_MEMTABLE_PERCENT: u64 = 50;

/// Runs until `shutdown` is cancelled.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let rounds = async {
        loop {
            host.db.log.wait_for_growth().await;
            let replicas = host.replicas();
            let active = Vec::from_iter(replicas.iter().filter(|it| it.is_recently_active()));
            if host.db.log.memtable_percent() >= MIN_MEMTABLE_PERCENT {
                join_all(active.iter().map(|it| it.checkpoint_and_purge())).await;
                continue;
            }

            // This memtable has room, but those of the followers' stores may not. A follower purges
            // only the entries that its leader has *released*, which means that it keeps them for
            // no follower any longer. So update that index on the leaders here. `checkpoint_need`
            // is called only because it records the log's current state for `purge_log`.
            for replica in active {
                if replica.is_leader() {
                    replica.checkpoint_need(clock::now());
                    replica.purge_log(None).await;
                }
            }
        }
    };
    shutdown.run_until_cancelled(rounds).await;
}
