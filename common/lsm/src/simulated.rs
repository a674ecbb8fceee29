//! A [`Database`] on a simulated disk.

use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use bytes::Bytes;
use fjall::{PersistMode, Result};
use holdfast_common::testing::simulation::volume::{Rows, Volume};
use parking_lot::Mutex;

use super::{Database, Ingestion, Iter, KeyRange, KeyspaceId, KeyspaceWrite, Options, Snapshot};

pub(super) struct SimulatedDatabase {
    volume: Arc<Mutex<Volume>>,
    names: Vec<&'static str>,
}

impl SimulatedDatabase {
    pub(super) fn new(volume: Arc<Mutex<Volume>>, options: &Options) -> Self {
        let names = options.keyspaces.iter().map(|(name, _)| *name).collect();
        Self { volume, names }
    }

    fn rows(&self, keyspace: KeyspaceId) -> Rows {
        self.volume.lock().rows(self.names[keyspace])
    }
}

impl Database for SimulatedDatabase {
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.rows(keyspace).get(key).cloned())
    }

    fn snapshot(&self, keyspace: KeyspaceId) -> Arc<dyn Snapshot> {
        Arc::new(SimulatedSnapshot(self.rows(keyspace)))
    }

    fn commit(&self, batch: Vec<KeyspaceWrite>) -> Result<()> {
        let named = |change: KeyspaceWrite| {
            (
                self.names[change.keyspace].to_owned(),
                change.key,
                change.value,
            )
        };
        self.volume
            .lock()
            .commit(batch.into_iter().map(named).collect());
        Ok(())
    }

    fn persist(&self, mode: PersistMode) -> Result<()> {
        match mode {
            PersistMode::Buffer => self.volume.lock().flush(),
            PersistMode::SyncData | PersistMode::SyncAll => self.volume.lock().sync(),
        }
        Ok(())
    }

    fn seqno(&self) -> u64 {
        self.volume.lock().seqno()
    }

    fn ingest(&self, keyspace: KeyspaceId) -> Result<Box<dyn Ingestion + '_>> {
        Ok(Box::new(SimulatedIngestion {
            database: self,
            keyspace,
            batch: Vec::new(),
        }))
    }

    fn drop_range(&self, keyspace: KeyspaceId, first: &[u8], last: &[u8]) {
        self.volume
            .lock()
            .drop_range(self.names[keyspace], first, last);
    }
}

struct SimulatedSnapshot(Rows);

impl Snapshot for SimulatedSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0.get(key).cloned())
    }

    fn range(&self, range: KeyRange<'_>) -> Iter {
        // `BTreeMap::range` panics on some empty ranges.
        let is_empty = match range {
            (Included(start), Included(end)) => start > end,
            (Included(start) | Excluded(start), Included(end) | Excluded(end)) => start >= end,
            _ => false,
        };
        let rows = (!is_empty).then(|| self.0.range::<[u8], _>(range));
        let rows = rows.into_iter().flatten();
        let rows: Vec<_> = rows
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        Box::new(rows.into_iter().map(Ok))
    }
}

struct SimulatedIngestion<'a> {
    database: &'a SimulatedDatabase,
    keyspace: KeyspaceId,
    batch: Vec<KeyspaceWrite>,
}

impl Ingestion for SimulatedIngestion<'_> {
    fn write(&mut self, key: &[u8], value: Option<Bytes>) -> Result<()> {
        self.batch.push(KeyspaceWrite {
            keyspace: self.keyspace,
            key: Bytes::copy_from_slice(key),
            value,
        });
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<()> {
        self.database.commit(self.batch)?;
        self.database.persist(PersistMode::SyncData)
    }
}
