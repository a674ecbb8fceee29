//! Commands: the only way in which the replicated state changes, and how each changes it. Pure.
//!
//! A command is applied on every member, in the same order, and so must depend on nothing but itself and the state. Times
//! in it are for people. Every command may be proposed twice (a lost answer, a new leading member), and the second time
//! either changes nothing or is refused.

use holdfast_common::proto::access::Credential;
use holdfast_common::proto::placement::{Error, IdBlock, Join, Joined, Register, Registered};
use holdfast_common::types::ids::{ClusterId, MemberId, OperatorId, RangeId, StoreId};
use holdfast_common::types::range::Descriptor;
use serde::{Deserialize, Serialize};

use super::access;
use super::settings::Settings;
use super::state::{Counters, Member, State, Store, StoreIntent};
pub use crate::membership::member_slot::Seat;
use crate::operator::plan::{self, Mint};
use crate::operator::recover::is_irrevocable;
use crate::operator::{Intent, Kind, Operator, Refusal, Status, bootstrap};

/// Most ids that one block holds.
pub const MAX_ID_BLOCK: u32 = 10_000;

/// A command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster: what it is called and who founded it.
    Found {
        /// The cluster.
        cluster: ClusterId,
        /// The founder's number.
        number: MemberId,
        /// The founder.
        founder: Member,
    },
    /// A placement member announces itself.
    AdmitMember(Join),
    /// Removes a placement member.
    RemoveMember {
        /// Its name.
        name: String,
    },
    /// A store announces itself.
    Register {
        /// Who.
        store: Register,
        /// Wall time, milliseconds.
        now_ms: u64,
    },
    /// Mints a block of range and replica ids.
    AllocateIds {
        /// How many, 1 to [`MAX_ID_BLOCK`].
        count: u32,
    },
    /// What replicas say of their ranges.
    Observe(Vec<Descriptor>),
    /// Starts an operator.
    Start {
        /// What is wanted.
        intent: Intent,
        /// Wall time, milliseconds.
        now_ms: u64,
    },
    /// A step of an operator is done.
    Advance {
        /// The operator.
        id: OperatorId,
        /// The number of the step.
        step: usize,
        /// Wall time, milliseconds.
        now_ms: u64,
    },
    /// Ends an operator.
    End {
        /// The operator.
        id: OperatorId,
        /// How.
        status: Status,
        /// Wall time, milliseconds.
        now_ms: u64,
    },
    /// Says what is to become of a store. One that is to be removed must be decommissioning, and hold nothing.
    Retire {
        /// The store.
        store: StoreId,
        /// What is to become of it.
        intent: StoreIntent,
    },
    /// Replaces the settings.
    Configure {
        /// The version that the new ones were made from.
        from: u64,
        /// The new ones; valid.
        settings: Settings,
    },
    /// Lets somebody in; the id is minted.
    Grant(Box<Credential>),
    /// Lets somebody in no more.
    Revoke {
        /// Of the credential.
        id: u64,
    },
    /// Sets whether requests need a credential.
    Demand {
        /// Whether.
        required: bool,
    },
    /// A store's data is damaged: it never comes back.
    Lose {
        /// The store.
        store: StoreId,
        /// As it registered with.
        directory: u64,
    },
    /// As `Found`, for a cluster that is there and has lost its placement driver: its id, the founder's number, the founder.
    Adopt(ClusterId, MemberId, Member),
    /// Keeps places for placement members that are to come, under these numbers.
    Invite(Vec<(MemberId, Member)>),
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// Done, or done before.
    Done,
    /// To `AdmitMember`.
    Joined(Result<Joined, Error>),
    /// To `Register`.
    Registered(Result<Registered, Error>),
    /// To `AllocateIds`.
    Ids(Result<IdBlock, Error>),
    /// To `Start`.
    Started(Result<OperatorId, Refusal>),
    /// To `Configure`: whether the version was still the present one.
    Configured(bool),
    /// To `End`, `RemoveMember`, `Retire` and `Lose`: whether there was such a thing. To `Invite`: whether the places were free.
    Found(bool),
    /// To `Grant`, `Revoke` and `Demand`: the credential's id, or 0.
    Access(Result<u64, access::Refusal>),
}

/// What a command changed, for those who watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Ranges that are new or changed.
    pub ranges: Vec<RangeId>,
    /// Ranges that are no more.
    pub gone: Vec<RangeId>,
    /// Stores that are new or changed.
    pub stores: Vec<StoreId>,
    /// Whether operators or settings changed.
    pub plans: bool,
    /// Whether somebody may do something else now.
    pub access: bool,
}

impl Counters {
    /// Whether all ids in a description were minted.
    pub fn minted(&self, descriptor: &Descriptor) -> bool {
        let ids = descriptor
            .replicas
            .iter()
            .map(|replica| replica.id.0)
            .chain([descriptor.id.0]);
        ids.into_iter().all(|id| (1..self.range_or_replica).contains(&id))
    }
}

impl Mint for Counters {
    fn mint(&mut self) -> u64 {
        self.range_or_replica += 1;
        self.range_or_replica - 1
    }
}

impl State {
    /// Applies a command.
    pub fn apply(&mut self, command: &Command, changes: &mut Changes) -> Outcome {
        match command {
            Command::Found {
                cluster,
                number,
                founder,
            } => self.found(*cluster, *number, founder),
            Command::AdmitMember(join) => Outcome::Joined(self.admit(join)),
            Command::RemoveMember { name } => Outcome::Found(self.remove_member(name)),
            Command::Register { store, now_ms } => {
                Outcome::Registered(self.register(store, *now_ms, changes))
            }
            Command::AllocateIds { count } => Outcome::Ids(self.allocate(*count)),
            Command::Observe(seen) => {
                self.observe(seen, changes);
                Outcome::Done
            }
            Command::Start { intent, now_ms } => {
                let started = self.start(intent, *now_ms);
                // Who was refused waits for a change, and must not be woken by the refusal.
                changes.plans |= started.is_ok();
                Outcome::Started(started)
            }
            Command::Advance { id, step, now_ms } => {
                changes.plans = true;
                self.operators.advance(*id, *step, *now_ms);
                Outcome::Done
            }
            Command::End { id, status, now_ms } => {
                changes.plans = true;
                Outcome::Found(self.operators.end(*id, status.clone(), *now_ms))
            }
            Command::Retire { store, intent } => Outcome::Found(self.retire(*store, *intent, changes)),
            Command::Configure { from, settings } => {
                changes.plans = true;
                Outcome::Configured(self.configure(*from, settings))
            }
            Command::Grant(credential) => {
                changes.access = true;
                Outcome::Access(self.access.grant(credential))
            }
            Command::Revoke { id } => {
                changes.access = true;
                Outcome::Access(self.access.revoke(*id).map(|()| 0))
            }
            Command::Demand { required } => {
                changes.access = true;
                Outcome::Access(self.access.demand(*required).map(|()| 0))
            }
            Command::Lose { store, directory } => Outcome::Found(self.lose(*store, *directory, changes)),
            Command::Adopt(cluster, number, founder) => self.adopt(*cluster, *number, founder),
            Command::Invite(members) => Outcome::Found(self.invite(members)),
        }
    }

    fn found(&mut self, cluster: ClusterId, number: MemberId, founder: &Member) -> Outcome {
        if self.cluster.is_none() {
            self.cluster = Some(cluster);
            self.members.insert(number, founder.clone());
        }
        Outcome::Done
    }

    /// A member keeps its number for as long as it keeps its directory. Without the directory it has forgotten for whom it
    /// voted, so the number must not vote again: the name is refused until somebody removes the member, and gets another
    /// number then.
    fn admit(&mut self, join: &Join) -> Result<Joined, Error> {
        let cluster = self.cluster.ok_or(Error::NotBootstrapped)?;
        if let Some((theirs, _)) = join.known
            && theirs != cluster
        {
            return Err(Error::WrongCluster {
                ours: cluster,
                theirs,
            });
        }
        let member = Member {
            name: join.name.clone(),
            directory: join.directory,
            rpc_address: join.rpc_address.clone(),
            http_address: join.http_address.clone(),
            is_running: join.known.is_some(),
        };
        let known = self.members.iter_mut().find(|(_, known)| known.name == join.name);
        let number = match (known, join.known) {
            (Some((number, known)), before)
                if known.directory == join.directory || (known.is_awaited() && before.is_none()) =>
            {
                *known = Member {
                    is_running: known.is_running || member.is_running,
                    ..member
                };
                *number
            }
            (Some(_), _) | (None, Some(_)) => {
                return Err(Error::MemberReplaced {
                    name: join.name.clone(),
                });
            }
            (None, None) => {
                let number = self.number_for(&join.name, &join.members)?;
                self.members.insert(number, member);
                number
            }
        };
        Ok(Joined {
            cluster,
            member: number,
        })
    }

    fn number_for(&self, name: &str, members: &[String]) -> Result<MemberId, Error> {
        let position = members.iter().position(|member| member == name);
        let position =
            position.ok_or_else(|| Error::Invalid(format!("{name} is not one of its own --members")))?;
        let seat = u64::try_from(position).unwrap_or(u64::MAX).saturating_add(1);
        self.free_number(Seat(seat))
            .ok_or_else(|| Error::Invalid(format!("{name} can't have position {seat} in --members")))
    }

    fn remove_member(&mut self, name: &str) -> bool {
        let number = self
            .members
            .iter()
            .find(|(_, member)| member.name == name)
            .map(|(number, _)| *number);
        let Some(number) = number else { return false };
        self.members.remove(&number);
        self.retired.insert(number);
        true
    }

    fn register(
        &mut self,
        store: &Register,
        now_ms: u64,
        changes: &mut Changes,
    ) -> Result<Registered, Error> {
        let cluster = self.cluster.ok_or(Error::NotBootstrapped)?;
        let id = match store.known {
            Some((theirs, _)) if theirs != cluster => {
                return Err(Error::WrongCluster {
                    ours: cluster,
                    theirs,
                });
            }
            Some((_, id)) => self.known_store(id, store)?,
            None => self.new_store(store)?,
        };
        let registered = Store {
            id,
            name: store.name.clone(),
            directory: store.directory,
            rpc_address: store.rpc_address.clone(),
            http_address: store.http_address.clone(),
            labels: store.labels.clone(),
            intent: self
                .stores
                .get(&id)
                .map_or(StoreIntent::Active, |known| known.intent),
        };
        if self.stores.get(&id) != Some(&registered) {
            self.stores.insert(id, registered);
            changes.stores.push(id);
        }
        self.create_first_range(id, now_ms, changes);
        Ok(Registered { cluster, store: id })
    }

    fn retire(&mut self, id: StoreId, intent: StoreIntent, changes: &mut Changes) -> bool {
        let is_empty = !self.map.is_on(id)
            && !self
                .operators
                .running()
                .any(|operator| operator.stores().any(|store| store == id));
        let Some(store) = self.stores.get_mut(&id) else {
            return false;
        };
        let allowed = match (store.intent, intent) {
            (StoreIntent::Decommissioning | StoreIntent::Lost, StoreIntent::Removed) => is_empty,
            (StoreIntent::Removed | StoreIntent::Lost, _) | (_, StoreIntent::Removed | StoreIntent::Lost) => {
                false
            }
            _ => true,
        };
        if allowed && store.intent != intent {
            store.intent = intent;
            changes.stores.push(id);
        }
        allowed
    }

    fn known_store(&self, id: StoreId, store: &Register) -> Result<StoreId, Error> {
        if self.is_to_be_adopted(id) {
            return self.check_name(&store.name, id).map(|()| id);
        }
        let known = self.stores.get(&id).filter(|known| known.is_alive());
        let known = known
            .filter(|known| known.directory == store.directory)
            .ok_or_else(|| self.disown(id, |known| known.directory == store.directory))?;
        self.check_name(&store.name, known.id)?;
        Ok(known.id)
    }

    fn new_store(&mut self, store: &Register) -> Result<StoreId, Error> {
        if let Some(retry) = self
            .living_stores()
            .find(|known| known.directory == store.directory)
        {
            self.check_name(&store.name, retry.id)?;
            return Ok(retry.id);
        }
        self.check_name(&store.name, StoreId::NONE)?;
        let id = StoreId(self.next.store);
        self.next.store += 1;
        Ok(id)
    }

    fn check_name(&self, name: &str, owner: StoreId) -> Result<(), Error> {
        match self
            .living_stores()
            .find(|known| known.name == name && known.id != owner)
        {
            Some(taken) => Err(Error::NameTaken {
                name: name.to_owned(),
                store: taken.id,
            }),
            None => Ok(()),
        }
    }

    /// The first store of a cluster is told to create the first range. When another one is, [`bootstrap`] says.
    fn create_first_range(&mut self, on: StoreId, now_ms: u64, changes: &mut Changes) {
        if self.next.range_or_replica > 1 {
            return;
        }
        let range = RangeId(self.next.mint());
        let intent = bootstrap::intent(range, on, "the cluster has its first store".to_owned());
        changes.plans = true;
        // It can't be refused: there is no operator yet.
        let _ = self.start(&intent, now_ms);
    }

    fn allocate(&mut self, count: u32) -> Result<IdBlock, Error> {
        if !(1..=MAX_ID_BLOCK).contains(&count) {
            return Err(Error::Invalid(format!("a block has 1 to {MAX_ID_BLOCK} ids")));
        }
        if self.stores.is_empty() {
            return Err(Error::Invalid("there is no store that could use ids".to_owned()));
        }
        let first = self.next.range_or_replica;
        self.next.range_or_replica = first + u64::from(count);
        Ok(IdBlock { first, count })
    }

    fn observe(&mut self, seen: &[Descriptor], changes: &mut Changes) {
        let next = self.next;
        // An id that was never minted belongs to no cluster, or to another one.
        for descriptor in seen.iter().filter(|descriptor| next.minted(descriptor)) {
            if !bootstrap::is_expected(self, descriptor) {
                continue;
            }
            let learned = self.map.observe(descriptor);
            changes.ranges.extend(learned.changed.then_some(descriptor.id));
            changes.gone.extend(learned.gone);
        }
    }

    fn start(&mut self, intent: &Intent, now_ms: u64) -> Result<OperatorId, Refusal> {
        let running = self.operators.limited_len();
        let waits = !is_irrevocable(&intent.kind);
        if waits && running >= self.settings.max_operators as usize {
            return Err(Refusal::TooMany(running));
        }
        let mut next = self.next;
        let steps = plan::plan(self, intent.range, &intent.kind, &mut next)?;
        let given_up = self.operators.on_range(intent.range).map(|before| before.id);
        if let Some(before) = given_up {
            let why = match intent.kind {
                Kind::CreateFirst { .. } => "its store has left the cluster, and another is told",
                _ => "the range is brought back from one survivor",
            };
            let status = Status::Cancelled(why.to_owned());
            self.operators.end(before, status, now_ms);
        }
        let id = OperatorId(next.operator);
        next.operator += 1;
        self.next = next;
        let (intent, status) = (intent.clone(), Status::Running);
        self.operators.start(Operator {
            id,
            intent,
            steps,
            current: 0,
            status,
            created_ms: now_ms,
            ended_ms: None,
        });
        Ok(id)
    }

    fn configure(&mut self, from: u64, settings: &Settings) -> bool {
        if from != self.settings_version {
            return false;
        }
        self.settings = settings.clone();
        self.settings_version += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_common::proto;
    use holdfast_common::types::ids::ReplicaId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Epoch, Replica, Role};

    use super::*;
    use crate::tests::mock_cluster::{World, recovery, register};

    const OURS: ClusterId = ClusterId(7);

    fn registered(world: &mut World, store: Register) -> Result<u64, Error> {
        match world.apply(Command::Register { store, now_ms: 0 }) {
            Outcome::Registered(answer) => answer.map(|registered| registered.store.0),
            other => panic!("{other:?}"),
        }
    }

    fn joined(world: &mut World, join: Join) -> Result<u64, Error> {
        match world.apply(Command::AdmitMember(join)) {
            Outcome::Joined(answer) => answer.map(|joined| joined.member.0),
            other => panic!("{other:?}"),
        }
    }

    fn join(name: &str, directory: u64, known: Option<u64>) -> Join {
        let members = ["p", "q", "r"].map(str::to_owned).to_vec();
        let known = known.map(|number| (OURS, MemberId(number)));
        let (rpc_address, http_address) = (format!("{name}:1"), format!("{name}:2"));
        Join {
            name: name.to_owned(),
            members,
            known,
            directory,
            rpc_address,
            http_address,
        }
    }

    #[test]
    fn a_cluster_is_founded_once() {
        let mut world = World::new(&[]);
        let founder = world.state.members[&MemberId(1)].clone();
        world.apply(Command::Found {
            cluster: ClusterId(8),
            number: MemberId(2),
            founder,
        });
        assert_eq!((world.state.cluster, world.state.members.len()), (Some(OURS), 1));
    }

    #[test]
    fn registration_is_idempotent_by_directory() {
        let mut world = World::new(&["a"]);
        assert_eq!(
            registered(&mut world, register(1, "a")),
            Ok(1),
            "the answer was lost"
        );
        let moved = Register {
            known: Some((OURS, StoreId(1))),
            rpc_address: "elsewhere:1".into(),
            ..register(1, "a")
        };
        assert_eq!(registered(&mut world, moved), Ok(1));
        assert_eq!(world.state.stores[&StoreId(1)].rpc_address, "elsewhere:1");
        assert_eq!(registered(&mut world, register(2, "a")), Ok(2));
    }

    #[test]
    fn registrations_that_must_not_be_are_refused() {
        let mut world = World::new(&["a"]);
        let wiped = Register {
            directory: 9,
            ..register(1, "a")
        };
        assert_eq!(
            registered(&mut world, wiped),
            Err(Error::NameTaken {
                name: "store-1".into(),
                store: StoreId(1)
            })
        );
        let foreign = Register {
            known: Some((ClusterId(8), StoreId(1))),
            ..register(1, "a")
        };
        assert_eq!(
            registered(&mut world, foreign),
            Err(Error::WrongCluster {
                ours: OURS,
                theirs: ClusterId(8)
            })
        );
        let unknown = Register {
            known: Some((OURS, StoreId(5))),
            ..register(5, "a")
        };
        assert_eq!(
            registered(&mut world, unknown),
            Err(Error::Stranger(StoreId(5))),
            "nobody was given this id: the state that remembers the store is lost"
        );
        let other_directory = Register {
            known: Some((OURS, StoreId(1))),
            directory: 9,
            ..register(1, "a")
        };
        assert_eq!(
            registered(&mut world, other_directory),
            Err(Error::Stranger(StoreId(1))),
            "another store was given its id"
        );
        let nobody = State::default().apply(
            &Command::Register {
                store: register(1, "a"),
                now_ms: 0,
            },
            &mut Changes::default(),
        );
        assert_eq!(nobody, Outcome::Registered(Err(Error::NotBootstrapped)));
    }

    #[test]
    fn a_member_is_known_by_its_directory() {
        let mut world = World::new(&[]);
        assert_eq!(joined(&mut world, join("q", 2, None)), Ok(2));
        assert_eq!(
            joined(&mut world, join("q", 2, None)),
            Ok(2),
            "the answer was lost"
        );
        assert_eq!(joined(&mut world, join("q", 2, Some(2))), Ok(2));
        assert_eq!(
            joined(&mut world, join("q", 5, None)),
            Err(Error::MemberReplaced { name: "q".into() }),
            "wiped"
        );
        let foreign = Join {
            known: Some((ClusterId(8), MemberId(2))),
            ..join("q", 2, None)
        };
        assert_eq!(
            joined(&mut world, foreign),
            Err(Error::WrongCluster {
                ours: OURS,
                theirs: ClusterId(8)
            })
        );
    }

    #[test]
    fn a_removed_member_comes_back_under_another_number_and_only_with_an_empty_directory() {
        let mut world = World::new(&[]);
        joined(&mut world, join("q", 2, None)).unwrap();
        assert_eq!(
            world.apply(Command::RemoveMember { name: "q".into() }),
            Outcome::Found(true)
        );
        assert_eq!(
            joined(&mut world, join("q", 2, Some(2))),
            Err(Error::MemberReplaced { name: "q".into() })
        );
        let number = joined(&mut world, join("q", 5, None)).unwrap();
        assert_eq!((number, Seat::of(MemberId(number)).position()), (102, Some(1)));
    }

    #[test]
    fn the_first_range_is_planned_once() {
        let mut world = World::new(&[]);
        registered(&mut world, register(1, "a")).unwrap();
        registered(&mut world, register(2, "a")).unwrap();
        registered(&mut world, register(1, "a")).unwrap();
        let firsts: Vec<_> = world
            .state
            .operators
            .running()
            .map(|operator| &operator.intent.kind)
            .collect();
        assert_eq!(firsts, [&Kind::CreateFirst { on: StoreId(1) }]);
    }

    #[test]
    fn ids_are_never_given_twice() {
        let mut world = World::new(&["a"]);
        let mut block = |count| match world.apply(Command::AllocateIds { count }) {
            Outcome::Ids(answer) => answer,
            other => panic!("{other:?}"),
        };
        let (first, second) = (block(10).unwrap(), block(1).unwrap());
        assert!(first.first > 2, "1 and 2 are the first range and its replica");
        assert_eq!(second.first, first.first + 10);
        assert!(matches!(block(0), Err(Error::Invalid(_))));
        assert!(matches!(block(MAX_ID_BLOCK + 1), Err(Error::Invalid(_))));
        let next = world.start(1, Kind::Split { at: None }).unwrap();
        assert!(world.operator(next).names(ReplicaId(second.first + 2)));
    }

    #[test]
    fn ids_that_were_never_minted_are_not_learned() {
        let mut world = World::new(&["a"]);
        let replica = Replica {
            id: ReplicaId(2),
            store: StoreId(1),
            role: Role::Voter,
        };
        let epoch = Epoch {
            bounds: 9,
            membership: 9,
        };
        let stranger = Descriptor {
            id: RangeId(999),
            span: Span::everything(),
            epoch,
            replicas: vec![replica],
        };
        let before = world.state.clone();
        world.apply(Command::Observe(vec![stranger]));
        assert_eq!(world.state, before);
    }

    #[test]
    fn settings_change_from_the_version_that_was_read() {
        let mut world = World::new(&[]);
        let settings = Settings {
            replication_factor: 5,
            ..Settings::default()
        };
        assert_eq!(
            world.apply(Command::Configure {
                from: 0,
                settings: settings.clone()
            }),
            Outcome::Configured(true)
        );
        assert_eq!(
            world.apply(Command::Configure {
                from: 0,
                settings: Settings::default()
            }),
            Outcome::Configured(false)
        );
        assert_eq!(world.state.settings, settings);
    }

    #[test]
    fn too_many_operators_are_refused() {
        let mut world = World::new(&["a", "b"]);
        world.state.settings.max_operators = 1;
        world.start(1, Kind::AddReplica { to: StoreId(2) }).unwrap();
        assert_eq!(world.start(9, Kind::Split { at: None }), Err(Refusal::TooMany(1)));
    }

    #[test]
    fn irrevocable_operators_do_not_count_towards_the_limit() {
        let mut world = World::new(&["a"]);
        world.state.settings.max_operators = 1;
        let range = world.state.map.get(RangeId(1)).unwrap().clone();
        world.start(1, recovery(&range)).unwrap();
        let refusal = world.start(1, Kind::Split { at: None }).unwrap_err();
        assert!(
            matches!(refusal, Refusal::RangeBusy(..)),
            "not for the limit: {refusal}"
        );
    }

    #[test]
    fn a_refused_operator_wakes_nobody_who_waits_for_a_change() {
        let mut world = World::new(&["a"]);
        let intent = Intent {
            range: RangeId(1),
            kind: Kind::Split { at: None },
            source: "test".into(),
            why: "the test wants it".into(),
        };
        let start = Command::Start { intent, now_ms: 0 };
        let told = [(); 2].map(|()| {
            let mut changes = Changes::default();
            world.state.apply(&start, &mut changes);
            changes.plans
        });
        assert_eq!(told, [true, false]);
    }

    #[test]
    fn state_and_commands_survive_their_encoding() {
        let mut world = World::new(&["a", "b"]);
        world.replicate(&[2]);
        world.start(1, Kind::Split { at: None }).unwrap();
        let state: State = proto::decode(&proto::encode(&world.state)).unwrap();
        assert_eq!(state, world.state);
        let command = Command::Register {
            store: Register {
                labels: BTreeMap::new(),
                ..register(3, "a")
            },
            now_ms: 5,
        };
        assert_eq!(proto::decode::<Command>(&proto::encode(&command)), Ok(command));
    }
}
