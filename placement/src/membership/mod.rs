//! The placement driver's own Raft group: member identity, bootstrap, joining and the member list.

pub mod bootstrap;
mod founding;
pub mod identity;
pub mod member_list;
pub mod raft_group;
