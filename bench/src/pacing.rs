//! Request scheduling: immediate in a closed loop, at fixed times in an open loop.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// Schedules the requests of one client.
#[derive(Debug)]
pub(crate) enum Pacer {
    /// Closed loop: the next request is due when the previous one completes.
    Closed,
    /// Open loop: requests are due at fixed times.
    Open(OpenLoopSchedule),
}

/// The fixed times at which one client's requests are due.
#[derive(Debug)]
pub(crate) struct OpenLoopSchedule {
    next: Instant,
    interval: Duration,
    timer: PreciseTimer,
}

impl Pacer {
    /// Creates the pacer for `client`, one of `clients` that together send `rate` requests per
    /// second from `start`. Clients are staggered so that requests are evenly spaced. A `rate` of
    /// `None` selects the closed loop.
    pub(crate) fn new(
        rate: Option<f64>,
        client: usize,
        clients: usize,
        start: Instant,
    ) -> io::Result<Self> {
        let Some(rate) = rate else {
            return Ok(Self::Closed);
        };
        let offset = Duration::from_secs_f64(client as f64 / rate);
        let interval = Duration::from_secs_f64(clients as f64 / rate);
        Ok(Self::Open(OpenLoopSchedule {
            next: start + offset,
            interval,
            timer: PreciseTimer::new()?,
        }))
    }

    /// Waits until the next request is due and returns its scheduled time, which is in the past if
    /// the client has fallen behind.
    pub(crate) async fn next_due(&mut self) -> io::Result<Instant> {
        match self {
            Self::Closed => Ok(Instant::now()),
            Self::Open(schedule) => {
                let due = schedule.next;
                schedule.next += schedule.interval;
                schedule.timer.wait_until(due).await?;
                Ok(due)
            }
        }
    }

    /// Returns the current time, given that [`Self::next_due`] has just returned `due`. Saves a
    /// clock read in the closed loop.
    pub(crate) fn now(&self, due: Instant) -> Instant {
        match self {
            Self::Closed => due,
            Self::Open(_) => Instant::now(),
        }
    }

    /// Returns the number of requests due within `window` that stay unsent if the run ends now,
    /// including the one scheduled at `due`. Always 0 in a closed loop, where a request becomes due
    /// only when it is sent.
    pub(crate) fn count_unsent(&self, due: Instant, window: &Range<Instant>) -> u64 {
        match self {
            Self::Closed => 0,
            Self::Open(schedule) => {
                let remaining = schedule.due_before(window.end) - schedule.due_before(window.start);
                u64::from(window.contains(&due)) + remaining
            }
        }
    }
}

impl OpenLoopSchedule {
    fn due_before(&self, end: Instant) -> u64 {
        let remaining = end.saturating_duration_since(self.next);
        remaining
            .as_nanos()
            .div_ceil(self.interval.as_nanos().max(1)) as u64
    }
}

/// A timer with kernel precision. Tokio's timer rounds to milliseconds, which would distort every
/// open-loop latency.
#[derive(Debug)]
struct PreciseTimer {
    /// A timerfd. It reads like a non-blocking pipe, and Tokio's pipe type can wait on such a
    /// descriptor without unsafe code.
    timer: pipe::Receiver,
}

impl PreciseTimer {
    fn new() -> io::Result<Self> {
        let timer = timerfd_create(
            TimerfdClockId::Monotonic,
            TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
        )?;
        Ok(Self {
            timer: pipe::Receiver::from_owned_fd_unchecked(timer)?,
        })
    }

    async fn wait_until(&mut self, due: Instant) -> io::Result<()> {
        let remaining = due.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(());
        }
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: remaining.try_into().map_err(io::Error::other)?,
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        // On expiry, the read returns the number of expirations as eight bytes.
        self.timer.read_exact(&mut [0; 8]).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_are_staggered_at_the_target_rate() {
        let start = Instant::now();
        let mut pacers: Vec<_> = (0..4)
            .map(|client| Pacer::new(Some(2000.0), client, 4, start).expect("timerfd works"))
            .collect();
        let mut due = Vec::new();
        for _ in 0..3 {
            for pacer in &mut pacers {
                due.push(pacer.next_due().await.expect("timerfd works") - start);
            }
        }
        let expected: Vec<_> = (0..12)
            .map(|index| Duration::from_micros(500 * index))
            .collect();
        assert_eq!(due, expected);
        assert!(
            start.elapsed() >= expected[11],
            "no request is sent before it is due"
        );
    }

    #[tokio::test]
    async fn unsent_requests_are_counted() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut pacer = Pacer::new(Some(1000.0), 0, 1, start).expect("timerfd works");
        let due = pacer.next_due().await.expect("timerfd works");
        assert_eq!(pacer.count_unsent(due, &(start..at(10))), 10);
        assert_eq!(pacer.count_unsent(due, &(at(8)..at(10))), 2);
        assert_eq!(pacer.count_unsent(due, &(start..start)), 0);
        // In a closed loop, the window may end after a request becomes due but before it is sent.
        assert_eq!(Pacer::Closed.count_unsent(start, &(start..at(10))), 0);
    }
}
