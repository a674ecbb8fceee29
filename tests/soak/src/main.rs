//! The load generator of `just soak`. It uses the etcd API as the API servers of a large Kubernetes
//! cluster do, and checks the responses. It is a separate crate so that it is quick to optimize.
//!
//! Each line of standard input starts a command, without waiting for the earlier ones:
//!
//! * `stage NODES SECONDS` sends the requests of that many nodes.
//! * `servers COUNT` limits the requests to that many of the first URLs.
//! * `delete COUNT` deletes that many config maps.
//! * `outage true` leaves the following requests out of the stage's report, until `outage false`.
//!   A watcher whose history is compacted meanwhile lists again afterwards.
//!
//! The end of the input ends the stage. The watchers and the acknowledged writes are then compared
//! with a scan. The output is one JSON object per line, whose `kind` is `started`, `sample`,
//! `stage`, `deleted` or `contents`.
#![forbid(unsafe_code)]

mod client;
mod contents;
mod latency;
mod objects;
mod watcher;
mod workload;

use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Parser;
use futures::channel::mpsc;
use futures::future::try_join_all;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value, json};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::client::Client;
use crate::contents::Contents;
use crate::workload::{RESOURCES, Workload};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of watchers of each resource, as with three API servers.
const WATCHERS: usize = 3;

#[derive(Parser)]
struct Args {
    /// URLs of the servers
    #[arg(required = true)]
    urls: Vec<String>,
    /// Number of those that are in the cluster at first [default: all]
    #[arg(long)]
    servers: Option<NonZeroUsize>,
    /// Number of objects of 4 KiB
    #[arg(long, default_value_t = 150_000)]
    pods: usize,
    /// Number of objects of 16 KiB
    #[arg(long, default_value_t = 0)]
    config_maps: usize,
    /// Interval between compactions of the history
    #[arg(long, default_value_t = 300)]
    compact_seconds: u64,
    /// Only print the digest of the cluster's contents
    #[arg(long)]
    digest: bool,
    /// PEM files of the CA, the client's certificate and its key, for `https` URLs
    #[arg(long, num_args = 3, value_names = ["CA", "CERT", "KEY"])]
    tls: Option<Vec<PathBuf>>,
}

impl Args {
    fn endpoints(&self) -> Result<Vec<Endpoint>> {
        let endpoint = |url: &String| {
            let endpoint = Endpoint::from_shared(url.clone())?;
            let Some([ca, cert, key]) = self.tls.as_deref() else {
                return Ok(endpoint);
            };
            let tls = ClientTlsConfig::new()
                .ca_certificate(Certificate::from_pem(fs::read(ca)?))
                .identity(Identity::from_pem(fs::read(cert)?, fs::read(key)?));
            Ok(endpoint.tls_config(tls)?)
        };
        self.urls.iter().map(endpoint).collect()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(count) = args.servers {
        client::use_servers(count);
    }
    let mut digests = Map::new();
    let revision = if args.digest {
        digest(&args, &mut digests).await?
    } else {
        run(&args, &mut digests).await?
    };
    let report = json!({"kind": "contents", "revision": revision, "resources": digests});
    println!("{report}");
    Ok(())
}

fn describe(contents: &Contents) -> Value {
    json!({"keys": contents.len(), "digest": contents.digest()})
}

/// Describes each resource in `digests`, and returns the revision of the scans.
async fn digest(args: &Args, digests: &mut Map<String, Value>) -> Result<i64> {
    let client = Client::new(&args.endpoints()?);
    let mut revision = 0;
    for prefix in RESOURCES {
        let (scanned, scanned_at) = Contents::scan(&client, prefix, revision).await?;
        digests.insert(prefix.to_owned(), describe(&scanned));
        revision = scanned_at;
    }
    Ok(revision)
}

/// Runs the commands and checks the result. Then acts as [`digest`], as of the last write.
async fn run(args: &Args, digests: &mut Map<String, Value>) -> Result<i64> {
    let endpoints = args.endpoints()?;
    let compact_every = Duration::from_secs(args.compact_seconds);
    let workload = Workload::create(&endpoints, args.pods, args.config_maps, compact_every).await?;

    let client = Client::new(&endpoints);
    let mut watchers = Vec::new();
    for &prefix in workload.resources() {
        let listed = Contents::scan(&client, prefix, 0).await?;
        for first in 0..WATCHERS {
            let client = Client::new(&endpoints).starting_at(first);
            let task = tokio::spawn(watcher::follow(client, prefix, listed.clone()));
            watchers.push(async move { task.await?.context(prefix) });
        }
    }

    let commands = async {
        let end = stream::once(async { Ok("stop".to_owned()) });
        read_lines()
            .chain(end)
            .try_for_each_concurrent(None, |line| execute(&workload, line))
            .await?;
        workload.finish().await
    };
    let (revision, watched) = tokio::try_join!(commands, try_join_all(watchers))?;

    for (&prefix, watched) in workload.resources().iter().zip(watched.chunks(WATCHERS)) {
        let (scanned, _) = Contents::scan(&client, prefix, revision).await?;
        for contents in watched {
            contents
                .ensure_equal(&scanned)
                .context("a watcher differs from a scan")?;
        }
        workload.check_writes(prefix, &scanned)?;
        digests.insert(prefix.to_owned(), describe(&scanned));
    }
    Ok(revision)
}

async fn execute(workload: &Workload, line: String) -> Result<()> {
    match Vec::from_iter(line.split(' '))[..] {
        ["stage", nodes, seconds] => {
            let duration = Duration::from_secs(seconds.parse()?);
            workload.run_stage(nodes.parse()?, duration).await?;
        }
        ["servers", count] => client::use_servers(count.parse()?),
        ["delete", count] => {
            workload.delete_config_maps(count.parse()?).await?;
            println!("{}", json!({"kind": "deleted"}));
        }
        ["outage", is_expected] => latency::expect_outage(is_expected.parse()?),
        ["stop"] => workload.stop(),
        _ => bail!("unknown command {line:?}"),
    }
    Ok(())
}

/// Reads standard input on its own thread. After a failure, the runtime would wait for the read.
fn read_lines() -> impl Stream<Item = Result<String>> {
    let (sender, receiver) = mpsc::unbounded();
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines();
        lines.try_for_each(|line| sender.unbounded_send(line))
    });
    receiver.err_into()
}
