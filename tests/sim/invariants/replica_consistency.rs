//! Invariant C: all replicas of a range have the same contents. Writes have stopped, so every
//! replica has applied the same entries, and the rows on disk are compared one by one.

use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_store::storage::keys;
use holdfast_store::storage::keys::Interval;

use crate::cluster::SimCluster;
use crate::scenario::ClientResults;

/// Returns the violations of this invariant.
pub(crate) fn violations(cluster: &SimCluster, results: &ClientResults) -> Vec<String> {
    let mut violations = Vec::new();
    for range in &results.ranges {
        let Ok(span) = Span::new(range.start.clone(), range.end.clone()) else {
            violations.push(format!("range {} has an invalid span", range.id));
            continue;
        };
        let mut first: Option<(u64, Vec<(Bytes, Bytes)>)> = None;
        for store in range.voters() {
            let rows = rows(cluster, results, store, &keys::records(&span));
            match &first {
                None => first = Some((store, rows)),
                Some((other, expected)) if *expected != rows => violations.push(format!(
                    "range {}: replicas diverged: store {store} has {} rows, store {other} has {}",
                    range.id,
                    rows.len(),
                    expected.len()
                )),
                Some(_) => {}
            }
        }
    }
    violations
}

fn rows(
    cluster: &SimCluster,
    results: &ClientResults,
    store: u64,
    interval: &Interval,
) -> Vec<(Bytes, Bytes)> {
    let name = results
        .stores
        .iter()
        .find(|(id, _)| *id == store)
        .map(|(_, name)| name);
    let machine = cluster
        .machines
        .iter()
        .find(|machine| Some(&machine.name) == name);
    let Some(machine) = machine else {
        return Vec::new();
    };
    let volume = cluster.world.volumes().for_dir(&machine.dir().join("data"));
    let rows = volume.lock().rows("data");
    let bounds = (
        Bound::Included(&interval.start[..]),
        Bound::Excluded(&interval.end[..]),
    );
    rows.range::<[u8], _>(bounds)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}
