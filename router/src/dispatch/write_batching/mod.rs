//! Writes that leave together, while that has them answered sooner.
//!
//! Writes to different ranges are answered at different moments, so their writers come back one by one, and each few of them cost the stores
//! messages, wake-ups and an fsync of their own. In waves, what comes while writes are under way waits until those are answered, as segments
//! do by Nagle's rule (RFC 896), and then shares all of that. Where stores are short of processor time this saves more than the wait; where
//! they wait for networks and disks it does not. The [`tuner`] finds out which it is. See `docs/adr/0023-adaptive-write-batching.md`.

mod tuner;

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::tuner::{Duel, Way};
use crate::metrics::Metrics;

/// The waves of one worker.
pub(crate) struct Waves {
    /// How long a wave waits for the one before it, at most.
    patience: Duration,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
}

struct State {
    duel: Duel,
    /// The latest wave, while any of its writes is not over.
    latest: Weak<Wave>,
    /// Ends when they all are.
    latest_over: Option<oneshot::Receiver<Infallible>>,
}

/// Owned by its writes together: it is over with the last of them, however that ends.
struct Wave {
    left: CancellationToken,
    _over: oneshot::Sender<Infallible>,
}

/// A write that may be sent. To be dropped when it is answered, or given up.
pub(crate) struct UnderWay<'a> {
    waves: &'a Waves,
    came: Instant,
    _wave: Option<Arc<Wave>>,
}

impl Waves {
    /// Waves that wait for `patience` at most. With none, there are no waves.
    pub(crate) fn new(patience: Duration, metrics: Arc<Metrics>) -> Arc<Self> {
        let state = Mutex::new(State {
            duel: Duel::new(clock::now()),
            latest: Weak::new(),
            latest_over: None,
        });
        Arc::new(Self {
            patience,
            metrics,
            state,
        })
    }

    /// Those of another worker.
    pub(crate) fn alike(&self) -> Arc<Self> {
        Self::new(self.patience, self.metrics.clone())
    }

    /// Returns when a write may be sent that is to be answered by `deadline`: at once, if it can't afford to wait.
    pub(crate) async fn leave(self: &Arc<Self>, deadline: Instant) -> UnderWay<'_> {
        let came = clock::now();
        let may_wait =
            !self.patience.is_zero() && self.patience < deadline.saturating_duration_since(came) / 4;
        let wave = if may_wait { self.join() } else { None };
        if let Some(wave) = &wave {
            self.metrics.joined_wave();
            wave.left.cancelled().await;
        }
        UnderWay {
            waves: self,
            came,
            _wave: wave,
        }
    }

    /// The wave that leaves next, if writes go in waves.
    fn join(self: &Arc<Self>) -> Option<Arc<Wave>> {
        let mut state = self.state.lock();
        if state.duel.way() == Way::AtOnce {
            return None;
        }
        if let Some(gathering) = state.latest.upgrade().filter(|wave| !wave.left.is_cancelled()) {
            return Some(gathering);
        }
        let (_over, is_over) = oneshot::channel();
        let wave = Arc::new(Wave {
            left: CancellationToken::new(),
            _over,
        });
        state.latest = Arc::downgrade(&wave);
        let ahead = state.latest_over.replace(is_over);
        drop(state);
        // Also with nothing ahead: by the time that a task runs, the writes that came with this one have joined.
        tokio::spawn(self.clone().hold(wave.left.clone().drop_guard(), ahead));
        Some(wave)
    }

    /// Holds a wave back until the one `ahead` is over. It leaves when this ends, or is dropped.
    async fn hold(self: Arc<Self>, _held: DropGuard, ahead: Option<oneshot::Receiver<Infallible>>) {
        if let Some(ahead) = ahead
            && clock::timeout(self.patience, ahead).await.is_err()
        {
            self.state.lock().duel.held_up(self.patience);
        }
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        let now = clock::now();
        self.waves.state.lock().duel.ended(self.came, now);
    }
}

#[cfg(test)]
mod tests;
