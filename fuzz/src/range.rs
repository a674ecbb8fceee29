//! Fuzzes a range's state machine with arbitrary stored rows and log commands. Every input must be
//! either applied or rejected, and the state restored from the rows must equal the state in memory.
//!
//! The input consists of *sections*, which are bytes with a length prefix. The first is the *range
//! row*, with the range's descriptor and applied index. Each further item starts with a byte that
//! selects its kind, and is either a stored row or a command. A command's *stamp* is the cluster
//! version that its log entry carries.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::{LogId, StoredMembership};
use holdfast_store::fsm::apply::{ApplyEffect, ApplyOutput, RowReader};
use holdfast_store::fsm::command::Command;
use holdfast_store::fsm::idempotency::IdempotencyTable;
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::fsm::sessions::SessionTable;
use holdfast_store::fsm::state::RangeState;
use holdfast_store::fsm::transactions::TxnTable;
use holdfast_store::fsm::{apply, range_row};
use holdfast_store::storage::corruption::Corruption;
use holdfast_store::storage::{engine, keys};

use crate::input::Input;

// The kinds of items. `OUTCOMES` is a row of the session table, and `DECISION` the stored outcome
// of a cross-range transaction.
pub(crate) const OUTCOMES: u8 = 0;
pub(crate) const IDEMPOTENCY_KEY: u8 = 1;
pub(crate) const RECORD: u8 = 2;
pub(crate) const COMMAND: u8 = 3;
pub(crate) const LOCK: u8 = 4;
pub(crate) const DECISION: u8 = 5;

pub(crate) const RANGE: RangeId = RangeId(5);
pub(crate) const STORE: StoreId = StoreId(1);

/// Maximum number of entries that one input applies.
const MAX_ENTRIES: u64 = 64;

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let Ok(row) = RangeRow::decode(input.section()) else {
        return;
    };
    let applied = row.applied.map_or(0, |applied| applied.index);
    // Skip impossible states: no store reaches such an index, or has outcomes or sessions from
    // entries that it has not applied.
    if applied > 1 << 62
        || row
            .session_floors
            .iter()
            .any(|floor| floor.first_index > applied)
    {
        return;
    }
    let membership = row.membership.clone();
    let (rows, commands) = read_rows_and_commands(&mut input, applied);
    let Some(state) = rows
        .restore_state(row)
        .filter(|state| state.validate().is_ok())
    else {
        return;
    };
    let mut range = FuzzedRange {
        state,
        rows,
        membership,
    };
    for (index, (stamp, command)) in (applied + 1..).zip(&commands) {
        if !range.apply(index, *stamp, command) {
            return;
        }
    }
}

/// Reads the range's rows and its log commands from the input.
fn read_rows_and_commands(
    input: &mut Input<'_>,
    applied: u64,
) -> (MemoryRows, Vec<(ClusterVersion, Command)>) {
    let mut rows = BTreeMap::new();
    let mut commands = Vec::new();
    while !input.is_empty() && (commands.len() as u64) < MAX_ENTRIES {
        match input.byte() % 6 {
            OUTCOMES => {
                let index = input.number() % (applied + 1);
                let key = Bytes::copy_from_slice(&keys::outcomes(RANGE, index));
                rows.insert(key, input.section());
            }
            IDEMPOTENCY_KEY => drop(rows.insert(
                keys::idempotency_key(&input.section(), &input.section()),
                input.section(),
            )),
            RECORD => {
                let key = Bytes::copy_from_slice(keys::RecordKey::new(&input.section()).as_ref());
                rows.insert(key, input.section());
            }
            COMMAND => commands.extend(Command::decode(&input.section())),
            LOCK => drop(rows.insert(keys::lock(&input.section()), input.section())),
            _ => {
                let anchor = input.section();
                let txn = TxnId {
                    started_at: TxnTimestamp(input.number()),
                    router: input.number(),
                };
                rows.insert(keys::decision(&anchor, txn), input.section());
            }
        }
    }
    (MemoryRows(RefCell::new(rows)), commands)
}

struct MemoryRows(RefCell<BTreeMap<Bytes, Bytes>>);

impl RowReader for MemoryRows {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        Ok(self.0.borrow().get(key).cloned())
    }
}

impl MemoryRows {
    fn within(&self, interval: &keys::Interval) -> Vec<(Bytes, Bytes)> {
        let rows = self.0.borrow();
        let within = rows.range(interval.start.clone()..interval.end.clone());
        within
            .map(|(key, row)| (key.clone(), row.clone()))
            .collect()
    }

    /// Rebuilds the range's state from the rows, as a store does at startup.
    fn restore_state(&self, row: RangeRow) -> Option<RangeState> {
        let outcomes = self.within(&keys::all_outcomes(RANGE)).into_iter();
        let outcomes =
            outcomes.filter_map(|(key, row)| Some((keys::decode_outcomes_index(&key)?, row)));
        let sessions = SessionTable::rebuild(
            row.session_floors.iter().copied(),
            row.evicted_revision,
            outcomes,
        )
        .ok()?;
        let idempotency =
            IdempotencyTable::rebuild(self.within(&keys::idempotency_keys(&row.span))).ok()?;
        let locks = self
            .within(&keys::locks(&row.span))
            .into_iter()
            .map(Ok::<_, Corruption>);
        let decisions = self.within(&keys::decisions(&row.span)).into_iter().map(Ok);
        let watermarks = row.txn_watermarks;
        let transactions = TxnTable::rebuild(watermarks, locks, decisions).ok()?;
        Some(row.into_state(RANGE, STORE, sessions, idempotency, transactions))
    }
}

struct FuzzedRange {
    state: RangeState,
    rows: MemoryRows,
    membership: StoredMembership,
}

impl FuzzedRange {
    /// Applies a command. Returns false if a record fails to decode, which stops a real store in
    /// the middle of the command.
    fn apply(&mut self, index: u64, stamp: ClusterVersion, command: &Command) -> bool {
        let log_id = LogId::new_term_index(1, index);
        let Ok(ApplyOutput { rows, effects, .. }) =
            apply::apply(&mut self.state, log_id, stamp, command, &self.rows)
        else {
            return false;
        };
        for row in rows.rows() {
            let mut stored = self.rows.0.borrow_mut();
            match &row.value {
                Some(value) => drop(stored.insert(Bytes::copy_from_slice(&row.key), value.clone())),
                None => drop(stored.remove(&row.key[..])),
            }
        }
        assert_eq!(self.state.validate(), Ok(()));
        for effect in effects {
            if let ApplyEffect::Split(child) = effect
                && let Some(state) = child.state
            {
                assert_eq!(state.validate(), Ok(()));
                assert!(!state.descriptor.span.overlaps(&self.state.descriptor.span));
            }
        }
        let encoded = range_row::encode(&self.state, Some(log_id), &self.membership);
        let row = RangeRow::decode(encoded).expect("encoded value decodes");
        let restored = self.rows.restore_state(row).expect("encoded value decodes");
        assert_eq!(
            restored, self.state,
            "state after a restart must equal the state in memory"
        );
        true
    }
}
