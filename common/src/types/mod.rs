//! Value types that all processes share: IDs, keys, range descriptors, revisions and size limits.

pub mod du;
pub mod ids;
pub mod key;
pub mod limits;
pub mod load;
pub mod principal;
pub mod range;
pub mod revision;
pub mod role;
pub mod server_address;
pub mod span_index;
pub mod span_set;
pub mod stats;
pub mod version;
