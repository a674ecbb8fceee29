//! Stores whose disks run short [tell](crate::health::peer_status) the others, which send them no more than they must then (`replica/room.rs`).

use std::collections::BTreeSet;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::method;
use holdfast_common::types::ids::StoreId;

use super::peer_status;
use crate::host::Host;

/// How it was at the last look.
#[derive(Debug, Default)]
pub(crate) struct LastLook {
    /// Whether this store ran short.
    here: bool,
    /// The others that did.
    elsewhere: BTreeSet<StoreId>,
}

/// Tells the others if this store runs short, and has leaders here mind those that do. To be called every second or so.
pub(crate) fn look(host: &Host, last: &mut LastLook, now: Instant) {
    let here = host.site.disk.is_short();
    if here || last.here {
        peer_status::tell(host, method::STORE_SHORT, here, now);
    }
    last.here = here;
    let elsewhere = host.site.shortages.known(now);
    if elsewhere != last.elsewhere {
        tracing::warn!(stores = ?elsewhere, "which other stores run short of room, and are sent no more than they must be, has changed");
    }
    // Once more when there are none left: that ends what was done about them.
    if !elsewhere.is_empty() || !last.elsewhere.is_empty() {
        let replicas = host.replicas();
        replicas
            .iter()
            .for_each(|replica| replica.mind_room(&elsewhere, now));
    }
    last.elsewhere = elsewhere;
}
