//! Evaluates a batch of lease requests and due timers on the sequencer's leader, and returns the
//! changed lease rows as one log entry. Performs no I/O. See `docs/internals/leases.md`.
//!
//! * A lease is *open* until it expires or is revoked. It has then *ended*, and its row stays until
//!   a router has deleted its keys. Its *spans* are the parts of the key space that may have such
//!   keys.
//! * Keep-alives are normally not logged, so a new leader restarts the TTL. An abandoned lease must
//!   still end, so its timer logs a *checkpoint*: its deadline, which later leaders then keep.
//! * A *paused* lease was loaded by a restore, and its TTL starts when the restore ends.
//! * A *nonce* distinguishes the grants of one lease ID.
//! * The *version* of the lease table increases with each entry.

use holdfast_common::proto::lease::{Error, Lease, LeaseState, Op, Request};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_LEASE_TTL_SECONDS;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::span_set::SpanSet;

use super::spans;
use super::table::LeaseTable;
use crate::fsm::leases::{LeaseCommand, LeaseCounters, LeaseRow, PAUSED};

/// Maximum number of timers, and of paused leases, that one batch handles.
const MAX_TIMERS: usize = 512;

/// An evaluated batch. Its results are valid once its command is committed.
pub(super) struct Evaluated {
    /// `None` if nothing changes.
    pub command: Option<LeaseCommand>,
    pub results: Vec<Result<Lease, Error>>,
    pub expirations: u64,
}

/// Evaluates the timers that are due, and then `requests` in order.
///
/// The caller must commit the command before the next call, or discard the table.
pub(super) fn evaluate<'a>(
    table: &mut LeaseTable,
    requests: impl IntoIterator<Item = &'a Request>,
    is_disk_full: bool,
) -> Evaluated {
    let counters = LeaseCounters {
        clock_ms: table.now_ms(),
        version: table.committed.version + 1,
    };
    let mut batch = Batch {
        table,
        is_disk_full,
        counters,
        command: LeaseCommand {
            counters: Some(counters),
            ..LeaseCommand::default()
        },
        expirations: 0,
    };
    batch.start_paused_leases();
    batch.fire_timers();
    let results = requests
        .into_iter()
        .map(|request| batch.execute(request))
        .collect();
    // Even if no lease changes, the leader logs the lease clock from time to time. The next leader
    // continues from the last logged time.
    let needs_entry = !batch.command.leases.is_empty() || batch.table.is_clock_due();
    Evaluated {
        command: needs_entry.then_some(batch.command),
        results,
        expirations: batch.expirations,
    }
}

struct Batch<'a> {
    table: &'a mut LeaseTable,
    is_disk_full: bool,
    counters: LeaseCounters,
    command: LeaseCommand,
    expirations: u64,
}

impl Batch<'_> {
    fn start_paused_leases(&mut self) {
        for id in self.table.ready_to_start(MAX_TIMERS) {
            if let Some(mut row) = self.read(id) {
                row.checkpoint_ms = None;
                self.write(id, Some(row));
            }
        }
    }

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
            }
        }
    }

    fn expire_if_due(&mut self, id: LeaseId) {
        if let Some(entry) = self.table.get(id)
            && entry.is_due(self.counters.clock_ms)
            // If this batch has already changed the lease, the table's entry is outdated.
            && !self.command.leases.contains_key(&id)
        {
            self.end(id, &mut entry.row.clone(), LeaseState::Expired);
            self.expirations += 1;
        }
    }

    fn end(&mut self, id: LeaseId, row: &mut LeaseRow, state: LeaseState) {
        (row.state, row.checkpoint_ms) = (state, None);
        // A lease without spans has no keys, so there is nothing for a router to do.
        self.write(id, (!row.spans.is_empty()).then(|| row.clone()));
    }

    fn execute(&mut self, request: &Request) -> Result<Lease, Error> {
        let id = request.id;
        self.expire_if_due(id);
        self.check_stale_grant(request)?;
        if matches!(request.op, Op::Restore { .. }) && !self.table.is_restoring {
            return Err(Error::NotFound);
        }

        let Some(mut row) = self.read(id) else {
            return self.grant(request);
        };
        let is_open = row.state == LeaseState::Open;
        match &request.op {
            Op::Revoke(nonce, _) | Op::Remove(nonce) | Op::RemoveLater(nonce)
                if *nonce != row.nonce =>
            {
                return Err(Error::NotFound);
            }
            Op::KeepAlive if is_open && !row.is_paused() => {
                self.table.renew(id);
                // A later leader would keep the old deadline, so log the checkpoint's removal.
                if row.checkpoint_ms.take().is_some() {
                    self.write(id, Some(row.clone()));
                }
            }
            Op::Restore { ttl_seconds, .. } if is_open => {
                let restored = LeaseRow {
                    owner: request.caller.unwrap_or_default(),
                    ttl_seconds: (*ttl_seconds).clamp(1, MAX_LEASE_TTL_SECONDS),
                    checkpoint_ms: Some(PAUSED),
                    ..row.clone()
                };
                if restored != row {
                    row = restored;
                    self.write(id, Some(row.clone()));
                }
            }
            Op::Register(span) if is_open && !span.is_system() => {
                let available = self.table.usage.available(row.owner).span_bytes;
                let spans = spans::register(&row.spans, span, available);
                if spans != row.spans {
                    row.spans = spans;
                    self.write(id, Some(row.clone()));
                }
            }
            // A store has found a key outside the lease's spans, which an unsafe recovery can
            // cause. Other keys may then be anywhere too.
            Op::Reattach(_, key) if is_open && !row.spans.contains(key.as_ref()) => {
                row.spans = SpanSet::from_iter([Span::everything()]);
                self.write(id, Some(row.clone()));
            }
            // If the router has set a put pause to check the client's rights, that pause must still
            // be in effect. Otherwise a key may have been attached since, and the lease stays open.
            Op::Revoke(_, pause)
                if is_open && pause.is_none_or(|it| self.table.keep_pause(id, it)) =>
            {
                self.end(id, &mut row, LeaseState::Revoked);
            }
            Op::Remove(_) | Op::RemoveLater(_) if !is_open => self.write(id, None),
            _ => {}
        }
        Ok(self.table.describe(id, &row))
    }

    /// Rejects a grant if an earlier copy may have created a lease that no longer exists.
    ///
    /// A delayed retry must not bring back a removed lease. So a grant carries the version that its
    /// sender knew before the first attempt, and is new only if no lease with its nonce can have
    /// been removed since. The error has the current version, for a new grant.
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
        if exists || known_version.is_some_and(is_new) {
            Ok(())
        } else {
            Err(Error::StaleGrant(current))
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
            Op::Reattach(nonce, _) if request.id.is_some() => (nonce, 1),
            _ => return Err(Error::NotFound),
        };
        let owner = request.caller.unwrap_or_default();
        if self.is_disk_full {
            return Err(Error::DiskFull);
        }

        // A tenant (a user without admin rights) gets only a share of the lease limit. That share
        // depends on the order of the grants, so a restore could fail for leases that fitted
        // before. It therefore uses the limit of the default principal, which is not a tenant.
        let is_restore = matches!(request.op, Op::Restore { .. });
        let principal = if is_restore {
            PrincipalId::default()
        } else {
            owner
        };
        if self.table.usage.available(principal).leases == 0 {
            return Err(Error::TooManyLeases);
        }
        let mut row = LeaseRow {
            nonce,
            owner,
            ttl_seconds: ttl_seconds.clamp(1, MAX_LEASE_TTL_SECONDS),
            state: LeaseState::Open,
            checkpoint_ms: is_restore.then_some(PAUSED),
            spans: SpanSet::default(),
        };

        // `Reattach` reports a key whose lease was lost in an unsafe recovery. The report may come
        // from a lagging replica, after the lease has ended, so recreate the lease as expired. A
        // router then deletes its keys, which may be anywhere.
        if matches!(request.op, Op::Reattach(..)) {
            row.state = LeaseState::Expired;
            row.spans = SpanSet::from_iter([Span::everything()]);
        }
        self.write(request.id, Some(row.clone()));
        Ok(self.table.describe(request.id, &row))
    }

    /// Returns a lease's row with the changes of this batch.
    fn read(&self, id: LeaseId) -> Option<LeaseRow> {
        let committed = || self.table.get(id).map(|entry| entry.row.clone());
        self.command
            .leases
            .get(&id)
            .cloned()
            .unwrap_or_else(committed)
    }

    fn write(&mut self, id: LeaseId, row: Option<LeaseRow>) {
        let old = self.read(id);
        if let (Some(removed), None) = (&old, &row) {
            self.table
                .removals
                .push(removed.nonce, self.counters.version);
        }
        self.table.usage.replace(old.as_ref(), row.as_ref());
        self.command.leases.insert(id, row);
    }
}
