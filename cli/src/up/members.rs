//! The members of the cluster: what each is to be, what it is now, and the processes that make them.
//!
//! Every change is written to `cluster.json` before anybody is told of it. A disk that is full ends no cluster: what can't be written is
//! written with the next change.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use holdfast_common::env::clock;
use rustix::process::Signal;
use tokio::sync::mpsc;

use super::cluster_file::{ClusterFile, Entry, State};
use super::member::{self, Ended};
use super::plan::{self, Role, Spec};
use super::tell;
use crate::exit::{Exit, Failure, Outcome};

/// How long a member may take to stop in order before it is killed.
const STOP_WITHIN: Duration = Duration::from_secs(20);

/// Deaths that may wait to be noticed.
const MAX_DEATHS: usize = 64;

pub(super) struct Members {
    /// What every member runs. Where another has taken its place since, whoever is started runs that.
    program: PathBuf,
    dir: PathBuf,
    specs: Vec<Spec>,
    file: ClusterFile,
    ended: mpsc::Receiver<Ended>,
    on_end: mpsc::Sender<Ended>,
    /// Ends that came while others were being stopped, and are still to be told. No member is in it twice.
    untold: VecDeque<Ended>,
    /// Those that were started once more because of damage.
    rebuilt: BTreeSet<String>,
}

impl Members {
    /// Members that are planned, none of them started; `removed_stores` are the numbers of stores that have left before.
    pub(super) fn new(
        program: PathBuf,
        dir: PathBuf,
        specs: Vec<Spec>,
        removed_stores: BTreeSet<u16>,
    ) -> Self {
        let (on_end, ended) = mpsc::channel(MAX_DEATHS);
        let file = ClusterFile {
            members: specs.iter().map(entry).collect(),
            removed_stores,
        };
        Self {
            program,
            dir,
            specs,
            file,
            ended,
            on_end,
            untold: VecDeque::new(),
            rebuilt: BTreeSet::new(),
        }
    }

    /// Where the cluster keeps its data and logs.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// What there is.
    pub(super) fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// How a member is started.
    pub(super) fn spec(&self, name: &str) -> Option<&Spec> {
        self.specs.iter().find(|spec| spec.name == name)
    }

    /// What a member is now.
    pub(super) fn entry(&self, name: &str) -> Option<&Entry> {
        self.file.members.iter().find(|entry| entry.name == name)
    }

    /// Whether a member's process is there.
    pub(super) fn is_running(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.pid.is_some())
    }

    /// Whether a member ended by itself or was killed, and was not started since.
    pub(super) fn has_exited(&self, name: &str) -> bool {
        let entry = self.entry(name);
        entry.is_some_and(|entry| entry.state == State::Exited)
    }

    /// Those of one role, in the order of their numbers.
    pub(super) fn of(&self, role: Role) -> Vec<Spec> {
        let of_role = self.specs.iter().filter(|spec| spec.role == role);
        of_role.cloned().collect()
    }

    /// Adds a member, which does not run yet.
    pub(super) fn add(&mut self, spec: Spec) {
        self.file.members.push(entry(&spec));
        self.specs.push(spec);
    }

    /// Removes a store that does not run, and its directory; tells what it was.
    pub(super) fn remove_store(&mut self, name: &str) -> Outcome<Option<Entry>> {
        // First it is forgotten: a directory that is half removed must not be started on.
        let entry = self.leave_out(name)?;
        if let Some(dir) = entry.as_ref().and_then(|entry| entry.data_dir.as_ref()) {
            match std::fs::remove_dir_all(dir) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(entry)
    }

    /// Forgets a store that does not run, now and at later starts; tells what it was. Its directory stays.
    pub(super) fn leave_out(&mut self, name: &str) -> Outcome<Option<Entry>> {
        let entry = self.file.members.iter().position(|entry| entry.name == name);
        let Some(entry) = entry.map(|i| self.file.members.remove(i)) else {
            return Ok(None);
        };
        self.specs.retain(|spec| spec.name != name);
        self.file.removed_stores.insert(entry.number);
        self.file.write(&self.dir)?;
        Ok(Some(entry))
    }

    /// Notes which ids the placement driver gave to stores.
    pub(super) fn note_store_ids(&mut self, ids: &[(String, u64)]) {
        let stores = self
            .file
            .members
            .iter_mut()
            .filter(|entry| entry.role == Role::Store);
        for entry in stores {
            let given = ids.iter().find(|(name, _)| *name == entry.name);
            entry.id = given.map(|(_, id)| *id).or(entry.id);
        }
        self.publish();
    }

    /// The next member that ends, or has ended and was not told yet.
    pub(super) async fn next_end(&mut self) -> Outcome<Ended> {
        match self.untold.pop_front() {
            Some(ended) => Ok(ended),
            None => self.notice_end().await,
        }
    }

    /// Waits until a member ends, and notes it.
    async fn notice_end(&mut self) -> Outcome<Ended> {
        // The channel stays open: a sender of it is here.
        let ended = self
            .ended
            .recv()
            .await
            .ok_or_else(|| Failure::new(Exit::Other, "nobody watches the members".to_owned()))?;
        self.note_end(&ended);
        Ok(ended)
    }

    /// Waits for `what`, unless a member dies first: then the start has failed, and its log says why. A store that finds its data
    /// damaged is started once more, to be rebuilt.
    pub(super) async fn or_death<T>(&mut self, what: impl Future<Output = T>) -> Outcome<T> {
        let mut what = pin!(what);
        loop {
            let ended = tokio::select! {
                done = &mut what => return Ok(done),
                ended = self.next_end() => ended?,
            };
            if self.is_to_be_rebuilt(&ended)
                && let Some(spec) = self.spec(&ended.name).cloned()
            {
                tell(format_args!(
                    "the data of {} is damaged: it is rebuilt",
                    ended.name
                ));
                self.start(&spec)?;
                continue;
            }
            let name = ended.name;
            let tail = member::log_tail(&self.dir, &name);
            let why = format!("{name} ended while the cluster was starting:\n{tail}");
            return Err(Failure::new(Exit::Other, why));
        }
    }

    /// Whether a member has ended because of damage, for the first time.
    fn is_to_be_rebuilt(&mut self, ended: &Ended) -> bool {
        let code = ended.status.as_ref().ok().and_then(ExitStatus::code);
        code == Some(Exit::Damaged as i32) && self.rebuilt.insert(ended.name.clone())
    }

    /// Starts a member.
    pub(super) fn start(&mut self, spec: &Spec) -> Outcome {
        let pid = member::start(&self.program, spec, &self.dir, &self.on_end)?;
        // A cluster is founded once; started again, the member must not be told to.
        if let Some(spec) = self.specs.iter_mut().find(|known| known.name == spec.name) {
            spec.command.retain(|argument| argument != plan::BOOTSTRAP);
        }
        self.update(&spec.name, |entry| {
            entry.pid = Some(pid);
            entry.state = State::Running;
        });
        Ok(())
    }

    /// Has a member that ended by itself count as stopped: nobody starts it again.
    pub(super) fn leave_down(&mut self, name: &str) {
        self.update(name, |entry| {
            if entry.state == State::Exited {
                entry.state = State::Stopped;
            }
        });
    }

    fn note_end(&mut self, ended: &Ended) {
        let pid = Some(ended.pid);
        self.update(&ended.name, |entry| {
            if entry.pid == pid {
                entry.pid = None;
                entry.state = State::Exited;
            }
        });
    }

    /// Asks these members to stop, all at once, and kills those that do not.
    pub(super) async fn stop(&mut self, names: &[String]) -> Outcome {
        let running = |file: &ClusterFile| -> Vec<(String, u32)> {
            let chosen = file.members.iter().filter(|entry| names.contains(&entry.name));
            chosen
                .filter_map(|entry| Some((entry.name.clone(), entry.pid?)))
                .collect()
        };
        let asked = running(&self.file);
        for (_, pid) in &asked {
            member::signal(*pid, Signal::TERM);
        }
        if clock::timeout(STOP_WITHIN, self.all_ended(names)).await.is_err() {
            for (name, pid) in running(&self.file) {
                tell(format_args!(
                    "{name} did not stop within {STOP_WITHIN:?}, killing it"
                ));
                member::signal(pid, Signal::KILL);
            }
            self.all_ended(names).await?;
        }
        for (name, _) in asked {
            self.update(&name, |entry| entry.state = State::Stopped);
        }
        Ok(())
    }

    /// Waits until none of these members runs. That others end meanwhile is told afterwards.
    async fn all_ended(&mut self, names: &[String]) -> Outcome {
        while self
            .file
            .members
            .iter()
            .any(|entry| names.contains(&entry.name) && entry.pid.is_some())
        {
            let ended = self.notice_end().await?;
            let is_known = self.untold.iter().any(|untold| untold.name == ended.name);
            if !is_known && !names.contains(&ended.name) {
                self.untold.push_back(ended);
            }
        }
        Ok(())
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.file.members.iter_mut().find(|entry| entry.name == name) {
            change(entry);
        }
        self.publish();
    }

    fn publish(&self) {
        if let Err(error) = self.file.write(&self.dir) {
            tell(format_args!("cluster.json is out of date: {error:#}"));
        }
    }
}

fn entry(spec: &Spec) -> Entry {
    Entry {
        role: spec.role,
        name: spec.name.clone(),
        number: spec.number,
        id: (spec.role != Role::Store).then_some(u64::from(spec.number)),
        pid: None,
        http: spec.http.clone(),
        rpc: spec.rpc.clone(),
        data_dir: spec.data_dir.clone(),
        state: State::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::super::UpArgs;
    use super::*;

    fn members(dir: &Path) -> Members {
        let specs = plan::members(&UpArgs::default(), dir, false, &[], &BTreeSet::new());
        Members::new("holdfast".into(), dir.to_owned(), specs, BTreeSet::new())
    }

    fn ended(name: &str, pid: u32) -> Ended {
        Ended {
            name: name.to_owned(),
            pid,
            status: Ok(ExitStatus::default()),
        }
    }

    #[tokio::test]
    async fn a_death_while_another_member_is_stopped_is_told_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let mut members = members(dir.path());
        // No process has such a pid: signals go nowhere.
        for (name, pid) in [("router-1", u32::MAX), ("store-1", u32::MAX - 1)] {
            members.update(name, |entry| entry.pid = Some(pid));
            members.on_end.send(ended(name, pid)).await.unwrap();
        }

        members.stop(&["store-1".to_owned()]).await.unwrap();
        let state = |name| members.entry(name).map(|entry| entry.state);
        assert_eq!(state("store-1"), Some(State::Stopped));
        assert_eq!(state("router-1"), Some(State::Exited));
        let told = members.next_end().now_or_never().expect("it is not lost");
        assert_eq!(told.unwrap().name, "router-1");
        assert!(members.next_end().now_or_never().is_none(), "it is told once");
    }

    #[tokio::test]
    async fn a_death_that_cant_be_written_down_is_no_failure() {
        let dir = tempfile::tempdir().unwrap();
        let mut members = members(&dir.path().join("on a full disk"));
        members.on_end.send(ended("store-1", 1)).await.unwrap();
        assert_eq!(members.next_end().await.unwrap().name, "store-1");
    }

    #[test]
    fn a_store_that_is_left_out_is_remembered_and_keeps_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut members = members(dir.path());
        for name in ["store-2", "store-3"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        members.leave_out("store-2").unwrap();
        members.remove_store("store-3").unwrap();
        let file = ClusterFile::read(dir.path()).unwrap().expect("it was written");
        assert_eq!(file.stores(), [(1, "store-1".to_owned())]);
        assert_eq!(file.removed_stores, BTreeSet::from([2, 3]));
        assert!(dir.path().join("store-2").exists() && !dir.path().join("store-3").exists());
    }
}
