//! Streams the access rules and the exceeded storage quotas to routers.
//!
//! The stream carries the full rules at the start and after each change, and an "unchanged"
//! keepalive every second. Prompt revocation of tokens depends on it, so a member sends only after
//! confirming its leadership.
//!
//! Two failures can leave a member with rules that are too old. In a *disk rollback*, it restarts
//! on an older copy of its disk (`docs/internals/disk-rollback.md`). In an *adoption* (`--adopt`),
//! a new placement driver without any rules replaces a lost one.

use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::access::{AccessRules, AccessUpdate, KEEPALIVE_INTERVAL};
use holdfast_common::proto::placement::Error;
use holdfast_common::rpc::StreamReply;
use holdfast_common::types::version::ClusterVersion;

use crate::cluster::view::ClusterView;
use crate::coordinator::access::AWAITS_REVOCATIONS;
use crate::coordinator::leader_state::LeaderState;
use crate::coordinator::member::Member;

/// Streams the rules until the router disconnects (returns `None`) or this member loses leadership
/// (returns the error to send).
pub(crate) async fn stream_rules(
    member: &Member,
    leader: &LeaderState,
    stream: &mut StreamReply,
) -> Option<Error> {
    member.wait_for_rollback_check().await;

    let shared = member.group.shared();
    let mut changed = shared.hub().access.subscribe();
    let mut sent = None;
    let mut sent_quotas = None;
    let mut sent_limits = None;
    let encode = |update| proto::encode(&Ok::<AccessUpdate, Error>(update));
    let mut keepalives = clock::every(KEEPALIVE_INTERVAL);

    loop {
        // Confirm leadership with ReadIndex. A partitioned leader does not notice immediately that
        // it was replaced, and must not report that nothing was revoked.
        changed.mark_unchanged();
        if let Err(error) = member.group.read_barrier().await {
            return Some(error);
        }

        // The disk of a sole member may have been rolled back to a time before authentication was
        // turned on, which only the stores can reveal. So do not send rules that admit every client
        // until a store's heartbeat has been accepted. One has to suffice, or stores that are down
        // would block healthy ranges.
        if let Err(error) = member.check_not_rolled_back()
            && member.with_view(leader, |view| view.reports.stores().next().is_none())
            && !member.state().access.rules.auth_required
            && !member.state().awaits_access_rules()
        {
            return Some(error);
        }

        // A router admits clients with certificates as soon as it has the rules. So send none while
        // this member may still lack some of the revoked certificates.
        if member.client.uses_tls() && member.awaits_revocations() {
            return Some(Error::Unavailable(AWAITS_REVOCATIONS.to_owned()));
        }

        // Send the rules if they have changed, and otherwise a keepalive. A router that has seen a
        // higher version accepts these rules only after the keepalive `Confirmed`.
        let item = member.with_view(leader, |view| {
            let rules = &view.state.access.rules;
            let auth_required = member.is_auth_required(view)?;
            let current = (rules.version, auth_required);
            Some(match sent.replace(current) == Some(current) {
                true if are_rules_confirmed(view) => encode(AccessUpdate::Confirmed),
                true => encode(AccessUpdate::Unchanged),
                false => leader.encoded_rules.get_or_encode(current, || {
                    encode(AccessUpdate::pack(AccessRules {
                        auth_required,
                        ..rules.clone()
                    }))
                }),
            })
        });
        let Some(item) = item else {
            let reason = "the access rules were lost in an adoption: create an admin and run \
                `holdfast token require on`, or run `holdfast token require off`";
            return Some(Error::Unavailable(reason.to_owned()));
        };

        // The quotas come first, because a router admits requests as soon as it has the rules.
        let quotas = member.with_view(leader, |view| {
            let exceeded = view.state.rules.exceeded();
            let is_new = sent_quotas.replace(exceeded.clone()).as_ref() != Some(&exceeded);
            is_new.then_some(AccessUpdate::ExceededQuotas(exceeded))
        });
        // The prefixes whose puts must be slowed, because they have too much history for their
        // quota.
        let limits = leader.quota_history.lock().limits.clone();
        let is_new = member.state().version.active >= ClusterVersion::V0_5
            && sent_limits.replace(limits.clone()).as_ref() != Some(&limits);
        let limits = is_new.then_some(AccessUpdate::HistoryLimits(limits));
        for message in quotas.into_iter().chain(limits).map(encode).chain([item]) {
            stream.send(message).await.ok()?;
        }

        tokio::select! {
            _ = keepalives.tick() => {}
            result = changed.changed() => if result.is_err() { return None },
            () = stream.closed() => return None,
        }
    }
}

/// Returns true if a majority of the stores knows of no newer rules, and no adoption has lost the
/// rules. Counting the reports is enough: if a store has seen newer state, its report is accepted
/// only after that state has been restored (`recovery::rollback`).
fn are_rules_confirmed(view: &ClusterView<'_>) -> bool {
    !view.state.awaits_access_rules()
        && 2 * view.reports.stores().count() > view.state.live_stores().count()
}
