//! RPC transport benchmark: a server and a client, each on its own thread and runtime, exchange
//! 128-byte messages over one loopback connection.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use futures::future::try_join_all;
use holdfast_common::env::clock;
use holdfast_common::rpc::{
    Client, ClientConfig, ClusterIdCell, Lane, PeerInfo, Reply, Request, Server, ServerConfig,
    Service,
};
use holdfast_common::types::ids::ClusterId;
use holdfast_common::types::role::Role;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

const ECHO: u16 = 1;
const BODY: &[u8] = &[7; 128];

struct Echo;

impl Service for Echo {
    fn call(&self, request: Request, reply: Reply) {
        reply.send(request.body);
    }
}

fn main() {
    divan::main();
}

/// Measures the time to complete `calls` concurrent calls.
#[divan::bench(args = [1, 64, 256])]
fn echo(bencher: Bencher, calls: usize) {
    let cluster = ClusterIdCell::known(ClusterId(1));
    let server_runtime = runtime();
    let config = ServerConfig::new(PeerInfo::new(Role::Store, 1, "echo"), cluster.clone());
    let server = server_runtime
        .block_on(Server::bind("127.0.0.1:0", config, Arc::new(Echo)))
        .expect("bind a port");
    let addr = server
        .local_addr()
        .expect("get the local address")
        .to_string();
    let shutdown = CancellationToken::new();
    thread::scope(|threads| {
        let stopped = shutdown.clone();
        threads.spawn(move || server_runtime.block_on(server.serve(stopped)));
        let client_runtime = runtime();
        let peer = client_runtime.block_on(async {
            let caller = PeerInfo::new(Role::Router, 1, "caller");
            Client::new(ClientConfig::default(), cluster, caller).peer(&addr, Lane::Fast)
        });
        bencher.counter(ItemsCount::new(calls)).bench_local(|| {
            let deadline = clock::now() + Duration::from_secs(5);
            let responses = try_join_all(
                (0..calls).map(|_| peer.call(ECHO, Bytes::from_static(BODY), deadline)),
            );
            client_runtime
                .block_on(responses)
                .expect("receive all responses")
        });
        shutdown.cancel();
    });
}

fn runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("build a runtime")
}
