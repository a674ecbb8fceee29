//! Replica consistency: all replicas of a range have the same records and the same history. The
//! clients have stopped, and the rows on disk are compared one by one.
//!
//! The history consists of *undo rows*, each with the record that one change replaced. Each store
//! deletes those below its own *GC revision*, so only the history from the highest GC revision on
//! is compared.
//!
//! A large value is in a separate *value row*. Each value row must have exactly one *owner*, a
//! record or an undo row, and must be gone once its owner is below the store's GC revision. See
//! `docs/internals/history.md`.

use std::collections::BTreeMap;

use anyhow::Context;
use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_store::storage::{history, keys};
use holdfast_tests::Range;

use crate::cluster::SimCluster;
use crate::scenario::ClientResults;

/// Maximum time for the disks to converge, in milliseconds. Applied writes are buffered in memory,
/// and keys may still be expiring.
const CONVERGENCE_MS: u64 = 20_000;

/// Runs the cluster until the replicas are equal. Returns the differences that remain.
pub(crate) fn violations(
    cluster: &mut SimCluster,
    results: &ClientResults,
) -> anyhow::Result<Vec<String>> {
    let deadline = cluster.now + CONVERGENCE_MS;
    loop {
        let errors = results
            .ranges
            .iter()
            .filter_map(|range| compare(cluster, results, range).err());
        let violations: Vec<String> = errors.map(|error| error.to_string()).collect();
        if violations.is_empty() || cluster.now >= deadline {
            return Ok(violations);
        }
        (0..500).try_for_each(|_| cluster.tick())?;
    }
}

fn compare(cluster: &SimCluster, results: &ClientResults, range: &Range) -> anyhow::Result<()> {
    let span = Span::new(range.start.clone(), range.end.clone())?;
    let mut replicas = Vec::new();
    let mut gc_revision = 0;
    for store in range.voters() {
        let machine = results
            .stores
            .get(&store)
            .and_then(|name| cluster.find(name));
        let machine = &cluster.machines[machine.context("a voter is on an unknown store")?];
        let volume = cluster
            .world
            .volumes()
            .for_dir(&machine.store_dir().join("data"));
        let [disk, values] = ["data", "values"].map(|keyspace| volume.lock().rows(keyspace));
        let stored = disk
            .get(keys::GC_REVISION)
            .map(|stored| stored[..].try_into());
        let own_gc_revision = Revision(stored.transpose()?.map_or(0, u64::from_le_bytes));
        gc_revision = gc_revision.max(own_gc_revision.0);

        // Collect the range's rows. Each owner takes its value row out of `values`, so any that
        // remain have no owner.
        let within = |interval: keys::Interval| disk.range(interval.start..interval.end);
        let keys::Interval { start, end } = keys::value_rows(&span);
        let mut values = BTreeMap::from_iter(values.range(start..end));
        let mut rows: Vec<(Bytes, Bytes)> = Vec::new();
        for (key, row) in within(keys::records(&span)).chain(within(keys::undo_rows(&span))) {
            rows.push((key.clone(), row.clone()));
            if let Some((value_key, _)) = history::owned_value(key, row) {
                let value = values.remove(&value_key);
                let value = value.with_context(|| format!("store {store} lost {value_key:?}"))?;
                anyhow::ensure!(
                    !history::is_below(key, own_gc_revision),
                    "store {store} has not collected {value_key:?}"
                );
                rows.push((key.clone(), value.clone()));
            }
        }
        anyhow::ensure!(
            values.is_empty(),
            "store {store} has {} value rows without an owner",
            values.len()
        );
        replicas.push(rows);
    }
    for rows in &mut replicas {
        rows.retain(|(key, _)| !history::is_below(key, Revision(gc_revision)));
    }
    anyhow::ensure!(
        replicas.windows(2).all(|pair| pair[0] == pair[1]),
        "range {}: replicas diverged: stores {:?} have {:?} rows",
        range.id,
        range.voters(),
        Vec::from_iter(replicas.iter().map(Vec::len))
    );
    Ok(())
}
