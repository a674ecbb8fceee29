//! Watches: serves the [change feeds](crate::fsm::change_feed) of local replicas
//! (`docs/internals/watches.md`).
//!
//! The leader serves each watcher through its own [stream], which reads the change buffer at the
//! watcher's pace. Followers buffer changes too ([`followers`]), so that any of them can continue
//! after a failover or supply changes that the leader lacks ([`catch_up`]).

mod catch_up;
mod followers;
mod stream;

pub(crate) use self::catch_up::serve_catch_up;
pub(crate) use self::followers::run;
pub(crate) use self::stream::serve;
