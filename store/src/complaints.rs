//! What stores tell each other of their own troubles: that they [run short](crate::shortage) of room, that their [disk is slow](crate::slow_disk).
//!
//! It is said again and again as long as it lasts, and once when it is over. Who falls silent is believed to be well after a while, as it is by a store
//! that has not heard of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_common::clock::Instant;
use holdfast_common::ids::StoreId;
use holdfast_common::net::Lane;
use holdfast_common::proto;
use parking_lot::Mutex;

use crate::host::Host;

/// For how long a store that has complained is believed.
const BELIEVED: Duration = Duration::from_secs(10);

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
    let replicas = host.replicas();
    let fellows: BTreeSet<_> = replicas
        .iter()
        .flat_map(|replica| replica.fellow_stores())
        .collect();
    for store in fellows {
        if let Some(address) = host.site.addresses.get(store) {
            let peer = host.site.client.peer(&address, Lane::Fast);
            peer.call_with(method, proto::encode(&has_it), now + PATIENCE, drop);
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::clock;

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
