//! Scrapes the metrics of all processes while this member is the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::security::tls::Tls;
use holdfast_common::types::role::Role;

use crate::api::fetch;
use crate::cluster::routers::RouterState;
use crate::cluster::view::ClusterView;
use crate::coordinator::member::Member;
use crate::stats::scrape::sample::{Sampler, ScrapeTarget, ScrapedMetrics};

/// Interval between scrapes while a console is polling.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(2);

/// Without a console, only one in this many scrapes runs, so that charts have some history when one
/// is opened.
const IDLE_SCRAPE_DIVISOR: u32 = 5;

/// Timeout for scraping one process.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of processes scraped concurrently.
const MAX_CONCURRENT_SCRAPES: usize = 16;

/// Maximum size of one process's response.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Scrapes all processes whenever `member` is the leader.
pub(crate) async fn run(member: Arc<Member>, tls: Option<Tls>) -> Infallible {
    let mut ticks = clock::every(SCRAPE_INTERVAL);
    let mut tick_count = 0_u32;
    let mut sampler = Sampler::default();
    loop {
        ticks.tick().await;

        tick_count = tick_count.wrapping_add(1);
        let Ok(leader) = member.leader_state() else {
            sampler = Sampler::default();
            continue;
        };
        let is_polled = leader.stats_polled.swap(false, Ordering::Relaxed);
        if !is_polled && !tick_count.is_multiple_of(IDLE_SCRAPE_DIVISOR) {
            continue;
        }

        let processes = member.with_view(&leader, targets);
        let mut scraped = scrape(processes.clone(), tls.as_ref()).await;
        member.with_view(&leader, |view| mark_zones(&mut scraped, view));

        let processes = processes.into_iter().map(|(target, _)| target);
        let history = &leader.stats_history;
        history.lock().certificates.update(processes, &scraped);

        let at_ms = clock::wall_ms();
        if let Some(sample) = sampler.sample(scraped, clock::now(), at_ms)
            && let Some((seconds, increases)) = sampler.last_interval()
        {
            let users = sampler.user_rates();
            let mut history = history.lock();
            history.users = users;
            history.push(sample);
            history.rollups.add(increases, *seconds, at_ms);
        }
    }
}

/// Returns each process once, with its address. Any port of a server has the metrics of all roles.
fn targets(view: &ClusterView<'_>) -> Vec<(ScrapeTarget, String)> {
    let members = view.state.members.values();
    let servers = members.clone().filter(|peer| peer.is_server);
    let servers = BTreeSet::from_iter(servers.map(|peer| &peer.name));

    let routers = view.state.routers.iter().filter(|(address, router)| {
        !servers.contains(&router.name) && view.router_state(address) != RouterState::Down
    });
    let routers =
        routers.map(|(address, _)| (ScrapeTarget::Router(address.clone()), address.clone()));
    let stores = view.state.live_stores().map(|store| {
        let target = if servers.contains(&store.name) {
            ScrapeTarget::Server(store.name.clone(), store.id)
        } else {
            ScrapeTarget::Store(store.name.clone(), store.id)
        };
        (target, store.http_address.clone())
    });
    let members = members.filter(|peer| peer.is_running && !peer.is_server);
    let members = members.map(|peer| {
        let target = ScrapeTarget::Placement(peer.name.clone());
        (target, peer.http_address.clone())
    });
    routers.chain(stores).chain(members).collect()
}

/// Marks the stores whose entries cross zones for their revisions.
fn mark_zones(scraped: &mut BTreeMap<ScrapeTarget, ScrapedMetrics>, view: &ClusterView<'_>) {
    for (target, metrics) in scraped {
        if let ScrapeTarget::Store(_, store) | ScrapeTarget::Server(_, store) = target {
            metrics.is_outside_sequencer_zone =
                view.sequencer_store().is_some() && !view.is_in_sequencer_zone(*store);
        }
    }
}

/// Scrapes all targets, omitting those that do not respond.
async fn scrape(
    targets: Vec<(ScrapeTarget, String)>,
    tls: Option<&Tls>,
) -> BTreeMap<ScrapeTarget, ScrapedMetrics> {
    let scrape_one = |(source, address): (ScrapeTarget, String)| async move {
        let role = match source {
            ScrapeTarget::Router(_) => Role::Router,
            ScrapeTarget::Store(..) | ScrapeTarget::Server(..) => Role::Store,
            ScrapeTarget::Placement(_) => Role::Placement,
        };
        let tls_role = tls.map(|tls| (tls, role));
        let request = fetch(&address, tls_role, "/metrics", MAX_RESPONSE_BYTES);
        let (status, text) = clock::timeout(SCRAPE_TIMEOUT, request).await.ok()??;
        status
            .is_success()
            .then(|| (source, ScrapedMetrics::parse(&text)))
    };
    let responses = stream::iter(targets)
        .map(scrape_one)
        .buffer_unordered(MAX_CONCURRENT_SCRAPES);
    responses.filter_map(std::future::ready).collect().await
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::StoreId;

    use super::*;
    use crate::tests::mock_cluster::{MockCluster, ROUTER};

    #[test]
    fn server_is_scraped_once() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        assert_eq!(targets(&cluster.view()).len(), 4);

        let name = cluster.state.stores[&StoreId(1)].name.clone();
        let other = cluster.state.stores[&StoreId(2)].name.clone();
        cluster.state.routers.get_mut(ROUTER).unwrap().name = name.clone();
        for member in cluster.state.members.values_mut() {
            (member.name, member.is_server) = (name.clone(), true);
        }
        let (targets, _): (Vec<_>, Vec<_>) = targets(&cluster.view()).into_iter().unzip();
        assert_eq!(
            targets,
            [
                ScrapeTarget::Server(name, StoreId(1)),
                ScrapeTarget::Store(other, StoreId(2))
            ]
        );
    }
}
