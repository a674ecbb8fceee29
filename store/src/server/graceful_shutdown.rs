//! A store that is told to stop hands its leaderships over first, while it still serves.
//!
//! Until then it has to answer clients, for what it still leads; the next leaders, from whom it learns that they are; and whoever asks whether it lives, or
//! all that it leads would be elected at once. It [tells](crate::health::peer_status) the others that it is leaving, and they hand it nothing: stores that stop together
//! would pass their leaderships round.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::proto::method;

use crate::health::peer_status;
use crate::host::Host;
use crate::replica::Replica;

/// Longest time that it may take. The others believe for so long that this store is leaving.
const WITHIN: Duration = peer_status::BELIEVED;

/// It is given up when no attempt has ended for so long.
const STUCK: Duration = Duration::from_secs(2);

/// Leaderships handed over at a time. Their ranges take no writes meanwhile.
const AT_A_TIME: usize = 32;

/// Tells the others, and hands over what leaderships can be, in bounded time.
pub(crate) async fn begin(host: &Host) {
    peer_status::tell_and_wait(host, method::STORE_LEAVING, true).await;
    // Twice, for ranges that were busy, or came to be led here meanwhile.
    let handing = async { hand_over_all(host).await && hand_over_all(host).await };
    if clock::timeout(WITHIN, handing).await.ok() != Some(true) {
        tracing::warn!("not every leadership was handed over in time");
    }
}

/// Takes that back once this store answers nobody any more: it was not said of the next process.
pub(crate) async fn end(host: &Host) {
    peer_status::tell_and_wait(host, method::STORE_LEAVING, false).await;
}

/// Tries each once; false if that got stuck.
async fn hand_over_all(host: &Host) -> bool {
    let replicas = host.replicas().to_vec();
    let led = replicas.into_iter().filter(|replica| replica.leads());
    let mut attempts = stream::iter(led).map(hand_over).buffer_unordered(AT_A_TIME);
    loop {
        match clock::timeout(STUCK, attempts.next()).await {
            Ok(Some(())) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

async fn hand_over(replica: Arc<Replica>) {
    // Before it is woken, which thousands would be for nothing when all stores stop.
    let Some(to) = replica.successor(&[]) else { return };
    let Ok(_slot) = replica.begin_step() else { return };
    if let Err(error) = replica.hand_over(to).await {
        tracing::info!(range = %replica.range, %error, "a leadership was not handed over");
    }
}
