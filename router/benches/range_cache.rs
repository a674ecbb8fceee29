//! What the router takes to find a key's range, and to take in news of ranges, by how many there are.

use std::hint::black_box;

use bytes::Bytes;
use divan::Bencher;
use holdfast_common::proto::placement::RangeRoute;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_router::routing::range_cache::RangeCache;

const RANGES: [u64; 3] = [8, 1_000, 100_000];

fn main() {
    divan::main();
}

/// The route for a key in the middle.
#[divan::bench(args = RANGES)]
fn lookup(bencher: Bencher, ranges: u64) {
    let cache = cache(ranges);
    let key = [&border(ranges / 2)[..], b"/some/key"].concat();
    bencher.bench(|| cache.lookup(black_box(&key)).expect("a route").descriptor.id);
}

/// A range in the middle has another leader.
#[divan::bench(args = RANGES)]
fn leader_moves(bencher: Bencher, ranges: u64) {
    let mut cache = cache(ranges);
    let middle = map(ranges).swap_remove(ranges as usize / 2).descriptor;
    let mut leaders = [1, 2].into_iter().cycle();
    bencher.bench_local(|| {
        let leader = StoreId(leaders.next().unwrap_or(1));
        cache.set_leader(middle.id, &middle.span, leader)
    });
}

/// The first range is split, which moves all others, and merged again.
#[divan::bench(args = RANGES)]
fn split_and_merge(bencher: Bencher, ranges: u64) {
    let mut cache = cache(ranges);
    let mut first = map(ranges).swap_remove(0).descriptor;
    let spans = [Span::new("", "0").expect("a span"), first.span.clone()];
    bencher.bench_local(|| {
        for span in &spans {
            first.span = span.clone();
            first.epoch.bounds += 1;
            cache.insert(first.clone(), None);
        }
    });
}

/// The driver tells the whole map anew.
#[divan::bench(args = RANGES)]
fn whole_map(bencher: Bencher, ranges: u64) {
    let mut cache = cache(ranges);
    bencher
        .with_inputs(|| map(ranges))
        .bench_local_values(|map| learn(&mut cache, map));
}

fn cache(ranges: u64) -> RangeCache {
    let mut cache = RangeCache::default();
    learn(&mut cache, map(ranges));
    cache
}

fn learn(cache: &mut RangeCache, map: Vec<RangeRoute>) {
    for RangeRoute { descriptor, leader } in map {
        cache.insert(descriptor, leader);
    }
}

/// The whole key space, cut into so many ranges with a replica on each of three stores.
fn map(ranges: u64) -> Vec<RangeRoute> {
    let route = |number: u64| {
        let end = if number + 1 == ranges {
            Bytes::new()
        } else {
            border(number + 1)
        };
        let replica = |store| Replica {
            id: ReplicaId(3 * number + store),
            store: StoreId(store),
            role: Role::Voter,
        };
        let descriptor = Descriptor {
            id: RangeId(number + 1),
            span: Span::new(border(number), end).expect("borders in order"),
            epoch: Epoch {
                bounds: 1,
                membership: 1,
            },
            replicas: (1..=3).map(replica).collect(),
        };
        RangeRoute {
            descriptor,
            leader: Some(StoreId(1 + number % 3)),
        }
    };
    (0..ranges).map(route).collect()
}

/// Where a range begins; the first one at the start of all keys.
fn border(number: u64) -> Bytes {
    match number {
        0 => Bytes::new(),
        _ => Bytes::from(format!("{number:08}")),
    }
}
