//! Reactions to a full or slow disk, and the broadcast of this store's status to its peers.

pub(crate) mod broadcast;
pub(crate) mod disk_status;
pub(crate) mod slow_disk;
