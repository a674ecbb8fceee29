//! `--restart`: restarts exited members after a delay, without blocking the launcher's main loop.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;

use super::launcher::Launcher;
use super::log;
use super::member::MemberExit;
use super::plan::MemberRole;
use crate::exit::CliResult;

/// Delay before an exited member is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Delay before a failed restart is retried. The binary may be in the middle of being replaced.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Timeout for checking whether an exited store was removed.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Members that are due for a restart, with their deadlines.
#[derive(Default)]
pub(super) struct RestartQueue(BTreeMap<String, Instant>);

impl RestartQueue {
    fn schedule(&mut self, name: String, delay: Duration) {
        self.0.insert(name, clock::now() + delay);
    }

    /// Cancels a member's restart. Returns false if none was scheduled.
    pub(super) fn cancel(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some()
    }

    /// Waits until the next restart is due and returns the member's name.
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
    /// Logs a member's exit and, with `--restart`, schedules its restart.
    pub(super) fn on_member_exit(&mut self, exit: MemberExit) {
        let status = match &exit.status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        log(format_args!("{} exited ({status})", exit.name));
        // A control request may have started or stopped the member since it exited.
        if self.args.restart && self.members.has_exited(&exit.name) {
            self.restarts.schedule(exit.name, RESTART_DELAY);
        }
    }

    /// Restarts an exited member. On failure, schedules a retry and leaves the other members
    /// running.
    pub(super) async fn restart(&mut self, name: String) {
        if let Err(error) = self.try_restart(&name).await {
            log(format_args!(
                "failed to restart {name}, retrying in {RETRY_DELAY:?}: {error}"
            ));
            self.restarts.schedule(name, RETRY_DELAY);
        }
    }

    async fn try_restart(&mut self, name: &str) -> CliResult {
        // A control request may have started, stopped or removed the member since it exited.
        let is_down = self.members.has_exited(name);
        let Some(spec) = self.members.spec(name).filter(|_| is_down).cloned() else {
            return Ok(());
        };
        // A removed store would refuse to start.
        if spec.role == MemberRole::Store
            && self.drop_if_removed(&spec, REMOVAL_CHECK_TIMEOUT).await?
        {
            return Ok(());
        }
        self.members.start(&spec)?;
        log(format_args!("restarted {name}"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::super::UpArgs;
    use super::super::control::ControlAction;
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

    /// Starts a router whose binary exits immediately, and returns the exit without reporting it to
    /// the launcher.
    async fn with_unreported_router_exit(program: &Path) -> (Launcher, MemberExit) {
        symlink("/bin/true", program).unwrap();
        let mut launcher = launcher(program);
        let router = launcher.members.spec(ROUTER).cloned().unwrap();
        launcher.members.start(&router).unwrap();
        let exit = launcher.members.next_exit().await.unwrap();
        (launcher, exit)
    }

    async fn with_exited_router(program: &Path) -> Launcher {
        let (mut launcher, exit) = with_unreported_router_exit(program).await;
        launcher.on_member_exit(exit);
        launcher
    }

    #[tokio::test]
    async fn restart_is_retried_while_binary_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("holdfast");
        let mut launcher = with_exited_router(&program).await;
        assert!(launcher.restarts.cancel(ROUTER), "restart is scheduled");

        std::fs::remove_file(&program).unwrap();
        launcher.restart(ROUTER.to_owned()).await;
        assert!(!launcher.members.is_running(ROUTER));
        assert!(launcher.restarts.cancel(ROUTER), "retry is scheduled");

        symlink("/bin/true", &program).unwrap();
        launcher.restart(ROUTER.to_owned()).await;
        assert!(launcher.members.is_running(ROUTER));
    }

    #[tokio::test]
    async fn stop_cancels_pending_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut launcher = with_exited_router(&dir.path().join("holdfast")).await;
        let stop = || ControlAction::Stop(ROUTER.to_owned());
        assert!(launcher.execute(stop()).await.is_ok());
        assert!(!launcher.restarts.cancel(ROUTER));
        assert!(
            launcher.execute(stop()).await.is_err(),
            "member is already stopped"
        );
    }

    #[tokio::test]
    async fn stop_before_exit_is_reported_prevents_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (mut launcher, exit) = with_unreported_router_exit(&dir.path().join("holdfast")).await;
        assert!(
            launcher
                .execute(ControlAction::Stop(ROUTER.to_owned()))
                .await
                .is_ok()
        );
        launcher.on_member_exit(exit);
        assert!(!launcher.restarts.cancel(ROUTER));
    }
}
