//! Invariants that debug builds assert for each applied entry, so that the simulation fails at the
//! entry that breaks one.
//!
//! They are not part of [`apply`](crate::fsm::apply), which must accept any command: some hold only
//! because of what leaders propose, and in which order.

use holdfast_raft::types::LogId;

use crate::fsm::applied_state::AppliedState;
use crate::fsm::sequencer::SequencerState;
use crate::fsm::state::{MergeState, RangeState};
use crate::storage::engine::WriteBatch;
use crate::storage::history::format::UndoKey;
use crate::storage::record::Header;

/// Number of entries between two checks that visit all locks, sessions and idempotency keys.
const FULL_CHECK_INTERVAL: u64 = 256;

/// Checks the change that the entry `log_id` made to a range's state.
pub(super) fn check_transition(before: &AppliedState, after: &RangeState, log_id: LogId) {
    let Some(old) = &before.descriptor else {
        return;
    };
    let new = &after.descriptor;
    debug_assert!(before.applied < Some(log_id), "{log_id} is out of order");
    debug_assert!(before.last_revision <= after.last_revision);
    debug_assert!(before.version <= Some(after.version));

    // The range map and the routers' caches order descriptors by their epochs, so each change must
    // raise the epoch. Splits and merges move only the end of a range.
    debug_assert_eq!(old.span.start(), new.span.start());
    debug_assert!(old.epoch.bounds <= new.epoch.bounds);
    debug_assert!(old.epoch.membership <= new.epoch.membership);
    debug_assert!(old.span == new.span || old.epoch.bounds < new.epoch.bounds);
    debug_assert!(old.replicas == new.replicas || old.epoch.membership < new.epoch.membership);

    // A range must not change once it is frozen for a merge. Each store merges its own replica, and
    // those may have applied different numbers of entries since the freeze.
    if before.merge != MergeState::Normal {
        debug_assert_eq!(old.span, new.span);
        debug_assert_eq!(before.version, Some(after.version));
        debug_assert_eq!(before.last_revision, after.last_revision);
        debug_assert_eq!(before.size_bytes, after.size_bytes);
        debug_assert_eq!(&before.locks, after.transactions.locks());
    }

    // A frozen range *yields* when it gives up the option to roll the merge back.
    if matches!(before.merge, MergeState::Yielded { .. }) {
        debug_assert_eq!(before.merge, after.merge, "a yield is irrevocable");
    }

    if let (Some((before, _)), Some(after)) = (&before.sequencer, &after.sequencer) {
        check_sequencer(before, after);
    }
    if old.span != new.span || log_id.index.is_multiple_of(FULL_CHECK_INTERVAL) {
        debug_assert_eq!(after.validate(), Ok(()));
    }
}

/// Checks that `retained <= compact <= ceiling`, and that none of them decreases. Stores keep the
/// history from `retained` on, clients can read it from `compact` on, and no allocated revision
/// exceeds `ceiling`. A *hold*, such as that of a backup, keeps `compact` from passing a revision.
fn check_sequencer(before: &SequencerState, after: &SequencerState) {
    debug_assert!(
        after.retained <= after.compact,
        "readable history is not kept"
    );
    debug_assert!(after.compact <= after.ceiling, "the future is compacted");
    debug_assert!(after.oldest_hold().is_none_or(|held| after.compact <= held));

    debug_assert!(before.ceiling <= after.ceiling, "revisions would repeat");
    debug_assert!(before.compact <= after.compact);
    debug_assert!(before.retained <= after.retained);
    debug_assert!(before.clock_ms <= after.clock_ms);
}

/// Checks the changes that a write entry adds to the history. `state` includes the entry.
pub(super) fn check_changes(state: &RangeState, rows: &WriteBatch) {
    for row in rows.rows() {
        let Ok(UndoKey { key, revision, .. }) = UndoKey::decode(&row.key) else {
            continue;
        };
        debug_assert!(
            state.descriptor.span.contains(key.as_ref()),
            "{key} is outside the range"
        );

        // An undo row holds the record that a change replaced. A read of the past takes the key's
        // first undo row after its revision, which is correct only if the key's revisions increase.
        if let Some(Ok((replaced, _))) = row.value.as_deref().map(Header::read) {
            debug_assert!(
                replaced.revision < revision,
                "{key} changes at revision {revision}, after revision {}",
                replaced.revision
            );
        }
    }
}
