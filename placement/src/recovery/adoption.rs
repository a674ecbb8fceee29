//! Taking over a cluster whose placement driver is lost for good: a new one is founded for the stores that there are. Pure.
//!
//! The truth about a range is in the range, and who a store is in its directory: both tell the new driver as they told the one before. What only
//! that one knew is gone, and has to do no harm:
//!
//! - *Ids that it minted.* None may be used again: a replica under the id of another could vote in that one's place. So all ids begin at the time
//!   of the takeover, in milliseconds since 1970. The driver before would have had to mint one a millisecond, all along, to come that far.
//! - *The numbers of its members.* One whose directory turns up again may still believe in the old group, and finds nobody of it.
//! - *Settings.* No scheduler acts before somebody has set them: with the usual replication factor in place of a larger one, replicas would go.
//! - *Who may do what.* Routers go by what they were told before, until the first credential is made ([`Access::after`]).

use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};

use crate::fsm::access::Access;
use crate::fsm::command::Outcome;
use crate::fsm::settings::Schedulers;
use crate::fsm::state::{Counters, Member, State};
use crate::membership::member_slot::Seat;

/// Where the ids of a driver that took a cluster over begin at least: a clock that has not been set yet must not make them small.
const FIRST: u64 = 1 << 40;

/// The generation of the numbers of those who take a cluster over at this time.
pub(crate) fn generation(now_ms: u64) -> u64 {
    now_ms.max(FIRST)
}

impl State {
    /// Begins with the stores that there are. The generation of the founder's number says where ids begin.
    pub(crate) fn adopt(&mut self, cluster: ClusterId, number: MemberId, founder: &Member) -> Outcome {
        if self.cluster.is_none() {
            let first = Seat::generation(number);
            self.cluster = Some(cluster);
            self.members.insert(number, founder.clone());
            self.next = Counters {
                store: first,
                range_or_replica: first,
                operator: 1,
            };
            self.settings.schedulers = Schedulers::OFF;
            self.access = Access::after(first);
        }
        Outcome::Done
    }

    /// Whether this driver took over a cluster that was there.
    pub(crate) fn is_adopted(&self) -> bool {
        self.next.store >= FIRST
    }

    /// Whether it has not heard yet of all that there is, and nobody has told it to do without.
    pub(crate) fn is_taking_over(&self) -> bool {
        let waits = self.is_adopted() && self.settings.schedulers == Schedulers::OFF;
        waits && !self.map.holes().is_empty()
    }

    /// Whether a store had this id before this driver took the cluster over, and has not been heard of since.
    pub(crate) fn is_to_be_adopted(&self, store: StoreId) -> bool {
        let was_minted = store.is_some() && store.0 < self.next.store;
        self.is_adopted() && was_minted && !self.stores.contains_key(&store)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::access::{Credential, Limits, Proof, Right};
    use holdfast_common::proto::placement::{Error, Join, Register, Registered};
    use holdfast_common::types::ids::{RangeId, ReplicaId};
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};

    use super::*;
    use crate::fsm::command::{Changes, Command};
    use crate::tests::mock_cluster::register;

    const CLUSTER: ClusterId = ClusterId(7);
    const NOW: u64 = 1_766_000_000_000;

    fn apply(state: &mut State, command: Command) -> Outcome {
        let outcome = state.apply(&command, &mut Changes::default());
        state.validate().unwrap();
        outcome
    }

    /// A driver of `p` and `q`, founded by `q`, that nobody has told anything.
    fn adopted() -> State {
        let mut state = State::default();
        let founder = Member {
            name: "q".into(),
            directory: 2,
            rpc_address: "q:1".into(),
            http_address: "q:2".into(),
            is_running: true,
        };
        let number = Seat(2).number(generation(NOW));
        apply(&mut state, Command::Adopt(CLUSTER, number, founder));
        state
    }

    fn join(state: &mut State, number: u64, known: Option<u64>) -> Result<u64, Error> {
        let store = Register {
            known: known.map(|id| (CLUSTER, StoreId(id))),
            ..register(number, "a")
        };
        match apply(state, Command::Register { store, now_ms: 0 }) {
            Outcome::Registered(answer) => answer.map(|Registered { store, .. }| store.0),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn stores_keep_their_ids_and_new_ones_get_none_that_was_ever_given() {
        let mut state = adopted();
        assert_eq!(
            join(&mut state, 9, None),
            Ok(NOW),
            "it comes before those that were there"
        );
        assert_eq!(join(&mut state, 3, Some(3)), Ok(3));
        assert_eq!(join(&mut state, 3, Some(3)), Ok(3), "again");
        let other = join(&mut state, 4, Some(3));
        assert_eq!(other, Err(Error::Stranger(StoreId(3))), "another directory");
        assert_eq!(join(&mut state, 8, None), Ok(NOW + 1));
        assert_eq!(state.operators.running_len(), 0, "there is a first range");
        let Outcome::Ids(Ok(block)) = apply(&mut state, Command::AllocateIds { count: 5 }) else {
            panic!("no ids");
        };
        assert_eq!(block.first, NOW);
    }

    #[test]
    fn ranges_are_learnt_from_those_who_hold_them() {
        let mut state = adopted();
        join(&mut state, 3, Some(3)).unwrap();
        let replica = Replica {
            id: ReplicaId(70),
            store: StoreId(3),
            role: Role::Voter,
        };
        let seen = Descriptor {
            id: RangeId(69),
            span: Span::everything(),
            epoch: Epoch {
                bounds: 4,
                membership: 5,
            },
            replicas: vec![replica],
        };
        assert!(state.is_taking_over());
        apply(&mut state, Command::Observe(vec![seen.clone()]));
        assert_eq!(state.map.get(RangeId(69)), Some(&seen));
        assert!(!state.is_taking_over());
    }

    #[test]
    fn no_member_has_a_number_of_the_group_that_is_lost() {
        let mut state = adopted();
        let join = Join {
            name: "p".into(),
            members: vec!["p".into(), "q".into(), "r".into()],
            known: None,
            directory: 1,
            rpc_address: "p:1".into(),
            http_address: "p:2".into(),
        };
        let Outcome::Joined(Ok(joined)) = apply(&mut state, Command::AdmitMember(join)) else {
            panic!("not admitted");
        };
        assert_eq!(joined.member, Seat(1).number(NOW));
    }

    #[test]
    fn the_first_credential_counts_for_more_than_all_that_are_forgotten() {
        let mut state = adopted();
        assert_eq!(state.access.rules.version, 0, "routers go by what they know");
        let admin = Credential {
            id: 0,
            name: "root".into(),
            proof: Proof::Token([7; 32]),
            right: Right::Admin,
            prefixes: Vec::new(),
            expires_ms: None,
            created_ms: 0,
            limits: Limits::default(),
        };
        apply(&mut state, Command::Grant(Box::new(admin)));
        assert!(state.access.rules.version > NOW);
    }
}
