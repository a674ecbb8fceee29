//! The data engine and the on-disk formats of keys and values.

pub(crate) mod codec;
pub mod corruption;
pub mod disk_budget;
pub(crate) mod du;
pub mod engine;
pub mod history;
pub mod keys;
pub mod record;
pub(crate) mod record_index;
pub(crate) mod split_check;
