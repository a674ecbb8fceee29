//! Hibernation and fast failover policy: when replicas hibernate, wake and campaign. Performs no
//! I/O.
//!
//! In *fast failover*, the followers of a failed leader campaign in a fixed order instead of
//! waiting for random election timeouts. A follower's *rank* is its place in that order, and
//! `stagger` is the delay between two ranks. See `docs/internals/hibernation.md`.
//!
//! A replica is *active* while it is not hibernated. A *lease* here is the Raft leader lease,
//! during which followers reject votes. A store is *overloaded* while it has too many active
//! replicas. It then disables their election timers, and hibernates them sooner.

use std::hash::BuildHasher;
use std::time::Duration;

use holdfast_common::proto::hibernation::ExpectedLeader;
use holdfast_common::proto::raft::{LogId, Vote};
use holdfast_common::types::ids::{IdHash, RangeId, ReplicaId, StoreId};
use holdfast_common::types::limits::DEFAULT_ELECTION_TIMEOUT;

use crate::hibernation::state::liveness::LivenessStatus;
use crate::metrics::WakeCause;

/// Time after a failed store's leases expire during which its former ranges use fast failover. By
/// then openraft's own election timers have fired.
const FAST_FAILOVER_WINDOW: Duration = Duration::from_secs(2);

// Otherwise fast failover could end before openraft's timers take over.
const _: () = assert!(FAST_FAILOVER_WINDOW.as_millis() > DEFAULT_ELECTION_TIMEOUT.as_millis());

/// The leader's view of another replica in its group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberView {
    pub id: ReplicaId,
    pub store: StoreId,
    pub is_voter: bool,
    /// Last log entry known to be replicated to it.
    pub matched: Option<LogId>,
    /// True if it has responded to this leader in this term.
    pub has_responded: bool,
    /// True if its store does not respond to pings.
    pub is_suspected: bool,
    /// True if replication to it is paused because its disk is almost full.
    pub is_paused: bool,
}

/// State of a leader that is a candidate for hibernation.
#[derive(Clone, Debug)]
pub(crate) struct LeaderView {
    pub is_leader: bool,
    pub term: u64,
    pub applied: Option<LogId>,
    /// True if the configuration is not joint and the leader is a voter in it.
    pub has_stable_config: bool,
    /// True if an operator step or a merge is in progress.
    pub is_busy: bool,
    /// True if its store is [overloaded](crate::hibernation::state::overload).
    pub is_overloaded: bool,
    pub others: Vec<MemberView>,
}

/// The replicas that a leader involves in order to hibernate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HibernatePlan {
    /// The leader's term.
    pub term: u64,
    /// Replicas that must agree, with their stores.
    pub followers: Vec<(ReplicaId, StoreId)>,
    /// Stores that don't respond. If one returns, its replica may campaign.
    pub unreachable: Vec<StoreId>,
}

/// Reason why a leader cannot hibernate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HibernateBlocker {
    /// The replica is not the leader.
    NotLeader,
    /// An operator step or a merge is in progress.
    Busy,
    /// The leader has not applied an entry of its own term.
    NoEntryInTerm,
    /// The membership is changing or does not include the leader.
    ConfigChanging,
    /// A reachable, unpaused replica is not known to have an entry of this term. Under overload: it
    /// has not even responded.
    FollowerLagging,
    /// The reachable voters are not a quorum.
    NoQuorum,
}

/// Checks that a leader can hibernate and returns the replicas that must agree.
pub(crate) fn plan_hibernation(leader: &LeaderView) -> Result<HibernatePlan, HibernateBlocker> {
    if !leader.is_leader {
        return Err(HibernateBlocker::NotLeader);
    }
    if leader.is_busy {
        return Err(HibernateBlocker::Busy);
    }
    let is_current_term = |last: Option<LogId>| last.is_some_and(|last| last.term == leader.term);
    if !is_current_term(leader.applied) {
        return Err(HibernateBlocker::NoEntryInTerm);
    }
    if !leader.has_stable_config {
        return Err(HibernateBlocker::ConfigChanging);
    }

    let (unreachable, reachable): (Vec<&MemberView>, Vec<&MemberView>) =
        leader.others.iter().partition(|other| other.is_suspected);
    // A paused follower catches up once it has disk space, whether or not its leader hibernates. So
    // does a lagging follower, and under overload it does so faster without the timers.
    let is_ready = |other: &&MemberView| {
        other.is_paused
            || is_current_term(other.matched)
            || (leader.is_overloaded && other.has_responded)
    };
    if !reachable.iter().all(is_ready) {
        return Err(HibernateBlocker::FollowerLagging);
    }

    let count_voters =
        |members: &[&MemberView]| members.iter().filter(|member| member.is_voter).count();
    // The leader is a voter too, so a tie is a quorum.
    if count_voters(&reachable) < count_voters(&unreachable) {
        return Err(HibernateBlocker::NoQuorum);
    }

    Ok(HibernatePlan {
        term: leader.term,
        followers: reachable
            .iter()
            .map(|other| (other.id, other.store))
            .collect(),
        unreachable: unreachable.iter().map(|other| other.store).collect(),
    })
}

/// State of a replica that is asked to hibernate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerView {
    pub vote: Vote,
    /// True if it is a leader or a candidate.
    pub is_candidate: bool,
    /// True if an operator step or a merge is in progress.
    pub is_busy: bool,
    /// Liveness of the leader's store.
    pub leader_store: LivenessStatus,
}

/// Returns true if the replica is not busy, follows the `expected` leader, and knows that leader's
/// store to be alive in the `incarnation` that sent the request.
pub(crate) fn can_follower_hibernate(
    follower: &FollowerView,
    expected: &ExpectedLeader,
    incarnation: u64,
) -> bool {
    let leader = Vote {
        term: expected.term,
        replica: expected.route.from,
        committed: true,
    };
    !follower.is_busy
        && !follower.is_candidate
        && follower.vote == leader
        && follower.leader_store == LivenessStatus::Alive(incarnation)
}

/// The assumptions under which a replica hibernated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HibernateState {
    /// True if the replica is the leader.
    pub is_leader: bool,
    /// Term in which it hibernated.
    pub term: u64,
    /// Leader of that term.
    pub leader: ReplicaId,
    /// Stores it depends on, with their incarnations. For a leader, those of all hibernated
    /// followers. For a follower, the leader's store.
    pub depends_on: Vec<(StoreId, u64)>,
    /// Stores that the leader found unreachable, when it hibernated or since.
    pub unreachable: Vec<StoreId>,
    /// Number of replicas that campaign before this one if the leader fails.
    pub rank: u32,
}

/// Returns the reason why a hibernated replica must wake now, if any. Each rank wakes `stagger`
/// later than the previous one, so that a replica is usually elected before the next one campaigns.
pub(crate) fn wake_cause(
    state: &HibernateState,
    liveness: impl Fn(StoreId) -> LivenessStatus,
    stagger: Duration,
) -> Option<WakeCause> {
    // A new incarnation means that the store has restarted, so its replica no longer hibernates. A
    // suspected store wakes only a follower, which has then lost its leader. A leader waits until
    // the store returns (see `without_suspected`).
    let check_dependency = |(store, incarnation): &(StoreId, u64)| match liveness(*store) {
        LivenessStatus::Alive(current) if current != *incarnation => Some(WakeCause::StoreBack),
        LivenessStatus::Suspected(since) if !state.is_leader && since >= stagger * state.rank => {
            Some(WakeCause::LeaderLost)
        }
        _ => None,
    };
    let returned = |store: &StoreId| {
        matches!(liveness(*store), LivenessStatus::Alive(_)).then_some(WakeCause::StoreBack)
    };
    let cause = state.depends_on.iter().find_map(check_dependency);
    cause.or_else(|| state.unreachable.iter().find_map(returned))
}

/// Returns a hibernated leader's state with newly suspected stores marked unreachable, or `None` if
/// there are none. Their replicas may campaign when they return, so the leader wakes then.
pub(crate) fn without_suspected(
    state: &HibernateState,
    liveness: impl Fn(StoreId) -> LivenessStatus,
) -> Option<HibernateState> {
    let is_suspected =
        |(store, _): &(StoreId, u64)| matches!(liveness(*store), LivenessStatus::Suspected(_));
    let (suspected, depends_on): (Vec<_>, Vec<_>) =
        state.depends_on.iter().copied().partition(is_suspected);
    if !state.is_leader || suspected.is_empty() {
        return None;
    }
    let mut unreachable = state.unreachable.clone();
    unreachable.extend(suspected.into_iter().map(|(store, _)| store));
    Some(HibernateState {
        depends_on,
        unreachable,
        ..state.clone()
    })
}

/// Returns true if fast failover still applies to an active follower. `leader_lost_for` is the time
/// since the failed leader's lease expired. It always applies under overload, where election timers
/// are [disabled](crate::hibernation::state::overload).
pub(crate) fn in_fast_failover_window(leader_lost_for: Duration, is_overloaded: bool) -> bool {
    leader_lost_for < FAST_FAILOVER_WINDOW || is_overloaded
}

/// Returns true if an active follower of this `rank` should campaign now. `leader_lost_for` is the
/// time since the failed leader's lease expired.
pub(crate) fn should_campaign(
    leader_lost_for: Option<Duration>,
    rank: u32,
    stagger: Duration,
) -> bool {
    leader_lost_for.is_some_and(|leader_lost_for| leader_lost_for >= stagger * rank)
}

/// Returns true if a voter with no known leader should campaign now. This applies only under
/// overload, where its election timer is [disabled](crate::hibernation::state::overload). An
/// election in progress gets one `lease` to finish.
pub(crate) fn should_campaign_leaderless(
    leaderless_for: Duration,
    lease: Duration,
    is_overloaded: bool,
) -> bool {
    is_overloaded && leaderless_for >= lease
}

/// Returns true if a replica that has campaigned `attempts` times may do so again. Early attempts
/// often fail on a lease that is about to expire, so they are retried immediately. Later ones back
/// off by up to ten heartbeat intervals, because a new attempt voids the responses to the previous
/// one.
pub(crate) fn can_campaign_again(
    attempts: u32,
    since_last: Duration,
    heartbeat_interval: Duration,
) -> bool {
    const IMMEDIATE_RETRIES: u32 = 4;
    const MAX_INTERVALS: u32 = 10;
    since_last
        >= heartbeat_interval
            * attempts
                .saturating_sub(IMMEDIATE_RETRIES)
                .min(MAX_INTERVALS)
}

/// Returns the position of `own_id` in the order of preferred successors to `leader`. The order
/// rotates across ranges. Non-voters come last.
pub(crate) fn failover_rank(
    range: RangeId,
    own_id: ReplicaId,
    leader: ReplicaId,
    voters: &[ReplicaId],
) -> u32 {
    let mut successors: Vec<_> = voters.iter().filter(|voter| **voter != leader).collect();
    successors.sort_unstable();
    let count = successors.len();
    let position = successors
        .iter()
        .position(|successor| **successor == own_id);
    // Hash the ID. Splits allocate range and replica IDs in a fixed pattern, so with the raw ID all
    // their ranges would have the same first successor.
    let rotation = IdHash::new().hash_one(range) % count.max(1) as u64;
    let position = position.map_or(count, |position| (position + rotation as usize) % count);
    u32::try_from(position).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::raft::Route;

    use super::*;

    const LAST: LogId = LogId { term: 4, index: 9 };
    const STAGGER: Duration = Duration::from_millis(450);

    fn member(id: u64) -> MemberView {
        MemberView {
            id: ReplicaId(id),
            store: StoreId(id),
            is_voter: true,
            matched: Some(LAST),
            has_responded: true,
            is_suspected: false,
            is_paused: false,
        }
    }

    fn leader_view(others: Vec<MemberView>) -> LeaderView {
        LeaderView {
            is_leader: true,
            term: 4,
            applied: Some(LAST),
            has_stable_config: true,
            is_busy: false,
            is_overloaded: false,
            others,
        }
    }

    fn expected_leader() -> ExpectedLeader {
        ExpectedLeader {
            route: Route {
                range: RangeId(1),
                from: ReplicaId(1),
                to: ReplicaId(2),
            },
            term: 4,
        }
    }

    fn follower_view() -> FollowerView {
        FollowerView {
            vote: Vote {
                term: 4,
                replica: ReplicaId(1),
                committed: true,
            },
            is_candidate: false,
            is_busy: false,
            leader_store: LivenessStatus::Alive(7),
        }
    }

    #[test]
    fn plan_includes_all_reachable_replicas() {
        let plan = plan_hibernation(&leader_view(vec![member(2), member(3)])).unwrap();
        assert_eq!(plan.term, 4);
        assert_eq!(
            plan.followers,
            [(ReplicaId(2), StoreId(2)), (ReplicaId(3), StoreId(3))]
        );
        assert_eq!(plan.unreachable, []);
        let alone = plan_hibernation(&leader_view(Vec::new())).unwrap();
        assert_eq!((alone.followers.len(), alone.unreachable.len()), (0, 0));
    }

    #[test]
    fn overload_allows_lagging_follower_that_responded() {
        let mut leader = leader_view(vec![member(2), member(3)]);
        leader.is_overloaded = true;
        leader.others[1].matched = None;
        assert_eq!(
            plan_hibernation(&leader).map(|plan| plan.followers.len()),
            Ok(2)
        );
        leader.others[1].has_responded = false;
        assert_eq!(
            plan_hibernation(&leader),
            Err(HibernateBlocker::FollowerLagging)
        );
    }

    #[test]
    fn leader_stays_active_while_blocked() {
        let idle = leader_view(vec![member(2), member(3)]);
        type Change = fn(&mut LeaderView);
        let cases: [(HibernateBlocker, Change); 7] = [
            (HibernateBlocker::NotLeader, |leader| {
                leader.is_leader = false
            }),
            (HibernateBlocker::Busy, |leader| leader.is_busy = true),
            (HibernateBlocker::NoEntryInTerm, |leader| {
                leader.applied = None
            }),
            // Without a commit in its own term, the leader does not know the commit index.
            (HibernateBlocker::NoEntryInTerm, |leader| leader.term = 5),
            (HibernateBlocker::ConfigChanging, |leader| {
                leader.has_stable_config = false
            }),
            (HibernateBlocker::FollowerLagging, |leader| {
                leader.others[1].matched = None
            }),
            (HibernateBlocker::FollowerLagging, |leader| {
                // Learners must be caught up too.
                leader.others[1].is_voter = false;
                leader.others[1].matched = Some(LogId { term: 3, index: 8 });
            }),
        ];
        for (blocker, change) in cases {
            let mut leader = idle.clone();
            change(&mut leader);
            assert_eq!(plan_hibernation(&leader), Err(blocker));
        }
    }

    #[test]
    fn quorum_hibernates_without_unreachable_replicas() {
        let suspected = MemberView {
            is_suspected: true,
            matched: None,
            ..member(3)
        };
        let plan = plan_hibernation(&leader_view(vec![member(2), suspected])).unwrap();
        assert_eq!(plan.followers, [(ReplicaId(2), StoreId(2))]);
        assert_eq!(plan.unreachable, [StoreId(3)]);
        let also_suspected = MemberView {
            is_suspected: true,
            ..member(2)
        };
        assert_eq!(
            plan_hibernation(&leader_view(vec![also_suspected, suspected])),
            Err(HibernateBlocker::NoQuorum)
        );
        // One of two voters is not a quorum.
        assert_eq!(
            plan_hibernation(&leader_view(vec![suspected])),
            Err(HibernateBlocker::NoQuorum)
        );
        // Learners neither count toward a quorum nor are needed for one.
        let learner = MemberView {
            is_voter: false,
            ..suspected
        };
        assert_eq!(
            plan_hibernation(&leader_view(vec![member(2), learner]))
                .unwrap()
                .unreachable,
            [StoreId(3)]
        );
    }

    #[test]
    fn paused_follower_hibernates_while_lagging() {
        let paused = MemberView {
            is_paused: true,
            matched: None,
            ..member(3)
        };
        let plan = plan_hibernation(&leader_view(vec![member(2), paused])).unwrap();
        assert_eq!(
            plan.followers,
            [(ReplicaId(2), StoreId(2)), (ReplicaId(3), StoreId(3))]
        );
        assert_eq!(plan.unreachable, []);
    }

    #[test]
    fn follower_agrees_only_if_state_matches_request() {
        assert!(can_follower_hibernate(
            &follower_view(),
            &expected_leader(),
            7
        ));
        type Change = fn(&mut FollowerView);
        let cases: [Change; 7] = [
            |follower| follower.vote.term = 5,
            |follower| follower.vote.replica = ReplicaId(3),
            |follower| follower.vote.committed = false,
            |follower| follower.is_candidate = true,
            |follower| follower.is_busy = true,
            |follower| follower.leader_store = LivenessStatus::Suspected(Duration::ZERO),
            |follower| follower.leader_store = LivenessStatus::Alive(8),
        ];
        for (number, change) in cases.into_iter().enumerate() {
            let mut follower = follower_view();
            change(&mut follower);
            assert!(
                !can_follower_hibernate(&follower, &expected_leader(), 7),
                "case {number}"
            );
        }
        assert!(
            !can_follower_hibernate(&follower_view(), &expected_leader(), 8),
            "incarnation does not match"
        );
    }

    fn state(is_leader: bool, rank: u32) -> HibernateState {
        HibernateState {
            is_leader,
            term: 4,
            leader: ReplicaId(1),
            depends_on: vec![(StoreId(1), 7)],
            unreachable: Vec::new(),
            rank,
        }
    }

    #[test]
    fn followers_wake_in_rank_order_on_leader_loss() {
        let ms = Duration::from_millis;
        let woken = |rank, since| {
            wake_cause(
                &state(false, rank),
                |_| LivenessStatus::Suspected(since),
                STAGGER,
            )
        };
        assert_eq!(woken(0, ms(0)), Some(WakeCause::LeaderLost));
        assert_eq!(woken(1, ms(449)), None);
        assert_eq!(woken(1, ms(450)), Some(WakeCause::LeaderLost));
        for contact in [LivenessStatus::Alive(7), LivenessStatus::Unknown] {
            assert_eq!(wake_cause(&state(false, 0), |_| contact, STAGGER), None);
        }
    }

    #[test]
    fn leader_wakes_only_when_lost_follower_returns() {
        let lost = LivenessStatus::Suspected(Duration::from_secs(60));
        assert_eq!(wake_cause(&state(true, 0), |_| lost, STAGGER), None);
        let hibernated = state(true, 0);
        assert_eq!(
            wake_cause(&hibernated, |_| LivenessStatus::Alive(7), STAGGER),
            None
        );
        let restarted = wake_cause(&hibernated, |_| LivenessStatus::Alive(8), STAGGER);
        assert_eq!(restarted, Some(WakeCause::StoreBack));
        let with_unreachable = HibernateState {
            depends_on: Vec::new(),
            unreachable: vec![StoreId(3)],
            ..hibernated
        };
        assert_eq!(wake_cause(&with_unreachable, |_| lost, STAGGER), None);
        assert_eq!(
            wake_cause(&with_unreachable, |_| LivenessStatus::Alive(1), STAGGER),
            Some(WakeCause::StoreBack)
        );
    }

    #[test]
    fn leader_marks_lost_store_unreachable_and_wakes_on_return() {
        let lost = |store| match store {
            StoreId(1) => LivenessStatus::Suspected(Duration::ZERO),
            _ => LivenessStatus::Alive(8),
        };
        let mut hibernated = state(true, 0);
        hibernated.depends_on.push((StoreId(2), 8));
        let updated = without_suspected(&hibernated, lost).unwrap();
        assert_eq!(updated.depends_on, [(StoreId(2), 8)]);
        assert_eq!(updated.unreachable, [StoreId(1)]);
        assert_eq!(
            without_suspected(&updated, lost),
            None,
            "no other store is suspected"
        );
        assert_eq!(wake_cause(&updated, lost, STAGGER), None);
        // The store did not restart, but its replica may have woken in the meantime and may
        // campaign.
        let back = |store: StoreId| LivenessStatus::Alive(if store == StoreId(1) { 7 } else { 8 });
        assert_eq!(
            wake_cause(&updated, back, STAGGER),
            Some(WakeCause::StoreBack)
        );
        assert_eq!(
            without_suspected(&state(false, 0), lost),
            None,
            "a follower wakes instead"
        );
    }

    #[test]
    fn follower_wakes_when_leader_store_restarts() {
        let woken = wake_cause(&state(false, 1), |_| LivenessStatus::Alive(8), STAGGER);
        assert_eq!(woken, Some(WakeCause::StoreBack));
    }

    #[test]
    fn active_followers_campaign_in_rank_order() {
        let ms = Duration::from_millis;
        assert!(!should_campaign(None, 0, STAGGER));
        assert!(should_campaign(Some(ms(0)), 0, STAGGER));
        assert!(!should_campaign(Some(ms(449)), 1, STAGGER));
        assert!(should_campaign(Some(ms(450)), 1, STAGGER));
    }

    #[test]
    fn fast_failover_window_ends_unless_overloaded() {
        let ms = Duration::from_millis;
        assert!(in_fast_failover_window(ms(1_999), false));
        assert!(
            !in_fast_failover_window(ms(2_000), false),
            "openraft's timers take over"
        );
        assert!(in_fast_failover_window(ms(60_000), true));
    }

    #[test]
    fn leaderless_voter_campaigns_after_lease_under_overload() {
        let ms = Duration::from_millis;
        assert!(should_campaign_leaderless(ms(750), ms(750), true));
        assert!(!should_campaign_leaderless(ms(749), ms(750), true));
        assert!(
            !should_campaign_leaderless(ms(60_000), ms(750), false),
            "the election timer is running"
        );
    }

    #[test]
    fn campaign_backoff_grows_and_is_capped() {
        let ms = Duration::from_millis;
        let backoff = |attempts| {
            (0..10_000).find(|since_last| can_campaign_again(attempts, ms(*since_last), ms(150)))
        };
        assert_eq!(
            [1, 4, 5, 8, u32::MAX].map(backoff),
            [0, 0, 150, 600, 1_500].map(Some)
        );
    }

    #[test]
    fn ranks_are_distinct_and_rotate_across_ranges() {
        let voters = [ReplicaId(11), ReplicaId(12), ReplicaId(13)];
        let ranks = |range| {
            [11, 13].map(|own_id| {
                failover_rank(RangeId(range), ReplicaId(own_id), ReplicaId(12), &voters)
            })
        };
        // Holds for any ID stride. A split allocates one ID for the range and one per replica.
        for stride in 1..=6 {
            let firsts = (0..1_000).filter(|split| match ranks(7 + stride * split) {
                [0, 1] => true,
                [1, 0] => false,
                other => panic!("{other:?}"),
            });
            let firsts = firsts.count();
            assert!(
                (400..=600).contains(&firsts),
                "{firsts} of 1,000 with stride {stride}"
            );
        }
        let learner = failover_rank(RangeId(4), ReplicaId(99), ReplicaId(12), &voters);
        assert_eq!(learner, 2);
        assert_eq!(
            failover_rank(RangeId(4), ReplicaId(99), ReplicaId(12), &[ReplicaId(12)]),
            0
        );
    }
}
