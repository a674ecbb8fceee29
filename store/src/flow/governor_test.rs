use holdfast_common::raft::tables::Backlog;

use super::*;

const MIB: u64 = 1 << 20;
const MEMTABLE: u64 = 16 * MIB;
const LOOKS_A_SECOND: u64 = 5;
const LOOK: Duration = Duration::from_millis(1_000 / LOOKS_A_SECOND);

fn with_runs(l0_runs: usize) -> Pressure {
    Pressure {
        l0_runs,
        overlay_limit: 1_000,
        backlog: Backlog {
            due_bytes: if l0_runs >= 4 { MEMTABLE } else { 0 },
            ..Backlog::default()
        },
        ..Pressure::default()
    }
}

/// So many bytes a second since the last look, and nobody asked for more.
fn at(pace: u64) -> Taken {
    Taken {
        bytes: pace / LOOKS_A_SECOND,
        within: LOOK,
        held_back: false,
    }
}

/// As [`at`], of more that was asked for.
fn held_to(pace: u64) -> Taken {
    Taken {
        held_back: true,
        ..at(pace)
    }
}

/// One that has seen so many bytes a second for a while.
fn used_to(pace: u64) -> Governor {
    let mut governor = Governor::new(MEMTABLE);
    for _ in 0..100 {
        let limit = governor.look(&with_runs(7), at(pace));
        assert_eq!(limit, Limit::None);
    }
    governor
}

/// What is taken in each second of half an hour, of more than any engine does, by one that merges so many bytes a second: all runs that wait at
/// a time, with 256 MiB below them.
fn half_an_hour(merged: u64) -> Vec<u64> {
    let asked = 60 * MIB;
    let mut governor = Governor::new(MEMTABLE);
    let (mut pace, mut written, mut runs, mut merge) = (0, 0, 0, None);
    let mut look = || {
        let seen = if pace < asked { held_to(pace) } else { at(pace) };
        pace = match governor.look(&with_runs(runs), seen) {
            Limit::None => asked,
            Limit::Paced(limit) => limit.min(asked),
            Limit::Stopped => 0,
        };
        let taken = pace / LOOKS_A_SECOND;
        written += taken;
        runs += (written / MEMTABLE) as usize;
        written %= MEMTABLE;
        if runs >= 4 {
            let (of, left) = merge.get_or_insert((runs, runs as u64 * MEMTABLE + 256 * MIB));
            *left = left.saturating_sub(merged / LOOKS_A_SECOND);
            if *left == 0 {
                runs -= *of;
                merge = None;
            }
        }
        taken
    };
    let seconds = (0..1_800).map(|_| (0..LOOKS_A_SECOND).map(|_| look()).sum());
    seconds.collect()
}

#[test]
fn the_limit_comes_to_rest_where_merges_keep_up() {
    for merged in [10 * MIB, 30 * MIB, 100 * MIB] {
        let mut seconds = half_an_hour(merged).split_off(1_200);
        seconds.sort_unstable();
        let (least, middle) = (seconds[0], seconds[seconds.len() / 2]);
        assert!(least > middle / 10 * 6, "{least} beside {middle} of {merged}");
        // Eight runs at a time would be a third.
        assert!(middle > merged / 10 * 3, "{middle} of {merged}");
    }
}

#[test]
fn each_run_takes_some_of_the_limit_and_none_takes_much() {
    let limit = |runs| match used_to(10 * MIB).look(&with_runs(runs), at(10 * MIB)) {
        Limit::Paced(limit) => limit,
        Limit::Stopped => 0,
        Limit::None => u64::MAX,
    };
    assert!(limit(PACED_RUNS) > 10 * MIB && limit(PACED_RUNS) < 13 * MIB);
    for runs in PACED_RUNS..STOPPED_RUNS {
        let (before, after) = (limit(runs), limit(runs + 1));
        assert!(
            after < before && before - after < 3 * MIB,
            "{runs}: {before}, {after}"
        );
    }
    assert_eq!(limit(STOPPED_RUNS), 0);
}

#[test]
fn a_limit_lasts_until_nothing_is_to_be_merged_and_nobody_waits() {
    let mut governor = used_to(10 * MIB);
    assert_ne!(governor.look(&with_runs(PACED_RUNS), at(10 * MIB)), Limit::None);
    let further_down = Pressure {
        l0_runs: 0,
        ..with_runs(PACED_RUNS)
    };
    assert_ne!(governor.look(&further_down, at(10 * MIB)), Limit::None);
    let relieved = governor.look(&with_runs(3), held_to(10 * MIB));
    assert!(
        matches!(relieved, Limit::Paced(limit) if limit > 30 * MIB),
        "{relieved:?}"
    );
    assert_eq!(governor.look(&with_runs(3), at(10 * MIB)), Limit::None);
}

#[test]
fn a_store_that_took_nothing_is_not_held_to_that() {
    let limit = used_to(0).look(&with_runs(12), at(0));
    assert!(matches!(limit, Limit::Paced(limit) if limit > MIB), "{limit:?}");
}

#[test]
fn memory_that_fills_slows_writes_before_it_stops_them() {
    let limit = |sealed_memtables, overlay_bytes| {
        let pressure = Pressure {
            sealed_memtables,
            overlay_bytes,
            ..with_runs(0)
        };
        used_to(10 * MIB).look(&pressure, at(10 * MIB))
    };
    assert_eq!(limit(1, 500), Limit::None);
    for slowed in [limit(2, 0), limit(0, 501)] {
        assert!(
            matches!(slowed, Limit::Paced(limit) if limit < 8 * MIB),
            "{slowed:?}"
        );
    }
    assert_eq!([limit(3, 0), limit(0, 1_001)], [Limit::Stopped; 2]);
}
