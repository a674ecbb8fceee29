//! Reads the rows of the lease service on blocking threads.

use std::collections::BTreeSet;

use holdfast_common::env::blocking;
use holdfast_common::proto::lease::{Lease, Op, Request};
use holdfast_common::types::key::Key;

use super::batch::Attachments;
use super::table::LeaseTable;
use crate::fsm::leases::StoredRow;
use crate::storage::engine::{Engine, Error, RowIter};
use crate::storage::keys;

/// Reads the counters and all leases.
pub(super) async fn load_table(engine: &Engine) -> Result<LeaseTable, Error> {
    let view = engine.snapshot().await?;
    let load = blocking::run(move || {
        let mut table = LeaseTable::default();
        for row in decode(view.range(&[keys::LEASE_COUNTERS], &[keys::ATTACHMENT])) {
            match row? {
                // The counters sort first.
                StoredRow::Counters(counters) => table = LeaseTable::new(counters),
                StoredRow::Lease(id, row) => table.load(id, row),
                StoredRow::Attachment(..) => {}
            }
        }
        Ok(table)
    });
    load.await.unwrap_or(Err(Error::Closed))
}

/// Returns the keys attached to `lease`, or `None` if that grant has been removed.
pub(super) async fn attached_keys(
    engine: &Engine,
    lease: Lease,
) -> Result<Option<Vec<Key>>, Error> {
    let view = engine.snapshot().await?;
    let read = blocking::run(move || {
        let key = keys::lease(lease.id);
        let row = view.get(&key)?.map(|value| StoredRow::decode(&key, value));
        if !matches!(row.transpose()?, Some(StoredRow::Lease(_, row)) if row.nonce == lease.nonce) {
            return Ok(None);
        }
        let mut attached = Vec::new();
        for row in decode(view.rows(&keys::attachments(lease.id))) {
            if let StoredRow::Attachment(_, key, _) = row? {
                attached.push(key);
            }
        }
        Ok(Some(attached))
    });
    read.await.unwrap_or(Err(Error::Closed))
}

/// Reads the attachments that the evaluation of `requests` needs.
pub(super) async fn attachments_for(
    engine: &Engine,
    requests: &[Request],
) -> Result<Attachments, Error> {
    let (mut named, mut removed) = (Vec::new(), BTreeSet::new());
    for Request { id, op, .. } in requests {
        match op {
            Op::Attach(keys) | Op::Detach { keys, .. } => {
                named.extend(keys.iter().map(|key| keys::attachment(*id, key.as_bytes())));
            }
            Op::Remove(_) => removed.extend([*id]),
            _ => {}
        }
    }
    // A snapshot makes the engine commit early, so open one only to scan removed leases.
    let view = match (named.is_empty(), removed.is_empty()) {
        (true, true) => return Ok(Attachments::new()),
        (false, true) => None,
        (_, false) => Some(engine.snapshot().await?),
    };
    let engine = engine.clone();
    let read = blocking::run(move || {
        let mut attachments = Attachments::new();
        let mut add = |row| {
            if let StoredRow::Attachment(id, key, version) = row {
                attachments.entry(id).or_default().insert(key, version);
            }
        };
        for key in named {
            if let Some(value) = engine.get(&key)? {
                add(StoredRow::decode(&key, value)?);
            }
        }
        if let Some(view) = view {
            for id in removed {
                decode(view.rows(&keys::attachments(id))).try_for_each(|row| row.map(&mut add))?;
            }
        }
        Ok(attachments)
    });
    read.await.unwrap_or(Err(Error::Closed))
}

fn decode(rows: RowIter) -> impl Iterator<Item = Result<StoredRow, Error>> {
    rows.map(|row| row.and_then(|(key, value)| Ok(StoredRow::decode(&key, value)?)))
}
