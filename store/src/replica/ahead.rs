//! Which of a replica's memory is [asked for ahead](prefetch), by those who come to it after hundreds of others.

use std::borrow::Borrow;
use std::sync::Arc;

use holdfast_common::prefetch;

use super::Replica;

/// Goes through replicas, for work that looks at how each stands. The memory of the next ones is on its way meanwhile.
pub(crate) fn one_by_one<R: Borrow<Arc<Replica>>>(replicas: &[R]) -> impl Iterator<Item = &R> {
    replicas.iter().enumerate().map(|(at, replica)| {
        if let [_, next, _, later, ..] = &replicas[at..] {
            next.borrow().metrics.ask_for();
            prefetch::ask_for::<Replica>(later.borrow());
        }
        replica
    })
}

impl Replica {
    /// Asks for what of itself a read takes, which is the smaller part.
    pub(crate) fn ask_for_reading(&self) {
        prefetch::ask_for(&self.read_footprint);
        prefetch::ask_for(&self.site);
        prefetch::ask_for(&self.shared);
        prefetch::ask_for(&self.metrics);
        prefetch::ask_for(&self.id);
        prefetch::ask_for(&self.voting);
        prefetch::ask_for(&self.renounced_term);
        prefetch::ask_for(&self.pledge);
        prefetch::ask_for(&self.fence);
        prefetch::ask_for(&self.load);
    }
}
