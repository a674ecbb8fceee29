use super::*;
use crate::clock;

const MIB: u64 = 1 << 20;

/// How many of so many syncs, `gap` apart from `now` on, are worth a look.
fn looks(schedule: &mut Schedule, now: &mut Instant, syncs: u32, gap: Duration) -> usize {
    let looks = (0..syncs).filter(|_| {
        *now += gap;
        schedule.synced(*now)
    });
    looks.count()
}

#[test]
fn only_a_busy_log_is_looked_after() {
    let (mut now, ms) = (clock::now(), Duration::from_millis);
    let mut schedule = Schedule::new(now);
    assert_eq!(looks(&mut schedule, &mut now, 10_000, ms(6)), 0);
    assert!(looks(&mut schedule, &mut now, 2_000, ms(1)) > 0);
    assert_eq!(looks(&mut schedule, &mut now, 10_000, ms(4)), 10_000);
    looks(&mut schedule, &mut now, 2_000, ms(6));
    assert_eq!(looks(&mut schedule, &mut now, 10_000, ms(6)), 0);
}

#[test]
fn the_next_file_is_seen_to_once_and_in_time() {
    let mut schedule = Schedule::new(clock::now());
    assert_eq!(schedule.step(0), Some(Step::Renew), "it grows");
    for _journal in 0..2 {
        let steps = [64, 24, 23, 22, 1].map(|room| schedule.step(room * MIB));
        assert_eq!(steps, [None, None, Some(Step::Prepare), None, None]);
    }
    assert_eq!(schedule.step(MIB - 1), Some(Step::Renew));
}

#[test]
fn after_a_failure_it_is_left_alone_for_some_time() {
    let (mut now, gap) = (clock::now(), Duration::from_millis(1));
    let mut schedule = Schedule::new(now);
    schedule.failed(now);
    assert_eq!(looks(&mut schedule, &mut now, 10_000, gap), 0);
    now += RETRY;
    assert!(looks(&mut schedule, &mut now, 10_000, gap) > 0);
}
