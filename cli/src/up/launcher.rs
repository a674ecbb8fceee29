//! Starts the members in order, watches them, and stops them in order.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_common::env::clock;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::bootstrap::{is_founded, is_unregistered};
use super::cluster_file::ClusterFile;
use super::control::{self, Request};
use super::members::Members;
use super::plan::{self, Role};
use super::ready::Probe;
use super::restarts::Restarts;
use super::{UpArgs, tell};
use crate::exit::{Exit, Failure, Outcome};

/// How long the cluster may take until the first write would succeed.
const START_WITHIN: Duration = Duration::from_secs(120);

/// How long the first ranges may take to get all their replicas before the addresses are printed anyway.
const REPLICATE_WITHIN: Duration = Duration::from_secs(20);

/// Wishes of the control API that may wait.
const MAX_REQUESTS: usize = 16;

/// How long the placement driver, which is starting, may take to tell whether a store that ended was removed.
const TOLD_WITHIN: Duration = Duration::from_secs(10);

pub(super) struct Launcher {
    pub(super) args: UpArgs,
    pub(super) members: Members,
    pub(super) probe: Probe,
    pub(super) restarts: Restarts,
    requests: mpsc::Receiver<Request>,
    control: mpsc::Sender<Request>,
    // Held for as long as the launcher lives: the directory's lock, and the directory itself where it is temporary.
    _lock: File,
    _temporary: Option<TempDir>,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(super) async fn run(args: UpArgs) -> Outcome {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut launcher = Launcher::new(args, std::env::current_exe()?)?;
    let outcome = tokio::select! {
        outcome = launcher.live() => outcome,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    tell("stopping");
    let stopped = launcher.stop().await;
    outcome.and(stopped)
}

impl Launcher {
    /// Takes the directory and plans the members, which run `program`.
    pub(super) fn new(mut args: UpArgs, program: PathBuf) -> Outcome<Self> {
        let temporary = args
            .ephemeral
            .then(|| tempfile::Builder::new().prefix("holdfast-").tempdir())
            .transpose()?;
        let dir = temporary.as_ref().map_or(args.data_dir.as_path(), TempDir::path);
        let named = |error| Failure::usage(format!("{}: {error}", dir.display()));
        std::fs::create_dir_all(dir).map_err(named)?;
        let dir = dir.canonicalize().map_err(named)?;
        let lock = lock(&dir)?;
        let before = ClusterFile::read(&dir)?;
        if let Some(before) = &before {
            args.placements = keep_placements(args.placements, before.count(Role::Placement))?;
        }
        let before = before.unwrap_or_default();
        let planned = |founds| plan::members(&args, &dir, founds, &before.stores(), &before.removed_stores);
        let specs = planned(!is_founded(&planned(false)));
        let (control, requests) = mpsc::channel(MAX_REQUESTS);
        Ok(Self {
            args,
            members: Members::new(program, dir, specs, before.removed_stores),
            probe: Probe::new()?,
            restarts: Restarts::default(),
            requests,
            control,
            _lock: lock,
            _temporary: temporary,
        })
    }

    /// Starts everything, says so, and stays.
    async fn live(&mut self) -> Outcome {
        let port = self.args.base_port + plan::CONTROL_PORT;
        let served = control::serve(port, self.control.clone()).await;
        served.map_err(|error| {
            Failure::usage(format!(
                "port {port}: {error}: if another cluster runs here, --base-port gives this one ports of its own"
            ))
        })?;
        let started = clock::timeout(START_WITHIN, self.start()).await;
        started.map_err(|_| {
            Failure::new(
                Exit::Unavailable,
                format!(
                    "not ready after {START_WITHIN:?}; see {}/logs",
                    self.members.dir().display()
                ),
            )
        })??;
        // That nobody reads it must not end the cluster.
        let _ = self.announce();
        loop {
            tokio::select! {
                ended = self.members.next_end() => self.member_died(ended?),
                name = self.restarts.next() => self.restart(name).await,
                Some(Request { action, reply }) = self.requests.recv() => {
                    // Whoever asked may have gone away meanwhile.
                    let _ = reply.send(self.act(action).await);
                }
            }
        }
    }

    /// Starts the cluster. A store that was removed from it refuses to start: it is left out, and the rest goes on.
    async fn start(&mut self) -> Outcome {
        loop {
            let Err(failure) = self.start_members().await else {
                return Ok(());
            };
            if !self.leave_out_removed(TOLD_WITHIN).await? {
                return Err(failure);
            }
        }
    }

    /// Starts those members that don't run, in order. New stores come one after another, so that a new cluster numbers them as they are
    /// named; one whose data is damaged needs the others before it can be rebuilt.
    async fn start_members(&mut self) -> Outcome {
        let probe = self.probe.clone();
        for role in [Role::Placement, Role::Store, Role::Router] {
            for spec in self.members.of(role) {
                let is_new = role == Role::Store && is_unregistered(&spec);
                if !self.members.is_running(&spec.name) {
                    self.members.start(&spec)?;
                }
                if is_new {
                    self.members.or_death(probe.ready(&spec.http)).await?;
                }
            }
            if role == Role::Store {
                for spec in self.members.of(role) {
                    self.members.or_death(probe.ready(&spec.http)).await?;
                }
            }
        }
        for router in self.members.of(Role::Router) {
            self.members.or_death(probe.serving(&router.http)).await?;
        }
        let placement = self.members.of(Role::Placement)[0].http.clone();
        let replicated = clock::timeout(
            REPLICATE_WITHIN,
            probe.replicated(&placement, usize::from(self.args.placements)),
        );
        if self.members.or_death(replicated).await?.is_err() {
            tell("not everything has all its replicas yet");
        }
        self.note_store_ids().await;
        Ok(())
    }

    /// Notes the ids that the placement driver gave to the stores.
    pub(super) async fn note_store_ids(&mut self) {
        let placement = self.members.of(Role::Placement)[0].http.clone();
        let ids = self.probe.store_ids(&placement).await.unwrap_or_default();
        self.members.note_store_ids(&ids);
    }

    /// Stops routers, then stores, then the placement driver: clients first, so that nothing is cut in the middle.
    async fn stop(&mut self) -> Outcome {
        for role in [Role::Router, Role::Store, Role::Placement] {
            let names: Vec<String> = self.members.of(role).into_iter().map(|spec| spec.name).collect();
            self.members.stop(&names).await?;
        }
        Ok(())
    }

    fn announce(&self) -> std::io::Result<()> {
        let count = |role, one: &str| match self.members.file().count(role) {
            1 => format!("1 {one}"),
            n => format!("{n} {one}s"),
        };
        let (routers, placements) = (self.members.of(Role::Router), self.members.of(Role::Placement));
        let mut out = std::io::stdout().lock();
        writeln!(
            out,
            "Holdfast is up: {}, {}, {}",
            count(Role::Store, "store"),
            count(Role::Router, "router"),
            count(Role::Placement, "placement member")
        )?;
        for router in &routers {
            writeln!(out, "  router   {}", router.http)?;
        }
        for member in &placements {
            writeln!(out, "  console  {}", member.http)?;
        }
        writeln!(out, "  data     {}", self.members.dir().display())?;
        writeln!(
            out,
            "  try      curl -X PUT -d hello {}/v1/kv/greeting",
            routers[0].http
        )?;
        writeln!(out, "Ctrl-C stops it.")
    }
}

/// Takes the directory for this launcher alone.
fn lock(dir: &Path) -> Outcome<File> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join("LOCK"))?;
    file.try_lock()
        .map_err(|_| Failure::usage(format!("{} is in use by another `holdfast up`", dir.display())))?;
    Ok(file)
}

/// As many placement members as there were, or more: a vote is taken away by hand only.
fn keep_placements(asked: u16, before: u16) -> Outcome<u16> {
    match asked {
        1 => Ok(before.max(1)),
        n if n >= before => Ok(n),
        n => Err(Failure::usage(format!(
            "this cluster has {before} placement members, which can become more, but not {n}"
        ))),
    }
}
