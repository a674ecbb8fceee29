//! A cluster on simulated machines, and its routers.
//!
//! One placement member and the stores run in a deterministic simulation, each behind a `Proxy`.
//! A *router under test* has its RPCs recorded and changed by those proxies. The test prepares and
//! checks data through a second router, whose traffic they pass through.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_common::process::Process;
use holdfast_common::proto::sequencer;
use holdfast_common::testing::simulation::SimWorld;
use holdfast_common::testing::simulation::network::LinkConditions;
use holdfast_common::testing::simulation::volume::CrashKind;
use holdfast_router::testing::cluster::bind;
use holdfast_tests::Admin;
use holdfast_tests::machine::{LogPrefix, Machine, MachineRole, ProcessFuture, never_cancelled};
use holdfast_tests::replica_check::make_leader;
use parking_lot::{Mutex, MutexGuard};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use tokio::task::JoinHandle;
use tokio_util::sync::DropGuard;

use super::proxy::{Proxy, TESTED_ROUTER, Traffic};
use super::*;

/// Simulated time after which a test fails, in milliseconds.
const TIMEOUT_MS: u64 = 60_000;

/// The last octet of the placement member's address. Store N has this plus N.
const PLACEMENT_OCTET: u8 = 10;
/// The machine that runs the test and the routers.
const TEST_OCTET: u8 = 100;

const HTTP_PORT: u16 = 7410;
const RPC_PORT: u16 = 7450;
const PROXY_PORT: u16 = 7451;

thread_local! {
    /// True after a panic on this thread, which a runtime may have caught.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `test` on three stores. Store 1 leads the only range, and the sequencer.
pub(super) fn simulate(test: impl AsyncFnOnce(&TestCluster) + 'static) {
    simulate_stores(3, test);
}

/// Like [`simulate`], with one or three stores. One is faster, and then leads all ranges.
pub(super) fn simulate_stores(stores: usize, test: impl AsyncFnOnce(&TestCluster) + 'static) {
    record_panics();
    let _logs = tracing::subscriber::set_default(
        tracing_subscriber::fmt()
            .with_env_filter(std::env::var("RUST_LOG").unwrap_or_else(|_| "warn".to_owned()))
            .with_timer(LogPrefix)
            .with_ansi(false)
            .with_test_writer()
            .finish(),
    );
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.expect("create a directory");
    let world = SimWorld::new(0);
    world.network().set_link_conditions(LinkConditions {
        max_ms: 0,
        ..LinkConditions::default()
    });

    // A machine's index is the number of its store.
    let traffic = Arc::<Mutex<Traffic>>::default();
    let mut machines = Vec::from_iter((0..=stores).map(|number| {
        let (mut machine, main) = server(number, dir.path(), traffic.clone());
        machine.start(&world, 0, main).expect("start a server");
        machine
    }));
    let kills = Rc::<RefCell<Vec<usize>>>::default();
    let store_dirs = machines[1..].iter().map(Machine::store_dir).collect();
    let cluster = TestCluster::start(world.clone(), traffic, store_dirs, kills.clone());
    let main = Box::pin(async move {
        test(&cluster.await).await;
        Ok(())
    });
    let mut client = Machine::new("test", MachineRole::Clients, TEST_OCTET, dir.path());
    client.start(&world, 0, main).expect("start the test");
    machines.push(client);

    // Run all machines in ticks of one simulated millisecond, until a process exits. That must be
    // the test.
    let exit = (1..TIMEOUT_MS).find_map(|now| {
        world.network().advance(now);
        for store in kills.take() {
            machines[store].crash(&world, now, CrashKind::Process);
        }
        let mut machines = machines.iter_mut();
        machines.find_map(|it| Some((it.step(&world, now)?, it.name.clone())))
    });
    for machine in &mut machines {
        machine.crash(&world, TIMEOUT_MS, CrashKind::Process);
    }
    let exit = exit.expect("the test should end within its simulated time");
    assert_eq!(exit, (Ok(()), "test".to_owned()));
    assert!(!HAS_PANICKED.get(), "a task panicked");
}

fn record_panics() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            previous(info);
        }));
    });
    HAS_PANICKED.set(false);
}

/// Returns the IP address of a store, or for 0 that of the placement member.
pub(super) fn ip_of(number: usize) -> IpAddr {
    Ipv4Addr::new(127, 0, 0, PLACEMENT_OCTET + number as u8).into()
}

/// Returns the address at which [`ip_of`] serves RPCs without its proxy.
pub(super) fn rpc_address(number: usize) -> String {
    SocketAddr::new(ip_of(number), RPC_PORT).to_string()
}

/// Returns the machine of a store, or for 0 of the placement member, and its process.
fn server(number: usize, dir: &Path, traffic: Arc<Mutex<Traffic>>) -> (Machine, ProcessFuture) {
    let (name, role) = match number {
        0 => ("p1".to_owned(), MachineRole::Placement),
        _ => (format!("s{number}"), MachineRole::Store),
    };
    let machine = Machine::new(&name, role, PLACEMENT_OCTET + number as u8, dir);
    let [http, rpc, proxied] = [HTTP_PORT, RPC_PORT, PROXY_PORT].map(|it| machine.address(it));
    let data_dir = machine.dir().to_owned();
    let proxy = Proxy {
        store: number,
        upstream: rpc.clone(),
        routers: Ipv4Addr::new(127, 0, 0, TEST_OCTET).into(),
        traffic,
    };
    let main = Box::pin(async move {
        tokio::spawn(proxy.serve(proxied.clone()));
        if role == MachineRole::Placement {
            let config = holdfast_placement::Config {
                bootstrap: true,
                members: vec![format!("{name}={rpc}")],
                name,
                data_dir,
                http,
                rpc,
                // The host name in the test client's requests.
                advertise_http: Some("router:80".to_owned()),
                ..holdfast_placement::Config::default()
            };
            let exit = holdfast_placement::run(config, Process::default(), never_cancelled());
            return exit.await.map_err(|error| error.to_string());
        }
        let config = holdfast_store::Config {
            name,
            data_dir,
            http,
            rpc,
            advertise: Some(proxied),
            placement: vec![rpc_address(0)],
            // The defaults depend on the host.
            raft_election_max_ms: 750,
            disk_reserve_bytes: 64 << 20,
            memory_bytes: 1 << 30,
            ..holdfast_store::Config::default()
        };
        let exit = holdfast_store::run(config, Process::default(), never_cancelled());
        exit.await.map_err(|error| error.to_string())
    });
    (machine, main)
}

/// A running cluster, as seen by a test. Stores are numbered from 1.
pub(super) struct TestCluster {
    pub world: Arc<SimWorld>,
    pub admin: Admin,
    pub store_dirs: Vec<PathBuf>,
    store_ids: Vec<u64>,
    traffic: Arc<Mutex<Traffic>>,
    /// The stores to kill before the next tick.
    kills: Rc<RefCell<Vec<usize>>>,
    /// The router for the test's own reads and writes, which the proxies ignore.
    other_router: TestRouter,
}

impl TestCluster {
    async fn start(
        world: Arc<SimWorld>,
        traffic: Arc<Mutex<Traffic>>,
        store_dirs: Vec<PathBuf>,
        kills: Rc<RefCell<Vec<usize>>>,
    ) -> Self {
        let admin = Admin::new(format!("http://{}:{HTTP_PORT}", ip_of(0)));
        let settled = admin.wait_settled(store_dirs.len(), Duration::from_secs(30));
        settled.await.expect("the cluster starts");
        admin.disable_schedulers().await.expect("change settings");
        let mut stores = Vec::from_iter(admin.store_names().await.expect("list the stores"));
        stores.sort_by(|(_, one), (_, other)| one.cmp(other));

        let cluster = Self {
            world,
            admin,
            store_dirs,
            store_ids: stores.into_iter().map(|(id, _)| id).collect(),
            traffic,
            kills,
            other_router: TestRouter::start("other", rpc_address(0), Limits::default()).await,
        };
        let sequencer = cluster.admin.system_range().await.expect("the sequencer");
        cluster.transfer(&sequencer, 1).await;
        cluster.set_leader("", 1).await;
        cluster
    }

    /// Returns the address of the placement driver's HTTP API.
    pub(super) fn admin_address(&self) -> SocketAddr {
        SocketAddr::new(ip_of(0), HTTP_PORT)
    }

    /// Returns the records and the faults of the proxies.
    pub(super) fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock()
    }

    /// Starts a router under test, which knows the current ranges and gets no updates.
    pub(super) async fn router(&self, limits: Limits) -> TestRouter {
        let placement = SocketAddr::new(ip_of(0), PROXY_PORT).to_string();
        TestRouter::start(TESTED_ROUTER, placement, limits).await
    }

    /// Splits the range that contains `at`. The right half is led by `leader`.
    pub(super) async fn split(&self, at: &str, leader: usize) {
        self.admin.split(at).await.expect("split");
        self.settle().await;
        self.set_leader(at, leader).await;
    }

    /// Merges all ranges into one, led by `leader`.
    pub(super) async fn merge_all(&self, leader: usize) {
        while let [first, _, ..] = &self.settle().await[..] {
            let path = format!("/v1/ranges/{}/merge", first.id);
            self.admin
                .run_operator(&path, json!({}))
                .await
                .expect("merge");
        }
        self.set_leader("", leader).await;
    }

    /// Waits until the placement driver knows all ranges and their leaders, and returns them.
    pub(super) async fn settle(&self) -> Vec<holdfast_tests::Range> {
        let voters = self.store_ids.len();
        let settled = self.admin.wait_settled(voters, Duration::from_secs(30));
        settled.await.expect("the ranges settle")
    }

    /// Makes `store` the leader of the range that contains `key`.
    pub(super) async fn set_leader(&self, key: &str, store: usize) {
        let mut ranges = self.settle().await.into_iter();
        let range = ranges.rfind(|range| range.start.as_str() <= key);
        self.transfer(&range.expect("a range"), store).await;
    }

    async fn transfer(&self, range: &holdfast_tests::Range, store: usize) {
        let id = self.store_ids[(store - 1) % self.store_ids.len()];
        if range.leader_store != Some(id) {
            make_leader(&self.admin, range, id).await.expect("transfer");
        }
    }

    /// Kills a store for the rest of the test.
    pub(super) async fn kill(&self, store: usize) {
        self.kills.borrow_mut().push(store);
        wait_until(|| self.kills.borrow().is_empty()).await;
    }

    /// Returns a client of a router that no injected fault affects.
    pub(super) async fn client(&self) -> TestClient {
        self.other_router.client().await
    }

    /// Returns the current revision. It can be above that of the last write, because a store may
    /// repeat its request for revisions.
    pub(super) async fn revision(&self) -> u64 {
        self.sequencer(sequencer::Request::Current).await.current.0
    }

    /// Writes a key and returns the revision.
    pub(super) async fn put(&self, key: &[u8], value: &[u8]) -> u64 {
        let path = format!("/v1/kv/{}", percent_encode(key, NON_ALPHANUMERIC));
        let response = self.client().await.put(&path, value).await;
        let etag = response.header("etag").expect("the put succeeds");
        etag.trim_matches('"').parse().expect("numeric revision")
    }

    /// Writes a key, and returns it with the revision.
    pub(super) async fn write(&self, key: &str, value: &str) -> (String, u64) {
        let revision = self.put(key.as_bytes(), value.as_bytes()).await;
        (key.to_owned(), revision)
    }

    /// Writes `value` to many keys. Returns each key with its revision, in revision order.
    pub(super) async fn write_all(&self, keys: &[String], value: &str) -> Vec<(String, u64)> {
        self.put_all(keys, json!({"value": value})).await
    }

    /// Like [`Self::write_all`], with the `fields` of each put other than its key.
    pub(super) async fn put_all(&self, keys: &[String], fields: Value) -> Vec<(String, u64)> {
        let mut written = Vec::new();
        let mut client = self.client().await;
        for keys in keys.chunks(250) {
            let puts = keys.iter().map(|key| {
                let mut put = fields.clone();
                put["key"] = json!(key);
                json!({"put": put})
            });
            let response = post(
                &mut client,
                "/v1/batch",
                &[],
                &json!({"ops": Vec::from_iter(puts)}),
            )
            .await;
            let body = response.json();
            let results = body["results"].as_array().expect("the batch succeeds");
            written.extend(keys.iter().cloned().zip(results.iter().map(revision_of)));
        }
        written.sort_by_key(|(_, revision)| *revision);
        written
    }

    /// Deletes the keys from `start` up to `end` atomically, and returns the revision.
    pub(super) async fn delete(&self, start: &[u8], end: &[u8]) -> u64 {
        let [key, end] = [start, end].map(|key| BASE64_STANDARD.encode(key));
        let body = json!({"key": key, "range_end": end});
        let response = post(&mut self.client().await, "/v3/kv/deleterange", &[], &body).await;
        assert_eq!(response.status, 200, "{}", response.text());
        revision_of(&response.json()["header"])
    }

    /// Returns all records in key order. Omits the keys from `~` on, which [`Self::flush`] writes
    /// as markers.
    pub(super) async fn records(&self) -> Vec<Value> {
        let page = self.client().await.get("/v1/kv?end=~").await.json();
        page["items"].as_array().expect("the scan succeeds").clone()
    }
}

/// A running router. Stops when dropped.
pub(super) struct TestRouter {
    pub address: SocketAddr,
    pub shutdown: CancellationToken,
    _shutdown_guard: DropGuard,
    serving: JoinHandle<()>,
}

impl TestRouter {
    /// Starts a router, and waits until it serves requests.
    async fn start(name: &str, placement: String, limits: Limits) -> Self {
        let http = format!("127.0.0.{TEST_OCTET}:0");
        let config = json!({"http": http, "placement": [placement], "name": name});
        let config = holdfast_router::Config {
            // The host name in the test client's requests.
            advertise: Some("router:80".to_owned()),
            limits,
            ..serde_json::from_value(config).expect("valid configuration")
        };
        let router = bind(config).await.expect("start the router");
        let shutdown = CancellationToken::new();
        let router = Self {
            address: router.local_addr(),
            serving: tokio::spawn(router.serve(shutdown.clone())),
            _shutdown_guard: shutdown.clone().drop_guard(),
            shutdown,
        };
        let mut client = router.client().await;
        while client.get("/v1/kv/absent").await.status == 503 {}
        router
    }

    pub(super) async fn client(&self) -> TestClient {
        TestClient::connect(self.address).await
    }

    /// Shuts the router down gracefully.
    pub(super) async fn stop(self) {
        self.shutdown.cancel();
        self.serving.await.expect("task should not panic");
    }
}
