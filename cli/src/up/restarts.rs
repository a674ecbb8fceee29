//! `--restart`: members that died are started again after a pause, during which the launcher does what else there is to do.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;

use super::launcher::Launcher;
use super::member::Ended;
use super::plan::Role;
use super::tell;
use crate::exit::Outcome;

/// How long a member that died stays down.
const RESTART_AFTER: Duration = Duration::from_secs(1);

/// How long it stays down if it can't be started: its program may be about to be replaced.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How long the placement driver may take to tell whether a store that died was removed.
const TOLD_WITHIN: Duration = Duration::from_secs(1);

/// Members that are to be started again, and when.
#[derive(Default)]
pub(super) struct Restarts(BTreeMap<String, Instant>);

impl Restarts {
    fn plan(&mut self, name: String, after: Duration) {
        self.0.insert(name, clock::now() + after);
    }

    /// Has a member stay down; false if it was not to be started.
    pub(super) fn cancel(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some()
    }

    /// The next member to start, once its time has come.
    pub(super) async fn next(&mut self) -> String {
        let first = self.0.iter().min_by_key(|(_, due)| **due);
        let Some((name, due)) = first.map(|(name, due)| (name.clone(), *due)) else {
            return std::future::pending().await;
        };
        clock::sleep_until(due).await;
        self.0.remove(&name);
        name
    }
}

impl Launcher {
    /// Tells of a death, and plans the member's next start where that was asked for.
    pub(super) fn member_died(&mut self, ended: Ended) {
        let status = match &ended.status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        tell(format_args!("{} ended ({status})", ended.name));
        // A wish may have started or stopped it since.
        if self.args.restart && self.members.has_exited(&ended.name) {
            self.restarts.plan(ended.name, RESTART_AFTER);
        }
    }

    /// Starts a member that died. If that fails the others go on, and it is tried again later.
    pub(super) async fn restart(&mut self, name: String) {
        if let Err(failure) = self.start_again(&name).await {
            tell(format_args!(
                "{name} can't be started again, and stays down for {RETRY_AFTER:?}: {failure}"
            ));
            self.restarts.plan(name, RETRY_AFTER);
        }
    }

    async fn start_again(&mut self, name: &str) -> Outcome {
        // A wish may have started, stopped or removed it since.
        let is_down = self.members.has_exited(name);
        let Some(spec) = self.members.spec(name).filter(|_| is_down).cloned() else {
            return Ok(());
        };
        // A store that was removed would refuse to start.
        if spec.role == Role::Store && self.leave_out_if_removed(&spec, TOLD_WITHIN).await? {
            return Ok(());
        }
        self.members.start(&spec)?;
        tell(format_args!("{name} started again"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::super::UpArgs;
    use super::super::control::Action;
    use super::*;

    const ROUTER: &str = "router-1";

    fn launcher(program: &Path) -> Launcher {
        let args = UpArgs {
            ephemeral: true,
            restart: true,
            ..UpArgs::default()
        };
        Launcher::new(args, program.to_owned()).unwrap()
    }

    /// Starts the router and has it die, of which nobody was told yet: its program ends at once, whatever it is asked.
    async fn with_a_dying_router(program: &Path) -> (Launcher, Ended) {
        symlink("/bin/true", program).unwrap();
        let mut launcher = launcher(program);
        let router = launcher.members.spec(ROUTER).cloned().unwrap();
        launcher.members.start(&router).unwrap();
        let ended = launcher.members.next_end().await.unwrap();
        (launcher, ended)
    }

    async fn with_a_dead_router(program: &Path) -> Launcher {
        let (mut launcher, ended) = with_a_dying_router(program).await;
        launcher.member_died(ended);
        launcher
    }

    #[tokio::test]
    async fn a_member_whose_program_is_being_replaced_stays_down_until_there_is_another() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("holdfast");
        let mut launcher = with_a_dead_router(&program).await;
        assert!(launcher.restarts.cancel(ROUTER), "it is to be started again");

        std::fs::remove_file(&program).unwrap();
        launcher.restart(ROUTER.to_owned()).await;
        assert!(!launcher.members.is_running(ROUTER));
        assert!(launcher.restarts.cancel(ROUTER), "it is tried again");

        symlink("/bin/true", &program).unwrap();
        launcher.restart(ROUTER.to_owned()).await;
        assert!(launcher.members.is_running(ROUTER));
    }

    #[tokio::test]
    async fn a_member_that_is_stopped_while_it_is_down_stays_down() {
        let dir = tempfile::tempdir().unwrap();
        let mut launcher = with_a_dead_router(&dir.path().join("holdfast")).await;
        let stop = || Action::Stop(ROUTER.to_owned());
        assert!(launcher.act(stop()).await.is_ok());
        assert!(!launcher.restarts.cancel(ROUTER));
        assert!(launcher.act(stop()).await.is_err(), "it does not run");
    }

    #[tokio::test]
    async fn a_member_that_is_stopped_before_its_death_is_told_stays_down() {
        let dir = tempfile::tempdir().unwrap();
        let (mut launcher, ended) = with_a_dying_router(&dir.path().join("holdfast")).await;
        assert!(launcher.act(Action::Stop(ROUTER.to_owned())).await.is_ok());
        launcher.member_died(ended);
        assert!(!launcher.restarts.cancel(ROUTER));
    }
}
