//! Registry of a store's export snapshots and their stages. Performs no I/O.
//!
//! Methods return obsolete state so that the caller can drop it outside the registry's lock:
//! dropping paused ranges resumes their writes.

use std::collections::HashMap;
use std::mem;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{
    ExportSnapshotError, ExportSnapshotId, SNAPSHOT_IDLE_TIMEOUT,
};
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent export snapshots. Each pins memory and disk space.
const MAX_EXPORT_SNAPSHOTS: usize = 2;

/// The stage of an export snapshot.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ExportStage<H, T> {
    /// The pause or the capture is in progress.
    Pending,
    /// Writes are paused.
    Paused(H),
    /// The engine snapshot was captured.
    Captured {
        /// The snapshot to read from.
        snapshot: T,
        /// Time of the last read.
        last_read: Instant,
    },
}

/// A registered export snapshot.
pub(super) struct ExportEntry<H, T> {
    stage: ExportStage<H, T>,
    /// Cancelled on drop, which ends the export snapshot's tasks.
    released: CancellationToken,
}

impl<H, T> ExportEntry<H, T> {
    /// Returns true if writes are paused for it, or are about to be.
    fn blocks_writes(&self) -> bool {
        !matches!(self.stage, ExportStage::Captured { .. })
    }
}

impl<H, T> Drop for ExportEntry<H, T> {
    fn drop(&mut self) {
        self.released.cancel();
    }
}

/// Export snapshots by ID. `H` holds paused ranges and `T` a captured snapshot.
pub(super) struct ExportRegistry<H, T> {
    entries: HashMap<ExportSnapshotId, ExportEntry<H, T>>,
    is_closed: bool,
}

impl<H, T> Default for ExportRegistry<H, T> {
    fn default() -> Self {
        Self {
            entries: HashMap::new(),
            is_closed: false,
        }
    }
}

impl<H, T> ExportRegistry<H, T> {
    /// Registers an export snapshot. Returns a token that is cancelled when it is released.
    pub(super) fn register(
        &mut self,
        id: ExportSnapshotId,
    ) -> Result<CancellationToken, ExportSnapshotError> {
        if self.is_closed {
            return Err(ExportSnapshotError::Busy(
                "the store is stopping".to_owned(),
            ));
        }
        if self.entries.contains_key(&id) {
            return Err(ExportSnapshotError::Invalid(
                "the export snapshot already exists".to_owned(),
            ));
        }
        if self.entries.len() >= MAX_EXPORT_SNAPSHOTS {
            return Err(ExportSnapshotError::Busy(format!(
                "too many export snapshots: the limit is {MAX_EXPORT_SNAPSHOTS}"
            )));
        }
        // Overlapping pauses could otherwise block writes indefinitely.
        if self.entries.values().any(ExportEntry::blocks_writes) {
            return Err(ExportSnapshotError::Busy(
                "another export snapshot is being created".to_owned(),
            ));
        }
        let released = CancellationToken::new();
        let entry = ExportEntry {
            stage: ExportStage::Pending,
            released: released.clone(),
        };
        self.entries.insert(id, entry);
        Ok(released)
    }

    /// Sets the stage and returns the obsolete one: the previous stage, or `stage` itself if the
    /// export snapshot was released.
    #[must_use]
    pub(super) fn set_stage(
        &mut self,
        id: ExportSnapshotId,
        stage: ExportStage<H, T>,
    ) -> ExportStage<H, T> {
        match self.entries.get_mut(&id) {
            Some(entry) => mem::replace(&mut entry.stage, stage),
            None => stage,
        }
    }

    /// Takes the paused ranges in order to capture them.
    pub(super) fn take_paused(
        &mut self,
        id: ExportSnapshotId,
    ) -> Result<(H, CancellationToken), ExportSnapshotError> {
        let Some(entry) = self.entries.get_mut(&id) else {
            return Err(ExportSnapshotError::Interrupted(
                "the write pause has ended".to_owned(),
            ));
        };
        match mem::replace(&mut entry.stage, ExportStage::Pending) {
            ExportStage::Paused(paused) => Ok((paused, entry.released.clone())),
            other => {
                entry.stage = other;
                Err(ExportSnapshotError::Invalid(
                    "no ranges are paused for this export snapshot".to_owned(),
                ))
            }
        }
    }

    /// Removes the export snapshot if it is still in the paused stage.
    #[must_use]
    pub(super) fn expire_pause(&mut self, id: ExportSnapshotId) -> Option<ExportEntry<H, T>> {
        let entry = self.entries.get(&id)?;
        if matches!(entry.stage, ExportStage::Paused(_)) {
            self.entries.remove(&id)
        } else {
            None
        }
    }

    /// Returns the captured snapshot and records a read at `now`.
    pub(super) fn read(
        &mut self,
        id: ExportSnapshotId,
        now: Instant,
    ) -> Result<(T, CancellationToken), ExportSnapshotError>
    where
        T: Clone,
    {
        let entry = self
            .entries
            .get_mut(&id)
            .ok_or(ExportSnapshotError::NotFound)?;
        match &mut entry.stage {
            ExportStage::Captured {
                snapshot,
                last_read,
            } => {
                *last_read = now;
                Ok((snapshot.clone(), entry.released.clone()))
            }
            ExportStage::Pending | ExportStage::Paused(_) => Err(ExportSnapshotError::NotFound),
        }
    }

    /// Returns true if the snapshot is captured and has not been read for
    /// [`SNAPSHOT_IDLE_TIMEOUT`].
    pub(super) fn is_idle(&self, id: ExportSnapshotId, now: Instant) -> bool {
        match self.entries.get(&id).map(|entry| &entry.stage) {
            Some(ExportStage::Captured { last_read, .. }) => {
                now.saturating_duration_since(*last_read) >= SNAPSHOT_IDLE_TIMEOUT
            }
            _ => false,
        }
    }

    /// Removes the export snapshot, whatever its stage.
    #[must_use]
    pub(super) fn release(&mut self, id: ExportSnapshotId) -> Option<ExportEntry<H, T>> {
        self.entries.remove(&id)
    }

    /// Removes all export snapshots and rejects new ones.
    #[must_use]
    pub(super) fn close(&mut self) -> Vec<ExportEntry<H, T>> {
        self.is_closed = true;
        self.entries.drain().map(|(_, entry)| entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_common::env::clock;

    use super::*;

    const ONE: ExportSnapshotId = ExportSnapshotId(1);

    type TestRegistry = ExportRegistry<&'static str, &'static str>;

    fn captured(last_read: Instant) -> ExportStage<&'static str, &'static str> {
        let snapshot = "view";
        ExportStage::Captured {
            snapshot,
            last_read,
        }
    }

    #[test]
    fn lifecycle_is_pause_capture_read_release() {
        let (mut registry, now) = (TestRegistry::default(), clock::now());
        let released = registry.register(ONE).unwrap();
        assert!(matches!(
            registry.take_paused(ONE),
            Err(ExportSnapshotError::Invalid(_))
        ));
        assert_eq!(
            registry.set_stage(ONE, ExportStage::Paused("ranges")),
            ExportStage::Pending
        );
        assert!(matches!(
            registry.read(ONE, now),
            Err(ExportSnapshotError::NotFound)
        ));
        assert_eq!(registry.take_paused(ONE).unwrap().0, "ranges");
        assert!(
            registry.expire_pause(ONE).is_none(),
            "the capture is in progress"
        );
        assert_eq!(registry.set_stage(ONE, captured(now)), ExportStage::Pending);
        assert!(registry.expire_pause(ONE).is_none());
        assert_eq!(registry.read(ONE, now).unwrap().0, "view");
        assert!(!released.is_cancelled());
        drop(registry.release(ONE));
        assert!(released.is_cancelled());
        assert!(matches!(
            registry.read(ONE, now),
            Err(ExportSnapshotError::NotFound)
        ));
    }

    /// The router has timed out.
    #[test]
    fn stage_set_after_release_is_returned() {
        let mut registry = TestRegistry::default();
        registry.register(ONE).unwrap();
        drop(registry.release(ONE));
        assert_eq!(
            registry.set_stage(ONE, ExportStage::Paused("ranges")),
            ExportStage::Paused("ranges")
        );
        assert!(matches!(
            registry.take_paused(ONE),
            Err(ExportSnapshotError::Interrupted(_))
        ));
    }

    #[test]
    fn pause_expires_without_a_capture() {
        let mut registry = TestRegistry::default();
        let released = registry.register(ONE).unwrap();
        let _ = registry.set_stage(ONE, ExportStage::Paused("ranges"));
        assert!(registry.expire_pause(ONE).is_some());
        assert!(released.is_cancelled());
        assert!(matches!(
            registry.take_paused(ONE),
            Err(ExportSnapshotError::Interrupted(_))
        ));
    }

    #[test]
    fn registry_is_bounded_and_rejects_after_close() {
        let mut registry = TestRegistry::default();
        let released = registry.register(ONE).unwrap();
        assert!(matches!(
            registry.register(ONE),
            Err(ExportSnapshotError::Invalid(_))
        ));
        let _ = registry.set_stage(ONE, captured(clock::now()));
        registry.register(ExportSnapshotId(2)).unwrap();
        let _ = registry.set_stage(ExportSnapshotId(2), captured(clock::now()));
        assert!(matches!(
            registry.register(ExportSnapshotId(3)),
            Err(ExportSnapshotError::Busy(_))
        ));
        drop(registry.release(ExportSnapshotId(2)));
        registry.register(ExportSnapshotId(3)).unwrap();
        assert_eq!(registry.close().len(), 2);
        assert!(released.is_cancelled());
        assert!(matches!(
            registry.register(ONE),
            Err(ExportSnapshotError::Busy(_))
        ));
    }

    #[test]
    fn only_one_export_snapshot_pauses_writes_at_a_time() {
        let mut registry = TestRegistry::default();
        let is_rejected = |registry: &mut TestRegistry| {
            matches!(
                registry.register(ExportSnapshotId(2)),
                Err(ExportSnapshotError::Busy(_))
            )
        };
        registry.register(ONE).unwrap();
        assert!(is_rejected(&mut registry), "the pause is starting");
        let _ = registry.set_stage(ONE, ExportStage::Paused("ranges"));
        assert!(is_rejected(&mut registry));
        registry.take_paused(ONE).unwrap();
        assert!(
            is_rejected(&mut registry),
            "writes stay paused until the capture ends"
        );
        let _ = registry.set_stage(ONE, captured(clock::now()));
        assert!(!is_rejected(&mut registry));
    }

    #[test]
    fn unread_snapshot_becomes_idle() {
        let (mut registry, started) = (TestRegistry::default(), clock::now());
        registry.register(ONE).unwrap();
        assert!(!registry.is_idle(ONE, started + SNAPSHOT_IDLE_TIMEOUT));
        let _ = registry.set_stage(ONE, captured(started));
        let later = started + Duration::from_secs(1);
        registry.read(ONE, later).unwrap();
        assert!(!registry.is_idle(ONE, started + SNAPSHOT_IDLE_TIMEOUT));
        assert!(registry.is_idle(ONE, later + SNAPSHOT_IDLE_TIMEOUT));
    }
}
