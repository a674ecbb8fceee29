//! Handlers of the `/v1` data API, one module per resource.

pub(crate) mod batch;
pub(crate) mod count_delete;
pub(crate) mod du;
pub(crate) mod explain;
pub(crate) mod export;
pub(crate) mod history;
pub(crate) mod holds;
pub(crate) mod ingest;
pub(crate) mod kv;
pub(crate) mod leases;
pub(crate) mod listing;
pub(crate) mod marks;
pub(crate) mod operations;
pub(crate) mod revision;
pub(crate) mod scan;
pub(crate) mod sse;
pub(crate) mod txn;
pub(crate) mod watch;
