//! The [`Origin`] of a task's writes: the user and the connection that requested them, or the
//! system itself. An overloaded store shares its capacity equally between users, and then between
//! each user's connections, so every write carries its origin.
//!
//! The origin is a task-local value, so that the layers between the handler and the sender need no
//! parameter for it.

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
