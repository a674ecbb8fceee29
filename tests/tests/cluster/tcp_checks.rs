//! Checks that the TCP checks of a load balancer are not logged.
//!
//! Such a health check opens a connection and resets it without sending anything. If that were
//! logged as a failed TLS handshake, the checks would fill the log.

use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_tests::{ClusterOptions, TlsCluster};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::PROGRAM;

const REJECTION: &str = "rejected an HTTP client";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_that_is_reset_before_the_handshake_is_not_logged() -> Result<()> {
    let cluster = TlsCluster::start_with(PROGRAM, ClusterOptions::servers(1)).await?;
    for (earlier, role) in ["router-1", "placement-1", "store-1"]
        .into_iter()
        .enumerate()
    {
        let address = cluster.url(role)?.replace("https://", "");
        for _ in 0..5 {
            // With a linger time of zero, dropping the socket resets the connection.
            TcpStream::connect(&address).await?.set_zero_linger()?;
        }

        // A client that fails the handshake is logged.
        let mut client = TcpStream::connect(&address).await?;
        let line = format!("{REJECTION} addr={}", client.local_addr()?);
        client.write_all(b"this is not TLS").await?;
        client.shutdown().await?;
        let is_logged = async || Ok(cluster.log("server-1")?.contains(&line));
        let timeout = Duration::from_secs(60);
        cluster
            .admin()
            .wait_until(&line, timeout, is_logged)
            .await?;

        let log = cluster.log("server-1")?;
        // The roles share one log, which must have only that line for each port so far.
        ensure!(log.matches(REJECTION).count() == earlier + 1, "{log}");
    }
    Ok(())
}
