//! The load generator of `just soak`. It uses the etcd API as the API servers of a large Kubernetes
//! cluster do, and checks the responses. It is a separate crate so that it is quick to optimize.
//!
//! Each line of standard input, `NODES SECONDS`, runs one stage. At the end of the input, the
//! watchers and the acknowledged writes are compared with a scan. The output is one JSON object per
//! line, whose `kind` is `started`, `sample`, `stage` or `contents`.
#![forbid(unsafe_code)]

mod client;
mod contents;
mod latency;
mod objects;
mod watcher;
mod workload;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use futures::future::try_join_all;
use serde_json::json;

use crate::client::Client;
use crate::contents::Contents;
use crate::workload::{RESOURCES, Workload};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
struct Args {
    /// URLs of the servers
    #[arg(required = true)]
    urls: Vec<String>,
    /// Number of objects of 4 KiB
    #[arg(long, default_value_t = 150_000)]
    pods: usize,
    /// Only print the digest of the cluster's contents
    #[arg(long)]
    digest: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let revision = if args.digest { 0 } else { run(&args).await? };

    let (contents, _) = Contents::scan(&Client::new(&args.urls)?, "/registry/", revision).await?;
    let keys = contents.len();
    let digest = contents.digest();
    println!(
        "{}",
        json!({"kind": "contents", "keys": keys, "digest": digest})
    );
    Ok(())
}

/// Runs the stages and checks the result. Returns the revision of the last write.
async fn run(args: &Args) -> Result<i64> {
    let workload = Workload::create(&args.urls, args.pods).await?;

    // Each server gets one watcher of each resource, as with three API servers.
    let mut watchers = Vec::new();
    for prefix in RESOURCES {
        let listed = Contents::scan(&Client::new(&args.urls)?, prefix, 0).await?;
        for first in 0..args.urls.len() {
            let mut urls = args.urls.clone();
            urls.rotate_left(first);
            let task = tokio::spawn(watcher::follow(Client::new(&urls)?, prefix, listed.clone()));
            watchers.push(async move { task.await?.context(prefix) });
        }
    }

    let stages = async {
        while let Some(line) = read_line().await? {
            let (nodes, seconds) = line.split_once(' ').context("expected `NODES SECONDS`")?;
            let duration = Duration::from_secs(seconds.parse()?);
            workload.run_stage(nodes.parse()?, duration).await?;
        }
        workload.finish().await
    };
    let (revision, watched) = tokio::try_join!(stages, try_join_all(watchers))?;

    let client = Client::new(&args.urls)?;
    for (prefix, watched) in RESOURCES.into_iter().zip(watched.chunks(args.urls.len())) {
        let (scanned, _) = Contents::scan(&client, prefix, revision).await?;
        for contents in watched {
            contents
                .ensure_equal(&scanned)
                .context("a watcher differs from a scan")?;
        }
        workload.check_writes(prefix, &scanned)?;
    }
    Ok(revision)
}

async fn read_line() -> Result<Option<String>> {
    let line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?;
    Ok(line.transpose()?)
}
