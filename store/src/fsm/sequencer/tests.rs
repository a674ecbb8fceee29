//! Tests of the sequencer's replicated state: history retention, holds and the time index. The
//! parent module defines these terms.
//!
//! The expected revisions follow from these constants. History is retained for 600 s, and expires
//! in steps of 60 s. `Compact` keeps the last 10 s. After `CompactNow`, stores retain the last 60 s
//! for watches. A hold lasts for at most an hour unless it is renewed. The compact revision starts
//! at 1.

use holdfast_common::proto::sequencer::MAX_GENERATION;

use super::*;

const WALL_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const ADMIN: PrincipalId = PrincipalId::Admin(1);

/// In these tests, revision n becomes current at second n.
fn sample(second: u64, offset_ms: u64) -> Sample {
    let clock_ms = second * 1_000;
    Sample {
        revision: Revision(second),
        clock_ms,
        wall_ms: clock_ms + offset_ms,
    }
}

/// Applies `op` at `second` on the sequencer clock, and returns the compact revision.
fn apply(state: &mut SequencerState, second: u64, op: SequencerOp) -> Result<u64, Error> {
    state.apply(&SequencerCommand {
        clock_ms: second * 1_000,
        op,
    })?;
    Ok(state.compact.0)
}

/// Compacts the history that has expired by `second`, and returns the compact revision.
fn compact_at(state: &mut SequencerState, second: u64) -> u64 {
    let expired = state.expired(second * 1_000);
    apply(state, second, SequencerOp::Compact(expired)).unwrap()
}

/// Returns the state after one write per second. `offset_ms` gives the wall clock's lead over the
/// sequencer clock at each second.
fn written_for(seconds: u64, offset_ms: impl Fn(u64) -> u64) -> SequencerState {
    let mut state = SequencerState::new(0);
    state.reserve(Revision(seconds)).unwrap();
    for second in 1..=seconds {
        apply(
            &mut state,
            second,
            SequencerOp::Tick(sample(second, offset_ms(second))),
        )
        .unwrap();
    }
    state
}

fn hold(id: u64, owner: PrincipalId, revision: u64) -> SequencerOp {
    SequencerOp::Hold(Hold {
        id,
        owner,
        revision: Revision(revision),
        ttl_ms: u64::MAX,
    })
}

#[test]
fn wrong_wall_clock_affects_neither_retention_nor_later_lookups() {
    // The wall clock is eight hours off from second 10 to second 19.
    for wrong in [WALL_MS + 8 * HOUR_MS, WALL_MS - 8 * HOUR_MS] {
        let mut state = written_for(30, |second| if second / 10 == 1 { wrong } else { WALL_MS });
        for second in 0..=30 {
            let time = WALL_MS + second * 1_000 + 500;
            let found = state.index.revision_at(time, &sample(30, WALL_MS));
            assert_eq!(found, (second > 0).then_some(Revision(second)));
        }
        let compact = [659, 660].map(|second| compact_at(&mut state, second));
        assert_eq!(compact, [1, 30]);
    }
}

#[test]
fn history_expires_on_request_and_in_steps() {
    let mut state = written_for(700, |_| WALL_MS);
    assert_eq!(state.compact, Revision(1));
    let compact = [700, 719, 720, 779].map(|second| compact_at(&mut state, second));
    assert_eq!(compact, [60, 60, 120, 120]);
}

#[test]
fn lookups_account_for_downtime() {
    // The sequencer is down for an hour between revisions 9 and 10.
    let state = written_for(19, |second| WALL_MS + second / 10 * HOUR_MS);
    let at = |ms| {
        state
            .index
            .revision_at(WALL_MS + ms, &sample(19, WALL_MS + HOUR_MS))
    };
    assert_eq!(
        [5_000, HOUR_MS, HOUR_MS + 12_000].map(at),
        [5, 9, 12].map(|n| Some(Revision(n)))
    );
}

#[test]
fn full_index_thins_old_samples() {
    let mut index = TimeIndex::default();
    let end = 5_000;
    (1..=end).for_each(|second| index.push(sample(second, WALL_MS)));
    assert!(holdfast_common::proto::encoded_len(&index) < 16 * time_index::MAX_SAMPLES);
    for age in 0..end {
        // The error is at most 2% of the age.
        let found = index.revision_before(end * 1_000, age * 1_000);
        assert!(end - age - found.0 <= age / 50, "{found} at age {age}");
    }
}

#[test]
fn compaction_respects_holds_and_minimum_retention() {
    let mut state = written_for(30, |_| WALL_MS);
    let compact = SequencerOp::Compact(Revision::MAX);
    apply(&mut state, 30, hold(1, ADMIN, 5)).unwrap();
    apply(&mut state, 30, hold(2, ADMIN, 25)).unwrap();
    assert_eq!(apply(&mut state, 30, compact), Ok(5));
    assert_eq!(
        apply(&mut state, 30, hold(3, ADMIN, 4)),
        Err(Error::Compacted(Revision(5)))
    );
    assert_eq!(apply(&mut state, 30, SequencerOp::Release(1)), Ok(5));

    // The minimum retention now limits the compaction, and then hold 2 until it expires.
    assert_eq!(apply(&mut state, 30, compact), Ok(20));
    assert_eq!(
        [3_629, 3_630].map(|second| compact_at(&mut state, second)),
        [25, 30]
    );
}

#[test]
fn explicit_compaction_waits_only_for_holds() {
    let mut state = written_for(30, |_| WALL_MS);
    apply(&mut state, 30, hold(1, ADMIN, 5)).unwrap();
    for target in [29, 7] {
        let compact = SequencerOp::CompactNow(Revision(target));
        assert_eq!(apply(&mut state, 30, compact), Ok(5));
    }
    assert_eq!(apply(&mut state, 30, SequencerOp::Release(1)), Ok(29));
}

#[test]
fn explicit_compaction_retains_history_for_running_watches() {
    let mut state = written_for(100, |_| WALL_MS);
    for (second, op, compact, retained) in [
        (100, SequencerOp::CompactNow(Revision(95)), 95, 40),
        (100, SequencerOp::Compact(Revision(100)), 95, 90),
        (200, SequencerOp::Release(0), 95, 95),
        (200, SequencerOp::InvalidateHistory, 102, 102),
    ] {
        assert_eq!(apply(&mut state, second, op), Ok(compact));
        assert_eq!(state.retained, Revision(retained));
    }
}

#[test]
fn only_admins_hold_history_indefinitely() {
    let mut state = written_for(30, |_| WALL_MS);
    let tenant = PrincipalId::Tenant(1);
    for second in [30, 3_000] {
        apply(&mut state, second, hold(1, tenant, 5)).unwrap();
        apply(&mut state, second, hold(2, ADMIN, 9)).unwrap();
    }

    // Only the tenant's hold ends when a store needs space.
    assert_eq!(state.tenant_holds_below(Revision(99), 3_000_000), [1]);
    assert_eq!(state.tenant_holds_below(Revision(5), 3_000_000), [0; 0]);

    // The tenant can export the revision for as long as it is readable, but no longer holds it.
    assert_eq!(apply(&mut state, 5_000, hold(1, tenant, 5)), Ok(1));
    assert_eq!(state.holds(), 1);
    apply(&mut state, 5_000, hold(2, ADMIN, 9)).unwrap();
    assert_eq!(compact_at(&mut state, 5_000), 9);
    assert!(apply(&mut state, 5_000, hold(1, tenant, 5)).is_err());
}

#[test]
fn tenants_leave_holds_for_admins() {
    let mut state = SequencerState::new(0);
    let mut take = |id, owner| apply(&mut state, 0, hold(id, owner, 1));
    let last = (0..MAX_HOLDS as u64)
        .map(|id| take(id, PrincipalId::Tenant(id)))
        .reduce(|_, b| b);
    assert_eq!(last, Some(Err(Error::TooManyHolds)));
    assert!(
        take(0, PrincipalId::Tenant(0)).is_ok(),
        "a renewal needs no room"
    );
    assert!(take(9_999, ADMIN).is_ok());
}

/// Invalidation moves two above the ceiling, so that a watch that has reached the ceiling cannot
/// resume either.
#[test]
fn invalidation_overrides_holds() {
    let mut state = written_for(30, |_| WALL_MS);
    apply(&mut state, 30, hold(1, ADMIN, 5)).unwrap();
    assert_eq!(
        apply(&mut state, 30, SequencerOp::InvalidateHistory),
        Ok(32)
    );
    assert_eq!((state.ceiling, state.holds()), (Revision(32), 0));
}

#[test]
fn revisions_stay_within_their_generation() {
    let mut state = SequencerState::new(MAX_GENERATION);
    assert!(state.reserve(Revision(1 << 63)).is_err());
    assert!(state.reserve(Revision((1 << 63) - 1)).is_ok());
}

#[test]
fn discard_history_applies_once_and_may_change_the_generation() {
    let mut state = written_for(30, |_| WALL_MS);
    apply(&mut state, 30, hold(1, ADMIN, 5)).unwrap();

    // A discard moves two above the higher of its target and the ceiling plus `DISCARD_GAP`.
    let later = initial_revision(3).0;
    for (target, compact) in [(30, 32 + DISCARD_GAP), (later, later + 2)] {
        let discard = SequencerOp::DiscardHistory(Revision(target));
        assert_eq!(apply(&mut state, 30, discard), Ok(compact));
        assert_eq!(state.holds(), 0);
        state.reserve(Revision(compact + 9)).unwrap();
        assert_eq!(apply(&mut state, 30, discard), Ok(compact));
    }
}
