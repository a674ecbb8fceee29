//! Tracks the members of a local cluster. A *member* is one process that `holdfast up` runs: a
//! placement member, a store or a router. Its *spec* describes how to start it, and its *entry* in
//! `cluster.json` has its current state.
//!
//! Every change is written to `cluster.json` before it is reported. A failed write, for example on
//! a full disk, does not stop the cluster, and the next change rewrites the file.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use holdfast_common::env::clock;
use rustix::process::Signal;
use tokio::sync::mpsc;

use super::cluster_file::{ClusterFile, MemberEntry, ProcessState};
use super::log;
use super::member::{self, MemberExit};
use super::plan::{self, MemberRole, MemberSpec};
use crate::exit::{CliError, CliResult, ExitKind};

/// Time that a member has to stop gracefully before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Capacity of the exit notification channel.
const MAX_PENDING_EXITS: usize = 64;

pub(super) struct MemberSet {
    /// Path of the binary that every member runs. If the file is replaced, members started later
    /// run the new version.
    program: PathBuf,
    dir: PathBuf,
    specs: Vec<MemberSpec>,
    file: ClusterFile,
    exit_rx: mpsc::Receiver<MemberExit>,
    exit_tx: mpsc::Sender<MemberExit>,
    /// Exits received while other members were being stopped and not yet reported. At most one per
    /// member.
    pending_exits: VecDeque<MemberExit>,
    /// Members that were already restarted once because of corruption.
    rebuilt: BTreeSet<String>,
}

impl MemberSet {
    /// Creates the set without starting any member. `removed_stores` holds the numbers of
    /// previously removed stores.
    pub(super) fn new(
        program: PathBuf,
        dir: PathBuf,
        specs: Vec<MemberSpec>,
        removed_stores: BTreeSet<u16>,
    ) -> Self {
        let (exit_tx, exit_rx) = mpsc::channel(MAX_PENDING_EXITS);
        let file = ClusterFile {
            members: specs.iter().map(initial_entry).collect(),
            removed_stores,
        };
        Self {
            program,
            dir,
            specs,
            file,
            exit_rx,
            exit_tx,
            pending_exits: VecDeque::new(),
            rebuilt: BTreeSet::new(),
        }
    }

    /// Returns the directory that holds the cluster's data and logs.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the current contents of `cluster.json`.
    pub(super) fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// Returns a member's launch spec.
    pub(super) fn spec(&self, name: &str) -> Option<&MemberSpec> {
        self.specs.iter().find(|spec| spec.name == name)
    }

    /// Returns a member's current state.
    pub(super) fn entry(&self, name: &str) -> Option<&MemberEntry> {
        self.file.members.iter().find(|entry| entry.name == name)
    }

    /// Returns true if the member has a process.
    pub(super) fn is_running(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.pid.is_some())
    }

    /// Returns true if the member exited by itself or was killed, and has not been restarted.
    pub(super) fn has_exited(&self, name: &str) -> bool {
        let entry = self.entry(name);
        entry.is_some_and(|entry| entry.state == ProcessState::Exited)
    }

    /// Returns the members with this role, ordered by number.
    pub(super) fn with_role(&self, role: MemberRole) -> Vec<MemberSpec> {
        let of_role = self.specs.iter().filter(|spec| spec.role == role);
        of_role.cloned().collect()
    }

    /// Adds a member without starting it.
    pub(super) fn add(&mut self, spec: MemberSpec) {
        self.file.members.push(initial_entry(&spec));
        self.specs.push(spec);
    }

    /// Removes a stopped store and deletes its data directory. Returns the removed entry.
    pub(super) fn remove_store(&mut self, name: &str) -> CliResult<Option<MemberEntry>> {
        // Update `cluster.json` first, so that a store is never started on a partially deleted
        // directory.
        let entry = self.drop_store(name)?;
        if let Some(dir) = entry.as_ref().and_then(|entry| entry.data_dir.as_ref()) {
            match std::fs::remove_dir_all(dir) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error.into());
                }
                _ => {}
            }
        }
        Ok(entry)
    }

    /// Excludes a stopped store from this and all later runs, but keeps its data directory. Returns
    /// the removed entry.
    pub(super) fn drop_store(&mut self, name: &str) -> CliResult<Option<MemberEntry>> {
        let Some(entry) = self.entry(name).cloned() else {
            return Ok(None);
        };
        self.file.members.retain(|entry| entry.name != name);
        self.specs.retain(|spec| spec.name != name);
        self.file.removed_stores.insert(entry.number);
        self.file.write(&self.dir)?;
        Ok(Some(entry))
    }

    /// Records the store IDs that the placement driver assigned.
    pub(super) fn record_store_ids(&mut self, ids: &[(String, u64)]) {
        let stores = self
            .file
            .members
            .iter_mut()
            .filter(|entry| entry.role == MemberRole::Store);
        for entry in stores {
            let assigned = ids.iter().find(|(name, _)| *name == entry.name);
            entry.id = assigned.map(|(_, id)| *id).or(entry.id);
        }
        self.publish();
    }

    /// Returns the next unreported exit, waiting for one if necessary.
    pub(super) async fn next_exit(&mut self) -> CliResult<MemberExit> {
        match self.pending_exits.pop_front() {
            Some(exit) => Ok(exit),
            None => self.recv_exit().await,
        }
    }

    /// Waits for a member to exit and records the exit.
    async fn recv_exit(&mut self) -> CliResult<MemberExit> {
        // The channel never closes, because `self` holds a sender.
        let exit = self.exit_rx.recv().await.ok_or_else(|| {
            CliError::new(ExitKind::Other, "member exit channel closed".to_owned())
        })?;
        self.record_exit(&exit);
        Ok(exit)
    }

    /// Awaits `future` during startup. If a member exits first, fails with the tail of its log. A
    /// store that exits because of corruption is restarted once so that it can rebuild.
    pub(super) async fn unless_member_exits<T>(
        &mut self,
        future: impl Future<Output = T>,
    ) -> CliResult<T> {
        let mut future = pin!(future);
        loop {
            let exit = tokio::select! {
                output = &mut future => return Ok(output),
                exit = self.next_exit() => exit?,
            };
            if self.should_rebuild(&exit)
                && let Some(spec) = self.spec(&exit.name).cloned()
            {
                log(format_args!(
                    "{} has corrupt data: rebuilding it",
                    exit.name
                ));
                self.start(&spec)?;
                continue;
            }
            let name = exit.name;
            let tail = member::log_tail(&self.dir, &name);
            let reason = format!("{name} exited during startup:\n{tail}");
            return Err(CliError::new(ExitKind::Other, reason));
        }
    }

    /// Returns true the first time that a member exits because of corruption.
    fn should_rebuild(&mut self, exit: &MemberExit) -> bool {
        let code = exit.status.as_ref().ok().and_then(ExitStatus::code);
        code == Some(ExitKind::Corrupt as i32) && self.rebuilt.insert(exit.name.clone())
    }

    /// Starts a member.
    pub(super) fn start(&mut self, spec: &MemberSpec) -> CliResult {
        let pid = member::start(&self.program, spec, &self.dir, &self.exit_tx)?;
        // Bootstrapping happens only once, so a restart must not pass the flag again.
        if let Some(spec) = self
            .specs
            .iter_mut()
            .find(|planned| planned.name == spec.name)
        {
            spec.command
                .retain(|argument| argument != plan::BOOTSTRAP_FLAG);
        }
        self.update(&spec.name, |entry| {
            entry.pid = Some(pid);
            entry.state = ProcessState::Running;
        });
        Ok(())
    }

    /// Marks an exited member as stopped, so that it is not restarted automatically.
    pub(super) fn mark_stopped(&mut self, name: &str) {
        self.update(name, |entry| {
            if entry.state == ProcessState::Exited {
                entry.state = ProcessState::Stopped;
            }
        });
    }

    fn record_exit(&mut self, exit: &MemberExit) {
        let pid = Some(exit.pid);
        self.update(&exit.name, |entry| {
            if entry.pid == pid {
                entry.pid = None;
                entry.state = ProcessState::Exited;
            }
        });
    }

    /// Sends SIGTERM to all of these members, then kills those that do not stop in time.
    pub(super) async fn stop(&mut self, names: &[String]) -> CliResult {
        let signaled = self.running(names);
        for (_, pid) in &signaled {
            member::signal(*pid, Signal::TERM);
        }
        if clock::timeout(STOP_TIMEOUT, self.wait_for_exits(names))
            .await
            .is_err()
        {
            for (name, pid) in self.running(names) {
                log(format_args!(
                    "{name} did not stop within {STOP_TIMEOUT:?}, killing it"
                ));
                member::signal(pid, Signal::KILL);
            }
            self.wait_for_exits(names).await?;
        }
        for (name, _) in signaled {
            self.update(&name, |entry| entry.state = ProcessState::Stopped);
        }
        Ok(())
    }

    /// Returns the name and PID of each of these members that is running.
    fn running(&self, names: &[String]) -> Vec<(String, u32)> {
        let with_pid = |name: &String| Some((name.clone(), self.entry(name)?.pid?));
        names.iter().filter_map(with_pid).collect()
    }

    /// Waits until none of these members is running. Exits of other members are queued for
    /// [`Self::next_exit`].
    async fn wait_for_exits(&mut self, names: &[String]) -> CliResult {
        while !self.running(names).is_empty() {
            let exit = self.recv_exit().await?;
            let is_queued = self
                .pending_exits
                .iter()
                .any(|pending| pending.name == exit.name);
            if !is_queued && !names.contains(&exit.name) {
                self.pending_exits.push_back(exit);
            }
        }
        Ok(())
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut MemberEntry)) {
        if let Some(entry) = self
            .file
            .members
            .iter_mut()
            .find(|entry| entry.name == name)
        {
            change(entry);
        }
        self.publish();
    }

    fn publish(&self) {
        if let Err(error) = self.file.write(&self.dir) {
            log(format_args!("failed to update cluster.json: {error:#}"));
        }
    }
}

fn initial_entry(spec: &MemberSpec) -> MemberEntry {
    MemberEntry {
        role: spec.role,
        name: spec.name.clone(),
        number: spec.number,
        // A store's ID is unknown until the placement driver assigns it.
        id: (spec.role != MemberRole::Store).then_some(u64::from(spec.number)),
        pid: None,
        http: spec.http.clone(),
        rpc: spec.rpc.clone(),
        data_dir: spec.data_dir.clone(),
        state: ProcessState::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::super::UpArgs;
    use super::*;

    fn members(dir: &Path) -> MemberSet {
        let specs = plan::members(&UpArgs::default(), dir, false, &[], &BTreeSet::new());
        MemberSet::new("holdfast".into(), dir.to_owned(), specs, BTreeSet::new())
    }

    fn member_exit(name: &str, pid: u32) -> MemberExit {
        MemberExit {
            name: name.to_owned(),
            pid,
            status: Ok(ExitStatus::default()),
        }
    }

    #[tokio::test]
    async fn exit_during_another_stop_is_reported_later() {
        let dir = tempfile::tempdir().unwrap();
        let mut members = members(dir.path());
        // These PIDs do not exist, so no process is signaled.
        for (name, pid) in [("router-1", u32::MAX), ("store-1", u32::MAX - 1)] {
            members.update(name, |entry| entry.pid = Some(pid));
            members.exit_tx.send(member_exit(name, pid)).await.unwrap();
        }

        members.stop(&["store-1".to_owned()]).await.unwrap();
        let state = |name| members.entry(name).map(|entry| entry.state);
        assert_eq!(state("store-1"), Some(ProcessState::Stopped));
        assert_eq!(state("router-1"), Some(ProcessState::Exited));
        let exit = members
            .next_exit()
            .now_or_never()
            .expect("exit is still reported");
        assert_eq!(exit.unwrap().name, "router-1");
        assert!(
            members.next_exit().now_or_never().is_none(),
            "exit is reported only once"
        );
    }

    #[tokio::test]
    async fn cluster_file_write_failure_is_not_fatal() {
        let dir = tempfile::tempdir().unwrap();
        let mut members = members(&dir.path().join("on a full disk"));
        members
            .exit_tx
            .send(member_exit("store-1", 1))
            .await
            .unwrap();
        assert_eq!(members.next_exit().await.unwrap().name, "store-1");
    }

    #[test]
    fn dropped_store_is_persisted_and_keeps_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let mut members = members(dir.path());
        for name in ["store-2", "store-3"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        members.drop_store("store-2").unwrap();
        members.remove_store("store-3").unwrap();
        let file = ClusterFile::read(dir.path())
            .unwrap()
            .expect("cluster.json exists");
        assert_eq!(file.stores(), [(1, "store-1".to_owned())]);
        assert_eq!(file.removed_stores, BTreeSet::from([2, 3]));
        assert!(dir.path().join("store-2").exists() && !dir.path().join("store-3").exists());
    }
}
