//! Which of a sender's operations wait for a wave.

use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::rpc::Lane;

use super::range_map::known;
use super::*;
use crate::dispatch::sender::{Operation, Sender};
use crate::metrics::Metrics;
use crate::routing::directory::{Ask, Place};
use crate::routing::range_cache::Route;

const MINUTE: Duration = Duration::from_secs(60);

/// An operation that notes when its request is made.
struct Probe<const WRITES: bool> {
    lane: Lane,
    has_left: bool,
}

impl<const WRITES: bool> Probe<WRITES> {
    fn by(lane: Lane) -> Self {
        Self {
            lane,
            has_left: false,
        }
    }

    fn leaves_at_once(mut self, sender: &Sender) -> bool {
        sender.send(&mut self, clock::now() + MINUTE).now_or_never();
        self.has_left
    }
}

impl<const WRITES: bool> Operation for Probe<WRITES> {
    type Answer = ();
    const WRITES: bool = WRITES;

    fn place(&self) -> Place<'_> {
        Place::At(b"k")
    }

    fn method(&self) -> u16 {
        u16::MAX
    }

    fn ask(&self) -> Ask {
        Ask::Leader
    }

    fn lane(&self) -> Lane {
        self.lane
    }

    fn request(&mut self, _: &Route) -> Bytes {
        self.has_left = true;
        Bytes::new()
    }
}

#[tokio::test]
async fn after_a_crowd_of_writes_small_ones_wait_and_nothing_else_does() {
    let (_cluster, directory) = known().await;
    tokio::time::pause();
    let wave_wait = Duration::from_millis(10);
    let sender = Sender::new(Arc::new(directory), Arc::new(Metrics::new()), MINUTE, wave_wait);
    assert!(Probe::<true>::by(Lane::Fast).leaves_at_once(&sender));

    // A spell in which two hundred are under way.
    let mut crowd: Vec<_> = (0..200).map(|_| Probe::<true>::by(Lane::Fast)).collect();
    let mut under_way = Vec::new();
    for write in &mut crowd {
        let mut sent = Box::pin(sender.send(write, clock::now() + MINUTE));
        assert!(sent.as_mut().now_or_never().is_none());
        under_way.push(sent);
    }
    tokio::time::advance(Duration::from_millis(40)).await;
    under_way.truncate(1);
    tokio::time::advance(Duration::from_millis(10)).await;
    drop(under_way);

    assert!(!Probe::<true>::by(Lane::Fast).leaves_at_once(&sender));
    assert!(Probe::<true>::by(Lane::Bulk).leaves_at_once(&sender));
    assert!(Probe::<false>::by(Lane::Fast).leaves_at_once(&sender));
}
