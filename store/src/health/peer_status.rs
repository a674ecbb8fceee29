//! What stores tell each other of their own troubles: that they [run short](crate::health::disk_status) of room, that their [disk is slow](crate::health::slow_disk),
//! that they are [about to stop](crate::server::graceful_shutdown).
//!
//! It is said again and again as long as it lasts, and once when it is over. Who falls silent is believed to be well after a while, as it is by a store
//! that has not heard of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::rpc::{Lane, Peer};
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

use crate::host::Host;

/// For how long a store that has complained is believed.
pub(crate) const BELIEVED: Duration = Duration::from_secs(10);

/// How long another store may take to hear of it: the next word is under way by then.
const PATIENCE: Duration = Duration::from_secs(1);

/// The other stores that complain of one trouble, and when each last did.
#[derive(Debug, Default)]
pub(crate) struct Complaints(Mutex<BTreeMap<StoreId, Instant>>);

impl Complaints {
    /// `store` says whether it has the trouble.
    pub(crate) fn hear(&self, store: StoreId, has_it: bool, now: Instant) {
        let mut known = self.0.lock();
        if has_it {
            known.insert(store, now);
        } else {
            known.remove(&store);
        }
    }

    /// Who has it now.
    pub(crate) fn known(&self, now: Instant) -> BTreeSet<StoreId> {
        let mut known = self.0.lock();
        known.retain(|_, said| now.saturating_duration_since(*said) < BELIEVED);
        known.keys().copied().collect()
    }
}

/// Tells the stores that share ranges with this one whether it has the trouble that `method` is for. One that does not know the message goes on as before.
pub(crate) fn tell(host: &Host, method: u16, has_it: bool, now: Instant) {
    for peer in fellows(host) {
        peer.call_with(method, proto::encode(&has_it), now + PATIENCE, drop);
    }
}

/// As [`tell`], and waits for them to have heard it, a heartbeat interval at most.
pub(crate) async fn tell_and_wait(host: &Host, method: u16, has_it: bool) {
    let (peers, deadline) = (fellows(host), clock::now() + host.site.dormitory.heartbeat);
    let calls = peers
        .iter()
        .map(|peer| peer.call(method, proto::encode(&has_it), deadline));
    join_all(calls).await;
}

fn fellows(host: &Host) -> Vec<Peer> {
    let (site, replicas) = (&host.site, host.replicas());
    let stores: BTreeSet<_> = replicas
        .iter()
        .flat_map(|replica| replica.fellow_stores())
        .collect();
    let addresses = stores.into_iter().filter_map(|store| site.addresses.get(store));
    addresses
        .map(|address| site.client.peer(&address, Lane::Fast))
        .collect()
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    #[test]
    fn a_store_is_believed_until_it_says_otherwise_or_nothing_for_long() {
        let (complaints, begin) = (Complaints::default(), clock::now());
        let (one, other) = (StoreId(1), StoreId(2));
        complaints.hear(one, true, begin);
        complaints.hear(other, true, begin + PATIENCE);
        assert_eq!(complaints.known(begin + PATIENCE), BTreeSet::from([one, other]));
        assert_eq!(complaints.known(begin + BELIEVED), BTreeSet::from([other]));
        complaints.hear(other, false, begin + BELIEVED);
        assert_eq!(complaints.known(begin + BELIEVED), BTreeSet::new());
    }
}
