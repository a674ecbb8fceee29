//! Handlers of the `/v1` admin API, one module per resource.

pub(crate) mod backup_status;
pub(crate) mod cluster;
pub(crate) mod compaction;
pub(crate) mod consistency_check;
pub(crate) mod decisions;
pub(crate) mod decommission;
pub(crate) mod heatmap;
pub(crate) mod live;
pub(crate) mod operators;
pub(crate) mod plan;
pub(crate) mod presplit;
pub(crate) mod ranges;
pub(crate) mod restore;
pub(crate) mod routers;
pub(crate) mod rules;
pub(crate) mod settings;
pub(crate) mod slow_requests;
pub(crate) mod stats;
pub(crate) mod stores;
pub(crate) mod tokens;
pub(crate) mod unsafe_recovery;
