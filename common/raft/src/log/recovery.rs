//! Recovery: opens the Raft log and loads its groups from disk.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use holdfast_lsm::wal;
use holdfast_lsm::wal::{AckFile, MARKER_KEY, SequenceMarker};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use super::cache::CacheBudget;
use super::committer::{GrowthSignal, LogCommitter};
use super::database::{KEYSPACES, LogDatabase};
use super::error::Error;
use super::health::LogHealth;
use super::keys::{self, GroupId, GroupRow};
use super::queue::LogWriteQueue;
use super::reader::MAX_BLOCKING_READS;
use super::records::{self, MalformedRecord};
use super::state::GroupLogState;
use super::term_index::TermIndex;
use super::{CachedGroup, LogOptions, LogShared, OpenError, format};
use crate::types::{Entry, LogId};

/// Opens or creates the log in `dir`. The caller starts the committer.
pub(super) fn open(
    dir: &Path,
    options: LogOptions,
) -> Result<(LogShared, LogCommitter), OpenError> {
    format::check_or_create(dir)?;

    // Verify the WAL before fjall replays it, because fjall silently drops everything after an
    // invalid batch.
    wal::check(dir, KEYSPACES)?;
    let database = Arc::new(LogDatabase::open(dir, &options)?);

    // A WAL that lost its last batches looks intact. So a separate file records the number of the
    // last batch that was acknowledged, and opening it fails if the WAL ends earlier.
    let last_batch = last_batch_number(&database).map_err(|error| open_error(dir, error))?;
    let ack_file = AckFile::open(dir, last_batch)?;

    let queue = Arc::new(LogWriteQueue::default());
    let runtime = Handle::try_current().ok();
    let health = Arc::new(LogHealth::default());
    let commits = Arc::new(AtomicU64::new(last_batch));
    let last_durable = watch::Sender::new(last_batch);
    let metrics = crate::metrics::of(options.role);
    let grown = Arc::default();
    let committer = LogCommitter {
        metrics,
        database: Arc::clone(&database),
        queue: Arc::clone(&queue),
        health: Arc::clone(&health),
        ack_file,
        runtime,
        unsynced_purges: HashMap::new(),
        commits: Arc::clone(&commits),
        last_durable: last_durable.clone(),
        growth: GrowthSignal::new(options.memtable_bytes, Arc::clone(&grown)),
    };

    let mut shared = LogShared {
        role: options.role,
        database,
        queue,
        health,
        cache_budget: Arc::new(CacheBudget::new(
            options.total_cache_bytes,
            options.group_cache_bytes,
        )),
        groups: Mutex::new(HashMap::new()),
        commits,
        last_durable,
        grown,
        dir: Arc::new(dir.to_owned().into()),
        read_permits: Arc::new(Semaphore::new(MAX_BLOCKING_READS as usize)),
    };

    let stored = shared.load_all().map_err(|error| open_error(dir, error))?;
    *shared.groups.get_mut() = stored;
    Ok((shared, committer))
}

/// Classifies a failed read. A store with corrupt data is quarantined and rebuilt, so an I/O error,
/// which may be temporary, must not count as corruption.
fn open_error(dir: &Path, error: Error) -> OpenError {
    if !error.is_corruption() {
        return OpenError::io(dir, error.into());
    }
    OpenError::corrupt(dir, error.to_string())
}

/// Returns all groups that have at least one row, in order.
pub(super) fn list_groups(database: &LogDatabase) -> Result<Vec<GroupId>, Error> {
    let mut groups = Vec::new();
    for row in database.scan(keys::GROUP_PREFIX) {
        let group = keys::parse_group(&row?.0)
            .ok_or_else(|| Error::CorruptDatabase("group row has an invalid key".to_owned()))?;
        if groups.last() != Some(&group) {
            groups.push(group);
        }
    }
    Ok(groups)
}

impl LogShared {
    /// Loads a group's stored state, or returns `None` if there is none. No writes may be queued
    /// for the group.
    pub(super) fn load(&self, group: GroupId) -> Result<Option<GroupLogState>, Error> {
        let get = |row| self.database.get(&keys::group_row(group, row));
        let malformed = |error| corrupt(group, error);
        if get(GroupRow::Dropping)?.is_some() {
            return Err(Error::Dropped(group));
        }

        // This row is written with the group's first batch, so a group without it has no state.
        let Some(purged) = get(GroupRow::Purged)? else {
            return Ok(None);
        };
        let purged = records::decode_purged(&purged).map_err(malformed)?;
        let vote = get(GroupRow::Vote)?.map(|row| records::decode_vote(&row));
        let vote = vote.transpose().map_err(malformed)?;
        let term_starts = match get(GroupRow::TermIndex)? {
            Some(row) => records::decode_term_index(&row).map_err(malformed)?,
            None => Vec::new(),
        };

        // The end of the log is not stored, which saves a row in every append. Search for it,
        // starting at the first entry of the last term.
        let span = match self.oldest_entry(group, purged)? {
            None => None,
            Some(oldest) => Some((
                oldest.0,
                self.last_entry(group, oldest, term_starts.last())?,
            )),
        };

        let mut state =
            GroupLogState::from_stored(group, vote, purged, span, Arc::clone(&self.cache_budget));
        if let Some((_, last)) = span {
            state.term_index = TermIndex::recover(term_starts, last);
        }
        Ok(Some(state))
    }

    /// Returns a group's oldest entry, which must directly follow the last purged one. If none was
    /// purged, the log may start at any index.
    fn oldest_entry(
        &self,
        group: GroupId,
        purged: Option<LogId>,
    ) -> Result<Option<(u64, Bytes)>, Error> {
        let first = purged.map_or(0, |purged| purged.index.saturating_add(1));
        if let Some(row) = self.database.entry(group, first)? {
            return Ok(Some((first, row)));
        }
        let oldest = self
            .database
            .entries(group, first, u64::MAX)
            .next()
            .transpose()?;
        if purged.is_some() && oldest.is_some() {
            return Err(Error::missing_entry(group, first));
        }
        Ok(oldest)
    }

    /// Finds the last entry of a log that starts at `oldest`. The search starts at `hint` if that
    /// entry exists.
    ///
    /// A reverse scan would read a block from every SST. The log has no gaps, so this uses point
    /// lookups in an exponential search (Bentley and Yao, 1976).
    fn last_entry(
        &self,
        group: GroupId,
        oldest: (u64, Bytes),
        hint: Option<&LogId>,
    ) -> Result<LogId, Error> {
        let (mut index, mut row) = oldest;
        if let Some(hint) = hint.filter(|hint| hint.index > index)
            && let Some(value) = self.database.entry(group, hint.index)?
        {
            (index, row) = (hint.index, value);
        }

        let mut first_missing = u64::MAX;
        let mut step = 1;
        while first_missing - index > 1 {
            let next = index + step.min((first_missing - index) / 2);
            match self.database.entry(group, next)? {
                Some(value) => (index, row) = (next, value),
                None => first_missing = next,
            }
            step = step.saturating_mul(2);
        }

        let last = records::decode_entry(index, &row).map_err(|error| corrupt(group, error))?;
        Ok(last.log_id)
    }

    /// Loads all stored groups. A group that fails to load is skipped; its error is returned when
    /// the group is requested.
    fn load_all(&self) -> Result<HashMap<GroupId, CachedGroup>, Error> {
        let groups = list_groups(&self.database)?.into_iter();
        let load = |group| {
            let state = self.load(group).ok()??;
            if let Some(purged) = state.purged {
                self.database.mark_purged(group, purged.index);
            }
            Some((group, CachedGroup::Preloaded(Box::new(state))))
        };
        Ok(groups.filter_map(load).collect())
    }

    /// Calls `visit` on every entry of a group, in order.
    pub(super) fn read_entries(
        &self,
        group: GroupId,
        mut visit: impl FnMut(&Entry),
    ) -> Result<(), Error> {
        let Some(bounds) = self.load(group)?.map(|state| state.bounds()) else {
            return Ok(());
        };

        let first = bounds
            .purged
            .map_or(0, |purged| purged.index.saturating_add(1));
        let mut expected = None;
        for row in self.database.entries(group, first, u64::MAX) {
            let (index, row) = row?;
            if let Some(expected) = expected.filter(|expected| *expected != index) {
                let last = expected - 1;
                let reason = format!("gap in the log: entry {index} follows entry {last}");
                return Err(Error::CorruptGroup { group, reason });
            }
            expected = Some(index + 1);
            visit(&records::decode_entry(index, &row).map_err(|error| corrupt(group, error))?);
        }
        Ok(())
    }
}

/// Returns the number of the last batch, or zero for a new database.
fn last_batch_number(database: &LogDatabase) -> Result<u64, Error> {
    match database.get(MARKER_KEY)? {
        None => Ok(0),
        Some(row) => SequenceMarker::decode(&row)
            .map(|marker| marker.batch_number)
            .ok_or_else(|| {
                Error::CorruptDatabase("sequence marker of the last batch is malformed".to_owned())
            }),
    }
}

fn corrupt(group: GroupId, error: MalformedRecord) -> Error {
    Error::CorruptGroup {
        group,
        reason: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn io_error_is_not_reported_as_corruption() {
        let classify = |error: fjall::Error| open_error(Path::new("raft"), error.into());
        let too_many_files = fjall::Error::Io(Errno::MFILE.into());
        assert!(matches!(classify(too_many_files), OpenError::Io { .. }));
        assert!(matches!(
            classify(fjall::Error::InvalidTrailer),
            OpenError::Corrupt { .. }
        ));
    }
}
