//! The scorecard: workloads that resemble etcd applications. `docs/benchmarks.md` lists them.
//!
//! Each operation checks its responses, and [`Run::verify`] checks the data afterwards, so that a
//! server cannot gain by skipping work.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use holdfast_bench::KeySpace;
use holdfast_grpc::etcdserverpb::{PutRequest, RangeRequest};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::Mutex;

use crate::requests::{Api, PREFIXES, key, list, prefix, put, value};

/// The group of keys that is loaded before the first row.
const OBJECTS: &str = "objects";
pub(crate) const OBJECT_BYTES: usize = 2_048;
const SMALL_BYTES: usize = 128;
const PAGE_OBJECTS: usize = 500;
const KEYS_PER_LEASE: usize = 1_000;

/// The kind of operation that the clients of a row repeat.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    Get,
    GetSerializable,
    List,
    ListKeys,
    Count,
    Put,
    Watch,
    Lock {
        contended: bool,
    },
    Register,
    Transfer {
        accounts: usize,
    },
    DeletePrefix,
    CreateLeased,
    Create,
    Update,
    PutLarge,
    /// Uses Holdfast's HTTP API. etcd gets [`Self::Put`] instead.
    HttpPut,
}

/// The name, workload and number of clients of each row, in the order in which they run.
pub(crate) const ROWS: [(&str, Workload, usize); 20] = [
    ("get-1", Workload::Get, 1),
    ("get", Workload::Get, 64),
    ("get-serializable", Workload::GetSerializable, 64),
    ("list", Workload::List, 4),
    ("list-keys", Workload::ListKeys, 4),
    ("count", Workload::Count, 4),
    ("put-1", Workload::Put, 1),
    ("put", Workload::Put, 64),
    ("http-put", Workload::HttpPut, 64),
    ("watch", Workload::Watch, 64),
    ("lock", Workload::Lock { contended: false }, 16),
    ("lock-contended", Workload::Lock { contended: true }, 16),
    ("register", Workload::Register, 64),
    ("transfer", Workload::Transfer { accounts: 10_000 }, 64),
    ("transfer-contended", Workload::Transfer { accounts: 4 }, 12),
    ("delete-prefix", Workload::DeletePrefix, 16),
    ("create-leased", Workload::CreateLeased, 64),
    ("create", Workload::Create, 64),
    ("update", Workload::Update, 64),
    ("put-64k", Workload::PutLarge, 16),
];

/// Writes the objects.
pub(crate) async fn load_objects(api: &mut Api, count: usize) -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(0);
    load(api, OBJECTS, count, || value(&mut rng, OBJECT_BYTES)).await
}

async fn load(
    api: &mut Api,
    group: &str,
    count: usize,
    mut value: impl FnMut() -> Vec<u8>,
) -> Result<()> {
    // In key order, a transaction rarely spans ranges.
    let mut keys = Vec::from_iter((0..count).map(|index| key(group, index)));
    keys.sort();
    for keys in keys.chunks(100) {
        let puts = keys.iter().map(|key| put(key.clone(), value(), 0));
        api.put_if(&[], puts.collect()).await?;
    }
    Ok(())
}

/// The state of one client.
pub(crate) struct Client {
    api: Api,
    pub(crate) index: usize,
    rng: SmallRng,
    /// The lease of the client's locks.
    lease: i64,
    /// The last unconditional put.
    last_put: Option<PutRequest>,
}

impl Client {
    /// Writes a new value of this size, and returns its revision.
    async fn put(&mut self, key: Bytes, bytes: usize) -> Result<i64> {
        let request = put(key, value(&mut self.rng, bytes), 0);
        self.api.put(self.last_put.insert(request)).await
    }
}

/// The state that the clients of one round on one cluster share.
pub(crate) struct Run {
    workload: Workload,
    clients: usize,
    objects: usize,
    small_keys: KeySpace,
    /// A group of keys that no other run on the cluster uses.
    group: String,
    /// Number of operations started.
    pub(crate) started: Cell<usize>,
    /// The mod revision of each object, for updates.
    revisions: RefCell<HashMap<Bytes, i64>>,
    /// The balance that each account must have, if it has changed.
    balances: RefCell<HashMap<Bytes, i64>>,
    /// The revisions at which the contended lock was acquired and released.
    holders: RefCell<Vec<(i64, i64)>>,
    /// The lease for new keys.
    lease: Mutex<i64>,
}

impl Run {
    /// Writes or reads the keys that the workload needs, and creates a client for each of `apis`.
    pub(crate) async fn prepare(
        workload: Workload,
        group: String,
        objects: usize,
        mut apis: Vec<Api>,
    ) -> Result<(Self, Vec<Client>)> {
        let api = apis.first_mut().context("no clients")?;
        let mut revisions = HashMap::new();
        if let Workload::Transfer { accounts } = workload {
            load(api, &group, accounts, || 0i64.to_be_bytes().to_vec()).await?;
        } else if workload == Workload::Update {
            revisions = object_revisions(api).await?;
        }

        let mut clients = Vec::new();
        for (index, mut api) in apis.into_iter().enumerate() {
            let lease = match workload {
                Workload::Lock { .. } => api.grant().await?,
                _ => 0,
            };
            clients.push(Client {
                api,
                index,
                rng: SmallRng::from_os_rng(),
                lease,
                last_put: None,
            });
        }

        let run = Self {
            workload,
            clients: clients.len(),
            objects,
            small_keys: KeySpace::new(objects as u64),
            group,
            started: Cell::default(),
            revisions: revisions.into(),
            balances: RefCell::default(),
            holders: RefCell::default(),
            lease: Mutex::default(),
        };
        Ok((run, clients))
    }

    /// Performs one operation. `due` is its scheduled time since the start of the run.
    pub(crate) async fn operate(&self, client: &mut Client, due: Duration) -> Result<()> {
        let number = self.started.replace(self.started.get() + 1);
        let object = self.pick(client, self.objects);
        let Client { api, rng, .. } = client;
        match self.workload {
            Workload::Get | Workload::GetSerializable => {
                let serializable = self.workload == Workload::GetSerializable;
                let kv = api.get(key(OBJECTS, object), serializable).await?;
                ensure!(kv.value.len() == OBJECT_BYTES, "wrong value");
            }
            Workload::List | Workload::ListKeys | Workload::Count => {
                self.list(client, object).await?
            }
            Workload::Put => {
                let key = self.small_keys.key(object as u64).into();
                client.put(key, SMALL_BYTES).await?;
            }
            Workload::HttpPut => {
                let (key, value) = (self.small_keys.key(object as u64), value(rng, SMALL_BYTES));
                api.0.put_over_http(key, &value).await?;
                client.last_put = Some(put(key.into(), value, 0));
            }
            Workload::PutLarge => {
                let key = key("large", self.pick(client, self.clients.max(500)));
                client.put(key, 64 << 10).await?;
            }
            Workload::Watch => {
                let mut value = value(rng, OBJECT_BYTES);
                value[..8].copy_from_slice(&(due.as_micros() as u64).to_be_bytes());
                api.put(&put(key(OBJECTS, object), value, 0)).await?;
            }
            Workload::Lock { contended } => {
                let name = key(&self.group, if contended { 0 } else { client.index });
                let held = api.lock_and_unlock(name, client.lease).await?;
                ensure!(held.0 < held.1, "an unlock has no new revision");
                self.holders.borrow_mut().extend(contended.then_some(held));
            }
            Workload::Register => {
                let key = key(&self.group, number);
                let lease = api.grant().await?;
                api.put(&put(key, value(rng, SMALL_BYTES), lease)).await?;
                api.revoke(lease).await?;
            }
            Workload::Transfer { accounts } => self.transfer(client, accounts).await?,
            Workload::DeletePrefix => {
                let prefix = format!("{}{number}/", prefix(&self.group, number));
                let keys = (0..10).map(|index| format!("{prefix}{index}"));
                let puts = keys.map(|key| put(key.into(), value(rng, SMALL_BYTES), 0));
                api.put_if(&[], puts.collect()).await?;
                ensure!(api.delete_prefix(prefix).await? == 10, "wrong count");
            }
            Workload::Create | Workload::CreateLeased => {
                let (bytes, lease) = match self.workload {
                    Workload::Create => (OBJECT_BYTES, 0),
                    _ => (512, self.shared_lease(api, number).await?),
                };
                let puts = vec![put(key(&self.group, number), value(rng, bytes), lease)];
                api.put_if(&[0], puts).await?.context("a new key exists")?;
            }
            Workload::Update => {
                let key = key(OBJECTS, object);
                let expected = *self.revisions.borrow().get(&key).context("no object")?;
                let puts = vec![put(key.clone(), value(rng, OBJECT_BYTES), 0)];
                let written = api.put_if(&[expected], puts).await?;
                let revision = written
                    .filter(|new| *new > expected)
                    .context("not updated")?;
                self.revisions.borrow_mut().insert(key, revision);
            }
        }
        Ok(())
    }

    /// Picks one of `count` keys from the client's own share, so that its last write is known.
    fn pick(&self, client: &mut Client, count: usize) -> usize {
        let start = |index: usize| index * count / self.clients;
        client
            .rng
            .random_range(start(client.index)..start(client.index + 1))
    }

    /// Writes an object, so that no cached result is valid, and then reads its prefix.
    async fn list(&self, client: &mut Client, object: usize) -> Result<()> {
        let written = client.put(key(OBJECTS, object), OBJECT_BYTES).await?;

        let count = (self.objects - object % PREFIXES).div_ceil(PREFIXES);
        let (limit, keys, bytes) = match self.workload {
            Workload::List => (PAGE_OBJECTS, count.min(PAGE_OBJECTS), OBJECT_BYTES),
            Workload::ListKeys => (0, count, 0),
            _ => (0, 0, 0),
        };
        let request = RangeRequest {
            limit: limit as i64,
            keys_only: self.workload == Workload::ListKeys,
            count_only: self.workload == Workload::Count,
            ..list(prefix(OBJECTS, object))
        };
        let page = client.api.range(&request).await?;

        ensure!(
            page.header.is_some_and(|header| header.revision >= written),
            "stale list"
        );
        ensure!(
            (page.count, page.kvs.len()) == (count as i64, keys),
            "wrong count"
        );
        ensure!(page.kvs.is_sorted_by(|a, b| a.key < b.key), "wrong order");
        ensure!(
            page.kvs.iter().all(|kv| kv.value.len() == bytes),
            "wrong value"
        );
        Ok(())
    }

    /// Moves one unit between two accounts. The deadline of the run bounds the retries.
    async fn transfer(&self, client: &mut Client, accounts: usize) -> Result<()> {
        let from = client.rng.random_range(0..accounts);
        let to = (from + client.rng.random_range(1..accounts)) % accounts;
        let changes = [(key(&self.group, from), -1), (key(&self.group, to), 1)];
        loop {
            let mut expected = Vec::new();
            let mut puts = Vec::new();
            for (key, change) in &changes {
                let mut kv = client.api.get(key.clone(), false).await?;
                let balance = kv.value.try_get_i64()?.wrapping_add(*change);
                expected.push(kv.mod_revision);
                puts.push(put(kv.key, balance.to_be_bytes().to_vec(), 0));
            }
            if client.api.put_if(&expected, puts).await?.is_some() {
                break;
            }
        }

        for (key, change) in changes {
            *self.balances.borrow_mut().entry(key).or_default() += change;
        }
        Ok(())
    }

    /// Returns the current lease. As in Kubernetes, all clients wait while one replaces it.
    async fn shared_lease(&self, api: &mut Api, number: usize) -> Result<i64> {
        let mut lease = self.lease.lock().await;
        if *lease == 0 || number.is_multiple_of(KEYS_PER_LEASE) {
            *lease = api.grant().await?;
        }
        Ok(*lease)
    }

    /// Checks the data after a run in which every operation succeeded.
    pub(crate) async fn verify(self, clients: &mut [Client]) -> Result<()> {
        for Client { api, last_put, .. } in &mut *clients {
            if let Some(PutRequest { key, value, .. }) = last_put.take() {
                ensure!(api.get(key, false).await?.value == value, "a put was lost");
            }
        }

        let mut holders = self.holders.take();
        holders.sort_unstable();
        ensure!(
            holders.is_sorted_by(|a, b| a.1 <= b.0),
            "a lock had two holders"
        );

        let api = &mut clients.first_mut().context("no clients")?.api;
        let is_transfer = matches!(self.workload, Workload::Transfer { .. });
        let kvs = api.group(&self.group, !is_transfer).await?;
        let is_correct = match self.workload {
            Workload::Transfer { accounts } => {
                let balances = self.balances.take();
                let balance = |key| balances.get(key).unwrap_or(&0).to_be_bytes();
                kvs.len() == accounts && kvs.iter().all(|kv| kv.value[..] == balance(&kv.key))
            }
            Workload::Create | Workload::CreateLeased => kvs.len() == self.started.get(),
            Workload::Update => object_revisions(api).await? == self.revisions.take(),
            _ => kvs.is_empty(),
        };
        ensure!(is_correct, "the data differs from the acknowledged writes");
        Ok(())
    }
}

async fn object_revisions(api: &mut Api) -> Result<HashMap<Bytes, i64>> {
    let kvs = api.group(OBJECTS, true).await?.into_iter();
    Ok(kvs.map(|kv| (kv.key, kv.mod_revision)).collect())
}
