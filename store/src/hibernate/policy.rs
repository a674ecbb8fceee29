//! Who may sleep, who agrees to it, who has to wake, and who follows a leader that is lost: pure.

use std::hash::BuildHasher;
use std::time::Duration;

use holdfast_common::proto::hibernation::Bedtime;
use holdfast_common::proto::raft::{LogId, Vote};
use holdfast_common::types::ids::{IdHash, RangeId, ReplicaId, StoreId};

use super::liveness::Contact;
use crate::metrics::Cause;

/// For how long after the leases of a store its former ranges may want another leader: by then openraft's own timers have run out.
const MOURNING: Duration = Duration::from_secs(2);

/// Another replica of a group, as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    pub id: ReplicaId,
    pub store: StoreId,
    pub votes: bool,
    /// The end of what it is known to have of the leader's log.
    pub matched: Option<LogId>,
    /// Whether it has answered this leader in this term.
    pub has_answered: bool,
    /// Whether its store does not answer.
    pub is_suspected: bool,
    /// Whether it is sent no entries until its store has room.
    pub is_left_alone: bool,
}

/// A leader that would like to sleep.
#[derive(Clone, Debug)]
pub(crate) struct Leading {
    pub leads: bool,
    pub term: u64,
    pub applied: Option<LogId>,
    /// Whether it votes in the one configuration that there is.
    pub is_settled: bool,
    /// Whether anything is being changed.
    pub is_busy: bool,
    /// Whether [too many](super::overload) are awake on its store.
    pub is_in_crowd: bool,
    pub others: Vec<Member>,
}

/// How a leader goes to sleep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The term that it leads.
    pub term: u64,
    /// Who has to agree, and on which store.
    pub ask: Vec<(ReplicaId, StoreId)>,
    /// Stores that do not answer. Should one come back, its replica may campaign.
    pub leave: Vec<StoreId>,
}

/// Why a leader stays awake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// It does not lead.
    NotLeader,
    /// Something is being changed.
    Busy,
    /// It has applied no entry of its term.
    Unapplied,
    /// Its membership is changing, or does not include it.
    Unsettled,
    /// A replica that can be reached, and is sent entries, is not known to have one of its term; in a crowd, has not even answered.
    Behind,
    /// Those that can be reached are no majority.
    NoMajority,
}

/// Whether a leader may sleep, and with whom.
pub(crate) fn may_sleep(leader: &Leading) -> Result<Plan, Unfit> {
    if !leader.leads {
        return Err(Unfit::NotLeader);
    }
    if leader.is_busy {
        return Err(Unfit::Busy);
    }
    let is_present = |last: Option<LogId>| last.is_some_and(|last| last.term == leader.term);
    if !is_present(leader.applied) {
        return Err(Unfit::Unapplied);
    }
    if !leader.is_settled {
        return Err(Unfit::Unsettled);
    }
    let (left, reached): (Vec<&Member>, Vec<&Member>) =
        leader.others.iter().partition(|other| other.is_suspected);
    // Who is left alone is sent what it lacks once there is room, whether its leader sleeps or not.
    // So is one that catches up, and would do so sooner without a crowd's timers.
    let is_ready = |other: &&Member| {
        other.is_left_alone || is_present(other.matched) || (leader.is_in_crowd && other.has_answered)
    };
    if !reached.iter().all(is_ready) {
        return Err(Unfit::Behind);
    }
    let votes = |members: &[&Member]| members.iter().filter(|member| member.votes).count();
    // The leader itself votes, too.
    if votes(&reached) < votes(&left) {
        return Err(Unfit::NoMajority);
    }
    Ok(Plan {
        term: leader.term,
        ask: reached.iter().map(|other| (other.id, other.store)).collect(),
        leave: left.iter().map(|other| other.store).collect(),
    })
}

/// A replica that is asked to sleep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Following {
    pub vote: Vote,
    /// Whether it leads or campaigns.
    pub is_candidate: bool,
    /// Whether anything is being changed, or was read here lately.
    pub is_busy: bool,
    /// What is known of the store of the leader.
    pub leader: Contact,
}

/// Whether a replica follows the leader that asks it to sleep, and that one's store is known to live as it was when it asked.
pub(crate) fn agrees(follower: &Following, bedtime: &Bedtime, incarnation: u64) -> bool {
    let leader = Vote {
        term: bedtime.term,
        replica: bedtime.route.from,
        committed: true,
    };
    !follower.is_busy
        && !follower.is_candidate
        && follower.vote == leader
        && follower.leader == Contact::Lives(incarnation)
}

/// What a replica went to sleep on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bed {
    /// Whether it leads.
    pub leads: bool,
    /// The term that it sleeps in.
    pub term: u64,
    /// Who leads in it.
    pub leader: ReplicaId,
    /// Stores that it relies on, in these incarnations: of the leader that of each sleeping follower, of a follower that of
    /// the leader.
    pub relies_on: Vec<(StoreId, u64)>,
    /// Stores that do not answer, as far as the leader knows: when it went to sleep, or since.
    pub left: Vec<StoreId>,
    /// How many campaign before it when the leader is gone.
    pub rank: u32,
}

/// Why a sleeper has to wake now, if it has to. `stagger`: how much later each rank wakes, so that one of a group has been
/// elected, as a rule, before the next campaigns.
pub(crate) fn wakes(bed: &Bed, contact: impl Fn(StoreId) -> Contact, stagger: Duration) -> Option<Cause> {
    let other = |(store, incarnation): &(StoreId, u64)| match contact(*store) {
        Contact::Lives(now) if now != *incarnation => Some(Cause::StoreBack),
        Contact::Suspected(since) if !bed.leads && since >= stagger * bed.rank => Some(Cause::LeaderLost),
        _ => None,
    };
    let returned = |store: &StoreId| matches!(contact(*store), Contact::Lives(_)).then_some(Cause::StoreBack);
    let relied = bed.relies_on.iter().find_map(other);
    relied.or_else(|| bed.left.iter().find_map(returned))
}

/// A sleeping leader's bed without the stores that no longer answer: their replicas may campaign when they are back, and
/// it wakes for them. Nothing if there is none that it had not left behind.
pub(crate) fn without_lost(bed: &Bed, contact: impl Fn(StoreId) -> Contact) -> Option<Bed> {
    let is_lost = |(store, _): &(StoreId, u64)| matches!(contact(*store), Contact::Suspected(_));
    let (lost, relies_on): (Vec<_>, Vec<_>) = bed.relies_on.iter().copied().partition(is_lost);
    if !bed.leads || lost.is_empty() {
        return None;
    }
    let mut left = bed.left.clone();
    left.extend(lost.into_iter().map(|(store, _)| store));
    Some(Bed {
        relies_on,
        left,
        ..bed.clone()
    })
}

/// Whether a follower that is awake is still seen to, whose leader's store has been lost for so long beyond the lease. In a crowd nobody else does:
/// its timer is [held back](super::overload).
pub(crate) fn mourns(bereft: Duration, is_in_crowd: bool) -> bool {
    bereft < MOURNING || is_in_crowd
}

/// Whether a follower that is awake stands for election now, whose leader's store has been lost for so long beyond the lease.
pub(crate) fn stands(bereft: Option<Duration>, rank: u32, stagger: Duration) -> bool {
    bereft.is_some_and(|bereft| bereft >= stagger * rank)
}

/// Whether a voter stands for election now that has known of no leader for so long. Only in a crowd, where its timer is
/// [held back](super::overload); and an election that is under way has the length of a `lease` to end.
pub(crate) fn seeks_leader(leaderless: Duration, lease: Duration, is_in_crowd: bool) -> bool {
    is_in_crowd && leaderless >= lease
}

/// Whether one that has `stood` so often, the last time so long `ago`, may do so again. The first tries often fail for a lease that is about to end, and
/// follow at once; later ones leave more and more time, up to ten heartbeat intervals, for answers that a new try would make void.
pub(crate) fn stands_again(stood: u32, ago: Duration, heartbeat: Duration) -> bool {
    const PROMPT_RETRIES: u32 = 4;
    const MOST_INTERVALS: u32 = 10;
    ago >= heartbeat * stood.saturating_sub(PROMPT_RETRIES).min(MOST_INTERVALS)
}

/// The place of voter `me` among those that may follow `leader`, ranges taking turns. Who does not vote comes last.
pub(crate) fn rank(range: RangeId, me: ReplicaId, leader: ReplicaId, voters: &[ReplicaId]) -> u32 {
    let mut heirs: Vec<_> = voters.iter().filter(|voter| **voter != leader).collect();
    heirs.sort_unstable();
    let count = heirs.len();
    let place = heirs.iter().position(|heir| **heir == me);
    // Not the id itself: splits mint those of ranges and of replicas in turn, and all their ranges would have the same first heir.
    let turn = IdHash.hash_one(range) % count.max(1) as u64;
    let place = place.map_or(count, |place| (place + turn as usize) % count);
    u32::try_from(place).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::raft::Route;

    use super::*;

    const LAST: LogId = LogId { term: 4, index: 9 };
    const STAGGER: Duration = Duration::from_millis(450);

    fn member(id: u64) -> Member {
        Member {
            id: ReplicaId(id),
            store: StoreId(id),
            votes: true,
            matched: Some(LAST),
            has_answered: true,
            is_suspected: false,
            is_left_alone: false,
        }
    }

    fn leading(others: Vec<Member>) -> Leading {
        Leading {
            leads: true,
            term: 4,
            applied: Some(LAST),
            is_settled: true,
            is_busy: false,
            is_in_crowd: false,
            others,
        }
    }

    fn bedtime() -> Bedtime {
        Bedtime {
            route: Route {
                range: RangeId(1),
                from: ReplicaId(1),
                to: ReplicaId(2),
            },
            term: 4,
        }
    }

    fn following() -> Following {
        Following {
            vote: Vote {
                term: 4,
                replica: ReplicaId(1),
                committed: true,
            },
            is_candidate: false,
            is_busy: false,
            leader: Contact::Lives(7),
        }
    }

    #[test]
    fn a_group_sleeps_when_all_its_replicas_agree() {
        let plan = may_sleep(&leading(vec![member(2), member(3)])).unwrap();
        assert_eq!(plan.term, 4);
        assert_eq!(plan.ask, [(ReplicaId(2), StoreId(2)), (ReplicaId(3), StoreId(3))]);
        assert_eq!(plan.leave, []);
        let alone = may_sleep(&leading(Vec::new())).unwrap();
        assert_eq!((alone.ask.len(), alone.leave.len()), (0, 0));
    }

    #[test]
    fn in_a_crowd_it_is_enough_that_who_is_behind_has_answered() {
        let mut leader = leading(vec![member(2), member(3)]);
        leader.is_in_crowd = true;
        leader.others[1].matched = None;
        assert_eq!(may_sleep(&leader).map(|plan| plan.ask.len()), Ok(2));
        leader.others[1].has_answered = false;
        assert_eq!(may_sleep(&leader), Err(Unfit::Behind));
    }

    #[test]
    fn a_leader_stays_awake_while_anything_is_open() {
        let at_rest = leading(vec![member(2), member(3)]);
        type Change = fn(&mut Leading);
        let cases: [(Unfit, Change); 7] = [
            (Unfit::NotLeader, |leader| leader.leads = false),
            (Unfit::Busy, |leader| leader.is_busy = true),
            (Unfit::Unapplied, |leader| leader.applied = None),
            // It has committed nothing in its term yet, so it does not know what is committed.
            (Unfit::Unapplied, |leader| leader.term = 5),
            (Unfit::Unsettled, |leader| leader.is_settled = false),
            (Unfit::Behind, |leader| leader.others[1].matched = None),
            (Unfit::Behind, |leader| {
                // A learner follows, too.
                leader.others[1].votes = false;
                leader.others[1].matched = Some(LogId { term: 3, index: 8 });
            }),
        ];
        for (unfit, change) in cases {
            let mut leader = at_rest.clone();
            change(&mut leader);
            assert_eq!(may_sleep(&leader), Err(unfit));
        }
    }

    #[test]
    fn who_can_not_be_reached_is_left_behind_by_a_majority() {
        let gone = Member {
            is_suspected: true,
            matched: None,
            ..member(3)
        };
        let plan = may_sleep(&leading(vec![member(2), gone])).unwrap();
        assert_eq!(plan.ask, [(ReplicaId(2), StoreId(2))]);
        assert_eq!(plan.leave, [StoreId(3)]);
        let also_gone = Member {
            is_suspected: true,
            ..member(2)
        };
        assert_eq!(may_sleep(&leading(vec![also_gone, gone])), Err(Unfit::NoMajority));
        // One of two voters is none.
        assert_eq!(may_sleep(&leading(vec![gone])), Err(Unfit::NoMajority));
        // Learners make no majority, and are not needed for one.
        let learner = Member { votes: false, ..gone };
        assert_eq!(
            may_sleep(&leading(vec![member(2), learner])).unwrap().leave,
            [StoreId(3)]
        );
    }

    #[test]
    fn who_is_sent_nothing_sleeps_with_what_it_has() {
        let alone = Member {
            is_left_alone: true,
            matched: None,
            ..member(3)
        };
        let plan = may_sleep(&leading(vec![member(2), alone])).unwrap();
        assert_eq!(plan.ask, [(ReplicaId(2), StoreId(2)), (ReplicaId(3), StoreId(3))]);
        assert_eq!(plan.leave, []);
    }

    #[test]
    fn a_follower_agrees_only_to_what_it_is() {
        assert!(agrees(&following(), &bedtime(), 7));
        type Change = fn(&mut Following);
        let cases: [Change; 7] = [
            |follower| follower.vote.term = 5,
            |follower| follower.vote.replica = ReplicaId(3),
            |follower| follower.vote.committed = false,
            |follower| follower.is_candidate = true,
            |follower| follower.is_busy = true,
            |follower| follower.leader = Contact::Suspected(Duration::ZERO),
            |follower| follower.leader = Contact::Lives(8),
        ];
        for (number, change) in cases.into_iter().enumerate() {
            let mut follower = following();
            change(&mut follower);
            assert!(!agrees(&follower, &bedtime(), 7), "case {number}");
        }
        assert!(!agrees(&following(), &bedtime(), 8), "from before a restart");
    }

    fn bed(leads: bool, rank: u32) -> Bed {
        Bed {
            leads,
            term: 4,
            leader: ReplicaId(1),
            relies_on: vec![(StoreId(1), 7)],
            left: Vec::new(),
            rank,
        }
    }

    #[test]
    fn followers_wake_one_after_the_other_when_their_leader_is_lost() {
        let ms = Duration::from_millis;
        let woken = |rank, since| wakes(&bed(false, rank), |_| Contact::Suspected(since), STAGGER);
        assert_eq!(woken(0, ms(0)), Some(Cause::LeaderLost));
        assert_eq!(woken(1, ms(449)), None);
        assert_eq!(woken(1, ms(450)), Some(Cause::LeaderLost));
        for contact in [Contact::Lives(7), Contact::Unknown] {
            assert_eq!(wakes(&bed(false, 0), |_| contact, STAGGER), None);
        }
    }

    #[test]
    fn a_leader_sleeps_on_while_a_follower_is_lost_and_wakes_when_it_is_back() {
        let lost = Contact::Suspected(Duration::from_secs(60));
        assert_eq!(wakes(&bed(true, 0), |_| lost, STAGGER), None);
        let asleep = bed(true, 0);
        assert_eq!(wakes(&asleep, |_| Contact::Lives(7), STAGGER), None);
        let started_again = wakes(&asleep, |_| Contact::Lives(8), STAGGER);
        assert_eq!(started_again, Some(Cause::StoreBack));
        let left = Bed {
            relies_on: Vec::new(),
            left: vec![StoreId(3)],
            ..asleep
        };
        assert_eq!(wakes(&left, |_| lost, STAGGER), None);
        assert_eq!(
            wakes(&left, |_| Contact::Lives(1), STAGGER),
            Some(Cause::StoreBack)
        );
    }

    #[test]
    fn a_sleeping_leader_leaves_behind_whom_it_loses_and_wakes_for_them() {
        let lost = |store| match store {
            StoreId(1) => Contact::Suspected(Duration::ZERO),
            _ => Contact::Lives(8),
        };
        let mut asleep = bed(true, 0);
        asleep.relies_on.push((StoreId(2), 8));
        let smaller = without_lost(&asleep, lost).unwrap();
        assert_eq!(smaller.relies_on, [(StoreId(2), 8)]);
        assert_eq!(smaller.left, [StoreId(1)]);
        assert_eq!(without_lost(&smaller, lost), None, "nobody else is lost");
        assert_eq!(wakes(&smaller, lost, STAGGER), None);
        // It was not started again: its replica may have woken meanwhile, and campaign.
        let back = |store: StoreId| Contact::Lives(if store == StoreId(1) { 7 } else { 8 });
        assert_eq!(wakes(&smaller, back, STAGGER), Some(Cause::StoreBack));
        assert_eq!(without_lost(&bed(false, 0), lost), None, "a follower wakes");
    }

    #[test]
    fn a_follower_wakes_when_its_leaders_store_was_started_again() {
        let woken = wakes(&bed(false, 1), |_| Contact::Lives(8), STAGGER);
        assert_eq!(woken, Some(Cause::StoreBack));
    }

    #[test]
    fn heirs_that_are_awake_stand_one_after_the_other() {
        let ms = Duration::from_millis;
        assert!(!stands(None, 0, STAGGER));
        assert!(stands(Some(ms(0)), 0, STAGGER));
        assert!(!stands(Some(ms(449)), 1, STAGGER));
        assert!(stands(Some(ms(450)), 1, STAGGER));
    }

    #[test]
    fn a_leader_that_was_lost_long_ago_is_left_to_the_timers_but_in_a_crowd() {
        let ms = Duration::from_millis;
        assert!(mourns(ms(1_999), false));
        assert!(!mourns(ms(2_000), false), "openraft sees to the rest");
        assert!(mourns(ms(60_000), true));
    }

    #[test]
    fn who_knows_of_no_leader_is_roused_in_a_crowd_once_an_election_has_had_its_time() {
        let ms = Duration::from_millis;
        assert!(seeks_leader(ms(750), ms(750), true));
        assert!(!seeks_leader(ms(749), ms(750), true));
        assert!(!seeks_leader(ms(60_000), ms(750), false), "its timer runs");
    }

    #[test]
    fn who_stands_in_vain_leaves_more_and_more_time_for_answers_but_never_gives_up() {
        let ms = Duration::from_millis;
        let pause = |stood| (0..10_000).find(|ago| stands_again(stood, ms(*ago), ms(150)));
        assert_eq!(
            [1, 4, 5, 8, u32::MAX].map(pause),
            [0, 0, 150, 600, 1_500].map(Some)
        );
    }

    #[test]
    fn heirs_have_different_ranks_and_take_turns() {
        let voters = [ReplicaId(11), ReplicaId(12), ReplicaId(13)];
        let ranks = |range| [11, 13].map(|me| rank(RangeId(range), ReplicaId(me), ReplicaId(12), &voters));
        // However ids are minted: a split takes one for the range and one for each replica.
        for stride in 1..=6 {
            let firsts = (0..1_000).filter(|split| match ranks(7 + stride * split) {
                [0, 1] => true,
                [1, 0] => false,
                other => panic!("{other:?}"),
            });
            let firsts = firsts.count();
            assert!((400..=600).contains(&firsts), "{firsts} of 1,000, {stride} apart");
        }
        let learner = rank(RangeId(4), ReplicaId(99), ReplicaId(12), &voters);
        assert_eq!(learner, 2);
        assert_eq!(
            rank(RangeId(4), ReplicaId(99), ReplicaId(12), &[ReplicaId(12)]),
            0
        );
    }
}
