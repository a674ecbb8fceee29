//! Checks that a cluster makes progress while one link is broken, or while one process accepts no
//! connections. The simulation and the fault tests share these checks.
//!
//! The cluster must send the traffic of a broken link through a third process, a *relay*
//! (`docs/internals/relays.md`). It must also name the link in its health, and move the leaders off
//! a store that accepts no connections.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::future::try_join_all;
use holdfast_common::testing::simulation::has_small_tables;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::workload::{KEY_PREFIXES, probe_key};
use crate::{Admin, Client};

/// The longest time for which a link fault may delay requests.
const MAX_OUTAGE: Duration = Duration::from_secs(5);

/// Minimum duration of a fault. It must exceed [`MAX_OUTAGE`] and the lease TTL.
const FAULT_DURATION: Duration = Duration::from_secs(6);

/// Time within which health and leadership must reflect the start or the end of a fault.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which the placement driver moves no leader to a store that has needed relays.
const RELAY_AVOIDANCE: Duration = Duration::from_secs(60);

/// Pause between two rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One end of a broken link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The store that leads the sequencer.
    Sequencer,
    /// Another store: one that leads a range, if there is one.
    RangeLeader,
    /// The placement leader.
    PlacementLeader,
    /// Another placement member.
    PlacementFollower,
    /// The first router.
    Router,
}

/// A fault that must not stop any request. `E` identifies a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault<E = End> {
    /// Drops all packets between the two processes.
    Cut(E, E),
    /// Drops all packets from the first process to the second.
    OneWay(E, E),
    /// No other process can connect to this one, but its own connections work.
    NoInbound(E),
}

impl<E> LinkFault<E> {
    /// Returns the two affected processes, or the only one twice.
    pub fn ends(&self) -> [&E; 2] {
        match self {
            Self::Cut(one, other) | Self::OneWay(one, other) => [one, other],
            Self::NoInbound(server) => [server, server],
        }
    }
}

impl LinkFault {
    /// Returns the faults for every pair of roles that communicate.
    pub fn all() -> Vec<Self> {
        use End::{PlacementFollower, PlacementLeader, RangeLeader, Router, Sequencer};
        let links = [
            (RangeLeader, Sequencer),
            (Router, RangeLeader),
            (Router, Sequencer),
            (Router, PlacementLeader),
            (Sequencer, PlacementLeader),
            (PlacementFollower, PlacementLeader),
        ];
        let servers = [Sequencer, RangeLeader, PlacementLeader, PlacementFollower];
        [
            &servers.map(Self::NoInbound)[..],
            &links.map(|(one, other)| Self::Cut(one, other)),
            &links.map(|(one, other)| Self::OneWay(one, other)),
            &links.map(|(one, other)| Self::OneWay(other, one)),
        ]
        .concat()
    }
}

/// A network in which links can break.
pub trait Network {
    /// Returns the two processes to separate for a fault between the roles with these names. If one
    /// server has both roles, an implementation substitutes another server for one end.
    fn link(&self, ends: [String; 2]) -> [String; 2] {
        ends
    }

    /// Starts a fault. Processes are identified by name, and separate routers by `HOST:PORT`.
    fn inject(&mut self, fault: &LinkFault<String>) -> anyhow::Result<()>;

    /// Ends the fault.
    fn repair(&mut self) -> anyhow::Result<()>;
}

/// The cluster under test.
pub struct LinkTest<'a> {
    /// Clients of all placement members.
    pub admins: &'a [Admin],
    /// The URLs of all routers.
    pub routers: &'a [String],
    /// TTL of the leases that must survive. They are renewed after a third of it.
    pub lease_ttl: Duration,
}

impl LinkTest<'_> {
    /// Injects `fault` into a healthy cluster, checks the cluster, and ends the fault. Returns the
    /// longest time that a write, its watch event and a scan took together.
    ///
    /// # Errors
    /// Fails if requests stop, a lease expires, health does not name the link or leadership flaps.
    pub async fn run(
        &self,
        fault: LinkFault,
        network: &mut impl Network,
    ) -> anyhow::Result<Duration> {
        self.wait_until_repaired().await?;

        // Resolve the roles to the processes that have them now.
        let [one, other] = fault.ends();
        let one_name = self.name(*one).await?;
        let named = if let LinkFault::NoInbound(_) = fault {
            LinkFault::NoInbound(one_name)
        } else {
            match (fault, network.link([one_name, self.name(*other).await?])) {
                (LinkFault::Cut(..), [one, other]) => LinkFault::Cut(one, other),
                (_, [from, to]) => LinkFault::OneWay(from, to),
            }
        };

        let mut ended = operators(&self.admins[0]).await?;
        ended.retain(|operator| operator["state"] != "running");

        // The clients start first, so that the fault hits open connections and running leases.
        let clients: Vec<_> = self.routers.iter().cloned().map(Client::new).collect();
        let mut longest = vec![Duration::ZERO; clients.len()];
        let requests = clients.iter().zip(&mut longest);
        let requests = try_join_all(requests.map(|(client, longest)| use_keys(client, longest)));
        let leases = try_join_all(clients.iter().map(|client| renew(client, self.lease_ttl)));
        let checks = async {
            sleep(2 * POLL_INTERVAL).await;
            network.inject(&named)?;
            let leaders = self.check_leaders(&named, &ended);
            tokio::try_join!(biased; self.check_health(&named), leaders)
        };
        let result = tokio::select! {
            biased;
            result = requests => result.map(drop),
            result = leases => result.map(drop),
            result = checks => result.map(drop),
        };

        network.repair()?;
        result.with_context(|| format!("during {fault:?}, which is {named:?}"))?;
        Ok(longest.into_iter().max().unwrap_or_default())
    }

    /// Waits until the leaders that `fault` displaces have stores to move to. The placement driver
    /// avoids a store for a minute after it has needed relays, so earlier faults could exclude all
    /// of them.
    ///
    /// # Errors
    /// Fails if health keeps reporting a broken link.
    pub async fn wait_for_leader_targets(&self, fault: LinkFault) -> anyhow::Result<()> {
        if let LinkFault::NoInbound(_) = fault {
            self.wait_until_repaired().await?;
            // No API reports the end of this period.
            sleep(RELAY_AVOIDANCE).await;
        }
        Ok(())
    }

    async fn wait_until_repaired(&self) -> anyhow::Result<()> {
        let admin = &self.admins[0];
        let is_repaired = async || Ok(broken_links(admin).await.is_some_and(|it| it.is_empty()));
        admin
            .wait_until("no link is broken", REPORT_TIMEOUT, is_repaired)
            .await
    }

    async fn name(&self, end: End) -> anyhow::Result<String> {
        let admin = &self.admins[0];
        let ranges = admin.wait_settled(3, REPORT_TIMEOUT).await?;
        let cluster = admin.cluster().await?;
        let stores = admin.store_names().await?;
        let sequencer = cluster["sequencer"]["leader_store"].as_u64();
        let store_name = |id: Option<u64>| stores.get(&id?).map(String::as_str);

        let name = match end {
            End::Sequencer => store_name(sequencer),
            End::RangeLeader => {
                let leaders = ranges.iter().filter_map(|range| range.leader_store);
                let mut candidates = leaders.chain(ranges[0].voters());
                store_name(candidates.find(|store| Some(*store) != sequencer))
            }
            End::PlacementLeader => cluster["leader"].as_str(),
            End::PlacementFollower => items(&cluster["members"])
                .find(|member| member["name"] != cluster["leader"])
                .and_then(|member| member["name"].as_str()),
            End::Router => self.routers[0].strip_prefix("http://"),
        };
        Ok(name.with_context(|| format!("no {end:?}"))?.to_owned())
    }

    /// Waits until every placement member reports the fault.
    async fn check_health(&self, fault: &LinkFault<String>) -> anyhow::Result<()> {
        for admin in self.admins {
            let is_named = async || {
                let reason = broken_links(admin).await.unwrap_or_default();
                Ok(fault.ends().iter().all(|end| reason.contains(*end)))
            };
            admin
                .wait_until("health names the link", REPORT_TIMEOUT, is_named)
                .await?;
        }
        Ok(())
    }

    /// Checks that no leadership flaps, and waits until a store that accepts no connections leads
    /// nothing. `ended` has the operators that ended before the fault.
    async fn check_leaders(
        &self,
        fault: &LinkFault<String>,
        ended: &[Value],
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut history = BTreeMap::<_, Vec<_>>::new();
        loop {
            sleep(POLL_INTERVAL).await;
            ensure!(
                started.elapsed() < REPORT_TIMEOUT,
                "the leaders did not move: {history:?}"
            );
            let admin = &self.admins[0];
            let state = async { anyhow::Ok((leaders(admin).await?, operators(admin).await?)) };
            let Ok(Ok((leaders, mut operators))) = timeout(MAX_OUTAGE, state).await else {
                continue;
            };
            operators.retain(|operator| ended.iter().all(|old| old["id"] != operator["id"]));

            // `seen` is the sequence of stores that have led the range. Its leader may change
            // twice, or once by an election and once for each operator. The schedulers stay on
            // because they could cause flapping, so also check that no store becomes leader a third
            // time (`terms`).
            for (range, leader) in &leaders {
                let seen = history.entry(*range).or_default();
                seen.push(leader.clone());
                seen.dedup();
                let terms = seen.iter().filter(|store| *store == leader).count();
                let moves = operators
                    .iter()
                    .filter(|it| it["range_id"] == *range)
                    .count();
                ensure!(
                    terms <= 2 && seen.len() <= 3.max(2 + moves),
                    "range {range} was led by {seen:?}, with {moves} operators"
                );
            }

            let is_misplaced = |leader| *fault == LinkFault::NoInbound(leader);
            if started.elapsed() >= FAULT_DURATION && !leaders.into_values().any(is_misplaced) {
                return Ok(());
            }
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the reason of the health check for links, which is empty if the check passes.
async fn broken_links(admin: &Admin) -> Option<String> {
    let cluster = timeout(MAX_OUTAGE, admin.cluster()).await.ok()?.ok()?;
    let failed = items(&cluster["problems"]).filter(|problem| problem["check"] == "link_broken");
    Some(failed.filter_map(|it| it["reason"].as_str()).collect())
}

/// Returns the latest operators.
async fn operators(admin: &Admin) -> anyhow::Result<Vec<Value>> {
    let page = admin.get("/v1/operators?limit=100").await?;
    Ok(items(&page["items"]).cloned().collect())
}

/// Returns the name of each range's leading store.
async fn leaders(admin: &Admin) -> anyhow::Result<BTreeMap<u64, String>> {
    let mut ranges = admin.ranges().await?;
    let names = admin.store_names().await?;
    ranges.push(admin.system_range().await?);
    let leaders = ranges
        .iter()
        .filter_map(|range| Some((range.id, names.get(&range.leader_store?)?.clone())));
    Ok(leaders.collect())
}

/// Keeps writing, watching and scanning a key in every range. Returns only on a failure.
async fn use_keys(client: &Client, longest: &mut Duration) -> anyhow::Result<()> {
    let mut watches = Vec::new();
    for key in KEY_PREFIXES.map(probe_key) {
        let opened = client.watch(&format!("key={key}"), None).await?;
        watches.push((key, opened.map_err(|rejected| anyhow!("{rejected:?}"))?));
    }

    loop {
        let round = watches.iter_mut().map(|(key, watch)| async move {
            // A range with a full session table cannot tell the outcome of an interrupted write.
            // Only the small tables of some simulation runs fill up.
            let mut put = client.put(&*key, "alive").await?;
            while put.status == 504 && has_small_tables() {
                put = client.put(&*key, "alive").await?;
            }
            ensure!(put.status < 300, "PUT {key}: {:?}", put.code());

            // Wait for the event of this put.
            while watch.next_event().await?.id.and_then(|id| id.parse().ok()) < put.revision {}
            let scan = client.request(Method::GET, &format!("/v1/kv?prefix={key}"));
            let scan = client.send(scan).await?;
            ensure!(scan.status == 200, "scan of {key}: {:?}", scan.code());
            Ok(())
        });
        let started = Instant::now();
        let result = timeout(MAX_OUTAGE, try_join_all(round)).await;
        result.with_context(|| format!("no progress through {}", client.url()))??;
        *longest = started.elapsed().max(*longest);
        sleep(POLL_INTERVAL).await;
    }
}

/// Grants a lease and keeps renewing it. Returns only on a failure.
async fn renew(client: &Client, ttl: Duration) -> anyhow::Result<()> {
    let grant = client.request(Method::POST, "/v1/leases");
    let granted = client.send(grant.json(&json!({"ttl": ttl.as_secs()})));
    let lease: Value = serde_json::from_slice(&granted.await?.body)?;
    let id = lease["id"].as_str().context("failed to grant a lease")?;
    loop {
        sleep(ttl / 3).await;
        let renewal = client.request(Method::POST, &format!("/v1/leases/{id}/keepalive"));
        let renewed = client.send(renewal).await?;
        ensure!(renewed.status == 200, "keep-alive: {:?}", renewed.code());
    }
}
