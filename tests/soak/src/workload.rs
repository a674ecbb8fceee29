//! The requests of a Kubernetes cluster, and their rates.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::lease_client::LeaseClient;
use holdfast_grpc::etcdserverpb::request_op::Request;
use holdfast_grpc::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use rand::seq::SliceRandom;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tonic::transport::Endpoint;
use tonic::{Code, Response};

use crate::client::{self, Client};
use crate::contents::{Contents, PAGE_KEYS};
use crate::latency::{self, SAMPLE, STAGE};
use crate::objects::Object;
use crate::watcher::END;

const NODES: &str = "/registry/leases/kube-node-lease/";
const PODS: &str = "/registry/pods/";
const EVENTS: &str = "/registry/events/";
const CONFIG_MAPS: &str = "/registry/configmaps/";
pub(crate) const RESOURCES: [&str; 4] = [NODES, PODS, EVENTS, CONFIG_MAPS];

const NODE_BYTES: usize = 512;
const POD_BYTES: usize = 4096;
const EVENT_BYTES: usize = 768;
/// Config maps are most of the data. They are large because the checks keep a record for each key.
const CONFIG_MAP_BYTES: usize = 16_384;
const NAMESPACES: usize = 300;

/// Kubernetes keeps events for an hour. With a shorter time, the data stops growing early in a run.
const EVENT_TTL: Duration = Duration::from_secs(600);
/// The API server shares a lease among this many events, for at most [`LEASE_REUSE`].
const EVENTS_PER_LEASE: usize = 1000;
const LEASE_REUSE: Duration = Duration::from_secs(60);

/// Concurrent requests of one kind. Further requests wait, which counts toward their latency.
const MAX_IN_FLIGHT: usize = 1000;
const LOADING_CLIENTS: usize = 64;
const DELETING_CLIENTS: usize = 64;
/// Watchers receive each deleted value, so an unlimited rate would leave them far behind.
const DELETE_INTERVAL: Duration = Duration::from_millis(2);

/// The lease that new events get.
struct SharedLease {
    id: i64,
    granted: Instant,
    events: usize,
}

/// All objects. As in an API server, each resource has its own connections.
pub(crate) struct Workload {
    node_client: Client,
    pod_client: Client,
    event_client: Client,
    config_map_client: Client,
    nodes: RefCell<Vec<Rc<Mutex<Object>>>>,
    pods: Vec<Mutex<Object>>,
    /// The indexes of deleted pods, which the next changes replace.
    deleted_pods: RefCell<Vec<usize>>,
    /// The config maps, in key order.
    config_maps: Vec<Mutex<Object>>,
    lease: Mutex<Option<SharedLease>>,
    /// The events, by the grant time and the ID of their lease.
    events: RefCell<BTreeMap<(Instant, i64), Vec<Object>>>,
    /// The revision at which the next compaction ends.
    compact_at: Cell<i64>,
    compact_every: Duration,
    stop: Notify,
}

impl Workload {
    /// Creates this many pods and config maps in an empty cluster.
    pub(crate) async fn create(
        endpoints: &[Endpoint],
        pods: usize,
        config_maps: usize,
        compact_every: Duration,
    ) -> Result<Self> {
        let mut keys = Vec::from_iter((0..config_maps).map(|_| new_key(CONFIG_MAPS)));
        keys.sort_unstable();
        let workload = Self {
            node_client: Client::new(endpoints),
            pod_client: Client::new(endpoints),
            event_client: Client::new(endpoints),
            config_map_client: Client::new(endpoints),
            nodes: RefCell::default(),
            pods: (0..pods).map(|_| Mutex::new(new_object(PODS))).collect(),
            deleted_pods: RefCell::default(),
            config_maps: Vec::from_iter(keys.into_iter().map(Object::absent).map(Mutex::new)),
            lease: Mutex::default(),
            events: RefCell::default(),
            compact_at: Cell::new(0),
            compact_every,
            stop: Notify::new(),
        };
        load(&workload.pod_client, workload.pods.iter(), POD_BYTES).await?;

        // In random order, each file gets keys of all ranges, which makes it hard to free.
        let mut shuffled = Vec::from_iter(&workload.config_maps);
        shuffled.shuffle(&mut rand::rng());
        let client = &workload.config_map_client;
        load(client, shuffled.into_iter(), CONFIG_MAP_BYTES).await?;
        workload.compact().await?;
        Ok(workload)
    }

    /// Returns the prefixes that are written. On etcd, a watcher of any other would seem stuck.
    pub(crate) fn resources(&self) -> &'static [&'static str] {
        if self.config_maps.is_empty() {
            &RESOURCES[..RESOURCES.len() - 1]
        } else {
            &RESOURCES
        }
    }

    /// Ends the running stage early.
    pub(crate) fn stop(&self) {
        self.stop.notify_waiters();
    }

    /// Sends the requests of `nodes` nodes for `duration`, and prints their latencies.
    pub(crate) async fn run_stage(&self, nodes: u32, duration: Duration) -> Result<()> {
        // Register the nodes that this stage adds.
        let added = (self.nodes.borrow().len()..nodes as usize)
            .map(|_| Object::absent(format!("{NODES}node-{:016x}", rand::random::<u64>())));
        let added = Vec::from_iter(added.map(Mutex::new).map(Rc::new));
        load(&self.node_client, added.iter().map(Rc::as_ref), NODE_BYTES).await?;
        self.nodes.borrow_mut().extend(added);
        SAMPLE.lock().take_report("sample");
        println!("{}", STAGE.lock().take_report("started"));

        let seconds = Duration::from_secs;
        let stage = Stage {
            start: Instant::now(),
            duration,
            stop: &self.stop,
        };
        let update_config_maps = async {
            if self.config_maps.is_empty() {
                return Ok(());
            }
            let update = |_| self.update_config_map();
            stage.every(seconds(100) / nodes, "write", update).await
        };
        tokio::try_join!(
            stage.every(seconds(10) / nodes, "write", |turn| self
                .renew_node(turn % nodes)),
            stage.every(seconds(50) / nodes, "write", |_| self.change_pod()),
            stage.every(seconds(100) / nodes, "write", |_| self.create_event()),
            update_config_maps,
            stage.every(seconds(100) / nodes, "get", |_| self.read_pod()),
            stage.every(seconds(2), "list", |_| self.list_namespace()),
            stage.every(seconds(20), "count", |turn| self.count(turn as usize)),
            stage.every(self.compact_every, "compact", |_| self.compact()),
            stage.every(seconds(420), "list_all", |_| self.list_all_pods()),
            // The latency of this step shows whether the load generator itself keeps up.
            stage.every(seconds(10), "timer", |_| async {
                println!("{}", SAMPLE.lock().take_report("sample"));
                Ok(())
            }),
        )?;
        println!("{}", STAGE.lock().take_report("stage"));
        Ok(())
    }

    async fn renew_node(&self, index: u32) -> Result<()> {
        let node = self.nodes.borrow()[index as usize].clone();
        node.lock()
            .await
            .put(&self.node_client, NODE_BYTES, 0)
            .await
    }

    /// Updates, deletes or creates a pod, in the ratio 3:1:1. A new pod has a new name.
    async fn change_pod(&self) -> Result<()> {
        let deleted = self.deleted_pods.borrow_mut().pop();
        let index = deleted.unwrap_or_else(|| rand::random_range(0..self.pods.len()));
        let mut pod = self.pods[index].lock().await;
        if !pod.exists() {
            *pod = new_object(PODS);
        } else if rand::random_ratio(1, 4) {
            pod.delete(&self.pod_client).await?;
            self.deleted_pods.borrow_mut().push(index);
            return Ok(());
        }
        pod.put(&self.pod_client, POD_BYTES, 0).await
    }

    /// Updates a random config map. The deleted ones come first, so it retries with a later one.
    async fn update_config_map(&self) -> Result<()> {
        let client = &self.config_map_client;
        let mut first = rand::random_range(0..self.config_maps.len());
        loop {
            let mut object = self.config_maps[first].lock().await;
            if object.exists() {
                return object.put(client, CONFIG_MAP_BYTES, 0).await;
            }
            ensure!(first + 1 < self.config_maps.len(), "no config map is left");
            first = rand::random_range(first + 1..self.config_maps.len());
        }
    }

    /// Deletes the first `count` config maps in key order, which empties their ranges.
    pub(crate) async fn delete_config_maps(&self, count: usize) -> Result<()> {
        let mut ticks = interval(DELETE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let ticks = stream::poll_fn(move |context| ticks.poll_tick(context).map(Some));

        let delete = async |object: &Mutex<Object>| -> Result<()> {
            let started = Instant::now();
            object.lock().await.delete(&self.config_map_client).await?;
            latency::record("delete", started.elapsed());
            Ok(())
        };
        stream::iter(self.config_maps.iter().take(count))
            .zip(ticks)
            .map(|(object, _)| Ok(object))
            .try_for_each_concurrent(DELETING_CLIENTS, &delete)
            .await
    }

    async fn read_pod(&self) -> Result<()> {
        let pod = &self.pods[rand::random_range(0..self.pods.len())];
        pod.lock().await.read(&self.pod_client).await
    }

    async fn create_event(&self) -> Result<()> {
        let (granted, lease) = self.event_lease().await?;
        let mut event = new_object(EVENTS);
        event.put(&self.event_client, EVENT_BYTES, lease).await?;
        self.events
            .borrow_mut()
            .entry((granted, lease))
            .or_default()
            .push(event);
        Ok(())
    }

    /// Returns the grant time and the ID of the lease for one more event.
    async fn event_lease(&self) -> Result<(Instant, i64)> {
        let mut current = self.lease.lock().await;
        if let Some(lease) = current.as_mut()
            && lease.events < EVENTS_PER_LEASE
            && lease.granted.elapsed() < LEASE_REUSE
        {
            lease.events += 1;
            return Ok((lease.granted, lease.id));
        }

        let granted = Instant::now();
        let ttl = EVENT_TTL.as_secs() as i64;
        let request = LeaseGrantRequest { id: 0, ttl };
        let send = |channel| async { LeaseClient::new(channel).lease_grant(request).await };
        let id = self.event_client.call(send).await?.id;
        *current = Some(SharedLease {
            id,
            granted,
            events: 1,
        });
        Ok((granted, id))
    }

    async fn list_namespace(&self) -> Result<()> {
        let request = RangeRequest {
            limit: PAGE_KEYS,
            ..client::under(&random_namespace(PODS))
        };
        self.pod_client.range(&request).await.map(drop)
    }

    async fn list_all_pods(&self) -> Result<()> {
        Contents::scan(&self.pod_client, PODS, 0).await.map(drop)
    }

    async fn count(&self, turn: usize) -> Result<()> {
        let resources = self.resources();
        let request = RangeRequest {
            count_only: true,
            ..client::under(resources[turn % resources.len()])
        };
        self.pod_client.range(&request).await.map(drop)
    }

    /// Discards the history from before the previous call, as the API server does.
    async fn compact(&self) -> Result<()> {
        let now = self.node_client.range(&client::under("compact/")).await?;
        let revision = self.compact_at.replace(client::revision(now.header)?);
        if revision == 0 {
            return Ok(());
        }

        let request = CompactionRequest {
            revision,
            physical: false,
        };
        let send = |channel| async {
            match KvClient::new(channel).compact(request).await {
                // An earlier attempt was applied.
                Err(status) if status.code() == Code::OutOfRange => Ok(Response::new(())),
                result => result.map(|response| response.map(drop)),
            }
        };
        self.node_client.call(send).await
    }

    /// Ends the watchers, and returns the revision at which they end.
    pub(crate) async fn finish(&self) -> Result<i64> {
        // Renew the leases, so that no event expires while the copies are compared.
        let leases = Vec::from_iter(self.events.borrow().keys().copied());
        for (granted, id) in leases {
            let send = |channel| async move {
                let request = stream::iter([LeaseKeepAliveRequest { id }]);
                let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
                responses.into_inner().message().await.map(Response::new)
            };
            let renewed = self.event_client.call(send).await?;
            if renewed.context("a keep-alive got no response")?.ttl <= 0 {
                ensure!(granted.elapsed() >= EVENT_TTL, "lease {id} expired early");
                let expired = self.events.borrow_mut().remove(&(granted, id));
                if let Some(event) = expired.and_then(|mut events| events.pop()) {
                    event.wait_until_deleted(&self.event_client).await?;
                }
            }
        }

        let put = |prefix| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("{prefix}{END}").into(),
                ..PutRequest::default()
            })),
        };
        let request = TxnRequest {
            success: self.resources().iter().map(put).collect(),
            ..TxnRequest::default()
        };
        let send = |channel| async { KvClient::new(channel).txn(request.clone()).await };
        client::revision(self.node_client.call(send).await?.header)
    }

    /// Fails unless `scanned` has exactly the acknowledged writes under `prefix`, and [`END`].
    pub(crate) fn check_writes(&self, prefix: &str, scanned: &Contents) -> Result<()> {
        let mut expected = 1;
        let mut check = |object: &Object| {
            expected += usize::from(object.exists());
            object.ensure_in(scanned)
        };
        match prefix {
            NODES => self
                .nodes
                .borrow()
                .iter()
                .try_for_each(|it| check(&*it.try_lock()?))?,
            PODS => self
                .pods
                .iter()
                .try_for_each(|it| check(&*it.try_lock()?))?,
            CONFIG_MAPS => self
                .config_maps
                .iter()
                .try_for_each(|it| check(&*it.try_lock()?))?,
            _ => self
                .events
                .borrow()
                .values()
                .flatten()
                .try_for_each(check)?,
        }

        let found = scanned.len();
        ensure!(
            found == expected,
            "{prefix} has {found} keys instead of {expected}"
        );
        Ok(())
    }
}

struct Stage<'a> {
    start: Instant,
    duration: Duration,
    stop: &'a Notify,
}

impl Stage<'_> {
    /// Starts `operation` once per `period`, without waiting for earlier ones. Latency counts from
    /// the scheduled time, so a stall is not hidden by the requests that it delays.
    async fn every<F: Future<Output = Result<()>>>(
        &self,
        period: Duration,
        name: &'static str,
        operation: impl Fn(u32) -> F,
    ) -> Result<()> {
        let due = |turn: u32| self.start + period * turn;
        let turns = (1..).take_while(|turn| period * *turn <= self.duration);
        let wait = async |turn| {
            if due(turn) > Instant::now() {
                sleep_until(due(turn)).await;
            }
            Ok(turn)
        };
        let run = async |turn| {
            operation(turn).await.context(name)?;
            latency::record(name, due(turn).elapsed());
            Ok(())
        };
        stream::iter(turns)
            .then(&wait)
            .take_until(self.stop.notified())
            .try_for_each_concurrent(MAX_IN_FLIGHT, &run)
            .await
    }
}

async fn load(
    client: &Client,
    objects: impl Iterator<Item = &Mutex<Object>>,
    bytes: usize,
) -> Result<()> {
    let create = async |object: &Mutex<Object>| object.lock().await.put(client, bytes, 0).await;
    stream::iter(objects.map(Ok))
        .try_for_each_concurrent(LOADING_CLIENTS, &create)
        .await
}

fn random_namespace(prefix: &str) -> String {
    format!(
        "{prefix}namespace-{:03}/",
        rand::random_range(0..NAMESPACES)
    )
}

fn new_key(prefix: &str) -> String {
    let namespace = random_namespace(prefix);
    format!("{namespace}app-{:016x}", rand::random::<u64>())
}

fn new_object(prefix: &str) -> Object {
    Object::absent(new_key(prefix))
}
