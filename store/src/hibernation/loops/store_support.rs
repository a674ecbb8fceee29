//! Store-level support for the leases of hibernated leaders. See [leader
//! fortification](holdfast_raft::fortification) for the safety argument.
//!
//! A hibernated leader sends no heartbeats, so its lease expires. The next read uses ReadIndex and
//! marks the range as being read. From the next heartbeat interval on, the followers' stores
//! support the leader for as long as any read relies on that support. This takes one message per
//! interval and store, regardless of the number of ranges.
//!
//! A store's *support* is its promise that those of its followers that have *fortified* (opted in
//! for) a leader on the other store will not vote against that leader for one lease duration. The
//! support *epoch* changes whenever one of them withdraws.

use std::collections::HashMap;
use std::sync::Arc;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::hibernation::{
    ExpectedLeader, MAX_REPLICAS, SupportRequest, SupportResponse,
};
use holdfast_common::proto::method;
use holdfast_common::types::ids::StoreId;

use crate::host::Host;

impl Host {
    /// Renews this store's support for the sender and fortifies the listed leaders. Returns `None`
    /// if the sender is unknown.
    pub(crate) fn handle_support(
        &self,
        request: &SupportRequest,
        now: Instant,
    ) -> Option<SupportResponse> {
        self.ctx.addresses.get(request.store)?;
        let supports = &self.ctx.hibernation.support;
        let support = supports.given_to(request.store, self.ctx.lease_config.duration);
        // Renew before any follower fortifies. A follower that withdraws right away then starts a
        // new epoch, so later responses don't cover it.
        let epoch = support.renew(now);
        let replicas = request.replicas.iter().take(MAX_REPLICAS).map(|expected| {
            let replica = self.find(expected.route.range, expected.route.to);
            replica.is_some_and(|replica| replica.fortify_leader(expected, request.store, &support))
        });
        Some(SupportResponse {
            store: self.ctx.store,
            epoch,
            fortified: replicas.collect(),
        })
    }
}

/// Renews the support that is in use and sends the pending fortification requests.
pub(super) fn renew(host: &Arc<Host>, now: Instant) {
    let supports = &host.ctx.hibernation.support;
    let in_use = supports.in_use(now).into_iter();
    let mut requests: HashMap<StoreId, Vec<ExpectedLeader>> =
        in_use.map(|store| (store, Vec::new())).collect();
    let pending = supports.take_pending().into_iter();
    for replica in pending.filter_map(|range| host.replica(range)) {
        for (store, expected) in replica.fortification_requests() {
            requests.entry(store).or_default().push(expected);
        }
    }
    for (store, replicas) in requests {
        send_request(host, store, replicas, now);
    }
}

/// Asks a store to support this store's hibernated leaders.
fn send_request(host: &Arc<Host>, store: StoreId, replicas: Vec<ExpectedLeader>, now: Instant) {
    let Some(peer) = host.ctx.peer(store) else {
        return;
    };

    let request = SupportRequest {
        store: host.ctx.store,
        replicas,
    };
    let body = proto::encode(&request);
    let host = host.clone();
    let deadline = now + host.ctx.lease_config.duration;

    peer.call_with(method::STORE_SUPPORT, body, deadline, move |response| {
        let response = response
            .ok()
            .and_then(|body| proto::decode::<SupportResponse>(&body).ok());
        let is_valid = |response: &SupportResponse| {
            response.store == store && response.fortified.len() == request.replicas.len()
        };
        let Some(response) = response.filter(is_valid) else {
            return;
        };

        // Count from the time of the request. The peer counts from its receipt, so its promise
        // outlasts the lease.
        host.ctx
            .hibernation
            .support
            .record_response(store, response.epoch, now);

        let pairs = request.replicas.iter().zip(response.fortified);
        for (expected, _) in pairs.filter(|(_, is_fortified)| *is_fortified) {
            if let Some(leader) = host.find(expected.route.range, expected.route.from) {
                leader.record_fortifier(expected, response.epoch);
            }
        }
    });
}
