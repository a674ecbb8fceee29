//! Point reads, point writes and scans.

pub(crate) mod explain;
pub(crate) mod point;
pub(crate) mod scan;
pub(crate) mod scan_cursor;
