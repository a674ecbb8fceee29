//! Limits on the pending requests of one replica.

/// Capacity limits of one replica's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimits {
    /// Maximum number of items.
    pub items: usize,
    /// Maximum total size in bytes.
    pub bytes: usize,
}

impl QueueLimits {
    /// The limits of the write queue and of the read queue at a range's leader.
    pub(crate) const PER_RANGE: Self = Self {
        items: 65_536,
        bytes: 64 << 20,
    };
}
