//! Point reads, point writes, scans, counts, usage by prefix and key history.

pub(crate) mod count;
pub(crate) mod du;
pub(crate) mod history;
pub(crate) mod key_list;
pub(crate) mod latest;
pub(crate) mod point;
pub(crate) mod scan;
pub(crate) mod scan_cursor;
pub(crate) mod span_delete;
