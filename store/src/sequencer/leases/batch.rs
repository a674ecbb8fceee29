//! Evaluates timers and requests into the rows of one log entry. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::lease::{Error, Lease, LeaseState, Op, Request};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{MAX_LEASE_KEY_BYTES, MAX_LEASE_KEYS, MAX_LEASE_TTL_SECONDS};

use super::table::{LeaseTable, check_owner};
use super::usage::attached_bytes;
use crate::fsm::leases::{LeaseCommand, LeaseCounters, LeaseRow};

/// Maximum number of timers that one batch handles.
const MAX_TIMERS: usize = 512;

/// Versions of attachments, by lease and key.
pub(super) type Attachments = BTreeMap<LeaseId, BTreeMap<Key, u64>>;

/// An evaluated batch. Its results are valid once its command is committed.
pub(super) struct Evaluated {
    /// `None` if nothing changes.
    pub command: Option<LeaseCommand>,
    pub results: Vec<Result<Lease, Error>>,
    pub expirations: u64,
}

/// Evaluates the timers that are due, and then `requests` in order. `attachments` must contain the
/// stored ones that the requests name, and all those of the leases that they remove.
///
/// The caller must commit the command before the next call, or discard the table.
pub(super) fn evaluate<'a>(
    table: &mut LeaseTable,
    requests: impl IntoIterator<Item = &'a Request>,
    attachments: Attachments,
    is_disk_full: bool,
) -> Evaluated {
    let counters = LeaseCounters {
        clock_ms: table.now_ms(),
        version: table.committed.version + 1,
    };
    let mut batch = Batch {
        table,
        attachments,
        is_disk_full,
        counters,
        command: LeaseCommand {
            counters: Some(counters),
            ..LeaseCommand::default()
        },
        expirations: 0,
    };
    batch.fire_timers();
    let results = requests
        .into_iter()
        .map(|request| batch.execute(request))
        .collect();
    let needs_entry = !batch.command.leases.is_empty() || batch.table.is_clock_due();
    Evaluated {
        command: needs_entry.then_some(batch.command),
        results,
        expirations: batch.expirations,
    }
}

struct Batch<'a> {
    table: &'a mut LeaseTable,
    attachments: Attachments,
    is_disk_full: bool,
    counters: LeaseCounters,
    command: LeaseCommand,
    expirations: u64,
}

impl Batch<'_> {
    fn fire_timers(&mut self) {
        for _ in 0..MAX_TIMERS {
            let Some((id, mut entry)) = self.table.fire_timer() else {
                return;
            };
            if entry.is_due(self.counters.clock_ms) {
                self.expire_if_due(id);
            } else if entry.row.state == LeaseState::Open {
                entry.row.checkpoint_ms = Some(entry.deadline_ms);
                self.write(id, Some(entry.row));
            } else if entry.row.keys == 0 {
                self.write(id, None);
            }
        }
    }

    fn expire_if_due(&mut self, id: LeaseId) {
        if let Some(entry) = self.table.get(id)
            && entry.is_due(self.counters.clock_ms)
            && !self.command.leases.contains_key(&id)
        {
            let mut row = entry.row;
            (row.state, row.checkpoint_ms) = (LeaseState::Expired, None);
            // Without keys, there is nothing for a router to do.
            self.write(id, (row.keys > 0).then_some(row));
            self.expirations += 1;
        }
    }

    fn execute(&mut self, request: &Request) -> Result<Lease, Error> {
        let id = request.id;
        self.expire_if_due(id);
        self.check_stale_grant(request)?;
        let Some(mut row) = self.read(id) else {
            return self.grant(request);
        };
        if !matches!(request.op, Op::Grant { .. } | Op::Restore { .. }) {
            check_owner(request.caller, &row)?;
        }
        let is_open = row.state == LeaseState::Open;
        match &request.op {
            Op::Revoke(nonce) | Op::Remove(nonce) if *nonce != row.nonce => {
                return Err(Error::NotFound);
            }
            Op::KeepAlive if is_open => {
                self.table.renew(id);
                if row.checkpoint_ms.take().is_some() {
                    self.write(id, Some(row));
                }
            }
            Op::Restore { ttl_seconds, .. } if is_open => {
                let restored = LeaseRow {
                    owner: request.caller.unwrap_or_default(),
                    ttl_seconds: (*ttl_seconds).clamp(1, MAX_LEASE_TTL_SECONDS),
                    checkpoint_ms: None,
                    ..row
                };
                if restored != row {
                    row = restored;
                    self.write(id, Some(row));
                }
            }
            Op::Attach(keys) if is_open => self.attach(id, row, keys)?,
            Op::Detach { version, keys } => self.detach(id, row, *version, keys),
            Op::Revoke(_) if is_open => {
                (row.state, row.checkpoint_ms) = (LeaseState::Revoked, None);
                self.write(id, Some(row));
            }
            Op::Remove(_) if !is_open => {
                for key in self.attachments.remove(&id).unwrap_or_default().into_keys() {
                    self.command.attachments.insert((id, key), None);
                }
                self.write(id, None);
            }
            _ => {}
        }
        Ok(self.table.describe(id, &row))
    }

    /// Rejects a grant if an earlier copy may have created a lease that no longer exists.
    fn check_stale_grant(&self, request: &Request) -> Result<(), Error> {
        let Op::Grant {
            nonce,
            known_version,
            ..
        } = request.op
        else {
            return Ok(());
        };
        let exists = self.read(request.id).is_some_and(|row| row.nonce == nonce);

        // A version above the current one is from before an unsafe recovery.
        let current = self.table.committed.version;
        let is_new = |known| known <= current && !self.table.removals.may_include(nonce, known);
        match exists || known_version.is_some_and(is_new) {
            true => Ok(()),
            false => Err(Error::StaleGrant(current)),
        }
    }

    /// Executes a request for an ID that is not in use.
    fn grant(&mut self, request: &Request) -> Result<Lease, Error> {
        let (nonce, ttl_seconds) = match request.op {
            Op::Grant {
                nonce, ttl_seconds, ..
            }
            | Op::Restore { nonce, ttl_seconds }
                if request.id.is_some() =>
            {
                (nonce, ttl_seconds)
            }
            _ => return Err(Error::NotFound),
        };
        let owner = request.caller.unwrap_or_default();
        if self.is_disk_full {
            return Err(Error::DiskFull);
        }
        if self.table.usage.available(owner).leases == 0 {
            return Err(Error::TooManyLeases);
        }
        let row = LeaseRow {
            nonce,
            owner,
            ttl_seconds: ttl_seconds.clamp(1, MAX_LEASE_TTL_SECONDS),
            state: LeaseState::Open,
            checkpoint_ms: None,
            keys: 0,
            key_bytes: 0,
        };
        self.write(request.id, Some(row));
        Ok(self.table.describe(request.id, &row))
    }

    fn attach(&mut self, id: LeaseId, mut row: LeaseRow, keys: &[Key]) -> Result<(), Error> {
        let attached = self.attachments.entry(id).or_default();
        let new: BTreeSet<_> = keys
            .iter()
            .filter(|key| !attached.contains_key(*key))
            .collect();
        let new_bytes: usize = new.iter().map(|key| key.as_bytes().len()).sum();
        row.keys += new.len();
        row.key_bytes += new_bytes;
        if self.is_disk_full && !new.is_empty() {
            return Err(Error::DiskFull);
        }
        let available = self.table.usage.available(row.owner).attached_bytes;
        if row.keys > MAX_LEASE_KEYS
            || row.key_bytes > MAX_LEASE_KEY_BYTES
            || attached_bytes(new.len(), new_bytes) > available
        {
            return Err(Error::TooManyKeys);
        }
        let version = self.counters.version;
        for key in keys {
            attached.insert(key.clone(), version);
            self.command
                .attachments
                .insert((id, key.clone()), Some(version));
        }
        self.write(id, Some(row));
        Ok(())
    }

    fn detach(&mut self, id: LeaseId, mut row: LeaseRow, listed: u64, keys: &[Key]) {
        let attached = self.attachments.entry(id).or_default();
        for key in keys {
            if attached.get(key).is_some_and(|version| *version <= listed) {
                attached.remove(key);
                self.command.attachments.insert((id, key.clone()), None);
                row.keys = row.keys.saturating_sub(1);
                row.key_bytes = row.key_bytes.saturating_sub(key.as_bytes().len());
            }
        }
        self.write(id, Some(row));
    }

    /// Returns a lease's row with the changes of this batch.
    fn read(&self, id: LeaseId) -> Option<LeaseRow> {
        let committed = || self.table.get(id).map(|entry| entry.row);
        self.command
            .leases
            .get(&id)
            .copied()
            .unwrap_or_else(committed)
    }

    fn write(&mut self, id: LeaseId, row: Option<LeaseRow>) {
        let old = self.read(id);
        if let (Some(removed), None) = (old, row) {
            self.table
                .removals
                .push(removed.nonce, self.counters.version);
        }
        self.table.usage.replace(old.as_ref(), row.as_ref());
        self.command.leases.insert(id, row);
    }
}
