//! Proposes an admin command, such as a split or a merge, in a given term or not at all.
//!
//! An operator step checks the range's state before it proposes. If the leadership is lost and
//! regained in between, another leader may have changed that state.

use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::placement::StepError;
use holdfast_raft::types::{Callback, Command as EncodedCommand, LeaderId, TypeConfig};
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::ClientWriteResult;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::vote::RaftLeaderId;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::{busy, step_error};
use crate::fsm::apply::MergeResult;
use crate::fsm::command::Command;
use crate::metrics::WakeCause;
use crate::replica::Replica;
use crate::replica::read::lease;
use crate::replica::read::lease::LeaseState;

impl Replica {
    /// Proposes `command` in `term` and waits until this replica has applied it. Returns its log
    /// index and apply result. `on_resolved` is called once the command was applied or definitely
    /// will not be, even if the caller has stopped waiting.
    ///
    /// # Errors
    /// Fails if the command was not applied or its outcome is unknown.
    pub(crate) async fn propose_in_term<A: DeserializeOwned>(
        &self,
        term: u64,
        command: &Command,
        on_resolved: impl FnOnce() + Send + 'static,
    ) -> Result<(u64, A), StepError> {
        self.wake(WakeCause::Step);
        self.ensure_lease().await;

        // `ForwardToLeader` means that nothing was appended. After any other error, another leader
        // may still commit the entry.
        let (sender, receiver) = oneshot::channel();
        let callback = Callback::new(move |result: ClientWriteResult<TypeConfig>| {
            if matches!(result, Ok(_) | Err(ClientWriteError::ForwardToLeader(_))) {
                on_resolved();
            }
            let _ = sender.send(result);
        });

        // The caller's checks hold only for `term`, even if this replica is elected again.
        let leader = LeaderId::new(term, self.id).to_committed();
        let sent = self
            .raft
            .write(EncodedCommand(command.encode(self.ctx.versions.active())))
            .with_leader(leader)
            .responder(callback)
            .await;
        sent.map_err(|fatal| step_error(self.range, RaftError::Fatal(fatal)))?;

        match receiver.await {
            Err(_) => Err(busy("the replica is stopping")),
            Ok(Err(error)) => Err(step_error(self.range, RaftError::APIError(error))),
            Ok(Ok(response)) => match proto::decode(response.data.0.encoded()) {
                Ok(result) => Ok((response.log_id.index, result)),
                Err(error) => Err(busy(format!("failed to decode the apply result: {error}"))),
            },
        }
    }

    /// Proposes a later command of a merge, after the *freeze* that stops the source range from
    /// changing. If apply rejects it, returns `Busy`, so that the step is retried.
    pub(super) async fn propose_merge(&self, term: u64, command: Command) -> Result<(), StepError> {
        let (_, result): (_, MergeResult) = self.propose_in_term(term, &command, || {}).await?;
        result.map_err(busy)
    }

    /// Renews the heartbeat lease if it has expired. openraft appends only under that lease, and a
    /// leader that was hibernated has none. If this replica is not the leader or has no quorum, the
    /// proposal reports that.
    async fn ensure_lease(&self) {
        let lease_config = self.ctx.effective_lease_config();
        if lease::check(&self.leader_status(), &lease_config) == LeaseState::Expired {
            let option = LinearizerOption::new(None, true);
            let _ =
                clock::timeout(lease_config.duration, self.raft.get_read_linearizer(option)).await;
        }
    }
}
