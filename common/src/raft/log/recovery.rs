//! From the directory to memory: opening the log, and loading a group from it.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::cache::Budget;
use super::committer::Committer;
use super::database::{Database, KEYSPACES};
use super::disk_usage::Footprint;
use super::error::Error;
use super::health::Health;
use super::keys::{self, GroupId, GroupRow};
use super::metrics::Metrics;
use super::queue::Queue;
use super::reader::READERS;
use super::records::{self, Malformed};
use super::state::State;
use super::term_index::Leaders;
use super::{Known, OpenError, Options, Shared, format};
use crate::raft::types::{Entry, LogId};
use crate::storage::stats::TableWatch;
use crate::storage::wal;
use crate::storage::wal::{Acknowledged, SEAL_KEY, Seal};

/// An open log whose committer has not been started.
pub(super) struct Opened {
    pub(super) shared: Shared,
    pub(super) committer: Committer,
}

/// Opens the log in `dir`, or creates it.
pub(super) fn open(dir: &Path, options: Options) -> Result<Opened, OpenError> {
    format::claim(dir)?;
    wal::check(dir, KEYSPACES)?.require_intact()?;
    let database = Arc::new(Database::open(dir, &options)?);
    let damaged = |why: String| OpenError::Damaged {
        file: dir.to_owned(),
        offset: 0,
        why,
    };
    let last = last_commit(&database).map_err(|error| damaged(error.to_string()))?;
    let acknowledged = Acknowledged::open(dir, last)?;
    let queue = Arc::new(Queue::default());
    let runtime = Handle::try_current().ok();
    if let Some(runtime) = &runtime {
        queue.wake_from(runtime);
    }
    let health = Arc::new(Health::new());
    let commits = Arc::new(AtomicU64::new(last));
    let metrics = Metrics::new();
    let tables = database.stats().each_ref().map(TableWatch::new);
    let committer = Committer {
        database: Arc::clone(&database),
        queue: Arc::clone(&queue),
        health: Arc::clone(&health),
        acknowledged,
        metrics: metrics.clone(),
        runtime,
        purges: HashMap::new(),
        commits: Arc::clone(&commits),
        durable: last,
    };
    let mut shared = Shared {
        database,
        queue,
        health,
        budget: Arc::new(Budget::new(options.total_cache_bytes, options.group_cache_bytes)),
        groups: Mutex::new(HashMap::new()),
        commits,
        footprint: Footprint::new(dir, metrics),
        tables: Mutex::new(tables),
        readers: Arc::new(Semaphore::new(READERS as usize)),
    };
    let stored = shared.load_all().map_err(|error| damaged(error.to_string()))?;
    *shared.groups.get_mut() = stored;
    Ok(Opened { shared, committer })
}

/// Every group that has a row, in order.
pub(super) fn groups(database: &Database) -> Result<Vec<GroupId>, Error> {
    let mut groups = Vec::new();
    for row in database.scan(keys::GROUP_PREFIX) {
        let group =
            keys::group_of(&row?.0).ok_or_else(|| Error::Failed("a row without a group".to_owned()))?;
        if groups.last() != Some(&group) {
            groups.push(group);
        }
    }
    Ok(groups)
}

impl Shared {
    /// A group as it is stored, or none if it never was. Nothing may be queued for it.
    pub(super) fn load(&self, group: GroupId) -> Result<Option<State>, Error> {
        let database = &self.database;
        if read(database, group, GroupRow::Dropping, |_| Ok(()))?.is_some() {
            return Err(Error::Dropped(group));
        }
        let Some(purged) = read(database, group, GroupRow::Purged, records::decode_purged)? else {
            return Ok(None);
        };
        let vote = read(database, group, GroupRow::Vote, records::decode_vote)?;
        let noted = read(database, group, GroupRow::Leaders, records::decode_leaders)?.unwrap_or_default();
        let span = match self.oldest_entry(group, purged)? {
            None => None,
            Some(oldest) => Some((oldest.0, self.last_entry(group, oldest, noted.last())?)),
        };
        let mut state = State::stored(group, vote, purged, span, Arc::clone(&self.budget));
        if let Some((_, last)) = span {
            state.leaders = Leaders::of_log(noted, last);
        }
        Ok(Some(state))
    }

    /// The oldest entry of a group, which follows what was purged.
    fn oldest_entry(&self, group: GroupId, purged: Option<LogId>) -> Result<Option<(u64, Bytes)>, Error> {
        let first = purged.map_or(0, |purged| purged.index.saturating_add(1));
        if let Some(row) = self.database.entry(group, first)? {
            return Ok(Some((first, row)));
        }
        let oldest = self.database.entries(group, first, u64::MAX).next().transpose()?;
        if purged.is_some() && oldest.is_some() {
            return Err(Error::Corrupt {
                group,
                what: format!("entry {first} is missing"),
            });
        }
        Ok(oldest)
    }

    /// The last entry of a log whose oldest is `oldest`. `noted` may be one of its entries, too.
    ///
    /// To look for it from behind would read a block of every table. A log has no hole, so it is searched for in steps that double
    /// until they are too far, and then halve (Bentley and Yao, 1976).
    fn last_entry(
        &self,
        group: GroupId,
        oldest: (u64, Bytes),
        noted: Option<&LogId>,
    ) -> Result<LogId, Error> {
        let (mut index, mut row) = oldest;
        if let Some(noted) = noted.filter(|noted| noted.index > index)
            && let Some(found) = self.database.entry(group, noted.index)?
        {
            (index, row) = (noted.index, found);
        }
        let (mut missing, mut step) = (u64::MAX, 1);
        while missing - index > 1 {
            let next = index + step.min((missing - index) / 2);
            match self.database.entry(group, next)? {
                Some(found) => (index, row) = (next, found),
                None => missing = next,
            }
            step = step.saturating_mul(2);
        }
        let last = records::decode_entry(index, &row).map_err(|error| corrupt(group, error))?;
        Ok(last.log_id)
    }

    /// Every group that is stored. One that can't be loaded is left out: whoever asks for it learns why.
    fn load_all(&self) -> Result<HashMap<GroupId, Known>, Error> {
        let groups = groups(&self.database)?.into_iter();
        let load = |group| {
            let state = self.load(group).ok()??;
            if let Some(purged) = state.purged {
                self.database.forget(group, purged.index);
            }
            Some((group, Known::Stored(Box::new(state))))
        };
        Ok(groups.filter_map(load).collect())
    }
}

impl Shared {
    /// Shows every entry of a group, in order.
    pub(super) fn read_entries(&self, group: GroupId, mut look: impl FnMut(&Entry)) -> Result<(), Error> {
        let Some(bounds) = self.load(group)?.map(|state| state.bounds()) else {
            return Ok(());
        };
        let first = bounds.purged.map_or(0, |purged| purged.index.saturating_add(1));
        let mut expected = None;
        for row in self.database.entries(group, first, u64::MAX) {
            let (index, row) = row?;
            if expected.is_some_and(|expected| expected != index) {
                return Err(Error::Corrupt {
                    group,
                    what: format!(
                        "entry {index} comes after entry {}",
                        expected.unwrap_or(index) - 1
                    ),
                });
            }
            expected = Some(index + 1);
            look(&records::decode_entry(index, &row).map_err(|error| corrupt(group, error))?);
        }
        Ok(())
    }
}

/// The number of the last batch, zero in a new database.
fn last_commit(database: &Database) -> Result<u64, Error> {
    match database.get(SEAL_KEY)? {
        None => Ok(0),
        Some(row) => Seal::decode(&row)
            .map(|seal| seal.commit)
            .ok_or_else(|| Error::Failed("the seal of the last batch makes no sense".to_owned())),
    }
}

fn read<T>(
    database: &Database,
    group: GroupId,
    row: GroupRow,
    decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
) -> Result<Option<T>, Error> {
    let value = database.get(&keys::group_row(group, row))?;
    value
        .map(|value| decode(&value).map_err(|error| corrupt(group, error)))
        .transpose()
}

fn corrupt(group: GroupId, error: Malformed) -> Error {
    Error::Corrupt {
        group,
        what: error.to_string(),
    }
}
