//! Who has to wake, or to stand for election, by what is known of the stores now; and in which order.
//!
//! A store that is lost may have led thousands of ranges, and to elect them all takes seconds. So the [watch](super::watch) rouses a number at a
//! time, and a range that a client [asks for](for_a_client) does not wait for its turn.

use std::sync::Arc;

use holdfast_common::clock::{self, Instant};

use super::judge;
use crate::host::Host;
use crate::metrics::Cause;
use crate::replica::Replica;

/// Most replicas roused in one look: elections cost both sides work.
const MAX_ROUSED: usize = 128;

/// Why a replica has to be roused.
#[derive(Clone, Copy)]
struct Due {
    rank: u32,
    /// Why a sleeper wakes; nothing for one that is awake, and shall stand for election.
    cause: Option<Cause>,
    /// Whether its range serves meanwhile: it leads, and a store is back.
    can_wait: bool,
}

/// Rouses who has to be; how many. Of many, the first heirs come first.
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
    due.retain(|(_, due)| !due.can_wait || room.next().is_some());
    due.sort_by_key(|(_, due)| (due.can_wait, due.rank));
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
