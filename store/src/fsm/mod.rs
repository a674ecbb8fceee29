//! The replicated state machine of a range: commands, how they are applied, and Raft snapshots.

pub mod applied_state;
pub mod apply;
pub(crate) mod change_feed;
pub mod command;
pub mod idempotency;
pub(crate) mod key_counts;
pub mod leases;
pub mod range_row;
pub mod sequencer;
pub mod sessions;
pub mod snapshot;
pub mod state;
pub mod state_machine;
pub mod transactions;
