//! State that the roles of one process share. A server has three roles (placement member, store and
//! router), and other processes have one.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::env::blocking;
use crate::rpc::ClusterIdCell;
use crate::telemetry::{Audience, stats};
use crate::types::role::Role;
use crate::types::stats::ProcessStats;

/// Maximum length of [`Process::other_members`]. A store reports its WAL position to each of them.
const MAX_OTHER_MEMBERS: usize = 4;

/// A role's handle to its process. Clones share state.
#[derive(Clone)]
pub struct Process {
    render_metrics: Arc<dyn Fn(Audience) -> Bytes + Send + Sync>,
    collect_stats: fn() -> ProcessStats,
    catching_up: Arc<Mutex<HashSet<Role>>>,
    other_members: Arc<Mutex<Vec<Arc<str>>>>,
    is_server: bool,
    has_joined: watch::Sender<bool>,
    /// The ID of the cluster that the placement member belongs to. A server's store and router
    /// expect this ID from the placement driver. Otherwise a redirect to an address that another
    /// cluster has since taken over could lead them into that cluster.
    pub cluster: ClusterIdCell,
}

impl Process {
    /// Creates the state of a process whose metrics `render_metrics` returns.
    pub fn new(render_metrics: impl Fn(Audience) -> Bytes + Send + Sync + 'static) -> Self {
        Self {
            render_metrics: Arc::new(render_metrics),
            collect_stats: stats::collect,
            catching_up: Arc::default(),
            other_members: Arc::default(),
            is_server: false,
            has_joined: watch::Sender::new(false),
            cluster: ClusterIdCell::default(),
        }
    }

    /// Makes this the state of a server. The server is not ready until its store has caught up,
    /// even while that store has not started.
    #[must_use]
    pub fn into_server(mut self) -> Self {
        self.is_server = true;
        self.set_catching_up(Role::Store, true);
        self
    }

    /// Returns true if the process runs all three roles.
    pub fn is_server(&self) -> bool {
        self.is_server
    }

    /// Records that a server's placement member knows its cluster, and that the store may use it.
    pub fn set_joined(&self) {
        self.has_joined.send_replace(true);
    }

    /// Waits for [`Self::set_joined`].
    pub async fn wait_until_joined(&self) {
        // The channel stays open, because `self` has a sender.
        let _ = self.has_joined.subscribe().wait_for(|it| *it).await;
    }

    /// Returns the metrics of all roles in the Prometheus text format.
    pub fn render_metrics(&self, audience: Audience) -> Bytes {
        (self.render_metrics)(audience)
    }

    /// Returns the statistics of all roles, or `None` while the process is exiting.
    pub async fn stats(&self) -> Option<ProcessStats> {
        blocking::run(self.collect_stats).await.ok()
    }

    /// Returns the RPC addresses of a few placement members on other servers.
    ///
    /// A store detects that its disk was restored from an older copy by asking the other stores
    /// that it knows for the WAL position that it last reported. If the copy is from a time when it
    /// was the only store, it knows no others. So the store also asks these members.
    pub fn other_members(&self) -> Vec<Arc<str>> {
        self.other_members.lock().clone()
    }

    /// Sets the result of [`Self::other_members`].
    pub fn set_other_members(&self, addresses: impl IntoIterator<Item = Arc<str>>) {
        *self.other_members.lock() = addresses.into_iter().take(MAX_OTHER_MEMBERS).collect();
    }

    /// Records whether the Raft replicas of `role` are still behind after its start.
    pub fn set_catching_up(&self, role: Role, is_behind: bool) {
        if is_behind {
            self.catching_up.lock().insert(role)
        } else {
            self.catching_up.lock().remove(&role)
        };
    }

    /// Returns true while any role is catching up. No role is ready until then, because a rolling
    /// restart stops the next process as soon as this one is ready.
    pub fn is_catching_up(&self) -> bool {
        !self.catching_up.lock().is_empty()
    }
}

impl Default for Process {
    /// Returns a process without metrics, whose statistics are zero. Tests run many in one process.
    fn default() -> Self {
        Self {
            collect_stats: ProcessStats::default,
            ..Self::new(|_| Bytes::new())
        }
    }
}
