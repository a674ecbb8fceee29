//! Tests that idle replicas reach a new version, and keep no log entry of an earlier one.
//!
//! Each log entry has a *stamp*, the cluster version under which it was proposed, and a range
//! changes its version only when it applies a later stamp. A replica is *outdated* while it has a
//! row or a log entry of an earlier version.

use holdfast_common::types::version::{ClusterVersion, SupportedVersions, VersionState};

use super::split::{RIGHT, split};
use super::{Cluster, FIRST, Timers, eventually};
use crate::worker::upgrade::is_outdated;

const NEW: ClusterVersion = SupportedVersions::BINARY.newest;

#[tokio::test]
async fn hibernated_ranges_are_stamped_and_their_logs_truncated() {
    let timers = Timers {
        hibernate_after: 300,
        ..Timers::default()
    };
    let mut cluster = Cluster::with_timers(3, timers).await;

    // Restart the stores at the old version, and let two ranges hibernate.
    cluster.version = SupportedVersions::BINARY.oldest;
    for store in 1..=3 {
        cluster.stop(store).await;
    }
    for store in 1..=3 {
        cluster.start(store).await;
    }
    cluster.create_first_range().await;
    cluster.write("a", "1").await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster.await_leader(RIGHT).await;
    cluster.await_hibernated(&[1, 2, 3]).await;

    let first = cluster.store(1).host.replica(FIRST).unwrap();
    let last_old = first.shared.read().applied.unwrap().index;
    assert!(is_outdated(&first, NEW) && first.purged_index() < last_old);
    drop(first);

    // Activate the new version. No client write follows, so the stores must stamp the ranges.
    cluster.version = NEW;
    for (_, store) in cluster.running() {
        store.host.ctx.versions.raise(VersionState::at(NEW));
    }
    for (_, store) in cluster.running() {
        eventually("the upgrade of all replicas", || async {
            let replicas = [store.host.replica(FIRST)?, store.host.replica(RIGHT)?];
            let is_done = replicas.iter().all(|it| !is_outdated(it, NEW));
            is_done.then_some(())
        })
        .await;
        let first = store.host.replica(FIRST).unwrap();
        assert_eq!(first.shared.read().version, Some(NEW));
        assert!(first.purged_index() > last_old);
    }

    // A restart finds nothing left to do.
    cluster.stop(1).await;
    cluster.start(1).await;
    assert!(!is_outdated(
        &cluster.store(1).host.replica(FIRST).unwrap(),
        NEW
    ));
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}
