//! Communication with the stores and the placement driver.
//!
//! Each module imports only those below it.
//! ```text
//! membership    readiness and heartbeats to the placement driver
//! probe         the probe of the data path
//! dispatch      the attempts of one operation: retries and write sessions
//! diagnostics   the timeline of a request's attempts, for traces and the slow-request log
//! routing       the cached range map and the addresses of the stores
//! ```

pub(crate) mod diagnostics;
pub(crate) mod dispatch;
pub(crate) mod membership;
pub(crate) mod probe;
pub mod routing;
