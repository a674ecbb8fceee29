//! The admission queue: decides when each write may proceed. Performs no I/O.
//!
//! A write *costs* its size plus a constant for each key. Admitted writes may have a total cost of
//! one *window* until they complete. The window is small, so a backlog forms here, where it is
//! served fairly, and not in the queues of Raft and the engine, which serve in arrival order.
//!
//! There is *room* while the window is not full and the flow controller's rate limit allows another
//! write. The *capacity* is the rate at which the store admits cost. Snapshot chunks are
//! *background work*. Lease expiry and the release of locks are *system writes*, whose senders
//! bound them.
//!
//! ```text
//! write                                    admitted
//! lease expiry, release of locks           at once
//! any, if none waits and there is room     at once, or at its time under a rate limit
//! small, and its connection has no queue   at once, within a fifth of the capacity
//! any other                                in its turn: users equally, then their connections
//! snapshot chunk                           in its turn, with a fifth of the capacity
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::Origin;
use holdfast_common::types::principal::PrincipalId;
use tokio::sync::oneshot;

use super::controller::WriteLimit;
use super::round_robin::RoundRobin;

/// Maximum cost of a write that may pass the queue.
const SMALL_COST: usize = 16 << 10;

/// While writes are queued, they get at least this many times as much capacity as the small writes
/// that bypass the queue, and as background work. This leaves a fifth to each of those.
const CLIENT_WEIGHT: usize = 4;

/// Length of a *generation*. The window counts only the writes admitted in the current generation
/// and the previous one. Otherwise the writes to a range that has lost its quorum, which do not
/// complete, would fill the window and stop all other ranges.
const GENERATION: Duration = Duration::from_millis(500);

/// Under a rate limit, writes are scheduled at most this far ahead.
pub(crate) const MAX_DELAY: Duration = Duration::from_millis(300);

/// Maximum time that one write, however large, delays the next.
const MAX_WRITE_TIME: Duration = Duration::from_secs(1);

/// Unused capacity accumulates for up to this long. Writes arrive in bursts and should not be
/// delayed while their average rate is below the limit.
const BURST_WINDOW: Duration = Duration::from_millis(200);

/// An admitted write's part of the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ticket {
    /// The time until which the rate limit delays the write.
    pub not_before: Option<Instant>,
    cost: usize,
    generation: u64,
}

/// A write's cost, and the channel for its ticket. The write leaves by closing the channel.
type Waiter = (usize, oneshot::Sender<Ticket>);

/// The waiting writes of one user, by connection.
type Connections = RoundRobin<u32, VecDeque<Waiter>>;

/// The admitted and the waiting writes of a store.
#[derive(Debug)]
pub(super) struct AdmissionQueue {
    /// The limit on the rate of admitted cost.
    pub limit: WriteLimit,
    /// The cost admitted since the caller reset this field.
    pub admitted: u64,
    /// True if the limit has delayed a write since the caller reset this field.
    pub throttled: bool,
    window: usize,
    /// The cost in flight of the current generation and of the previous one.
    in_flight: [usize; 2],
    generation: u64,
    generation_start: Instant,
    /// Time at which the rate limit has covered all admitted writes.
    next_slot: Instant,
    /// The cost that small writes may still use to bypass the queue. Each write that is admitted in
    /// its turn adds a part of its own cost.
    small_credit: usize,
    /// By user. Background work has the key `None`.
    waiting: RoundRobin<Option<PrincipalId>, Connections>,
}

impl AdmissionQueue {
    /// Creates an empty queue without a rate limit.
    pub(super) fn new(window: usize, now: Instant) -> Self {
        Self {
            limit: WriteLimit::None,
            admitted: 0,
            throttled: false,
            window,
            in_flight: [0; 2],
            generation: 0,
            generation_start: now,
            next_slot: now,
            small_credit: window,
            waiting: RoundRobin::default(),
        }
    }

    /// Returns true for a *light* write, which is not part of any backlog: a system write, or a
    /// small one whose connection has none waiting. `origin` is `None` for background work, here
    /// and below.
    pub(super) fn is_light(&self, origin: Option<Origin>, cost: usize) -> bool {
        match origin {
            None => false,
            Some(Origin::System) => true,
            Some(Origin::Client { user, connection }) => {
                let connections = self.waiting.get(Some(user));
                let queue = connections.and_then(|connections| connections.get(connection));
                cost <= SMALL_COST && queue.is_none_or(VecDeque::is_empty)
            }
        }
    }

    /// Returns true if writes are waiting, and all are those of other users.
    pub(super) fn is_behind_other_users(&self, origin: Option<Origin>) -> bool {
        let is_absent = |user| self.waiting.get(Some(user)).is_none();
        self.waiting.len() > 0
            && matches!(origin, Some(Origin::Client { user, .. }) if is_absent(user))
    }

    /// Admits a write, or queues it and returns the channel on which its ticket will arrive.
    pub(super) fn offer(
        &mut self,
        origin: Option<Origin>,
        cost: usize,
        now: Instant,
    ) -> Result<Ticket, oneshot::Receiver<Ticket>> {
        let (user, connection) = match origin {
            Some(Origin::System) => return Ok(self.admit_now(cost, now)),
            Some(Origin::Client { user, connection }) => (Some(user), connection),
            None => (None, 0),
        };

        // Admit the waiting writes first. If room remains, none is left waiting, so this write
        // cannot overtake one. A light write skips the queue and the rate limit while there is
        // credit.
        self.dispatch(now);
        let has_room = self.has_room(now);
        let must_wait = !has_room || self.next_slot > now;
        if must_wait && cost <= self.small_credit && self.is_light(origin, cost) {
            self.small_credit -= cost;
            return Ok(self.admit_now(cost, now));
        }
        if has_room {
            return Ok(self.admit_in_turn(cost, now));
        }

        let (sender, receiver) = oneshot::channel();
        let queue = self.waiting.join(user).join(connection);
        queue.push_back((cost, sender));
        Err(receiver)
    }

    /// Frees a write's part of the window. A second call frees nothing, and neither does a ticket
    /// whose generation no longer counts.
    pub(super) fn release(&mut self, ticket: &mut Ticket, now: Instant) {
        let age = (self.generation - ticket.generation) as usize;
        if let Some(in_flight) = self.in_flight.get_mut(age) {
            *in_flight -= std::mem::take(&mut ticket.cost);
        }
        self.dispatch(now);
    }

    /// Handles the passing of time and a new limit. Call a few times per second.
    pub(super) fn tick(&mut self, now: Instant) {
        if now >= self.generation_start + GENERATION {
            self.generation += 1;
            self.generation_start = now;
            self.in_flight = [0, self.in_flight[0]];
            self.waiting.retain(|connections| {
                connections.retain(|queue| {
                    queue.retain(|(_, sender)| !sender.is_closed());
                    !queue.is_empty()
                });
                connections.len() > 0
            });
        }
        if self.limit == WriteLimit::None {
            self.next_slot = self.next_slot.min(now);
        }
        self.dispatch(now);
    }

    fn has_room(&self, now: Instant) -> bool {
        self.limit != WriteLimit::Stopped
            && self.in_flight[0] + self.in_flight[1] < self.window
            && self.next_slot <= now + MAX_DELAY
    }

    /// Admits waiting writes while there is room.
    fn dispatch(&mut self, now: Instant) {
        while self.waiting.len() > 0 && self.has_room(now) {
            let others = self.waiting.len().max(2) - 1;
            let next = self.waiting.pop(|user, connections| {
                let (cost, sender) = connections.pop(|_, queue| {
                    let mut waiters = std::iter::from_fn(|| queue.pop_front());
                    let waiter = waiters.find(|(_, sender)| !sender.is_closed())?;
                    Some((waiter.0, waiter))
                })?;
                // The round robin gives all its members the same total charge. Background work
                // includes the repair of ranges, so its share must not shrink with the number of
                // users. This charge gives it one part for every `CLIENT_WEIGHT` parts that all
                // users get together.
                let charge = user.map_or(cost * CLIENT_WEIGHT / others, |_| cost);
                Some((charge, (cost, sender)))
            });

            // If the write has just been canceled, the send fails and its ticket is never released.
            // Its cost then leaves the window when its generation no longer counts.
            if let Some((cost, sender)) = next {
                let _ = sender.send(self.admit_in_turn(cost, now));
            }
        }
    }

    fn admit_in_turn(&mut self, cost: usize, now: Instant) -> Ticket {
        self.small_credit = (self.small_credit + cost / CLIENT_WEIGHT).min(self.window);
        let not_before = Some(self.next_slot).filter(|slot| *slot > now);
        self.throttled |= not_before.is_some();
        Ticket {
            not_before,
            ..self.admit_now(cost, now)
        }
    }

    /// Admits a write without delay. It still delays the writes that take their turn.
    fn admit_now(&mut self, cost: usize, now: Instant) -> Ticket {
        self.admitted += cost as u64;
        if let WriteLimit::Rate(rate) = self.limit {
            let time = Duration::from_secs_f64(cost as f64 / rate.max(1) as f64);
            let earliest = now.checked_sub(BURST_WINDOW).unwrap_or(now);
            let latest = now + MAX_DELAY + MAX_WRITE_TIME;
            self.next_slot = (self.next_slot.max(earliest) + time.min(MAX_WRITE_TIME)).min(latest);
        }

        // Count at most half of the window, so that two writes of any size fit. One can then be
        // applied while the next is replicated.
        let cost = cost.min(self.window / 2);
        self.in_flight[0] += cost;
        Ticket {
            not_before: None,
            cost,
            generation: self.generation,
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const WINDOW: usize = 1 << 20;
    const LARGE: usize = 200_000;
    const SMALL: usize = 1_000;

    fn client(user: u64, connection: u32) -> Option<Origin> {
        let user = PrincipalId::Tenant(user);
        Some(Origin::Client { user, connection })
    }

    /// Runs writers that each repeat a write of some cost, on a store that completes one write at a
    /// time. Returns the percentage of the completed cost for each group of writers.
    fn shares(groups: &[Vec<(Option<Origin>, usize)>]) -> Vec<usize> {
        let now = clock::now();
        let mut queue = AdmissionQueue::new(WINDOW, now);
        let numbered = groups.iter().enumerate();
        let mut idle = Vec::from_iter(
            numbered.flat_map(|(group, all)| all.iter().map(move |writer| (group, *writer))),
        );
        let mut waiting = Vec::new();
        let mut running = VecDeque::new();
        let mut completed = vec![0; groups.len()];
        while completed.iter().sum::<usize>() < 200 * WINDOW {
            for writer @ (_, (origin, cost)) in idle.drain(..) {
                match queue.offer(origin, cost, now) {
                    Ok(ticket) => running.push_back((writer, ticket)),
                    Err(receiver) => waiting.push((writer, receiver)),
                }
            }
            waiting.retain_mut(|(writer, receiver)| {
                let ticket = receiver.try_recv();
                ticket.map(|it| running.push_back((*writer, it))).is_err()
            });

            let (writer @ (group, (_, cost)), mut ticket) =
                running.pop_front().expect("no deadlock");
            queue.release(&mut ticket, now);
            completed[group] += cost;
            idle.push(writer);
        }
        let total: usize = completed.iter().sum();
        completed.iter().map(|cost| cost * 100 / total).collect()
    }

    /// Returns `count` writers on one connection.
    fn shared(origin: Option<Origin>, count: usize, cost: usize) -> Vec<(Option<Origin>, usize)> {
        vec![(origin, cost); count]
    }

    /// Returns `count` writers with a connection each.
    fn separate(user: u64, count: u32, cost: usize) -> Vec<(Option<Origin>, usize)> {
        (1..=count).map(|id| (client(user, id), cost)).collect()
    }

    #[track_caller]
    fn assert_shares(groups: &[Vec<(Option<Origin>, usize)>], expected: &[usize]) {
        let actual = shares(groups);
        let is_close = |(actual, expected): (&usize, &usize)| actual.abs_diff(*expected) <= 3;
        assert!(actual.iter().zip(expected).all(is_close), "{actual:?}");
    }

    #[test]
    fn capacity_is_shared_by_cost_between_users_and_then_connections() {
        let groups = [
            separate(1, 64, LARGE),
            shared(client(2, 1), 100, 50_000),
            shared(client(2, 2), 16, 2 * WINDOW),
        ];
        assert_shares(&groups, &[50, 25, 25]);
    }

    #[test]
    fn background_work_gets_a_fifth_however_many_users_wait() {
        for users in [1, 30] {
            let clients = (0..users).flat_map(|user| separate(user, 16, LARGE));
            assert_shares(&[clients.collect(), shared(None, 8, LARGE)], &[80, 20]);
        }
    }

    #[test]
    fn small_writes_starve_neither_large_ones_nor_background_work() {
        let groups = [
            separate(1, 300, SMALL_COST),
            shared(client(2, 1), 4, 2 * WINDOW),
            shared(None, 8, LARGE),
        ];
        let shares = shares(&groups);
        assert!(shares.iter().all(|share| *share >= 14), "{shares:?}");
    }

    #[test]
    fn light_client_and_lease_expiry_pass_a_backlog() {
        let now = clock::now();
        let mut queue = AdmissionQueue::new(WINDOW, now);
        let bulk = [(); 64].map(|()| queue.offer(client(1, 1), LARGE, now));
        assert_eq!(bulk.iter().flatten().count(), WINDOW.div_ceil(LARGE));
        assert!(queue.offer(client(1, 1), SMALL, now).is_err());
        assert!(queue.offer(client(1, 2), LARGE, now).is_err());
        assert!(queue.offer(client(1, 3), SMALL, now).is_ok());

        // During a write stall, small writes can add only one window.
        queue.limit = WriteLimit::Stopped;
        let small = (4..2_000).filter(|id| queue.offer(client(1, *id), SMALL, now).is_ok());
        assert_eq!(small.count(), WINDOW / SMALL - 1);
        assert!(queue.offer(Some(Origin::System), LARGE, now).is_ok());
    }

    #[test]
    fn writes_that_never_complete_leave_the_window() {
        let start = clock::now();
        let mut queue = AdmissionQueue::new(WINDOW, start);
        let stuck = [(); 2].map(|()| queue.offer(client(1, 1), WINDOW, start).unwrap());
        drop(queue.offer(client(1, 2), WINDOW, start).unwrap_err());
        let mut next = queue.offer(client(1, 3), LARGE, start).unwrap_err();

        queue.tick(start + GENERATION);
        assert!(next.try_recv().is_err());
        queue.tick(start + 2 * GENERATION);
        assert!(next.try_recv().is_ok());

        // Neither their late completion nor the write that has left affects the window.
        for mut ticket in stuck {
            queue.release(&mut ticket, start + 2 * GENERATION);
        }
        assert_eq!(queue.in_flight, [LARGE, 0]);
    }

    #[test]
    fn rate_limit_spaces_large_writes_but_not_light_ones() {
        let ms = Duration::from_millis;
        let mut queue = AdmissionQueue::new(WINDOW, clock::now());
        let now = clock::now() + Duration::from_secs(60);
        queue.limit = WriteLimit::Rate(800_000);
        let mut offer = |connection, cost| queue.offer(client(1, connection), cost, now);

        // Each write takes 125 ms, and 200 ms have accumulated.
        let delays = [(); 5].map(|()| offer(1, 100_000).unwrap().not_before.map(|at| at - now));
        assert_eq!(
            delays,
            [None, None, Some(ms(50)), Some(ms(175)), Some(ms(300))]
        );
        let mut waiting = offer(1, 100_000).unwrap_err();
        assert_eq!(offer(2, 12_500).unwrap().not_before, None);

        queue.tick(now + ms(200));
        let delay = waiting.try_recv().unwrap().not_before.unwrap() - now;
        assert_eq!(delay, ms(425) + Duration::from_micros(15_625));
    }
}
