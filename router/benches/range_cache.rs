//! Benchmarks range cache lookups and updates for different numbers of ranges.

use std::hint::black_box;

use bytes::Bytes;
use divan::Bencher;
use holdfast_common::proto::placement::RangeRoute;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_router::cluster::routing::range_cache::RangeCache;

const RANGES: [u64; 3] = [8, 1_000, 100_000];

fn main() {
    divan::main();
}

/// Looks up a key in the middle range.
#[divan::bench(args = RANGES)]
fn lookup(bencher: Bencher, ranges: u64) {
    let cache = cache(ranges);
    let key = [&start_key(ranges / 2)[..], b"/some/key"].concat();
    bencher.bench(|| {
        cache
            .lookup(black_box(&key))
            .expect("route exists")
            .descriptor
            .id
    });
}

/// Changes the leader of the middle range.
#[divan::bench(args = RANGES)]
fn leader_change(bencher: Bencher, ranges: u64) {
    let mut cache = cache(ranges);
    let middle = map(ranges).swap_remove(ranges as usize / 2).descriptor;
    let mut leaders = [1, 2].into_iter().cycle();
    bencher.bench_local(|| {
        let leader = StoreId(leaders.next().unwrap_or(1));
        cache.set_leader(middle.id, &middle.span, leader)
    });
}

/// Splits the first range, which shifts the position of all others, and merges it again.
#[divan::bench(args = RANGES)]
fn split_and_merge(bencher: Bencher, ranges: u64) {
    let mut cache = cache(ranges);
    let mut first = map(ranges).swap_remove(0).descriptor;
    let spans = [Span::new("", "0").expect("valid span"), first.span.clone()];
    bencher.bench_local(|| {
        for span in &spans {
            first.span = span.clone();
            first.epoch.bounds += 1;
            cache.insert(first.clone(), None);
        }
    });
}

/// Applies a full range map from the placement driver.
#[divan::bench(args = RANGES)]
fn full_map_update(bencher: Bencher, ranges: u64) {
    let mut cache = cache(ranges);
    bencher
        .with_inputs(|| map(ranges))
        .bench_local_values(|map| insert_all(&mut cache, map));
}

fn cache(ranges: u64) -> RangeCache {
    let mut cache = RangeCache::default();
    insert_all(&mut cache, map(ranges));
    cache
}

fn insert_all(cache: &mut RangeCache, map: Vec<RangeRoute>) {
    for RangeRoute { descriptor, leader } in map {
        cache.insert(descriptor, leader);
    }
}

/// Splits the key space into `ranges` ranges, each with a replica on each of three stores.
fn map(ranges: u64) -> Vec<RangeRoute> {
    let route = |index: u64| {
        let end = if index + 1 == ranges {
            Bytes::new()
        } else {
            start_key(index + 1)
        };
        let replica = |store| Replica {
            id: ReplicaId(3 * index + store),
            store: StoreId(store),
            role: Role::Voter,
        };
        let descriptor = Descriptor {
            id: RangeId(index + 1),
            span: Span::new(start_key(index), end).expect("start key precedes end key"),
            epoch: Epoch {
                bounds: 1,
                membership: 1,
            },
            replicas: (1..=3).map(replica).collect(),
        };
        RangeRoute {
            descriptor,
            leader: Some(StoreId(1 + index % 3)),
        }
    };
    (0..ranges).map(route).collect()
}

/// Returns the start key of a range. The first range starts at the empty key.
fn start_key(index: u64) -> Bytes {
    match index {
        0 => Bytes::new(),
        _ => Bytes::from(format!("{index:08}")),
    }
}
