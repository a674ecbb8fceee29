//! The [`Origin`] that a task's writes carry, by which stores share their capacity.
//!
//! It is a task-local value, so the layers between the handler and the sender do not pass it on.

use std::cell::Cell;

use holdfast_common::proto::kv::Origin;

tokio::task_local! {
    static CURRENT: Cell<Origin>;
}

/// Sends the writes of `future` with `origin`.
pub(crate) fn scope<F: Future>(origin: Origin, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Cell::new(origin), future)
}

/// Replaces the origin of the current [`scope`].
pub(crate) fn set(origin: Origin) {
    let _ = CURRENT.try_with(|current| current.set(origin));
}

/// Returns the origin of the current [`scope`], or the default outside one.
pub(crate) fn current() -> Origin {
    CURRENT.try_with(Cell::get).unwrap_or_default()
}
