//! Who has to wake, or to stand for election, by what is known of the stores now; and in which order.
//!
//! A store that is lost may have led thousands of ranges, and to elect them all takes seconds; the same after all stores were started. So the [watch](super::failure_detector) rouses a number at a
//! time, and a range that a client [asks for](for_a_client) does not wait for its turn.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::RangeId;

use super::policy;
use crate::host::Host;
use crate::metrics::Cause;
use crate::replica::Replica;

/// Most replicas roused in one look.
const MAX_ROUSED: usize = 128;

/// Most of those that have no leader. The elections that clients wait for come on top, and need time, too.
const MAX_HEIRS: usize = 64;

/// Why a replica has to be roused.
#[derive(Clone, Copy)]
struct Due {
    rank: u32,
    /// Why a sleeper wakes; nothing for one that is awake, and shall stand for election.
    cause: Option<Cause>,
    plight: Plight,
}

/// How its range does meanwhile, the worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Plight {
    /// Its leader is gone.
    Bereft,
    /// It knows of no leader. Others of the range may.
    Leaderless,
    /// Its leader has long been silent, on a store that lives. It may lead no more, and wait for its own turn.
    Forsaken,
    /// It serves: this one leads, and a store is back.
    Serves,
}

impl Due {
    fn can_wait(self) -> bool {
        self.plight == Plight::Serves
    }

    /// Its place in the line. Who has `stood` in vain, for want of a majority perhaps, keeps nobody from a first try. Second heirs begin at the
    /// other end of the ranges than the first do on their store, or the two would stand for the same ones at the same time.
    fn place(self, range: RangeId, stood: u32) -> impl Ord + use<> {
        let from_its_end = if self.rank.is_multiple_of(2) {
            range.0
        } else {
            !range.0
        };
        (self.can_wait(), stood, self.plight, self.rank, from_its_end)
    }
}

/// Rouses who has to be; how many.
pub(super) fn in_turn(host: &Host, now: Instant) -> usize {
    let replicas = host.replicas();
    let mut due: Vec<_> = replicas
        .iter()
        .inspect(|replica| replica.mind_restraint(now))
        .filter_map(|replica| Some((replica, due(replica, now)?)))
        .collect();
    let is_awake_leader = |replica: &&Arc<Replica>| !replica.is_still() && replica.leads();
    let leaders = replicas.iter().filter(is_awake_leader).count();
    let mut room = 0..host.site.dormitory.crowd.room(leaders);
    let mut heirs = 0..MAX_HEIRS;
    due.sort_by_cached_key(|(replica, due)| due.place(replica.range, replica.times_stood()));
    due.retain(|(_, due)| match due.can_wait() {
        true => room.next().is_some(),
        false => heirs.next().is_some(),
    });
    due.truncate(MAX_ROUSED);
    due.iter().for_each(|(replica, due)| rouse(replica, *due, now));
    due.len()
}

/// A client wants the leader, and `replica` is not that. If it has none, it is roused ahead of its turn.
pub(crate) fn for_a_client(replica: &Replica) {
    let now = clock::now();
    if let Some(due) = due(replica, now).filter(|due| !due.can_wait())
        && replica.is_called_on(due.rank, now)
    {
        rouse(replica, due, now);
    }
}

fn rouse(replica: &Replica, due: Due, now: Instant) {
    due.cause.iter().for_each(|cause| replica.wake(*cause));
    if matches!(due.cause, None | Some(Cause::LeaderLost)) && !replica.is_bound(now) {
        replica.stand();
    }
}

/// Whether `replica` has to be roused; and which stores it wants to know about.
fn due(replica: &Replica, now: Instant) -> Option<Due> {
    let dormitory = &replica.site.dormitory;
    let contact = |store| dormitory.liveness.contact(store, now);
    let Some(bed) = replica.bed() else {
        return due_awake(replica, now);
    };
    let relies_on = bed.relies_on.iter().map(|(store, _)| *store);
    relies_on
        .chain(bed.left.iter().copied())
        .for_each(|store| dormitory.liveness.want(store, now));
    if let Some(smaller) = policy::without_lost(&bed, contact) {
        replica.lie_on(smaller, &bed);
    }
    let cause = policy::wakes(&bed, contact, dormitory.heartbeat)?;
    Some(Due {
        rank: bed.rank,
        cause: Some(cause),
        plight: if bed.leads { Plight::Serves } else { Plight::Bereft },
    })
}

/// The same for one that is awake: whether it has to stand for election.
fn due_awake(replica: &Replica, now: Instant) -> Option<Due> {
    let dormitory = &replica.site.dormitory;
    for store in replica.fellow_stores() {
        dormitory.liveness.want(store, now);
    }
    let is_in_crowd = dormitory.crowd.is_there();
    let (plight, rank) = match replica.follows() {
        Some((store, rank)) => {
            let bereft = dormitory.liveness.bereft(store, replica.leader_since(), now);
            let bereft = bereft.filter(|since| policy::mourns(*since, is_in_crowd));
            if policy::stands(bereft, rank, dormitory.heartbeat) {
                (Plight::Bereft, rank)
            } else {
                // Behind that leader itself.
                replica.is_forsaken(now).then_some((Plight::Forsaken, rank + 1))?
            }
        }
        None => {
            let (leaderless, lease) = (replica.leaderless_for(now)?, replica.site.terms.lease);
            policy::seeks_leader(leaderless, lease, is_in_crowd).then_some((Plight::Leaderless, 0))?
        }
    };
    (!replica.is_bound(now) && replica.may_stand_again(now)).then_some(Due {
        rank,
        cause: None,
        plight,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_tries_come_first_and_the_two_heirs_of_ranges_begin_at_different_ends() {
        use Plight::{Bereft, Forsaken, Leaderless, Serves};
        let in_line = [
            (Bereft, 1, 0, 0),
            (Bereft, 2, 0, 0),
            (Bereft, 2, 1, 0),
            (Bereft, 1, 1, 0),
            (Leaderless, 0, 0, 0),
            (Forsaken, 0, 1, 0),
            (Bereft, 0, 0, 1),
            (Serves, 0, 0, 0),
        ];
        let places = in_line.map(|(plight, range, rank, stood)| {
            let cause = None;
            Due { rank, cause, plight }.place(RangeId(range), stood)
        });
        assert!(places.is_sorted_by(|one, next| one < next));
    }
}
