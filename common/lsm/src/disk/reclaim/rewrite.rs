//! Rewrites the SSTs within a key range without their dead rows. lsm-tree has no range compaction,
//! so this copies the live rows to level 0, with their sequence numbers, and then drops the SSTs.
//! A crash in between leaves duplicates, which are harmless.
//!
//! A row is *dead* if a newer SST deletes or overwrites it, or if it is *garbage*, which the
//! keyspace's compaction filter drops. Writes in the memtables do not make a row dead, because a
//! power failure could undo them.

use std::path::Path;
use std::sync::Arc;

use fjall::{AbstractTree as _, AnyTree, SeqNo};
use lsm_tree::merge::Merger;
use lsm_tree::table::Writer;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{InternalValue, KeyRange, Result, Table};

use crate::disk::compaction::{CompactionControl, is_out_of_space};
use crate::disk::database::FjallShared;
use crate::disk::keyspace::{Keyspace, STALL_SSTS};
use crate::disk::level_locks::SHAPE;
use crate::disk::output::Output;
use crate::disk::reached;
use crate::file::{SST_DIR, remove_if_exists};

/// Returns true for *padding*: a tombstone that only extends a rewritten SST beyond the key range
/// that is dropped. It is older than every row, so it deletes nothing. Scans must hide it, because
/// its key may never have been written.
pub(in crate::disk) fn is_padding(entry: &InternalValue) -> bool {
    entry.key.seqno == 0 && entry.is_tombstone()
}

/// Rewrites all SSTs inside `bounds`, in a keyspace without blobs whose levels the caller has all
/// locked. Returns false, and changes nothing, if the disk has too little space.
pub(in crate::disk) fn run(
    shared: &FjallShared,
    keyspace: &Keyspace,
    bounds: &KeyRange,
) -> fjall::Result<bool> {
    let tree = &keyspace.inner.tree;
    // Other jobs plan their compactions from the sizes of the levels. This lock keeps them from
    // doing so while those change.
    let _shape = keyspace.locks.lock(SHAPE);
    keyspace.begin_job();

    // A flush or an ingestion in between would put newer rows below the copies, or be dropped.
    let flushes = tree.get_flush_lock();
    // fjall's own compaction worker ignores the level locks, and would start if level 0 grew far
    // beyond `STALL_SSTS`. So add no SST to a level 0 that has reached that size.
    let is_full = tree.current_version().l0().table_count() >= STALL_SSTS;
    let is_copied = !is_full && copy(&shared.control, keyspace, bounds)?;
    if is_copied {
        // `reached` marks a point at which the model test injects faults.
        reached("rows-copied");
        tree.drop_range(bounds.min().clone()..=bounds.max().clone())?;
        reached("ssts-dropped");
        keyspace.count_reclaim_step();
    }
    drop(flushes);

    shared.update(keyspace, || Ok(None))?;
    shared.end_job(keyspace, false);
    Ok(is_copied)
}

/// Adds an SST with the live rows of the SSTs inside `bounds` to level 0.
fn copy(control: &CompactionControl, keyspace: &Keyspace, bounds: &KeyRange) -> Result<bool> {
    let tree = &keyspace.inner.tree;
    let id = tree.get_next_table_id();
    let path = keyspace.inner.path().join(SST_DIR).join(id.to_string());
    let written = write_sst(tree, id, &path, |writer| {
        write_live_rows(control, keyspace, bounds, writer)
    });
    match written {
        Ok(Some(sst)) => tree.register_tables(&[sst], None, None, &[], 0)?,
        Ok(None) => {}
        Err(error) if is_out_of_space(&error) => {
            remove_if_exists(&path)?;
            return Ok(false);
        }
        Err(error) => return Err(error),
    }
    Ok(true)
}

/// Writes the rows of the SSTs `inside` the bounds that must survive when those are dropped. The
/// `others`, which overlap the bounds only in part, stay.
fn write_live_rows(
    control: &CompactionControl,
    keyspace: &Keyspace,
    bounds: &KeyRange,
    writer: &mut Writer,
) -> Result<()> {
    let version = keyspace.inner.tree.current_version();
    let (inside, others): (Vec<_>, Vec<_>) = version
        .iter_tables()
        .filter(|sst| bounds.overlaps_with_key_range(&sst.metadata.key_range))
        .partition(|sst| bounds.contains_range(&sst.metadata.key_range));
    let inside = inside.into_iter().map(Table::scan).collect::<Result<_>>()?;
    let others = others
        .into_iter()
        .map(|sst| sst.range(bounds.min().clone()..=bounds.max().clone()));
    let mut others = Merger::new(others.collect());
    let mut other = others.next().transpose()?;

    // Both merges yield the newest entry of each key first.
    let mut last_key = None;
    let mut output = Output::start(u64::MAX);
    let mut is_empty = true;
    for entry in Merger::new(inside) {
        let entry = entry?;
        let key = &entry.key.user_key;
        if last_key.replace(key.clone()).as_ref() == Some(key) {
            continue;
        }
        while other
            .as_ref()
            .is_some_and(|other| other.key.user_key < *key)
        {
            other = others.next().transpose()?;
        }

        // The copy will be above all other SSTs, so it must be the newest entry of its key. A
        // tombstone is needed as long as an older value remains in one of them.
        let is_live = match other.as_ref().filter(|other| other.key.user_key == *key) {
            Some(other) => entry.key.seqno > other.key.seqno,
            None => !entry.is_tombstone(),
        };
        if is_live && (entry.is_tombstone() || !keyspace.kind.is_garbage(key)) {
            control.admit(&mut output, key, key.len() + entry.value.len())?;
            writer.write(entry)?;
            reached("copying-rows");
            is_empty = false;
        }
    }
    if is_empty {
        return Ok(());
    }

    // The new SST must reach beyond the bounds, or it would be dropped too. So it ends with the
    // next possible key. That must not change the key, so copy its newest entry, or write padding
    // if it has none.
    let key = [&bounds.max()[..], &[0]].concat();
    let hash = standard_bloom::Builder::get_hash(&key);
    let mut ssts = version
        .iter_tables()
        .filter(|sst| sst.metadata.key_range.contains_key(&key));
    let existing = ssts.find_map(|sst| sst.get(&key, SeqNo::MAX, hash).transpose());
    writer.write(existing.unwrap_or_else(|| Ok(InternalValue::new_tombstone(&key[..], 0)))?)
}

/// Writes, syncs and opens an SST. Returns `None` if `fill` writes no entry.
fn write_sst(
    tree: &AnyTree,
    id: u64,
    path: &Path,
    fill: impl FnOnce(&mut Writer) -> Result<()>,
) -> Result<Option<Table>> {
    let config = tree.tree_config();
    let mut writer = Writer::new(path.to_owned(), id, 0)?
        .use_partitioned_index()
        .use_partitioned_filter()
        .use_data_block_size(config.data_block_size_policy[0])
        .use_data_block_compression(config.data_block_compression_policy[0]);
    fill(&mut writer)?;
    let Some((_, checksum)) = writer.finish()? else {
        return Ok(None);
    };
    let cache = Arc::clone(&config.cache);
    let files = config.descriptor_table.clone();
    let metrics = Arc::clone(tree.metrics());
    // "Recover" is lsm-tree's term for opening an SST.
    Table::recover(
        path.to_owned(),
        checksum,
        0,
        tree.id(),
        cache,
        files,
        false,
        false,
        metrics,
    )
    .map(Some)
}
