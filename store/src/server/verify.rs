//! Offline integrity check of a stopped store's data directory: `holdfast store verify`.
//!
//! First, every SST and blob file is read in full and compared with the checksum in its manifest.
//! Then the databases are opened as at startup: their WALs are verified, and a final batch that a
//! crash left incomplete, and that was never acknowledged, is truncated. Finally, every Raft log
//! entry and every row is read and decoded.
//!
//! Nothing is repaired. A corrupt store is rebuilt from the replicas on other stores, under a new
//! identity.
//!
//! The checks use these terms from `docs/internals/history.md` and
//! `docs/internals/transactions.md`:
//!
//! * A *range row* holds a replica's span and applied index, and a *record* a key's current state.
//! * An *undo row* holds the record that one change replaced. The *revision index* lists the
//!   changes by revision. Both may be incomplete below the store's *GC revision*.
//! * A *value row* holds a large value. Its *owner* is the record or undo row that refers to it.
//! * A *decision* records a committed transaction that has not finished in other ranges.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use holdfast_common::env::blocking;
use holdfast_common::env::identity;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_lsm::wal;
use holdfast_raft::log::{self, LogEngine};
use holdfast_raft::types::{Entry, Payload};
use serde::Serialize;
use tokio::runtime::Handle;

use super::identity::DataDir;
use super::quarantine::DATABASES;
use crate::fsm::command::Command;
use crate::fsm::leases::StoredRow;
use crate::fsm::range_row::RangeRow;
use crate::fsm::state_machine;
use crate::lifecycle::local_state::LocalState;
use crate::lifecycle::{self, startup};
use crate::storage::engine::{Engine, EngineSnapshot};
use crate::storage::history::format::{self, DISCARDED, UndoKey, UndoKind};
use crate::storage::keys::Interval;
use crate::storage::record::{Header, StoredRecord};
use crate::storage::{engine, history, keys};

/// Maximum number of corruptions described in the report. The rest are only counted.
const MAX_REPORTED: usize = 100;

/// Number of rows between progress callbacks.
const PROGRESS_INTERVAL_ROWS: u64 = 16_384;

/// Contents of a store's data directory and the corruption found in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VerifyReport {
    /// The store's ID, if it ever registered.
    pub store: Option<u64>,
    /// Number of SSTs and blob files in both databases.
    pub ssts: u64,
    /// Number of replicas that have data.
    pub ranges: u64,
    /// Number of replicas that have a Raft log.
    pub logs: u64,
    /// Number of Raft log entries.
    pub entries: u64,
    /// Number of records, including expired ones.
    pub records: u64,
    /// Number of replaced records in the history, from the GC revision on.
    pub changes: u64,
    /// Number of idempotency keys.
    pub idempotency_keys: u64,
    /// Number of log entries whose write outcomes are retained.
    pub outcomes: u64,
    /// Number of transaction locks.
    pub locks: u64,
    /// Number of committed transactions that have not finished in other ranges.
    pub decisions: u64,
    /// Number of records, changes, idempotency keys, locks and decisions outside every local range.
    /// They are harmless: startup deletes the rows left by an interrupted replica removal.
    pub orphans: u64,
    /// Total size of the keys and values in the data, in bytes.
    pub bytes: u64,
    /// Number of corruptions found.
    pub corrupt: u64,
    /// Descriptions of the first 100 corruptions.
    pub corruptions: Vec<String>,
}

/// A failure to run the verification.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory is not a store's data directory, or is in use.
    #[error(transparent)]
    Directory(#[from] identity::Error),
    /// The verification thread ended early.
    #[error("verification was interrupted")]
    Interrupted,
}

impl VerifyReport {
    fn add_corruption(&mut self, description: impl fmt::Display) {
        self.corrupt += 1;
        if self.corruptions.len() < MAX_REPORTED {
            self.corruptions.push(description.to_string());
        }
    }

    /// Returns the value, or records the error as a corruption.
    fn ok_or_record<T>(&mut self, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_err(|error| self.add_corruption(error)).ok()
    }

    /// Counts `key` as an orphan if it is outside `spans`, which are sorted, system span last.
    fn count_if_orphan(&mut self, spans: &[Span], key: &[u8]) {
        let after = spans.partition_point(|span| !span.is_system() && span.start() <= key);
        let is_owned = spans[..after].last().is_some_and(|span| span.contains(key));
        self.orphans += u64::from(!is_owned);
    }

    fn rows(&self) -> u64 {
        self.entries
            + self.changes
            + self.records
            + self.idempotency_keys
            + self.locks
            + self.decisions
    }
}

/// Verifies the data directory of a stopped store, calling `progress` periodically.
///
/// # Errors
/// See [`Error`]. Corruption is returned in the report, not as an error.
pub async fn verify(
    dir: &Path,
    progress: impl FnMut(&VerifyReport) + Send + 'static,
) -> Result<VerifyReport, Error> {
    let dir = DataDir::reopen(dir)?;
    let store = dir.ids().map(|(_, store)| store);
    // The directory stays locked until this finishes.
    let report = verify_databases(dir.path(), store, progress).await;
    report.map_err(|_| Error::Interrupted)
}

/// Verifies the databases under `path`.
pub(crate) async fn verify_databases(
    path: &Path,
    store: Option<StoreId>,
    progress: impl FnMut(&VerifyReport) + Send + 'static,
) -> Result<VerifyReport, blocking::Interrupted> {
    let mut verifier = Verifier {
        runtime: Handle::current(),
        path: path.to_owned(),
        store: store.unwrap_or(StoreId::NONE),
        progress,
        report: VerifyReport {
            store: store.map(|store| store.0),
            ..VerifyReport::default()
        },
    };
    let verifier = blocking::run(move || {
        verifier.run();
        verifier.report
    });
    verifier.await
}

struct Verifier<P> {
    runtime: Handle,
    path: PathBuf,
    store: StoreId,
    progress: P,
    report: VerifyReport,
}

impl<P: FnMut(&VerifyReport)> Verifier<P> {
    fn run(&mut self) {
        for database in DATABASES {
            self.verify_files(&self.path.join(database));
        }
        let log = LogEngine::open(&self.path.join("raft"), log::LogOptions::default());
        let log = self.report.ok_or_record(log);
        let engine = Engine::open(&self.path.join("data"), engine::Options::default());
        let engine = self.report.ok_or_record(engine);
        if let Some(log) = &log {
            self.verify_logs(log);
        }
        if let Some(engine) = &engine {
            let snapshot = self.runtime.block_on(engine.snapshot());
            if let Some(snapshot) = self.report.ok_or_record(snapshot) {
                self.verify_data(&snapshot, log.as_ref());
            }
        }
        if let Some(engine) = engine {
            self.runtime.block_on(engine.close());
        }
        if let Some(log) = log {
            self.runtime.block_on(log.close());
        }
    }

    fn verify_files(&mut self, database: &Path) {
        // Opening the database reports a corrupt manifest or a missing file.
        for sst in wal::list_files(database).unwrap_or_default() {
            self.report.ssts += 1;
            (self.progress)(&self.report);
            let verified = wal::verify_file(&sst).map_err(|error| match error {
                wal::OpenError::Corrupt { file, reason, .. } => {
                    format!("{}: {reason}", file.display())
                }
                error => error.to_string(),
            });
            self.report.ok_or_record(verified);
        }
    }

    fn verify_logs(&mut self, log: &LogEngine) {
        let Some(groups) = self.report.ok_or_record(log.groups()) else {
            return;
        };
        for (range, replica) in groups {
            self.report.logs += 1;
            let result = log.read_entries(range, replica, |entry| {
                if let Err(error) = decode_entry(entry) {
                    let location = format!(
                        "range {range}, replica {replica}, entry {}",
                        entry.log_id.index
                    );
                    self.report.add_corruption(format!("{location}: {error}"));
                }
                self.report.entries += 1;
                self.report_progress();
            });
            match result {
                // A partly deleted log is not corrupt: startup deletes the rest.
                Ok(()) | Err(log::Error::Dropped(_)) => {}
                Err(error) => self.report.add_corruption(error),
            }
        }
    }

    fn verify_data(&mut self, snapshot: &EngineSnapshot, log: Option<&LogEngine>) {
        let rows = self.read_range_rows(snapshot);
        if let Some(log) = log {
            self.verify_log_coverage(&rows, log);
        }

        // Load each range as startup would, and check that no two overlap.
        let mut spans = Vec::with_capacity(rows.len());
        for (range, row) in rows {
            spans.push((row.span.clone(), range));
            let state = state_machine::load_range_state(snapshot, range, row, self.store);
            self.report
                .ok_or_record(state.map_err(|error| format!("range {range}: {error}")));
        }

        spans.sort_unstable_by_key(|(span, _)| (span.is_system(), span.start().clone()));
        for pair in spans.windows(2) {
            if pair[0].0.overlaps(&pair[1].0) {
                self.report
                    .add_corruption(lifecycle::error::Error::Overlap(pair[0].1, pair[1].1));
            }
        }

        // Check the remaining rows, one kind at a time.
        let spans: Vec<Span> = spans.into_iter().map(|(span, _)| span).collect();
        self.verify_user_rows(snapshot, &spans);
        self.verify_history(snapshot, &spans);
        let values = self.verify_value_rows(snapshot);
        self.report.ok_or_record(values);

        let leases = keys::lease_rows(&Span::system());
        self.for_each_row(snapshot, &leases, |_, key, value| {
            let row = StoredRow::decode(key, value.clone());
            row.map(drop).map_err(|error| error.to_string())
        });
        let outcomes = Interval::of_tag(keys::OUTCOMES);
        self.for_each_row(snapshot, &outcomes, |report, _, _| {
            report.outcomes += 1;
            Ok(())
        });
    }

    fn read_range_rows(&mut self, snapshot: &EngineSnapshot) -> BTreeMap<RangeId, RangeRow> {
        let mut rows = BTreeMap::new();
        self.for_each_row(snapshot, &keys::all_range_rows(), |report, key, value| {
            report.ranges += 1;
            let range = keys::decode_range_row_key(key).ok_or("range row has an invalid key")?;
            let row = RangeRow::decode(value.clone())
                .map_err(|error| format!("range {range}: {error}"))?;
            rows.insert(range, row);
            Ok(())
        });
        rows
    }

    /// Checks that each Raft log still has the entries that the data has not applied.
    fn verify_log_coverage(&mut self, rows: &BTreeMap<RangeId, RangeRow>, log: &LogEngine) {
        let Some(local_state) = self.report.ok_or_record(LocalState::open(log.clone())) else {
            return;
        };
        let alive = |replica: &ReplicaId| !local_state.is_tombstoned(*replica);
        for (range, row) in rows.iter().filter(|(_, row)| alive(&row.replica)) {
            // An unreadable log was already reported.
            if let Ok(bounds) = log.log_bounds(*range, row.replica) {
                let fits = startup::check_log_covers_data(*range, row.replica, row.applied, bounds);
                self.report.ok_or_record(fits);
            }
        }
    }

    /// Checks and counts the rows that belong to a range through their user key.
    fn verify_user_rows(&mut self, snapshot: &EngineSnapshot, spans: &[Span]) {
        let all = Span::everything();
        self.for_each_row(snapshot, &keys::records(&all), |report, key, value| {
            report.records += 1;
            let key = &key[1..];
            report.count_if_orphan(spans, key);
            StoredRecord::decode(value.clone())
                .map_err(|error| format!("record {:?}: {error}", key.escape_ascii().to_string()))?;
            Ok(())
        });

        self.for_each_row(snapshot, &keys::idempotency_keys(&all), |report, key, _| {
            report.idempotency_keys += 1;
            let (key, _) =
                keys::decode_idempotency_key(key).ok_or("idempotency row has an invalid key")?;
            report.count_if_orphan(spans, &key);
            Ok(())
        });

        self.for_each_row(snapshot, &keys::locks(&all), |report, key, _| {
            report.locks += 1;
            report.count_if_orphan(spans, &key[1..]);
            Ok(())
        });

        self.for_each_row(snapshot, &keys::decisions(&all), |report, key, _| {
            report.decisions += 1;
            let (anchor, _) =
                keys::decode_decision_key(key).ok_or("decision row has an invalid key")?;
            report.count_if_orphan(spans, &anchor);
            Ok(())
        });
    }

    /// Checks that each retained undo row is indexed, and holds the record that the key's previous
    /// change left.
    fn verify_history(&mut self, snapshot: &EngineSnapshot, spans: &[Span]) {
        let all = Span::everything();
        let mut last = None;
        self.for_each_row(snapshot, &keys::undo_rows(&all), |report, key, value| {
            let undo = UndoKey::decode(key).map_err(|error| error.to_string())?;
            if undo.revision < snapshot.gc_revision() {
                return Ok(());
            }
            report.changes += 1;
            report.count_if_orphan(spans, undo.key.as_bytes());
            let result = check_undo_row(snapshot, key, value, &undo, last.as_ref());
            let UndoKey { key, revision, .. } = last.insert(undo);
            result.map_err(|error| format!("change to {key} at revision {revision}: {error}"))
        });
        self.report
            .ok_or_record(history::HistorySize::measure(snapshot, &[all]));
    }

    /// Checks that each large value has a value row of the right length, and that no value row
    /// lacks an owner.
    fn verify_value_rows(&mut self, snapshot: &EngineSnapshot) -> Result<(), engine::Error> {
        let all = Span::everything();
        let mut owned = 0;
        let owners = [keys::records(&all), keys::undo_rows(&all)];
        for row in owners.iter().flat_map(|interval| snapshot.rows(interval)) {
            let (key, value) = row?;
            let Some((key, len)) = format::owned_value(&key, &value) else {
                continue;
            };
            let stored_len = snapshot.get(&key)?.map(|value| value.len());
            owned += u64::from(stored_len.is_some());
            if stored_len != Some(len) {
                let key = key[1..].escape_ascii();
                self.report.add_corruption(format!(
                    "value row \"{key}\" is missing or does not have {len} bytes"
                ));
            }
        }

        let mut stored = 0;
        for row in snapshot.rows(&keys::value_rows(&all)) {
            let (key, value) = row?;
            self.report.bytes += (key.len() + value.len()) as u64;
            stored += 1;
        }
        if stored != owned {
            self.report
                .add_corruption(format!("{stored} value rows have {owned} owners"));
        }
        Ok(())
    }

    /// Visits every row of an interval, stopping at the first read error.
    fn for_each_row(
        &mut self,
        snapshot: &EngineSnapshot,
        interval: &Interval,
        mut visit: impl FnMut(&mut VerifyReport, &Bytes, &Bytes) -> Result<(), String>,
    ) {
        for row in snapshot.rows(interval) {
            let Some((key, value)) = self.report.ok_or_record(row) else {
                return;
            };
            self.report.bytes += (key.len() + value.len()) as u64;
            let result = visit(&mut self.report, &key, &value);
            self.report.ok_or_record(result);
            self.report_progress();
        }
    }

    fn report_progress(&mut self) {
        if self.report.rows().is_multiple_of(PROGRESS_INTERVAL_ROWS) {
            (self.progress)(&self.report);
        }
    }
}

/// Checks one undo row. `last` is the retained undo row before it in key order.
fn check_undo_row(
    snapshot: &EngineSnapshot,
    key: &[u8],
    value: &[u8],
    undo: &UndoKey,
    last: Option<&UndoKey>,
) -> Result<(), Box<dyn std::error::Error>> {
    snapshot
        .get(&format::index_key(key, undo.revision))?
        .ok_or("missing from the revision index")?;

    // Find the revision of the replaced record. `DISCARDED` means that the record was not kept,
    // because the disk was almost full or a manual compaction erased it.
    let replaced = match value {
        DISCARDED => return Ok(()),
        [] => None,
        record => Some(Header::read(record)?.0.revision),
    };

    // If the key's previous change was a put, this change must have replaced the record of that
    // put.
    let follows = match last.filter(|last| last.key == undo.key) {
        Some(last) if last.kind == UndoKind::Put => replaced == Some(last.revision),
        // The previous change deleted the key. It was then created again, which leaves no undo row.
        Some(last) => Some(last.revision) < replaced && replaced < Some(undo.revision),
        None => replaced < Some(undo.revision),
    };
    if !follows {
        return Err("the previous record does not match the previous change".into());
    }
    Ok(())
}

/// Checks that an entry's command decodes.
fn decode_entry(entry: &Entry) -> Result<(), String> {
    match &entry.payload {
        Payload::Normal(command) => Command::decode(&command.0)
            .map(drop)
            .map_err(|error| error.to_string()),
        Payload::Blank | Payload::Membership(_) => Ok(()),
    }
}
