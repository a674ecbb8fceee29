//! Slowloris test: thousands of clients that stay idle, send one byte at a time or never read, next
//! to a few normal clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::Client;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::memory::MemoryMonitor;
use crate::probe::ForegroundLoad;
use crate::{start_cluster, test_duration};

const IDLE: usize = 5_000;
const SLOW: usize = 200;
const STALLED: usize = 50;
const CLIENTS: usize = 4;
const DURATION: Duration = Duration::from_secs(30);
/// Allows 48 KiB for each connection, and three pages of 1 MiB for each stalled scan.
const MAX_EXTRA_MIB: u64 = ((IDLE + SLOW + STALLED) * 48 / 1024 + STALLED * 3) as u64;

/// Misbehaving clients. Each reconnects after the router drops it.
struct SlowClients {
    stop: Arc<AtomicBool>,
    disconnects: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl SlowClients {
    fn start(address: &str) -> Self {
        let mut slow_clients = Self {
            stop: Arc::default(),
            disconnects: Arc::default(),
            tasks: JoinSet::new(),
        };
        for number in 0..IDLE + SLOW + STALLED {
            let stop = slow_clients.stop.clone();
            let disconnects = slow_clients.disconnects.clone();
            let address = address.to_owned();
            slow_clients.tasks.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    // Any ending counts: a clean close, a reset or a refused connection.
                    let _ = match number {
                        number if number < IDLE => idle(&address).await,
                        number if number < IDLE + SLOW => slow(&address).await,
                        _ => stalled(&address).await,
                    };
                    disconnects.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
            });
        }
        slow_clients
    }

    fn stop(mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.abort_all();
        self.disconnects.load(Ordering::Relaxed)
    }
}

/// Sends one request and keeps the connection open.
async fn idle(address: &str) -> std::io::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    socket
        .write_all(b"GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .await?;
    drain(&mut socket).await
}

/// Sends a request one byte at a time.
async fn slow(address: &str) -> std::io::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    let head = b"PUT /v1/kv/slowloris-put HTTP/1.1\r\nhost: localhost\r\n\
        content-length: 100000\r\n\r\n";
    for byte in head.iter().chain(std::iter::repeat_n(&b'x', 100_000)) {
        socket.write_all(&[*byte]).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drain(&mut socket).await
}

/// Requests a streaming scan and never reads the response.
async fn stalled(address: &str) -> std::io::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    let head = b"GET /v1/kv?prefix=slowloris-row HTTP/1.1\r\nhost: localhost\r\n\
        accept: application/x-ndjson\r\n\r\n";
    socket.write_all(head).await?;
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    Ok(())
}

async fn drain(socket: &mut TcpStream) -> std::io::Result<()> {
    let mut bytes = [0; 4_096];
    while socket.read(&mut bytes).await? > 0 {}
    Ok(())
}

/// Writes more data than the socket buffers can hold.
async fn fill(client: &Client) -> anyhow::Result<()> {
    for row in 0..400 {
        let response = client
            .put(&format!("slowloris-row/{row:04}"), vec![b'x'; 64 << 10])
            .await?;
        ensure!(response.status < 300, "{response:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clients_do_not_starve_other_clients() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    // In a server, the growth of the store's caches would hide that of the router.
    let client = cluster.add_router("router").await?;
    fill(&client).await?;
    let work = async |prefix: &str, duration: Duration| {
        let work = ForegroundLoad::start(&client, prefix, CLIENTS);
        tokio::time::sleep(duration).await;
        work.stop().await
    };
    let alone = work("alone", DURATION).await?;
    let router_memory = MemoryMonitor::start(cluster.member("router")?.pid)?;
    let address = client
        .url()
        .strip_prefix("http://")
        .context("router URL is not http")?;
    let slow_clients = SlowClients::start(address);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let under_attack = work("beside", test_duration(DURATION)?).await?;
    let disconnects = slow_clients.stop();
    let after = work("again", DURATION).await?;
    for (phase, latencies) in [
        ("alone", &alone),
        ("with slow clients", &under_attack),
        ("afterwards", &after),
    ] {
        println!("{phase}: {latencies}");
    }
    let extra = router_memory.extra() >> 20;
    println!(
        "{IDLE} idle, {SLOW} slow, {STALLED} stalled; {disconnects} disconnects; router memory \
         grew by {extra} MiB"
    );
    ensure!(under_attack.count() > 0, "no progress with slow clients");
    ensure!(extra < MAX_EXTRA_MIB, "{extra} MiB");
    cluster.assert_no_errors()
}
