//! The replicated state of the placement driver, its commands and its snapshots.

pub mod access;
pub mod command;
pub mod range_map;
pub mod settings;
pub mod snapshot;
pub mod state;
pub mod state_machine;
