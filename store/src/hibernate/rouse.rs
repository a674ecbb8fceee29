//! Who has to wake, or to stand for election, by what is known of the stores now; and in which order.
//!
//! A store that is lost may have led thousands of ranges, and to elect them all takes seconds. So the [watch](super::watch) rouses a number at a
//! time, and a range that a client [asks for](for_a_client) does not wait for its turn.

use std::sync::Arc;

use holdfast_common::clock::{self, Instant};
use holdfast_common::ids::RangeId;

use super::judge;
use crate::host::Host;
use crate::metrics::Cause;
use crate::replica::Replica;

/// Most replicas roused in one look.
const MAX_ROUSED: usize = 128;

/// Most of those that have lost their leader. The elections that clients wait for come on top, and need time, too.
const MAX_HEIRS: usize = 64;

/// Why a replica has to be roused.
#[derive(Clone, Copy)]
struct Due {
    rank: u32,
    /// Why a sleeper wakes; nothing for one that is awake, and shall stand for election.
    cause: Option<Cause>,
    /// Whether its range serves meanwhile: it leads, and a store is back.
    can_wait: bool,
}

impl Due {
    /// Its place in the line. Who has `stood` in vain, for want of a majority perhaps, keeps nobody from a first try. Second heirs begin at the
    /// other end of the ranges than the first do on their store, or the two would stand for the same ones at the same time.
    fn place(self, range: RangeId, stood: u32) -> impl Ord + use<> {
        let from_its_end = if self.rank.is_multiple_of(2) {
            range.0
        } else {
            !range.0
        };
        (self.can_wait, stood, self.rank, from_its_end)
    }
}

/// Rouses who has to be; how many.
pub(super) fn in_turn(host: &Host, now: Instant) -> usize {
    let replicas = host.replicas();
    replicas.iter().for_each(|replica| replica.mind_restraint(now));
    let mut due: Vec<_> = replicas
        .iter()
        .filter_map(|replica| Some((replica, due(replica, now)?)))
        .collect();
    let is_awake_leader = |replica: &&Arc<Replica>| !replica.is_still() && replica.leads();
    let leaders = replicas.iter().filter(is_awake_leader).count();
    let mut room = 0..host.site.dormitory.crowd.room(leaders);
    let mut heirs = 0..MAX_HEIRS;
    due.sort_by_cached_key(|(replica, due)| due.place(replica.range, replica.times_stood()));
    due.retain(|(_, due)| match due.can_wait {
        true => room.next().is_some(),
        false => heirs.next().is_some(),
    });
    due.truncate(MAX_ROUSED);
    due.iter().for_each(|(replica, due)| rouse(replica, *due, now));
    due.len()
}

/// A client wants the leader, and `replica` is not that. If it has lost its leader, it is roused ahead of its turn.
pub(crate) fn for_a_client(replica: &Replica) {
    let now = clock::now();
    if let Some(due) = due(replica, now).filter(|due| !due.can_wait)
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
        for store in replica.fellow_stores() {
            dormitory.liveness.want(store, now);
        }
        let (store, rank) = replica.follows()?;
        let bereft = dormitory.liveness.bereft(store, replica.leader_since(), now);
        let bereft = bereft.filter(|since| judge::mourns(*since, dormitory.crowd.is_there()));
        let stands = judge::stands(bereft, rank, dormitory.heartbeat) && !replica.is_bound(now);
        return stands.then_some(Due {
            rank,
            cause: None,
            can_wait: false,
        });
    };
    let relies_on = bed.relies_on.iter().map(|(store, _)| *store);
    relies_on
        .chain(bed.left.iter().copied())
        .for_each(|store| dormitory.liveness.want(store, now));
    if let Some(smaller) = judge::without_lost(&bed, contact) {
        replica.lie_on(smaller, &bed);
    }
    let cause = judge::wakes(&bed, contact, dormitory.heartbeat)?;
    Some(Due {
        rank: bed.rank,
        cause: Some(cause),
        can_wait: bed.leads,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_tries_come_first_and_the_two_heirs_of_ranges_begin_at_different_ends() {
        let in_line = [(1, 0, 0), (2, 0, 0), (2, 1, 0), (1, 1, 0), (0, 0, 1)];
        let places = in_line.map(|(range, rank, stood)| {
            let heir = Due {
                rank,
                cause: None,
                can_wait: false,
            };
            heir.place(RangeId(range), stood)
        });
        assert!(places.is_sorted_by(|one, next| one < next));
    }
}
