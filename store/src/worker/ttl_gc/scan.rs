//! TTL GC scan of one range that this store leads.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::kv;
use holdfast_common::proto::kv::{Condition, Mutation, WriteOutcome};
use holdfast_common::raft::types::{ApplyResult, Command as Encoded};
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{MAX_ENTRY_BYTES, MAX_KEY_BYTES};
use holdfast_common::types::revision::Revision;
use tokio_util::sync::CancellationToken;

use super::TtlGcConfig;
use super::chunk::ScanChunk;
use crate::fsm::command::{Write, encode_writes};
use crate::fsm::expiry::{NEVER, UNKNOWN};
use crate::fsm::state::MergeState;
use crate::metrics;
use crate::replica::Replica;
use crate::storage::keys;

/// Maximum records deleted by one log entry. Each replica looks up all of them before it applies
/// anything else.
const MAX_DELETES_PER_ENTRY: usize = 128;

// An entry must fit even with maximum-length keys and their framing.
const _: () = assert!(MAX_DELETES_PER_ENTRY * (MAX_KEY_BYTES + 64) <= MAX_ENTRY_BYTES);

/// Bytes charged to the rate limit for deleting a record, in addition to reading it.
const DELETE_COST_BYTES: u64 = 256;

/// Maximum entries per scan for expiring idempotency keys. This covers as many keys as a range
/// retains.
const MAX_IDEMPOTENCY_GC_ENTRIES: usize = 128;

/// Timeout for committing and applying one delete entry.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval for polling whether a write stall has ended.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay, from the expiry cutoff, before retrying a record that a transaction has locked. The
/// transaction may be abandoned, in which case its lock is resolved only when a client accesses the
/// key.
const LOCKED_RETRY_MS: u64 = 4 * 60 * 60 * 1_000;

/// The same delay for a watched range, where a client waits for the expiry event.
const WATCHED_LOCKED_RETRY_MS: u64 = 10 * 60 * 1_000;

/// One TTL GC scan of a range.
pub(super) struct TtlGcScan<'a> {
    /// The range's leader.
    pub(super) replica: &'a Replica,
    /// Rate limit and grace period.
    pub(super) config: &'a TtlGcConfig,
    /// The range has watchers.
    pub(super) is_watched: bool,
    /// Cancels the scan.
    pub(super) shutdown: &'a CancellationToken,
}

impl TtlGcScan<'_> {
    /// Deletes expired records and recomputes the range's earliest expiry. Returns the number of
    /// records deleted plus the number of entries proposed only to expire idempotency keys.
    ///
    /// # Errors
    /// Returns the reason why the scan ended early. The earliest expiry is then unknown.
    pub(super) async fn run(&self) -> Result<usize, String> {
        let earliest = self.replica.shared.first_expiry();
        let gc_entries = self.expire_idempotency_keys().await?;
        if gc_entries > 0 && earliest.get() > self.cutoff_ms(self.is_watched) {
            return Ok(gc_entries); // Nothing else was due.
        }
        earliest.reset();
        let result = self.scan_records().await;
        if result.is_err() {
            earliest.record(UNKNOWN);
        }
        result.map(|removed| removed + gc_entries)
    }

    /// Proposes empty entries, which make the range drop expired idempotency keys. Returns the
    /// number of entries.
    async fn expire_idempotency_keys(&self) -> Result<usize, String> {
        if self.replica.shared.merge_state() != MergeState::Normal {
            return Ok(0); // A merging range drops no idempotency keys.
        }
        let timestamp = Revision::at_millis(self.cutoff_ms(false));
        for entries in 0..MAX_IDEMPOTENCY_GC_ENTRIES {
            let expiry_ms = self.replica.shared.read().idempotency_expiry_ms;
            if expiry_ms.is_none_or(|expiry_ms| expiry_ms > timestamp.millis()) {
                return Ok(entries);
            }
            self.delete_with_timeout(&[], timestamp).await?;
            self.unless_stopped(self.throttle(DELETE_COST_BYTES))
                .await?;
        }
        Ok(MAX_IDEMPOTENCY_GC_ENTRIES)
    }

    /// Returns the expiry cutoff: records that expired by this time may be deleted.
    fn cutoff_ms(&self, is_watched: bool) -> u64 {
        clock::wall_ms().saturating_sub(self.config.grace_period_ms(is_watched))
    }

    /// Scans the range chunk by chunk. Cancellation is checked only between chunks, so no engine
    /// snapshot is held once this returns.
    async fn scan_records(&self) -> Result<usize, String> {
        let earliest = self.replica.shared.first_expiry();
        let (mut from, mut removed) = (Bytes::new(), 0);
        loop {
            let chunk = self.read_chunk(from).await?;
            earliest.record(chunk.earliest_expiry_ms);
            self.unless_stopped(self.throttle(chunk.bytes)).await?;
            // Use the cutoff, not the current time: the timestamp advances the range's clock, and
            // an idle range should not follow a wall clock that is ahead.
            let timestamp = Revision::at_millis(chunk.cutoff_ms);
            for keys in chunk.expired.chunks(MAX_DELETES_PER_ENTRY) {
                removed += self.delete_with_timeout(keys, timestamp).await?;
                self.unless_stopped(self.throttle(keys.len() as u64 * DELETE_COST_BYTES))
                    .await?;
            }
            match chunk.next {
                Some(next) => from = next,
                None => return Ok(removed),
            }
        }
    }

    /// Reads the chunk that starts at stored key `from`, on a blocking thread.
    async fn read_chunk(&self, from: Bytes) -> Result<ScanChunk, String> {
        let replica = self.replica;
        // The engine reports its own failure.
        let snapshot = replica.ctx.engine.snapshot().await.map_err(error_message)?;
        // Read the descriptor after opening the snapshot, so that earlier bounds changes are seen.
        let descriptor = replica.descriptor().ok_or("the replica has no data")?;
        if !replica.is_leader() || replica.shared.merge_state() != MergeState::Normal {
            return Err("the replica is not the leader, or the range is being merged".to_owned());
        }
        let mut interval = keys::records(&descriptor.span);
        interval.start = interval.start.max(from);
        let cutoff_ms = self.cutoff_ms(self.is_watched);
        let result = blocking::run(move || ScanChunk::read(snapshot.rows(&interval), cutoff_ms));
        let result = result.await.map_err(error_message)?;
        result.map_err(|error| error_message(replica.engine_failed(error)))
    }

    /// Returns the number of records deleted, and records when the others must be retried.
    async fn delete_with_timeout(
        &self,
        keys: &[Key],
        timestamp: Revision,
    ) -> Result<usize, String> {
        let deleting = clock::timeout(PROPOSE_TIMEOUT, self.propose_deletes(keys, timestamp));
        let outcomes = self
            .unless_stopped(deleting)
            .await?
            .map_err(error_message)??;
        let retry_times = outcomes
            .iter()
            .map(|outcome| next_due_ms(outcome, timestamp.millis(), self.is_watched));
        let earliest = self.replica.shared.first_expiry();
        earliest.record(retry_times.min().unwrap_or(NEVER));
        let deleted = outcomes
            .iter()
            .filter(|outcome| matches!(outcome, Ok(WriteOutcome::WasAbsent)))
            .count();
        metrics::record_expired(deleted);
        Ok(deleted)
    }

    /// Deletes the records that had expired by `timestamp` and have not been rewritten by the time
    /// the entry is applied.
    async fn propose_deletes(
        &self,
        keys: &[Key],
        timestamp: Revision,
    ) -> Result<Vec<DeleteResult>, String> {
        // A hibernated or idle leader may have no lease, and it appends nothing without one.
        self.replica.read_index().await.map_err(error_message)?;
        let entry = encode_deletes(keys, timestamp);
        let applied = self
            .replica
            .raft
            .client_write(entry)
            .await
            .map_err(error_message)?;
        match applied.data.0 {
            ApplyResult::Writes(outcomes) => Ok(outcomes),
            ApplyResult::Encoded(_) => Err("unexpected apply result for a write entry".to_owned()),
        }
    }

    /// Waits until the rate limit allows `bytes` more and the engine has no write stall.
    async fn throttle(&self, bytes: u64) {
        let seconds = bytes as f64 / self.config.bytes_per_second.max(1) as f64;
        clock::sleep(Duration::from_secs_f64(seconds)).await;
        while self.replica.ctx.flow.is_stopped() {
            clock::sleep(STALL_POLL_INTERVAL).await;
        }
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let done = self.shutdown.run_until_cancelled(work).await;
        done.ok_or_else(|| "the store is stopping".to_owned())
    }
}

/// The result of one delete.
type DeleteResult = Result<WriteOutcome, kv::Error>;

/// Returns when to scan again for a record that had expired by `timestamp_ms`, given the result of
/// its delete.
fn next_due_ms(outcome: &DeleteResult, timestamp_ms: u64, is_watched: bool) -> u64 {
    match outcome {
        Ok(WriteOutcome::WasAbsent) => NEVER,
        Err(kv::Error::Locked(_)) if is_watched => {
            timestamp_ms.saturating_add(WATCHED_LOCKED_RETRY_MS)
        }
        Err(kv::Error::Locked(_)) => timestamp_ms.saturating_add(LOCKED_RETRY_MS),
        // The key was rewritten, or now belongs to another range.
        _ => UNKNOWN,
    }
}

/// Encodes an entry that deletes these keys unless they have a live record. An expired record
/// counts as absent.
fn encode_deletes(keys: &[Key], timestamp: Revision) -> Encoded {
    let write = |key: &Key| Write {
        session: SessionId::NONE,
        sequence: 0,
        finished_below: 0,
        key: key.clone(),
        condition: Condition::Absent,
        mutation: Mutation::Delete,
        idempotency_key: None,
    };
    let writes: Vec<_> = keys.iter().map(write).collect();
    Encoded(encode_writes(timestamp, writes.iter()))
}

fn error_message(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::txn::{LockInfo, TxnId};

    use super::*;
    use crate::fsm::command::Command;
    use crate::fsm::expiry::is_ttl_gc_command;

    /// Otherwise a single abandoned lock would cause the range to be scanned repeatedly.
    #[test]
    fn locked_record_is_retried_after_a_long_delay() {
        let (key, revision) = (Key::new("k").unwrap(), Revision(1));
        let locked = Err(kv::Error::Locked(Box::new(LockInfo {
            key: key.clone(),
            txn: TxnId {
                started_at: revision,
                router: 1,
            },
            anchor: key,
        })));
        assert_eq!(next_due_ms(&locked, 5_000, false), 5_000 + LOCKED_RETRY_MS);
        assert_eq!(
            next_due_ms(&locked, 5_000, true),
            5_000 + WATCHED_LOCKED_RETRY_MS
        );
        assert_eq!(
            next_due_ms(&Ok(WriteOutcome::WasAbsent), 5_000, true),
            NEVER
        );
        let rewritten = Ok(WriteOutcome::ConditionFailed(Some(revision)));
        assert_eq!(next_due_ms(&rewritten, 5_000, false), UNKNOWN);
    }

    #[test]
    fn ttl_gc_commands_are_recognized() {
        let keys = ["a", "b"].map(|name| Key::new(name).unwrap());
        let decoded =
            |keys: &[Key]| Command::decode(&encode_deletes(keys, Revision::ZERO).0).unwrap();
        assert!(is_ttl_gc_command(&decoded(&keys)));
        assert!(
            !is_ttl_gc_command(&decoded(&[])),
            "an empty entry deletes nothing"
        );
        assert!(!is_ttl_gc_command(&Command::ConsistencyCheck {
            check_id: 1
        }));

        let with = |change: fn(&mut Write)| {
            let Command::Writes {
                timestamp,
                mut writes,
            } = decoded(&keys)
            else {
                unreachable!("the command has writes");
            };
            change(&mut writes[1]);
            is_ttl_gc_command(&Command::Writes { timestamp, writes })
        };
        assert!(with(|_| {}));
        assert!(!with(|write| write.session = SessionId(7)));
        assert!(!with(|write| write.condition = Condition::None));
        let put = |write: &mut Write| {
            write.mutation = Mutation::Put {
                value: Bytes::new(),
                ttl_ms: 0,
            };
        };
        assert!(!with(put));
    }
}
