//! The leader's in-memory view of the cluster, built from store heartbeats.

pub(crate) mod catch_up;
pub(crate) mod conditions;
pub(crate) mod health;
pub(crate) mod heartbeat_chunks;
pub(crate) mod lag;
pub(crate) mod links;
pub(crate) mod load_history;
pub(crate) mod quota;
pub(crate) mod range_load;
pub mod reports;
pub(crate) mod routers;
pub(crate) mod rule_status;
mod sequencer;
pub(crate) mod space;
pub(crate) mod status;
pub(crate) mod tls;
pub(crate) mod unknown_stores;
pub(crate) mod upgrade;
pub mod view;
pub(crate) mod zones;
