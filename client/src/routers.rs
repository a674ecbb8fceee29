//! Router selection and failover. The client stays with one router while it works, so that
//! connections are reused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Router addresses and the current choice, which clones share.
#[derive(Clone, Debug)]
pub(crate) struct RouterSet(Arc<RouterSetInner>);

#[derive(Debug)]
struct RouterSetInner {
    /// Never empty.
    addresses: Vec<String>,
    current: AtomicUsize,
    /// True once the client has connected to any router.
    reached: AtomicBool,
}

impl RouterSet {
    /// Creates a set from one or more addresses. The first router is picked at random to spread
    /// clients across routers.
    pub(crate) fn new(addresses: Vec<String>) -> Self {
        let current = AtomicUsize::new(rand::random_range(0..addresses.len().max(1)));
        Self(Arc::new(RouterSetInner {
            addresses,
            current,
            reached: AtomicBool::new(false),
        }))
    }

    /// Returns the number of routers.
    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.0.addresses.len()).unwrap_or(u32::MAX)
    }

    /// Returns the index and address of the current router.
    pub(crate) fn current(&self) -> (usize, &str) {
        let index = self.0.current.load(Ordering::Relaxed);
        (index, &self.0.addresses[index])
    }

    /// Switches from the router at `index` to the next one. If several requests fail on the same
    /// router, only the first one advances the choice.
    pub(crate) fn fail_over(&self, index: usize) {
        let next = (index + 1) % self.0.addresses.len();
        let current = &self.0.current;
        let _ = current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Records that a router was reached.
    pub(crate) fn mark_reached(&self) {
        // Write only once: every request reads the adjacent fields, which share the cache line.
        if !self.ever_reached() {
            self.0.reached.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if any router was ever reached.
    pub(crate) fn ever_reached(&self) -> bool {
        self.0.reached.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_failures_fail_over_once() {
        let routers = RouterSet::new(vec!["a".to_owned(), "b".to_owned(), "c".to_owned()]);
        let (first, _) = routers.current();
        routers.fail_over(first);
        routers.clone().fail_over(first);
        assert_eq!(routers.current().0, (first + 1) % 3);
        let single = RouterSet::new(vec!["a".to_owned()]);
        single.fail_over(0);
        assert_eq!(single.current(), (0, "a"));
    }
}
