//! Checks that other users of the machine cannot read a data directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use holdfast_tests::ClusterOptions;

use crate::start_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_and_existing_data_directories_become_private() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let root = cluster.data_dir("server-1");
    let dirs = [root.join("placement"), root.join("store"), root];
    let check = || {
        for dir in &dirs {
            let mode = fs::metadata(dir)?.permissions().mode() & 0o777;
            ensure!(mode == 0o700, "{} has mode {mode:o}", dir.display());
        }
        Ok(())
    };
    check()?;

    // Earlier releases left the mode to the umask.
    cluster.stop_member("server-1").await?;
    for dir in &dirs {
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    }
    cluster.start_member("server-1").await?;
    check()
}
