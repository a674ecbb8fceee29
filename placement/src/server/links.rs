//! Broken links on a placement member: it reports its own, and as the leader records all reports.
//!
//! A link is *broken* if one process cannot reach another directly. A third process then relays
//! their traffic (`docs/internals/relays.md`).

use std::convert::Infallible;
use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::relay::{LinkReport, REPORT_INTERVAL};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Lane, PeerInfo};
use holdfast_common::types::role::Role;

use super::routers::qualify;
use crate::cluster::links::Process;
use crate::coordinator::member::Member;

/// Maximum number of links that are recorded from one report.
const MAX_REPORTED_LINKS: usize = 256;

/// Records a report from `sender`. Ignores addresses that are not registered.
pub(super) fn record(member: &Member, report: &LinkReport, sender: &PeerInfo) -> Result<(), Error> {
    let leader = member.leader_state()?;
    let state = member.state();
    let from = match sender.role {
        Role::Router => qualify(&report.from, sender.addr),
        _ => report.from.clone(),
    };

    // The reports of stores move leaders, so a store may report only its own links.
    let client = Process::find(sender.role, &from, &state).filter(|client| match client {
        Process::Store(id) => state.stores.get(id).map(|store| &store.name) == Some(&sender.name),
        _ => true,
    });
    let Some(client) = client else { return Ok(()) };

    let links = &mut leader.reports.lock().links;
    for address in report.to.iter().take(MAX_REPORTED_LINKS) {
        let find = |role| Process::find(role, address, &state);
        let server = find(Role::Store).or_else(|| find(Role::Placement));
        if let Some(server) = server.filter(|server| *server != client) {
            links.record(client.clone(), server, member.now());
        }
    }
    Ok(())
}

/// Keeps the relays of the member's RPC client current, and reports its broken links. `address` is
/// the member's advertised RPC address.
pub(super) async fn report(member: Arc<Member>, address: String) -> Infallible {
    let client = &member.client;
    let group = &member.group;
    loop {
        client.set_placement_members(&group.addresses());
        {
            let state = member.state();
            let stores = state.live_stores();
            client.set_stores(stores.map(|store| (&*store.rpc_address, Some(&*store.name))));
        }

        let (from, to) = (address.clone(), client.broken_links());
        let next = clock::now() + REPORT_INTERVAL;
        if !to.is_empty()
            && let Some(leader) = group.leader().and_then(|leader| group.address(leader))
        {
            let body = proto::encode(&LinkReport { from, to });
            let leader = client.peer(&leader, Lane::Fast);
            leader.call_with(method::PLACEMENT_REPORT_LINKS, body, next, drop);
        }
        clock::sleep_until(next).await;
    }
}
