//! Operations on keys in any number of ranges, independent of the API that requests them.
//!
//! Each module imports only those below it.
//! ```text
//! admission     the checks of rights and quotas, through which an API must read and write
//! lease, watch  client leases; changes from any number of ranges, in revision order
//! txn           transactions (2PC) and lock resolution
//! kv            point reads and writes, scans, counts, key history
//! ```

pub(crate) mod admission;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod txn;
pub(crate) mod watch;
