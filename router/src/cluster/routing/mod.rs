//! The range cache, store addresses and the range map stream from the placement driver.

pub(crate) mod directory;
pub(crate) mod map_feed;
pub mod range_cache;
