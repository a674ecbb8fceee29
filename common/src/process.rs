//! State that the roles of one process share. A server has three roles, and other processes one.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::types::role::Role;

/// A role's handle to its process. Clones share state.
#[derive(Clone)]
pub struct Process {
    render_metrics: Arc<dyn Fn() -> Bytes + Send + Sync>,
    catching_up: Arc<Mutex<HashSet<Role>>>,
    /// Cancelled once the placement member knows its cluster. A server then starts its other roles.
    pub joined: CancellationToken,
}

impl Process {
    /// Creates the state of a process whose metrics `render_metrics` returns.
    pub fn new(render_metrics: impl Fn() -> Bytes + Send + Sync + 'static) -> Self {
        Self {
            render_metrics: Arc::new(render_metrics),
            catching_up: Arc::default(),
            joined: CancellationToken::new(),
        }
    }

    /// Returns the metrics of all roles in the Prometheus text format.
    pub fn render_metrics(&self) -> Bytes {
        (self.render_metrics)()
    }

    /// Records whether the Raft replicas of `role` are still behind after its start.
    pub fn set_catching_up(&self, role: Role, is_behind: bool) {
        match is_behind {
            true => self.catching_up.lock().insert(role),
            false => self.catching_up.lock().remove(&role),
        };
    }

    /// Returns true while any role is catching up. No role is ready until then, because a rolling
    /// restart stops the next process as soon as this one is ready.
    pub fn is_catching_up(&self) -> bool {
        !self.catching_up.lock().is_empty()
    }
}

impl Default for Process {
    /// Returns a process without metrics.
    fn default() -> Self {
        Self::new(Bytes::new)
    }
}
