//! The word of other stores, on which leaders that sleep here serve reads: see [`pledge`](holdfast_common::raft::fortification).
//!
//! A sleeping leader sends no heartbeats, so its lease runs out. The first read after that has a majority confirm that it leads, and says
//! that this range is read. From the next heartbeat interval on, the stores of its followers stand by it, for as long as
//! anything is read by their word: one message an interval to each store, however many ranges there are.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::{AskSupport, Bedtime, MAX_REPLICAS, Supported};
use holdfast_common::proto::{self, method};
use holdfast_common::raft::fortification::Support;
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{RangeId, StoreId};
use parking_lot::Mutex;

use crate::host::Host;

/// How long a store is asked for its word after somebody last relied on it.
const UNUSED: Duration = Duration::from_secs(10);

/// Most ranges in one interval whose followers are asked to stand by their leaders. The others wait for the next.
const BATCH: usize = 512;

const _: () = assert!(BATCH <= MAX_REPLICAS, "they fit in a message");

/// What stores have promised each other.
#[derive(Debug, Default)]
pub(crate) struct Supports {
    /// By this store, to others.
    given: Mutex<HashMap<StoreId, Arc<Support>>>,
    /// By others, to this store.
    had: Mutex<HashMap<StoreId, Word>>,
    /// Ranges whose leaders here would have others stand by them.
    wanting: Mutex<Vec<RangeId>>,
}

/// What another store said last.
#[derive(Debug)]
struct Word {
    epoch: u64,
    /// When it was asked.
    asked: Instant,
    /// When somebody last relied on it.
    used: Instant,
}

impl Supports {
    /// Since when `store` has kept its word to those who stand by a leader here in `epoch`, if it has. It is asked for more of it.
    pub(crate) fn since(&self, store: StoreId, epoch: u64, now: Instant) -> Option<Instant> {
        let mut had = self.had.lock();
        let word = had.get_mut(&store).filter(|word| word.epoch == epoch)?;
        word.used = now;
        Some(word.asked)
    }

    /// The leader of `range` sleeps here, is read from, and has nobody's word. To be said once until it is [asked](Self::take_wanting) for.
    pub(crate) fn want(&self, range: RangeId) {
        self.wanting.lock().push(range);
    }

    fn take_wanting(&self) -> Vec<RangeId> {
        let mut wanting = self.wanting.lock();
        let count = wanting.len().min(BATCH);
        wanting.drain(..count).collect()
    }

    /// The stores whose word is relied on.
    fn in_use(&self, now: Instant) -> Vec<StoreId> {
        let mut had = self.had.lock();
        had.retain(|_, word| now.saturating_duration_since(word.used) < UNUSED);
        had.keys().copied().collect()
    }

    /// `store` answered a question that was sent at `asked`. Of answers that overtook each other, the latest counts.
    fn heard(&self, store: StoreId, epoch: u64, asked: Instant) {
        let mut had = self.had.lock();
        let word = had.entry(store).or_insert(Word {
            epoch,
            asked,
            used: asked,
        });
        if asked >= word.asked {
            (word.epoch, word.asked) = (epoch, asked);
        }
    }

    fn given_to(&self, store: StoreId, lease: Duration) -> Arc<Support> {
        let mut given = self.given.lock();
        let support = given
            .entry(store)
            .or_insert_with(|| Arc::new(Support::new(lease)));
        support.clone()
    }
}

impl Host {
    /// Gives another store this one's word. Nothing if that store is not known.
    pub(crate) fn support(&self, request: &AskSupport, now: Instant) -> Option<Supported> {
        self.site.addresses.get(request.store)?;
        let supports = &self.site.dormitory.supports;
        let support = supports.given_to(request.store, self.site.terms.lease);
        // Before anybody pledges itself: who takes that back at once begins another epoch, and is not in this one's later answers.
        let epoch = support.renew(now);
        let replicas = request.replicas.iter().take(MAX_REPLICAS).map(|bedtime| {
            let replica = self.replica(bedtime.route.range);
            let replica = replica.filter(|replica| replica.id == bedtime.route.to);
            replica.is_some_and(|replica| replica.stand_by(bedtime, request.store, &support))
        });
        Some(Supported {
            store: self.site.store,
            epoch,
            replicas: replicas.collect(),
        })
    }
}

/// Asks for what is relied on, and for whom it is new.
pub(super) fn renew(host: &Arc<Host>, now: Instant) {
    let supports = &host.site.dormitory.supports;
    let in_use = supports.in_use(now).into_iter();
    let mut questions: HashMap<StoreId, Vec<Bedtime>> = in_use.map(|store| (store, Vec::new())).collect();
    let wanting = supports.take_wanting().into_iter();
    for replica in wanting.filter_map(|range| host.replica(range)) {
        for (store, bedtime) in replica.seek_support() {
            questions.entry(store).or_default().push(bedtime);
        }
    }
    for (store, replicas) in questions {
        ask(host, store, replicas, now);
    }
}

/// Asks a store to support this store's sleeping leaders.
fn ask(host: &Arc<Host>, store: StoreId, replicas: Vec<Bedtime>, now: Instant) {
    let Some(address) = host.site.addresses.get(store) else {
        return;
    };
    let question = AskSupport {
        store: host.site.store,
        replicas,
    };
    let body = proto::encode(&question);
    let (host, peer) = (host.clone(), host.site.client.peer(&address, Lane::Fast));
    let deadline = now + host.site.terms.lease;
    peer.call_with(method::STORE_SUPPORT, body, deadline, move |answer| {
        let answer = answer
            .ok()
            .and_then(|body| proto::decode::<Supported>(&body).ok());
        let is_whole =
            |answer: &Supported| answer.store == store && answer.replicas.len() == question.replicas.len();
        let Some(answer) = answer.filter(is_whole) else {
            return;
        };
        host.site.dormitory.supports.heard(store, answer.epoch, now);
        let pairs = question.replicas.iter().zip(answer.replicas);
        for (bedtime, _) in pairs.filter(|(_, stands_by)| *stands_by) {
            let leader = host.replica(bedtime.route.range);
            if let Some(leader) = leader.filter(|leader| leader.id == bedtime.route.from) {
                leader.note_supporter(bedtime, answer.epoch);
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const STORE: StoreId = StoreId(2);

    #[test]
    fn a_word_counts_for_its_epoch_since_it_was_asked_for() {
        let (supports, begin) = (Supports::default(), clock::now());
        let ms = |ms| begin + Duration::from_millis(ms);
        assert_eq!(supports.since(STORE, 7, begin), None);
        supports.heard(STORE, 7, ms(300));
        supports.heard(STORE, 6, ms(150));
        assert_eq!(supports.since(STORE, 7, ms(400)), Some(ms(300)));
        supports.heard(STORE, 8, ms(450));
        assert_eq!(supports.since(STORE, 7, ms(500)), None);
    }

    #[test]
    fn nobody_is_asked_for_a_word_that_is_not_relied_on() {
        let (supports, begin) = (Supports::default(), clock::now());
        supports.heard(STORE, 7, begin);
        supports.since(STORE, 7, begin + Duration::from_secs(5));
        assert_eq!(supports.in_use(begin + UNUSED), [STORE]);
        assert!(
            supports
                .in_use(begin + Duration::from_secs(5) + UNUSED)
                .is_empty()
        );
        assert_eq!(supports.since(STORE, 7, begin + UNUSED), None);
    }

    #[test]
    fn ranges_that_want_support_take_turns() {
        let supports = Supports::default();
        (0..=BATCH as u64).for_each(|range| supports.want(RangeId(range)));
        assert_eq!(supports.take_wanting().len(), BATCH);
        assert_eq!(supports.take_wanting(), [RangeId(BATCH as u64)]);
        assert!(supports.take_wanting().is_empty());
    }
}
