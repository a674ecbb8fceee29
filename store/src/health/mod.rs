//! Detection of full and slow disks, and the exchange of that status between stores.

pub(crate) mod disk_status;
pub(crate) mod slow_disk;
