//! The HTTP API and the etcd API, and the request handling that they share.
//!
//! Each module imports only those below it.
//! ```text
//! http, etcd    the two APIs: parsing requests and encoding responses
//! request       request context, authorization, the audit log, resource budgets
//! transport     request and response bodies, connection timeouts
//! memory        the memory budget: its pools, waiting, and aborting slow clients
//! ```

pub(crate) mod etcd;
pub(crate) mod http;
pub(crate) mod memory;
pub(crate) mod request;
pub(crate) mod transport;
