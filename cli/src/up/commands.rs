//! Executes control API requests in the launcher.

use std::time::Duration;

use holdfast_common::env::clock;

use super::cluster_file::MemberEntry;
use super::control::{self, ControlAction, ControlError};
use super::launcher::Launcher;
use super::plan::{self, MemberSpec};
use crate::exit::CliError;

/// Maximum time that an add request waits for the new store's ID.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(20);

impl Launcher {
    /// Executes an action and returns the affected members.
    pub(super) async fn execute(
        &mut self,
        action: ControlAction,
    ) -> Result<Vec<MemberEntry>, ControlError> {
        let name = match action {
            ControlAction::List => return Ok(self.members.file().members.clone()),
            ControlAction::Add(name) => self.add_store(name).await?,
            ControlAction::Stop(name) => self.stop_member(name).await?,
            ControlAction::Start(name) => self.start_member(name)?,
            ControlAction::Remove(name) => return self.remove_store(name).await,
        };
        Ok(vec![self.entry(&name)?.clone()])
    }

    async fn add_store(&mut self, name: String) -> Result<String, ControlError> {
        let spec = self.plan_store(&name)?;
        self.members.add(spec.clone());
        self.members.start(&spec).map_err(internal_error)?;
        self.wait_for_store_id(&spec).await;
        Ok(name)
    }

    async fn stop_member(&mut self, name: String) -> Result<String, ControlError> {
        let is_running = self.entry(&name)?.pid.is_some();
        if !is_running && !self.members.has_exited(&name) {
            return Err(ControlError::Conflict(format!("{name} is not running")));
        }
        let stopped = self.members.stop(std::slice::from_ref(&name)).await;
        stopped.map_err(internal_error)?;
        // Keep an exited member down, whether its restart is already scheduled or its exit has not
        // been reported yet.
        self.restarts.cancel(&name);
        self.members.mark_stopped(&name);
        Ok(name)
    }

    fn start_member(&mut self, name: String) -> Result<String, ControlError> {
        if self.entry(&name)?.pid.is_some() {
            return Err(ControlError::Conflict(format!("{name} is already running")));
        }
        let spec = self.members.spec(&name).cloned();
        let spec = spec.ok_or_else(|| ControlError::NotFound(name.clone()))?;
        self.members.start(&spec).map_err(internal_error)?;
        Ok(name)
    }

    /// Stops a store if it is running, then removes it and its data directory. Returns the removed
    /// entry.
    async fn remove_store(&mut self, name: String) -> Result<Vec<MemberEntry>, ControlError> {
        self.entry(&name)?;
        let stopped = self.members.stop(std::slice::from_ref(&name)).await;
        stopped.map_err(internal_error)?;
        let removed = self.members.remove_store(&name).map_err(internal_error)?;
        Ok(removed.into_iter().collect())
    }

    /// Plans a store with this name and the lowest free number.
    fn plan_store(&self, name: &str) -> Result<MemberSpec, ControlError> {
        control::check_name(name)?;
        if self.members.spec(name).is_some() {
            return Err(ControlError::Conflict(format!(
                "member {name} already exists"
            )));
        }
        let dir = self.members.dir().join(name);
        if dir.exists() {
            return Err(ControlError::Conflict(format!(
                "{} already exists: delete it or choose another name",
                dir.display()
            )));
        }
        let existing = self.members.file().stores();
        let number =
            (1..=plan::MAX_STORES).find(|number| existing.iter().all(|(other, _)| other != number));
        let number = number.ok_or_else(|| {
            ControlError::Conflict(format!(
                "the limit of {} stores has been reached",
                plan::MAX_STORES
            ))
        })?;
        Ok(plan::store(&self.args, self.members.dir(), number, name))
    }

    /// Waits for a new store to register and records its ID. On timeout, the store is listed
    /// without an ID.
    async fn wait_for_store_id(&mut self, spec: &MemberSpec) {
        if clock::timeout(REGISTER_TIMEOUT, self.probe.wait_ready(&spec.http))
            .await
            .is_ok()
        {
            self.note_store_ids().await;
        }
    }

    fn entry(&self, name: &str) -> Result<&MemberEntry, ControlError> {
        self.members
            .entry(name)
            .ok_or_else(|| ControlError::NotFound(name.to_owned()))
    }
}

fn internal_error(error: CliError) -> ControlError {
    ControlError::Failed(error.to_string())
}
