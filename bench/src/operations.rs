//! The operations of each workload.
//!
//! An operation on the etcd API checks its responses, and [`Operations::verify`] checks the data
//! afterwards, so that a server cannot gain by skipping work. The checks assume that no other
//! program writes the same keys.
//!
//! A *group* is a named set of keys that is spread over `PREFIXES` prefixes. The *objects* are
//! the group that is loaded before a run on the etcd API. A *plain key* belongs to no group.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use holdfast_grpc::etcdserverpb::{PutRequest, RangeRequest};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::Mutex;

use crate::error::Failure;
use crate::etcd::{batches, list, put};
use crate::keys::{OBJECTS, PREFIXES, directory, key, plain_key, prefix, value};
use crate::recorder::Outcome;
use crate::session::{Api, Session};
use crate::workload::{Workload, WorkloadKind as Kind};

/// Number of objects that a `List` requests.
const PAGE_OBJECTS: usize = 500;
/// Number of keys that `CreateLeased` attaches to one lease.
const KEYS_PER_LEASE: usize = 1_000;

/// The state of one client.
pub(crate) struct Client {
    session: Session,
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
        self.session.put(self.last_put.insert(request)).await
    }
}

/// The state that the clients of a run share.
pub(crate) struct Operations {
    workload: Workload,
    api: Api,
    /// A group of keys that no other run uses.
    group: String,
    started: Cell<usize>,
    /// The mod revision of each object that is updated, or of each directory of new files.
    revisions: RefCell<HashMap<Bytes, i64>>,
    /// The balance that each account must have, if it has changed.
    balances: RefCell<HashMap<Bytes, i64>>,
    /// The revisions at which the contended lock was acquired and released.
    holders: RefCell<Vec<(i64, i64)>>,
    /// The lease for new keys.
    lease: Mutex<i64>,
}

impl Operations {
    /// Writes or reads the keys that the workload needs, and creates a client for each session.
    pub(crate) async fn prepare(
        workload: Workload,
        api: Api,
        mut sessions: Vec<Session>,
    ) -> Result<(Self, Vec<Client>)> {
        let group = format!("{:08x}", rand::random::<u32>());
        let session = sessions.first_mut().context("no clients")?;
        let mut revisions = HashMap::new();
        if workload.kind == Kind::Transfer {
            let balance = 0i64.to_be_bytes();
            for keys in batches(&group, workload.keys, balance.len()) {
                let puts = keys.into_iter().map(|key| put(key, balance.to_vec(), 0));
                session.put_if(&[], puts.collect()).await?;
            }
        } else if workload.kind == Kind::Update {
            revisions = object_revisions(session).await?;
        }

        let mut clients = Vec::new();
        for (index, mut session) in sessions.into_iter().enumerate() {
            let lease = match workload.kind {
                Kind::Lock | Kind::LockContended => session.grant().await?,
                _ => 0,
            };
            clients.push(Client {
                session,
                index,
                rng: SmallRng::from_os_rng(),
                lease,
                last_put: None,
            });
        }

        let operations = Self {
            workload,
            api,
            group,
            started: Cell::default(),
            revisions: revisions.into(),
            balances: RefCell::default(),
            holders: RefCell::default(),
            lease: Mutex::default(),
        };
        Ok((operations, clients))
    }

    /// Returns the number of operations started.
    pub(crate) fn started(&self) -> usize {
        self.started.get()
    }

    /// Performs one operation. `due` is its scheduled time since the start of the run.
    pub(crate) async fn perform(&self, client: &mut Client, due: Duration) -> Result<Outcome> {
        let number = self.started.replace(self.started.get() + 1);
        let object = self.pick(client);
        let plain = || plain_key(object, self.workload.keys);
        let bytes = self.workload.value_bytes;
        let Client { session, rng, .. } = client;

        match self.workload.kind {
            // The HTTP API.
            Kind::Get if self.api == Api::Http => return read(session, &plain()).await,
            Kind::Put if self.api == Api::Http => {
                let key = plain();
                let value = value(rng, bytes);
                session.http_put(&key, value.clone()).await?;
                client.last_put = Some(put(key.into(), value, 0));
            }
            Kind::Mixed(read_percent) => {
                if rng.random_ratio(read_percent, 100) {
                    return read(session, &plain()).await;
                }
                session.http_put(&plain(), value(rng, bytes)).await?;
            }
            Kind::Scan(limit) => {
                let path = format!("/v1/kv?start={}&limit={limit}", plain());
                let page = session.http_get(&[&path]).await?;
                page.ok_or(Failure::Status(404))?;
                return Ok(Outcome::Scanned);
            }

            // The etcd API.
            Kind::Get | Kind::GetSerializable => {
                let serializable = self.workload.kind == Kind::GetSerializable;
                let kv = session.get(key(OBJECTS, object), serializable).await?;
                ensure!(kv.value.len() == bytes, "wrong value");
                return Ok(Outcome::Read);
            }
            Kind::List | Kind::ListKeys | Kind::Count => {
                self.list(client, object).await?;
                return Ok(Outcome::Scanned);
            }
            Kind::Put => {
                client.put(plain().into(), bytes).await?;
            }
            Kind::Watch => {
                // The watcher computes the latency from the scheduled time in the value.
                let mut value = Vec::from(value(rng, bytes));
                value[..8].copy_from_slice(&(due.as_micros() as u64).to_be_bytes());
                session.put(&put(key(OBJECTS, object), value, 0)).await?;
            }
            Kind::Lock | Kind::LockContended => {
                let contended = self.workload.kind == Kind::LockContended;
                let name = key(&self.group, if contended { 0 } else { client.index });
                let held = session.lock_and_unlock(name, client.lease).await?;
                ensure!(held.0 < held.1, "an unlock has no new revision");
                self.holders.borrow_mut().extend(contended.then_some(held));
            }
            Kind::Register => {
                let key = key(&self.group, number);
                let lease = session.grant().await?;
                session.put(&put(key, value(rng, bytes), lease)).await?;
                session.revoke(lease).await?;
            }
            Kind::Transfer => self.transfer(client).await?,
            Kind::DeletePrefix => {
                let prefix = format!("{}{number}/", prefix(&self.group, number));
                let keys = (0..10).map(|index| format!("{prefix}{index}"));
                let puts = keys.map(|key| put(key.into(), value(rng, bytes), 0));
                session.put_if(&[], puts.collect()).await?;
                ensure!(session.delete_prefix(prefix).await? == 10, "wrong count");
            }
            Kind::Create | Kind::CreateLeased => {
                let lease = match self.workload.kind {
                    Kind::Create => 0,
                    _ => self.shared_lease(session, number).await?,
                };
                let puts = vec![put(key(&self.group, number), value(rng, bytes), lease)];
                session
                    .put_if(&[0], puts)
                    .await?
                    .context("a new key exists")?;
            }
            Kind::CreateFile => self.create_file(client, number).await?,
            Kind::Directories => {
                let puts = directory(rng, bytes).map(|(key, value)| put(key, value, 0));
                session.put_if(&[], puts.collect()).await?;
            }
            Kind::Update => {
                let key = key(OBJECTS, object);
                let expected = *self.revisions.borrow().get(&key).context("no object")?;
                let puts = vec![put(key.clone(), value(rng, bytes), 0)];
                let written = session.put_if(&[expected], puts).await?;
                let revision = written
                    .filter(|new| *new > expected)
                    .context("not updated")?;
                self.revisions.borrow_mut().insert(key, revision);
            }
        }
        Ok(Outcome::Updated)
    }

    /// Returns the index of a random key that the client may use.
    fn pick(&self, client: &mut Client) -> usize {
        let Workload { keys, clients, .. } = self.workload;
        if !self.workload.kind.divides_keys() {
            return client.rng.random_range(0..keys);
        }
        let start = |index: usize| index * keys / clients;
        client
            .rng
            .random_range(start(client.index)..start(client.index + 1))
    }

    /// Writes an object, so that no cached result is valid, and then reads its prefix.
    async fn list(&self, client: &mut Client, object: usize) -> Result<()> {
        let value_bytes = self.workload.value_bytes;
        let written = client.put(key(OBJECTS, object), value_bytes).await?;

        // The objects are assigned to the prefixes in turn. Compute how many this prefix has, and
        // how many keys and value bytes the response must contain.
        let count = (self.workload.keys - object % PREFIXES).div_ceil(PREFIXES);
        let (limit, keys, bytes) = match self.workload.kind {
            Kind::List => (PAGE_OBJECTS, count.min(PAGE_OBJECTS), value_bytes),
            Kind::ListKeys => (0, count, 0),
            _ => (0, 0, 0),
        };
        let request = RangeRequest {
            limit: limit as i64,
            keys_only: self.workload.kind == Kind::ListKeys,
            count_only: self.workload.kind == Kind::Count,
            ..list(prefix(OBJECTS, object))
        };
        let page = client.session.range(&request).await?;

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

    /// Moves one unit between two accounts. The operation's timeout bounds the retries.
    async fn transfer(&self, client: &mut Client) -> Result<()> {
        let accounts = self.workload.keys;
        let from = client.rng.random_range(0..accounts);
        let to = (from + client.rng.random_range(1..accounts)) % accounts;
        let changes = [(key(&self.group, from), -1), (key(&self.group, to), 1)];
        loop {
            let mut expected = Vec::new();
            let mut puts = Vec::new();
            for (key, change) in &changes {
                let mut kv = client.session.get(key.clone(), false).await?;
                let balance = kv.value.try_get_i64()?.wrapping_add(*change);
                expected.push(kv.mod_revision);
                puts.push(put(kv.key, balance.to_be_bytes().to_vec(), 0));
            }
            if client.session.put_if(&expected, puts).await?.is_some() {
                break;
            }
        }

        for (key, change) in changes {
            *self.balances.borrow_mut().entry(key).or_default() += change;
        }
        Ok(())
    }

    /// Creates a file in the client's own directory, as a file system does that keeps its metadata
    /// in etcd. The three keys are far apart, so they are in different ranges of a split cluster.
    async fn create_file(&self, client: &mut Client, number: usize) -> Result<()> {
        let name = |offset, kind, id| {
            let prefix = prefix(&self.group, client.index + offset);
            Bytes::from(format!("{prefix}{kind}/{id}"))
        };
        let directory = name(0, "directory", client.index);
        let keys = [
            directory.clone(),
            name(1, "entry", number),
            name(2, "inode", number),
        ];

        let mut found = Vec::new();
        for key in &keys {
            found.push(client.session.mod_revision(key.clone()).await?);
        }
        // A failed create may have been applied, so the directory can be newer than expected.
        let known = self.revisions.borrow().get(&directory).copied();
        ensure!(found[0] >= known.unwrap_or(0), "stale directory");
        ensure!(found[1..] == [0, 0], "a new key exists");

        let bytes = self.workload.value_bytes;
        let puts = keys.map(|key| put(key, value(&mut client.rng, bytes), 0));
        let written = client.session.put_if(&found, puts.into()).await?;
        let revision = written.context("not created")?;
        self.revisions.borrow_mut().insert(directory, revision);
        Ok(())
    }

    /// Returns the current lease. As in Kubernetes, all clients wait while one replaces it.
    async fn shared_lease(&self, session: &mut Session, number: usize) -> Result<i64> {
        let mut lease = self.lease.lock().await;
        if *lease == 0 || number.is_multiple_of(KEYS_PER_LEASE) {
            *lease = session.grant().await?;
        }
        Ok(*lease)
    }

    /// Checks the data after a run in which every operation succeeded.
    pub(crate) async fn verify(&self, clients: &mut [Client]) -> Result<()> {
        // Each client's last put must be readable. No other client writes its key.
        for Client {
            session, last_put, ..
        } in &mut *clients
        {
            if let Some(PutRequest { key, value, .. }) = last_put.take() {
                let found = match self.api {
                    Api::Http => {
                        session
                            .http_get(&["/v1/kv/", str::from_utf8(&key)?])
                            .await?
                    }
                    Api::Etcd => Some(session.get(key, false).await?.value),
                };
                ensure!(found == Some(value), "a put was lost");
            }
        }
        if self.api == Api::Http {
            return Ok(());
        }

        // Each holder must have released the lock before the next one acquired it.
        let mut holders = self.holders.take();
        holders.sort_unstable();
        ensure!(
            holders.is_sorted_by(|a, b| a.1 <= b.0),
            "a lock had two holders"
        );

        // The run's own group must have exactly the keys that the workload leaves behind.
        let session = &mut clients.first_mut().context("no clients")?.session;
        let is_transfer = self.workload.kind == Kind::Transfer;
        let kvs = session.group(&self.group, !is_transfer).await?;
        let is_correct = match self.workload.kind {
            Kind::Transfer => {
                let balances = self.balances.take();
                let balance = |key| balances.get(key).unwrap_or(&0).to_be_bytes();
                kvs.len() == self.workload.keys
                    && kvs.iter().all(|kv| kv.value[..] == balance(&kv.key))
            }
            Kind::Create | Kind::CreateLeased => kvs.len() == self.started.get(),
            // An entry and an inode for each file, and one key for each directory.
            Kind::CreateFile => kvs.len() == 2 * self.started.get() + self.revisions.take().len(),
            Kind::Update => object_revisions(session).await? == self.revisions.take(),
            _ => kvs.is_empty(),
        };
        ensure!(is_correct, "the data differs from the acknowledged writes");
        Ok(())
    }
}

async fn read(session: &mut Session, key: &str) -> Result<Outcome> {
    let value = session.http_get(&["/v1/kv/", key]).await?;
    Ok(value.map_or(Outcome::NotFound, |_| Outcome::Read))
}

async fn object_revisions(session: &mut Session) -> Result<HashMap<Bytes, i64>> {
    let kvs = session.group(OBJECTS, true).await?.into_iter();
    Ok(kvs.map(|kv| (kv.key, kv.mod_revision)).collect())
}
