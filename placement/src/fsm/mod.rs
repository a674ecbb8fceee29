//! The replicated state of the placement driver, its commands and its snapshots, and the address
//! book and range map stream that the state machine updates.

pub mod access;
pub mod address_book;
pub(crate) mod adoption;
pub mod command;
pub mod manual;
pub mod map_watch;
pub mod member_slot;
pub mod operator_start;
pub mod range_map;
pub mod rollback;
pub mod rules;
pub mod settings;
pub mod snapshot;
pub mod state;
pub mod state_machine;
