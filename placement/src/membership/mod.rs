//! The placement driver's own Raft group: member identity, bootstrap, joining and reconfiguration.

pub mod bootstrap;
pub mod identity;
pub mod member_list;
pub mod member_slot;
pub mod raft_group;
pub mod reconcile;
