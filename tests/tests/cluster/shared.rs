//! Three servers for the tests that inject no faults and change no settings. Each of these tests
//! reads, writes and splits only under its own key prefix. It splits with `presplit`, which retries
//! while another test is splitting the same range.

use std::sync::{Arc, Weak};

use holdfast_tests::{Cluster, ClusterOptions};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, oneshot};

use crate::start_cluster;

/// A static is never dropped, so the tests own the cluster, and the last of them removes it.
static CLUSTER: Mutex<Weak<Cluster>> = Mutex::const_new(Weak::new());

/// Returns the cluster that other tests are using, or starts one.
pub(crate) async fn shared_cluster() -> anyhow::Result<Arc<Cluster>> {
    let mut shared = CLUSTER.lock().await;
    if let Some(cluster) = shared.upgrade() {
        return Ok(cluster);
    }

    // The servers stop when the thread that started them ends, so it must outlive this test.
    let (sender, started) = oneshot::channel();
    let runtime = Handle::current();
    std::thread::spawn(move || {
        let options = ClusterOptions::default().heavy();
        let _ = sender.send(runtime.block_on(start_cluster(options)));
        loop {
            std::thread::park();
        }
    });

    let cluster = Arc::new(started.await??);
    cluster.admin().disable_schedulers().await?;
    *shared = Arc::downgrade(&cluster);
    Ok(cluster)
}
