//! Simulated in-memory disks that lose unsynced writes in a crash.
//!
//! A volume models an LSM database at its API: keyspaces of ordered rows, modified by atomic
//! batches that are each one record in a shared WAL. A sync makes all earlier batches durable. A
//! crash keeps the synced batches and a random prefix of the rest, because WAL pages reach the disk
//! in order and a torn batch is discarded.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::Included;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::Rng;

/// Rows of one keyspace.
pub type Rows = Arc<BTreeMap<Bytes, Bytes>>;

/// Keyspaces by name.
type Keyspaces = BTreeMap<String, Rows>;

/// One change in a batch: the keyspace, the key, and the new value or `None` for a delete.
pub type RowChange = (String, Bytes, Option<Bytes>);

/// The simulated disk of one database.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    current: Keyspaces,
    synced: Keyspaces,
    /// Batches written since the last sync. The first `flushed` of them have reached the operating
    /// system.
    unsynced: Vec<Vec<RowChange>>,
    flushed: usize,
    seqno: u64,
    /// Total number of syncs.
    syncs: u64,
}

/// The way a process crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashKind {
    /// The process was killed. Writes that reached the operating system survive.
    Process,
    /// The machine lost power. Only synced writes are guaranteed to survive.
    PowerLoss,
}

/// All disks in a simulation, by directory.
#[derive(Default)]
pub struct Volumes(HashMap<PathBuf, Arc<Mutex<Volume>>>);

impl Volumes {
    /// Returns the volume for a directory, creating an empty one on first use.
    pub fn for_dir(&mut self, dir: &Path) -> Arc<Mutex<Volume>> {
        self.0.entry(dir.to_owned()).or_default().clone()
    }

    /// Simulates a crash of the process that uses the volumes under `dir`. The volumes are replaced
    /// with recovered copies, so the dead process's handles no longer affect them.
    pub fn crash(&mut self, dir: &Path, crash: CrashKind, random: &mut impl Rng) {
        let mut paths: Vec<_> = self
            .0
            .keys()
            .filter(|path| path.starts_with(dir))
            .cloned()
            .collect();
        paths.sort();
        for path in paths {
            let Some(volume) = self.0.get_mut(&path) else {
                continue;
            };
            let recovered = volume.lock().after_crash(crash, random);
            *volume = Arc::new(Mutex::new(recovered));
        }
    }

    /// Replaces the volumes under `to` with copies of those under `from`.
    pub fn copy(&mut self, from: &Path, to: &Path) {
        self.wipe(to);
        let copies = self.0.iter().filter_map(|(path, volume)| {
            let path = to.join(path.strip_prefix(from).ok()?);
            Some((path, Arc::new(Mutex::new(volume.lock().clone()))))
        });
        let copies: Vec<_> = copies.collect();
        self.0.extend(copies);
    }

    /// Replaces the volumes under `dir` with empty ones.
    pub fn wipe(&mut self, dir: &Path) {
        self.0.retain(|path, _| !path.starts_with(dir));
    }
}

impl Volume {
    /// Returns the current rows of a keyspace.
    pub fn rows(&self, keyspace: &str) -> Rows {
        self.current.get(keyspace).cloned().unwrap_or_default()
    }

    /// Returns the sequence number of the next batch.
    pub fn seqno(&self) -> u64 {
        self.seqno
    }

    /// Returns the number of syncs so far.
    pub fn syncs(&self) -> u64 {
        self.syncs
    }

    /// Writes a batch without syncing it.
    pub fn commit(&mut self, batch: Vec<RowChange>) {
        apply(&mut self.current, &batch);
        self.unsynced.push(batch);
        self.seqno += 1;
    }

    /// Passes all written batches to the operating system, so that they survive a process crash.
    pub fn flush(&mut self) {
        self.flushed = self.unsynced.len();
    }

    /// Makes all written batches durable.
    pub fn sync(&mut self) {
        // Replay the batches instead of cloning `current`: shared rows would be copied in full by
        // the next write.
        for batch in self.unsynced.drain(..) {
            apply(&mut self.synced, &batch);
        }
        self.flushed = 0;
        self.syncs += 1;
    }

    /// Simulates rewriting the keyspace's SSTs without the rows from `first` to `last`, inclusive.
    /// The removal survives any crash, but unsynced batches may still contain those rows, as a WAL
    /// would.
    pub fn drop_range(&mut self, keyspace: &str, first: &[u8], last: &[u8]) {
        for keyspaces in [&mut self.current, &mut self.synced] {
            let Some(rows) = keyspaces.get_mut(keyspace) else {
                continue;
            };
            let rows_in_range = rows.range::<[u8], _>((Included(first), Included(last)));
            let removed_keys: Vec<Bytes> = rows_in_range.map(|(key, _)| key.clone()).collect();
            for key in removed_keys {
                Arc::make_mut(rows).remove(&key);
            }
        }
    }

    fn after_crash(&self, crash: CrashKind, random: &mut impl Rng) -> Self {
        let min_kept = match crash {
            CrashKind::Process => self.flushed,
            CrashKind::PowerLoss => 0,
        };
        let kept = random.random_range(min_kept..=self.unsynced.len());
        let mut recovered = self.synced.clone();
        for batch in &self.unsynced[..kept] {
            apply(&mut recovered, batch);
        }
        Self {
            current: recovered.clone(),
            synced: recovered,
            unsynced: Vec::new(),
            flushed: 0,
            seqno: self.seqno,
            syncs: self.syncs,
        }
    }
}

fn apply(keyspaces: &mut Keyspaces, batch: &[RowChange]) {
    for (keyspace, key, value) in batch {
        let rows = Arc::make_mut(keyspaces.entry(keyspace.clone()).or_default());
        match value {
            Some(value) => rows.insert(key.clone(), value.clone()),
            None => rows.remove(key),
        };
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn put(key: &'static str) -> Vec<RowChange> {
        vec![("rows".to_owned(), Bytes::from(key), Some(Bytes::from(key)))]
    }

    fn keys(volume: &Volume) -> Vec<Bytes> {
        volume.rows("rows").keys().cloned().collect()
    }

    #[test]
    fn power_loss_keeps_synced_batches_and_a_prefix() {
        let mut volume = Volume::default();
        volume.commit(put("a"));
        volume.sync();
        volume.commit(put("b"));
        volume.flush();
        volume.commit(put("c"));
        let mut random = StdRng::seed_from_u64(1);
        let mut seen = BTreeMap::new();
        for _ in 0..100 {
            *seen
                .entry(keys(&volume.after_crash(CrashKind::PowerLoss, &mut random)))
                .or_insert(0) += 1;
        }
        let all: Vec<_> = seen.into_keys().collect();
        assert_eq!(all, [vec!["a"], vec!["a", "b"], vec!["a", "b", "c"]]);
        for _ in 0..100 {
            assert!(keys(&volume.after_crash(CrashKind::Process, &mut random)).len() >= 2);
        }
    }

    #[test]
    fn dropped_range_stays_dropped_after_power_loss() {
        let mut volume = Volume::default();
        for key in ["a", "b", "c", "d"] {
            volume.commit(put(key));
        }
        volume.sync();
        volume.drop_range("rows", b"b", b"c");
        assert_eq!(keys(&volume), ["a", "d"]);
        let recovered = volume.after_crash(CrashKind::PowerLoss, &mut StdRng::seed_from_u64(1));
        assert_eq!(keys(&recovered), ["a", "d"]);
    }
}
