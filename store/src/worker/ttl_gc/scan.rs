//! Passing over one range that is led here.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::kv::{self, Condition, Mutation, WriteOutcome};
use holdfast_common::raft::types::{Command as Encoded, Told};
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{MAX_ENTRY_BYTES, MAX_KEY_BYTES};
use holdfast_common::types::revision::Revision;
use tokio_util::sync::CancellationToken;

use super::Pace;
use super::chunk::Piece;
use super::earliest::{NEVER, UNKNOWN};
use crate::fsm::command::{Command, Write, encode_writes};
use crate::fsm::state::Merge;
use crate::metrics;
use crate::replica::Replica;
use crate::storage::keys;

/// Most records that one entry removes: each replica looks for every one of them before it applies anything else.
const MAX_REMOVED: usize = 128;

// The longest keys fit, too, with what is around them.
const _: () = assert!(MAX_REMOVED * (MAX_KEY_BYTES + 64) <= MAX_ENTRY_BYTES);

/// What removing a record counts for beside reading it, in bytes.
const REMOVED_BYTES: u64 = 256;

/// Most entries that have a range forget clients' names: enough for as many as it remembers.
const MAX_FORGETTING: usize = 128;

/// How long removing those of one entry may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// Time between two looks whether the engine has caught up.
const PRESSED: Duration = Duration::from_secs(1);

/// When a record is looked for again that a transaction held, milliseconds after the moment by which it had expired. The transaction may
/// have been abandoned, and then it is let go only when somebody asks for the key.
const HELD_MS: u64 = 4 * 60 * 60 * 1_000;

/// The same where somebody watches, and waits to hear of it.
const HELD_IF_WATCHED_MS: u64 = 10 * 60 * 1_000;

/// One pass over a range.
pub(super) struct Pass<'a> {
    /// Its leader.
    pub(super) replica: &'a Replica,
    /// How fast.
    pub(super) pace: &'a Pace,
    /// Whether somebody watches it.
    pub(super) is_watched: bool,
    /// Ends it early.
    pub(super) shutdown: &'a CancellationToken,
}

impl Pass<'_> {
    /// Removes what has expired, and finds out when the first of the others will. How many were removed; entries that only had clients' names
    /// forgotten count, too.
    ///
    /// # Errors
    /// Why it ended early. Then it is not known when the first expires.
    pub(super) async fn run(&self) -> Result<usize, String> {
        let first = self.replica.shared.first_expiry();
        let forgetting = self.forget_names().await?;
        if forgetting > 0 && first.get() > self.expired_by_ms(self.is_watched) {
            return Ok(forgetting); // Nothing else was due.
        }
        first.forget();
        let passed = self.walk().await;
        if passed.is_err() {
            first.note(UNKNOWN);
        }
        passed.map(|removed| removed + forgetting)
    }

    /// Has the range forget clients' names for writes whose time is over, by entries without writes. How many it took.
    async fn forget_names(&self) -> Result<usize, String> {
        if self.replica.shared.merge() != Merge::No {
            return Ok(0); // It forgets nothing until it is done.
        }
        let stamp = Revision::at_millis(self.expired_by_ms(false));
        for entries in 0..MAX_FORGETTING {
            let end_ms = self.replica.shared.read().names_end_ms;
            if end_ms.is_none_or(|end_ms| end_ms > stamp.millis()) {
                return Ok(entries);
            }
            self.remove_in_time(&[], stamp).await?;
            self.unless_stopped(self.rest(REMOVED_BYTES)).await?;
        }
        Ok(MAX_FORGETTING)
    }

    /// What had expired by then may go.
    fn expired_by_ms(&self, is_watched: bool) -> u64 {
        clock::wall_ms().saturating_sub(self.pace.margin_ms(is_watched))
    }

    /// Looks up from its work between two pieces, never in one: when it ends, nobody holds a view.
    async fn walk(&self) -> Result<usize, String> {
        let first = self.replica.shared.first_expiry();
        let (mut from, mut removed) = (Bytes::new(), 0);
        loop {
            let piece = self.read(from).await?;
            first.note(piece.first_ms);
            self.unless_stopped(self.rest(piece.bytes)).await?;
            // Not the time of removing them: it becomes the range's own, and one that is idle would follow a clock that is ahead.
            let stamp = Revision::at_millis(piece.expired_by_ms);
            for keys in piece.expired.chunks(MAX_REMOVED) {
                removed += self.remove_in_time(keys, stamp).await?;
                self.unless_stopped(self.rest(keys.len() as u64 * REMOVED_BYTES))
                    .await?;
            }
            match piece.next {
                Some(next) => from = next,
                None => return Ok(removed),
            }
        }
    }

    /// Reads the piece that begins at a stored key, on a thread that may block.
    async fn read(&self, from: Bytes) -> Result<Piece, String> {
        let replica = self.replica;
        // The engine tells of its failure itself.
        let view = replica.site.engine.view().await.map_err(told)?;
        // After the view is open, so that bounds that changed before it are seen.
        let descriptor = replica.descriptor().ok_or("it has no data")?;
        if !replica.leads() || replica.shared.merge() != Merge::No {
            return Err("it is led elsewhere, or being merged".to_owned());
        }
        let mut interval = keys::records(&descriptor.span);
        interval.start = interval.start.max(from);
        let expired_by_ms = self.expired_by_ms(self.is_watched);
        let read = blocking::run(move || Piece::of(view.rows(&interval), expired_by_ms));
        let read = read.await.map_err(told)?;
        read.map_err(|error| told(replica.engine_failed(error)))
    }

    /// How many were removed. Of the others it is noted when they have to be looked for again.
    async fn remove_in_time(&self, keys: &[Key], stamp: Revision) -> Result<usize, String> {
        let removing = clock::timeout(PATIENCE, self.remove(keys, stamp));
        let outcomes = self.unless_stopped(removing).await?.map_err(told)??;
        let again = outcomes
            .iter()
            .map(|outcome| due_again(outcome, stamp.millis(), self.is_watched));
        let first = self.replica.shared.first_expiry();
        first.note(again.min().unwrap_or(NEVER));
        let gone = outcomes
            .iter()
            .filter(|outcome| matches!(outcome, Ok(WriteOutcome::WasAbsent)))
            .count();
        metrics::expired(gone);
        Ok(gone)
    }

    /// Has the records removed that had expired by `stamp`, and were not written anew when that is applied.
    async fn remove(&self, keys: &[Key], stamp: Revision) -> Result<Vec<Outcome>, String> {
        // A leader that sleeps, or was asked for nothing lately, may have no lease, and appends nothing without.
        self.replica.confirm().await.map_err(told)?;
        let entry = removal(keys, stamp);
        let applied = self.replica.raft.client_write(entry).await.map_err(told)?;
        match applied.data.0 {
            Told::Writes(outcomes) => Ok(outcomes),
            Told::Encoded(_) => Err("an entry's answer does not match its writes".to_owned()),
        }
    }

    /// Waits until so many bytes more may be worked on, and the engine has caught up.
    async fn rest(&self, bytes: u64) {
        let seconds = bytes as f64 / self.pace.bytes_per_second.max(1) as f64;
        clock::sleep(Duration::from_secs_f64(seconds)).await;
        while self.replica.site.flow.is_stopped() {
            clock::sleep(PRESSED).await;
        }
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let done = self.shutdown.run_until_cancelled(work).await;
        done.ok_or_else(|| "the store is stopping".to_owned())
    }
}

/// What became of one removal.
type Outcome = Result<WriteOutcome, kv::Error>;

/// When something may be left to remove where a record had expired by `stamp_ms`.
fn due_again(outcome: &Outcome, stamp_ms: u64, is_watched: bool) -> u64 {
    match outcome {
        Ok(WriteOutcome::WasAbsent) => NEVER,
        Err(kv::Error::Locked(_)) if is_watched => stamp_ms.saturating_add(HELD_IF_WATCHED_MS),
        Err(kv::Error::Locked(_)) => stamp_ms.saturating_add(HELD_MS),
        // Written anew, or another range's by now.
        _ => UNKNOWN,
    }
}

/// An entry that removes the records under these keys, as far as none is live: an expired one counts as absent.
fn removal(keys: &[Key], stamp: Revision) -> Encoded {
    let write = |key: &Key| Write {
        session: SessionId::NONE,
        sequence: 0,
        finished_below: 0,
        key: key.clone(),
        condition: Condition::Absent,
        mutation: Mutation::Delete,
        once: None,
    };
    let writes: Vec<_> = keys.iter().map(write).collect();
    Encoded(encode_writes(stamp, writes.iter()))
}

/// Whether a command may be one of those. The first write of an ordinary one says no.
pub(crate) fn is_removal(command: &Command) -> bool {
    let Command::Writes { writes, .. } = command else {
        return false;
    };
    let removes = |write: &Write| {
        write.session == SessionId::NONE
            && write.condition == Condition::Absent
            && write.mutation == Mutation::Delete
    };
    !writes.is_empty() && writes.iter().all(removes)
}

fn told(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::txn::{Holder, TxnId};

    use super::*;

    /// A range with one abandoned lock was read again and again.
    #[test]
    fn what_a_transaction_holds_is_left_alone_for_hours() {
        let (key, begun) = (Key::new("k").unwrap(), Revision(1));
        let held = Err(kv::Error::Locked(Box::new(Holder {
            key: key.clone(),
            txn: TxnId { begun, router: 1 },
            anchor: key,
        })));
        assert_eq!(due_again(&held, 5_000, false), 5_000 + HELD_MS);
        assert_eq!(due_again(&held, 5_000, true), 5_000 + HELD_IF_WATCHED_MS);
        assert_eq!(due_again(&Ok(WriteOutcome::WasAbsent), 5_000, true), NEVER);
        let anew = Ok(WriteOutcome::ConditionFailed(Some(begun)));
        assert_eq!(due_again(&anew, 5_000, false), UNKNOWN);
    }

    #[test]
    fn what_removes_expired_records_is_known_by_its_looks() {
        let keys = ["a", "b"].map(|name| Key::new(name).unwrap());
        let decoded = |keys: &[Key]| Command::decode(&removal(keys, Revision::ZERO).0).unwrap();
        assert!(is_removal(&decoded(&keys)));
        assert!(!is_removal(&decoded(&[])), "there is nothing to read");
        assert!(!is_removal(&Command::Check { check: 1 }));

        let with = |change: fn(&mut Write)| {
            let Command::Writes { stamp, mut writes } = decoded(&keys) else {
                unreachable!("it has writes");
            };
            change(&mut writes[1]);
            is_removal(&Command::Writes { stamp, writes })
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
