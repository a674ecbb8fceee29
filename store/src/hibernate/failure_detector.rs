//! Watches the stores that replicas here rely on: wakes the sleepers that have to, and has the heirs of lost leaders stand.
//!
//! One question a heartbeat interval to each such store stands for the heartbeats of all the ranges shared with it. Who has
//! to act is looked at again and again, from what replicas rely on and what is known of the stores now: so neither a
//! message that came late nor one that was lost leaves a replica asleep under a leader that is gone ([`wake_queue`]).

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::AreYouThere;
use holdfast_common::proto::{self, method};
use holdfast_common::raft::log::LogEngine;
use holdfast_common::rpc;
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::StoreId;

use super::liveness::Contact;
use super::stall_guard::Excuses;
use super::{store_support, wake_queue};
use crate::host::Host;

/// Time between two looks at all replicas while nothing happens.
const CALM: Duration = Duration::from_secs(1);

/// For how long after a change they are looked at with every question.
const ALERT: Duration = Duration::from_secs(5);

/// What was known of the watched stores at a look: whether they lived, and in which incarnation.
type Known = HashMap<StoreId, (Discriminant<Contact>, Option<u64>)>;

/// Watches for as long as it is polled.
pub(super) async fn run(host: &Arc<Host>) {
    let dormitory = &host.site.dormitory;
    let mut ticks = clock::every(dormitory.heartbeat);
    let (mut known, begun) = (Known::new(), clock::now());
    let mut excuses = Excuses::begin(begun, dormitory.heartbeat);
    let mut rounds = Rounds::begin(begun);
    loop {
        ticks.tick().await;
        let now = clock::now();
        dormitory.pulse.beat(now);
        let is_held_up = dormitory.log.held_up_for(now) > host.site.terms.lease;
        excuses.count(&dormitory.liveness, now, is_held_up, || sync(host.log.clone()));
        mind_the_disk(host, now);
        let watched = dormitory.liveness.watched(now);
        for store in &watched {
            ask(host, *store, now);
        }
        store_support::renew(host, now);
        let state = |store| match dormitory.liveness.contact(store, now) {
            Contact::Lives(incarnation) => (discriminant(&Contact::Lives(0)), Some(incarnation)),
            other => (discriminant(&other), None),
        };
        let present: Known = watched.iter().map(|store| (*store, state(*store))).collect();
        if present != known {
            send_at_once(host, &known, &present);
            known = present;
            // What sleepers report of their followers has changed with it.
            host.site.news.of_all();
            rounds.alert(now);
        }
        dormitory.crowd.look(now);
        if dormitory.crowd.is_there() {
            rounds.alert(now);
        }
        if rounds.are_due(now) && wake_queue::in_turn(host, now) > 0 {
            rounds.alert(now);
        }
    }
}

/// Returns once the log takes something. That it has failed ends the process elsewhere.
async fn sync(log: LogEngine) {
    let _ = log.sync().await;
}

/// Notes whether the disk under the log hangs. When that changes, leaders fall silent or speak at once: those that sleep are seldom
/// looked at.
fn mind_the_disk(host: &Host, now: Instant) {
    let dormitory = &host.site.dormitory;
    let hangs = dormitory.hangs(now);
    if dormitory.hung.swap(hangs, Ordering::Relaxed) == hangs {
        return;
    }
    if hangs {
        tracing::warn!("the disk under the log hangs: other stores take over what is led here");
    } else {
        tracing::info!("the disk under the log goes on");
    }
    host.replicas()
        .iter()
        .for_each(|replica| replica.mind_silence(now));
}

/// When all replicas are looked at.
struct Rounds {
    last: Instant,
    alert_until: Instant,
}

impl Rounds {
    /// Alert from the beginning: which stores are asked whether they live is found out in a look, and one that is lost before it was
    /// ever asked counts as there.
    fn begin(now: Instant) -> Self {
        Self {
            last: now,
            alert_until: now + ALERT,
        }
    }

    /// Something has changed.
    fn alert(&mut self, now: Instant) {
        self.alert_until = now + ALERT;
    }

    /// Whether it is time for a look, which is noted to have been taken.
    fn are_due(&mut self, now: Instant) -> bool {
        let are_due = now < self.alert_until || now - self.last >= CALM;
        if are_due {
            self.last = now;
        }
        are_due
    }
}

/// Has leaders send what stores lack that are back.
fn send_at_once(host: &Host, before: &Known, present: &Known) {
    let is_back = |store: &StoreId| {
        let incarnation = |known: &Known| known.get(store).and_then(|(_, incarnation)| *incarnation);
        incarnation(present).is_some() && incarnation(present) != incarnation(before)
    };
    for store in present.keys().filter(|store| is_back(store)) {
        host.replicas()
            .iter()
            .for_each(|replica| replica.send_at_once(*store));
    }
}

/// Asks a store whether it lives. An answer counts from when it was asked for.
fn ask(host: &Arc<Host>, store: StoreId, now: Instant) {
    let Some(address) = host.site.addresses.get(store) else {
        return;
    };
    let host = host.clone();
    let peer = host.site.client.peer(&address, Lane::Fast);
    // A late answer is one all the same: several may be under way, but none for longer than a suspicion takes.
    let deadline = now + host.site.terms.lease;
    let body = proto::encode(&AreYouThere {});
    peer.call_with(method::STORE_ALIVE, body, deadline, move |answer| {
        if matches!(answer, Ok(_) | Err(rpc::Error::Remote { .. })) {
            host.site.dormitory.liveness.reached(store, now);
        }
        if let Some(incarnation) = super::incarnation(store, answer) {
            host.site.dormitory.liveness.heard(store, incarnation, now);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_looked_at_often_after_a_start_and_a_change_and_now_and_then_otherwise() {
        let (begin, ms) = (clock::now(), Duration::from_millis);
        let mut rounds = Rounds::begin(begin);
        assert!(rounds.are_due(begin + ms(1)) && rounds.are_due(begin + ms(2)));

        let calm = begin + ALERT + CALM;
        assert!(rounds.are_due(calm) && !rounds.are_due(calm + ms(1)));
        assert!(rounds.are_due(calm + CALM));

        rounds.alert(calm + CALM);
        assert!(rounds.are_due(calm + CALM + ms(1)));
    }
}
