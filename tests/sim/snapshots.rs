//! Saves snapshots of the whole key space through etcd's `Snapshot` call, while the simulation
//! injects faults. The history checker verifies the contents of those that succeed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_tests::workload::Recorder;

/// Saves a snapshot every second, until one succeeds after `stop` is set.
pub(crate) async fn run(mut recorder: Recorder, stop: Arc<AtomicBool>) -> anyhow::Result<()> {
    for _ in 0..60 {
        if recorder.save_snapshot().await? && stop.load(Ordering::Relaxed) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    anyhow::bail!("no snapshot succeeded after the faults")
}
