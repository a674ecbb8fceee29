//! Checks that a cluster makes progress while disks are *low* (almost full) or slow, or links are
//! slow. The simulation and the fault tests share these checks.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use reqwest::Method;
use tokio::time::{Instant, sleep};

use crate::workload::{KEY_PREFIXES, probe_key};
use crate::{Admin, Client};

/// Duration of each fsync on a slow disk.
pub const SLOW_SYNC: Duration = Duration::from_secs(2);

/// Bandwidth of a slow link.
pub const SLOW_MEGABITS: u64 = 10;

/// Time within which leaders must leave a low disk, and for which one bad server may stop writes.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

/// Time for which writes may stop if a quorum needs slow disks, and for a restart to finish.
const SLOW_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A change to the machine of one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Leaves so little space that the store is almost full.
    LowDisk,
    /// Makes each fsync take [`SLOW_SYNC`].
    SlowDisk,
    /// Limits its outgoing traffic to [`SLOW_MEGABITS`].
    SlowLink,
    /// Ends those three.
    Repair,
    /// Kills the process.
    Crash,
    /// Stops the process, gracefully if possible.
    Stop,
    /// Starts the process again.
    Start,
}

/// Machines that can be degraded.
pub trait Machines {
    /// Applies `action` to the store with this name.
    fn apply(&mut self, store: &str, action: Action) -> anyhow::Result<()>;

    /// Returns the bytes that a store has sent over its slow link.
    fn sent_bytes(&self, store: &str) -> anyhow::Result<u64>;
}

/// A degradation, and the faults that come on top of it.
#[derive(Clone, Copy, Debug)]
pub enum Scenario {
    /// The sequencer's leader is degraded, and all servers restart one after the other.
    One(Action),
    /// All servers are degraded, and the sequencer's leader crashes.
    All(Action),
}

impl Scenario {
    /// The scenarios in which a quorum can accept writes.
    pub const ALL: [Self; 5] = [
        Self::One(Action::LowDisk),
        Self::All(Action::SlowDisk),
        Self::All(Action::SlowLink),
        Self::One(Action::SlowDisk),
        Self::One(Action::SlowLink),
    ];
}

/// A cluster of servers. The members and routers are in the order of the servers' names.
pub struct DegradedTest<'a, M> {
    /// Clients of all placement members.
    pub admins: &'a [Admin],
    /// The URLs of all routers.
    pub routers: &'a [String],
    /// The servers' machines.
    pub machines: M,
}

impl<M: Machines> DegradedTest<'_, M> {
    /// Runs `scenario` on a healthy cluster that has no other load, and repairs the machines.
    ///
    /// # Errors
    /// Fails if writes stop, a low disk keeps or regains leaders, or data is sent repeatedly.
    pub async fn run(mut self, scenario: Scenario) -> anyhow::Result<()> {
        let admin = &self.admins[0];
        admin.wait_settled(3, SLOW_TIMEOUT).await?;
        // Find the server that leads the sequencer, which is the `victim`. A store that has
        // replaced another has the same name and a higher ID, so the map keeps that one.
        let stores = admin
            .store_names()
            .await?
            .into_iter()
            .map(|(id, name)| (name, id));
        let (names, ids): (Vec<_>, Vec<_>) = BTreeMap::from_iter(stores).into_iter().unzip();
        let leader = admin.system_range().await?.leader_store;
        let victim = ids.iter().position(|id| Some(*id) == leader).unwrap_or(0);

        let result = match scenario {
            Scenario::One(action) => self.degrade_one(action, &names, victim, ids[victim]).await,
            Scenario::All(action) => self.degrade_all(action, &names, victim).await,
        };
        for name in &names {
            self.machines.apply(name, Action::Repair)?;
            self.machines.apply(name, Action::Start)?;
        }
        result.with_context(|| format!("during {scenario:?} with {}", names[victim]))?;
        self.wait_until_ready(victim).await
    }

    async fn degrade_one(
        &mut self,
        action: Action,
        names: &[String],
        victim: usize,
        id: u64,
    ) -> anyhow::Result<()> {
        // Degrade the victim. Writes through another server must go on.
        let healthy = (victim + 1) % names.len();
        self.machines.apply(&names[victim], action)?;
        let started = Instant::now();
        while started.elapsed() < MAX_OUTAGE {
            self.write(healthy, MAX_OUTAGE).await?;
            sleep(POLL_INTERVAL).await;
        }

        // Restart the servers in turn, the degraded one last. While another is down, the quorum may
        // need it. Writes may then be slow, and with a low disk none is expected to succeed.
        for step in 1..=names.len() {
            if action == Action::LowDisk {
                self.check_leads_nothing(healthy, id).await?;
            }
            let server = (victim + step) % names.len();
            self.machines.apply(&names[server], Action::Stop)?;
            sleep(SLOW_SYNC).await;
            match (server == victim, action) {
                (true, _) => return self.write(healthy, MAX_OUTAGE).await,
                (false, Action::LowDisk) => {}
                (false, _) => self.write(victim, SLOW_TIMEOUT).await?,
            }
            self.machines.apply(&names[server], Action::Start)?;
            self.wait_until_ready(server).await?;
            self.write(healthy, MAX_OUTAGE).await?;
        }
        Ok(())
    }

    async fn degrade_all(
        &mut self,
        action: Action,
        names: &[String],
        victim: usize,
    ) -> anyhow::Result<()> {
        for name in names {
            self.machines.apply(name, action)?;
        }
        if action == Action::SlowLink {
            self.write_burst(names).await?;
        }
        self.write(victim, SLOW_TIMEOUT).await?;

        let survivor = (victim + 1) % names.len();
        self.machines.apply(&names[victim], Action::Crash)?;
        sleep(POLL_INTERVAL).await;
        self.write(survivor, SLOW_TIMEOUT).await?;
        self.wait_until_ready(survivor).await
    }

    /// Writes 8 MiB at once through the leader's server, which must send them to two followers.
    /// They are the first writes of an idle router, and the range must not reject them.
    async fn write_burst(&self, names: &[String]) -> anyhow::Result<()> {
        let admin = &self.admins[0];
        admin.disable_schedulers().await?;
        let leader = admin
            .range_of("0-burst")
            .await?
            .leader_store
            .context("no leader")?;
        let leader = &admin.store_names().await?[&leader];
        let server = names
            .iter()
            .position(|name| name == leader)
            .context("unknown leader")?;
        let client = &Client::new(self.routers[server].clone());
        let sent = || {
            names
                .iter()
                .map(|name| self.machines.sent_bytes(name))
                .sum::<anyhow::Result<u64>>()
        };

        let before = sent()?;
        let puts = (0..8).map(|number| {
            let path = format!("/v1/kv/0-burst-{number}?timeout_ms=28000");
            client.send(client.request(Method::PUT, &path).body(vec![0; 1 << 20]))
        });
        for response in try_join_all(puts).await? {
            ensure!(
                response.status < 300,
                "a large put failed: {}",
                String::from_utf8_lossy(&response.body)
            );
        }
        // Two copies are 16 MiB. Much more means that the leader has sent entries again.
        sleep(2 * SLOW_SYNC).await;
        let bytes = sent()? - before;
        ensure!(
            (16 << 20..24 << 20).contains(&bytes),
            "{bytes} bytes were sent for 16 MiB"
        );
        try_join_all((0..8).map(|number| client.delete(format!("0-burst-{number}"))))
            .await
            .map(drop)
    }

    /// Writes under every key prefix through one server.
    async fn write(&self, server: usize, timeout: Duration) -> anyhow::Result<()> {
        let client = &Client::new(self.routers[server].clone());
        let started = Instant::now();
        let writes = KEY_PREFIXES.map(async |prefix| {
            loop {
                let response = client.put(probe_key(prefix), "alive").await?;
                let detail = String::from_utf8_lossy(&response.body);
                ensure!(
                    started.elapsed() < timeout,
                    "no write to {prefix} for {timeout:?}: {detail}"
                );
                if response.status < 300 {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        try_join_all(writes).await.map(drop)
    }

    async fn check_leads_nothing(&self, server: usize, store: u64) -> anyhow::Result<()> {
        let admin = self.admins[server].clone().waiting_for_elections();
        // An idle connection may lead to a process that has lost power since.
        let responds = async || Ok(admin.ranges().await.is_ok());
        admin
            .wait_until("the admin API responds", MAX_OUTAGE, responds)
            .await?;

        let mut ranges = admin.ranges().await?;
        ranges.push(admin.system_range().await?);
        ranges.retain(|range| range.leader_store == Some(store));
        ensure!(
            ranges.is_empty(),
            "the store with a low disk leads {ranges:?}"
        );
        Ok(())
    }

    async fn wait_until_ready(&self, server: usize) -> anyhow::Result<()> {
        let client = Client::new(self.routers[server].clone());
        let is_ready = async || {
            let response = client.send(client.request(Method::GET, "/ready")).await;
            Ok(response.is_ok_and(|response| response.status == 200))
        };
        let what = format!("{} is ready", client.url());
        self.admins[server]
            .wait_until(&what, SLOW_TIMEOUT, is_ready)
            .await
    }
}
