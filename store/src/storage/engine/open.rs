//! Opening the database.

use std::io;
use std::path::Path;
use std::sync::Arc;

use holdfast_common::storage::lsm::Database;
use holdfast_common::storage::wal::{Acknowledged, SEAL_KEY, Seal};
use holdfast_common::storage::{lsm, wal};

use super::error::OpenError;
use super::{DATA, Options};
use crate::storage::corruption::Damage;

/// Name of the keyspace.
const KEYSPACE: &str = "data";

/// An open database.
pub(super) struct Opened {
    pub(super) db: Arc<dyn Database>,
    /// Batches committed over the life of the directory; all that are left are on disk.
    pub(super) commits: u64,
    /// Where it is noted which of them were known to be.
    pub(super) acknowledged: Acknowledged,
}

/// Checks the journal, cuts off what a crash left unfinished, and opens or creates the database.
///
/// Losing the unsynced end of the journal is nothing bad here. Losing what had been synced is: the check sees it by the
/// seal that every batch carries, and that nothing is missing at the end tells the note of what was synced last.
pub(super) fn open(dir: &Path, options: &Options) -> Result<Opened, OpenError> {
    wal::check(dir, 1)?.require_intact()?;
    let refused = |error| match error {
        // A full disk is no reason to advise discarding the directory.
        fjall::Error::Io(error) if error.kind() == io::ErrorKind::StorageFull => {
            wal::OpenError::io(dir, error).into()
        }
        error => OpenError::Refused {
            path: dir.to_owned(),
            error,
        },
    };
    let options = lsm::Options {
        keyspaces: vec![(KEYSPACE, None)],
        cache_bytes: options.cache_bytes,
        memtable_bytes: options.memtable_bytes.max(1 << 20),
        compression: true,
    };
    let db = lsm::open(dir, &options).map_err(refused)?;
    let commits = match db.get(DATA, SEAL_KEY).map_err(refused)? {
        None => 0,
        Some(row) => {
            Seal::decode(&row)
                .ok_or_else(|| Damage::new("seal", "it makes no sense"))?
                .commit
        }
    };
    let acknowledged = Acknowledged::open(dir, commits)?;
    Ok(Opened {
        db,
        commits,
        acknowledged,
    })
}
