//! Whose silence counts: only that of stores which this one could have heard, and whose ranges it could take over.
//!
//! **This process stood still.** It has heard nobody meanwhile.
//!
//! **Its log stands still.** It can save no vote for another leader then. And stores that share a disk that hangs would all take each
//! other for lost, and hold thousands of elections once it goes on.
//!
//! **Its log may stand still, and nobody knows**, for there was nothing to write. So when another store falls silent, and before it
//! counts as lost, the log here has to take something.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_common::env::clock::Instant;

use super::liveness::Liveness;

/// See the module.
pub(super) struct Excuses {
    heartbeat: Duration,
    /// When silence was last counted.
    last: Instant,
    /// What the log here was given to take, until it has.
    trial: Option<BoxFuture<'static, ()>>,
}

impl Excuses {
    /// Silence is counted from `now` on, once a `heartbeat` interval.
    pub(super) fn begin(now: Instant, heartbeat: Duration) -> Self {
        Self {
            heartbeat,
            last: now,
            trial: None,
        }
    }

    /// Has the silence since the last time count, as far as it does. `is_held_up` says that the log here has stood still for long; `trial`
    /// gives it something to take, which happens once for a store that falls silent.
    pub(super) fn count<F>(
        &mut self,
        liveness: &Liveness,
        now: Instant,
        is_held_up: bool,
        trial: impl FnOnce() -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let gap = now - std::mem::replace(&mut self.last, now);
        let is_held_up = self.is_on_trial() || is_held_up;
        liveness.excuse(excused(gap, self.heartbeat, is_held_up));
        // One that is under way for another store will tell as much.
        if liveness.falls_silent(now) && self.trial.is_none() {
            self.trial = Some(trial().boxed());
            self.is_on_trial();
        }
    }

    /// Whether the log has yet to take what it was given: the first look gives it. Nobody is woken, for there will be another look.
    fn is_on_trial(&mut self) -> bool {
        let trial = self.trial.as_mut();
        let is_open = trial.is_some_and(|trial| trial.now_or_never().is_none());
        if !is_open {
            self.trial = None;
        }
        is_open
    }
}

/// How much of the time since the last look counts against nobody who was silent in it: what is beyond an interval, if this process
/// stood still, and all of it while its log does.
fn excused(gap: Duration, heartbeat: Duration, is_held_up: bool) -> Duration {
    if is_held_up {
        gap
    } else if gap > 2 * heartbeat {
        gap - heartbeat
    } else {
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;
    use holdfast_common::types::ids::StoreId;
    use tokio::sync::oneshot;

    use super::super::liveness::Contact;
    use super::*;

    #[test]
    fn silence_counts_against_nobody_while_this_process_or_its_log_stands_still() {
        let ms = Duration::from_millis;
        assert_eq!(excused(ms(110), ms(100), false), Duration::ZERO);
        assert_eq!(excused(ms(900), ms(100), false), ms(800));
        assert_eq!(excused(ms(110), ms(100), true), ms(110));
    }

    #[test]
    fn nobody_is_lost_before_the_log_here_has_taken_something() {
        const STORE: StoreId = StoreId(2);
        let heartbeat = Duration::from_millis(100);
        let (liveness, mut now) = (Liveness::new(Duration::from_millis(750)), clock::now());
        let mut excuses = Excuses::begin(now, heartbeat);
        liveness.want(STORE, now);
        liveness.heard(STORE, 7, now);

        let (take, taken) = oneshot::channel::<()>();
        let mut trials = vec![taken];
        let mut after = |intervals: u32| {
            for _ in 0..intervals {
                now += heartbeat;
                excuses.count(&liveness, now, false, || {
                    let taken = trials.pop().expect("one trial is enough");
                    async move { taken.await.expect("it is taken") }
                });
            }
            liveness.contact(STORE, now)
        };
        assert_eq!(after(1_000), Contact::Lives(7));
        take.send(()).expect("the log is on trial");
        assert!(matches!(after(10), Contact::Suspected(_)));
    }
}
