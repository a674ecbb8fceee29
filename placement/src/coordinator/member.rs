//! An admitted member: what its RPC service, its admin API and its duties share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::Error;
use holdfast_common::rpc::Client;
use holdfast_common::types::ids::{ClusterId, MemberId, ReplicaId};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::RwLock;

use super::leader_state::Lead;
use crate::cluster::view::{Millis, View};
use crate::membership::bootstrap;
use crate::membership::raft_group::Group;
use crate::membership::reconcile::replica;

/// A member that has not answered its leader for longer may be gone.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// An admitted member.
pub struct Member {
    /// Its number.
    pub number: MemberId,
    /// Its name.
    pub name: String,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The group of all members.
    pub group: Group,
    /// For calling stores.
    pub client: Client,
    began: Instant,
    lead: RwLock<Option<Arc<Lead>>>,
}

impl Member {
    /// A member that does not lead yet.
    pub fn new(number: MemberId, name: String, cluster: ClusterId, group: Group, client: Client) -> Self {
        Self {
            number,
            name,
            cluster,
            group,
            client,
            began: clock::now(),
            lead: RwLock::default(),
        }
    }

    /// The monotonic clock by which this member judges silence and delays.
    pub fn now(&self) -> Millis {
        u64::try_from(clock::now().duration_since(self.began).as_millis()).unwrap_or(u64::MAX)
    }

    /// Who has answered this member lately, if it leads, itself among them.
    pub fn answering(&self) -> BTreeSet<ReplicaId> {
        let metrics = self.group.raft().metrics();
        let now = metrics.borrow_watched();
        let acked = now.heartbeat.iter().flatten();
        acked
            .filter(|(_, acked)| acked.is_some_and(|acked| acked.into_inner().elapsed() < ANSWERS_WITHIN))
            .map(|(id, _)| *id)
            .chain([replica(&self.number)])
            .collect()
    }

    /// Whether another member of the cluster answers now. For a while after one has fallen silent Raft still takes it for live.
    pub async fn hears(&self, other: MemberId) -> bool {
        let Some(address) = self.group.address(other) else {
            return false;
        };
        let status = bootstrap::probe(&self.client, &address).await;
        status.is_some_and(|status| status.cluster == Some(self.cluster))
    }

    /// What this member has as the leading one.
    ///
    /// # Errors
    /// [`Error::NotLeader`] when it does not lead.
    pub fn lead(&self) -> Result<Arc<Lead>, Error> {
        match &*self.lead.read() {
            Some(lead) => Ok(lead.clone()),
            None => Err(self.not_leader()),
        }
    }

    /// A member that was elected and has not taken over yet can't name itself: whoever asked would ask it again at once.
    fn not_leader(&self) -> Error {
        match self.group.leader() {
            Some(leader) if leader == self.number => {
                Error::Unavailable("the leading member is taking over".to_owned())
            }
            _ => self.group.not_leader(),
        }
    }

    /// Begins to lead, or ceases to.
    pub fn set_lead(&self, lead: Option<Arc<Lead>>) {
        let before = std::mem::replace(&mut *self.lead.write(), lead);
        if let Some(before) = before {
            before.end();
        }
    }

    /// Looks at everything as it is now. Entries wait to be applied meanwhile: be brief.
    pub fn look<T>(&self, lead: &Lead, look: impl FnOnce(&View<'_>) -> T) -> T {
        let state = self.group.shared().state();
        let reports = lead.reports();
        look(&View::new(&state, &reports, self.now(), lead.since))
    }
}
