//! Who has which place among the members.
//!
//! `--members` names those with whom a member was first started; those that were added since are in the replicated state, and before that in the
//! log. So the older members need not be told of them, and one that starts again with what it was given then finds them all the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_common::proto::placement::{Error, Join};
use holdfast_common::types::ids::MemberId;
use parking_lot::RwLock;

use super::member_slot::Seat;
use crate::fsm::command::Command;
use crate::fsm::state::{Member, State};
use crate::server::config::{Invalid, Peers};

/// What to dial for members, as far as this one has been told. An address whose member was not agreed on, or has left, does no harm: nobody answers
/// to a number that is not his.
#[derive(Debug, Default)]
pub struct Addresses(RwLock<BTreeMap<Seat, Arc<str>>>);

impl Addresses {
    /// Takes in what the state says.
    pub fn learn(&self, members: &BTreeMap<MemberId, Member>) {
        let mut told = self.0.write();
        for (number, member) in members {
            told.insert(Seat::of(*number), member.rpc_address.as_str().into());
        }
    }

    /// Takes in what a command in the log says of members that the state does not know yet.
    pub fn hear(&self, command: &Command) {
        let mut told = self.0.write();
        match command {
            Command::Invite(members) => {
                for (number, member) in members {
                    let address = || member.rpc_address.as_str().into();
                    told.entry(Seat::of(*number)).or_insert_with(address);
                }
            }
            Command::AdmitMember(join) => {
                let mut seats = (1..).map(Seat).zip(&join.members);
                if let Some((seat, _)) = seats.find(|(_, name)| **name == join.name) {
                    let address = || join.rpc_address.as_str().into();
                    told.entry(seat).or_insert_with(address);
                }
            }
            _ => {}
        }
    }

    /// What to dial for the member with this number.
    pub fn address(&self, number: MemberId) -> Option<Arc<str>> {
        self.0.read().get(&Seat::of(number)).cloned()
    }

    /// What to dial for those behind so many places.
    pub fn behind(&self, places: usize) -> Vec<Arc<str>> {
        let told = self.0.read();
        let behind = told.iter().filter(|(seat, _)| seat.position() >= Some(places));
        behind.map(|(_, address)| address.clone()).collect()
    }
}

/// The members' names and what to dial for each, in the order of their places. One is free whose member was removed, unless the command line says
/// who comes back there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Places(Vec<Option<(String, String)>>);

impl Places {
    /// Those that the command line gives, and those that the state has beyond.
    pub fn of(given: &Peers, state: &State) -> Self {
        let named = |name: String| {
            let address = given.address_of(&name)?.to_owned();
            Some((name, address))
        };
        let mut places: Vec<_> = given.names().into_iter().map(named).collect();
        let used = state.members.keys().chain(&state.retired);
        let used = used.filter_map(|number| Seat::of(*number).position()).max();
        let count = used.map_or(0, |last| last + 1).max(places.len());
        places.resize(count, None);
        for (number, member) in &state.members {
            let Some(position) = Seat::of(*number).position() else {
                continue;
            };
            let place = &mut places[position];
            if place.as_ref().is_none_or(|(name, _)| *name != member.name) {
                *place = Some((member.name.clone(), member.rpc_address.clone()));
            }
        }
        Self(places)
    }

    /// All members as `--members` has them.
    pub fn named(&self) -> Vec<String> {
        let taken = self.0.iter().flatten();
        taken.map(|(name, address)| format!("{name}={address}")).collect()
    }

    /// What to dial for each.
    pub fn addresses(&self) -> Vec<String> {
        let taken = self.0.iter().flatten();
        taken.map(|(_, address)| address.clone()).collect()
    }

    /// Checks the list with which a member comes for the first time: whoever is in it has to be in the same place here. It may end before the
    /// others. One that comes back has its number, whatever it is told.
    ///
    /// # Errors
    /// Why it can't come with that.
    pub fn check(&self, join: &Join) -> Result<(), Error> {
        if join.known.is_some() {
            return Ok(());
        }
        let mut both = join.members.iter().zip(&self.0);
        if both.any(|(name, place)| place.as_ref().is_some_and(|(known, _)| known != name)) {
            return Err(Error::Invalid(format!(
                "--members must name the same members in the same order everywhere: here they are {:?}",
                self.named()
            )));
        }
        match join.members.get(self.0.len()) {
            Some(unknown) => Err(Error::Invalid(format!(
                "{unknown} is no member: first run `holdfast placement add` with all that are to come"
            ))),
            None => Ok(()),
        }
    }

    /// Who is to be invited, and under which numbers, so that these `NAME=RPC` are members, too: nobody who is one.
    ///
    /// # Errors
    /// One is at another address, there would be another number of members than may be, or a place is free: whose it was is not known any more, and
    /// others may still name him.
    pub fn invite(&self, wanted: &[String], state: &State) -> Result<Vec<(MemberId, Member)>, Invalid> {
        let wrong = |what: String| Invalid::Members(what);
        if self.0.contains(&None) {
            let why = "one was removed: first start one in its place, with an empty data directory and the same --members";
            return Err(wrong(why.to_owned()));
        }
        let (mut places, mut invited) = (self.0.clone(), Vec::new());
        for item in wanted {
            let pair = item.split_once('=');
            let (name, address) = pair.ok_or_else(|| wrong(format!("{item:?} is not NAME=RPC")))?;
            if let Some((_, known)) = places.iter().flatten().find(|(known, _)| known == name) {
                if known != address {
                    return Err(wrong(format!("{name} is one already, at {known}")));
                }
                continue;
            }
            let seat = (1..).map(Seat).nth(places.len());
            let number = seat.and_then(|seat| state.free_number(seat));
            let number = number.ok_or_else(|| wrong(format!("there is no place for {name}")))?;
            invited.push((number, Member::awaited(name, address)));
            places.push(Some((name.to_owned(), address.to_owned())));
        }
        Peers::parse(&Self(places).named())?;
        Ok(invited)
    }
}

impl State {
    /// The number that a new member gets at a place.
    pub(crate) fn free_number(&self, seat: Seat) -> Option<MemberId> {
        let all = self.members.keys().chain(&self.retired);
        let first = all.map(|number| Seat::generation(*number)).min();
        seat.numbers(first.unwrap_or_default())
            .find(|number| !self.retired.contains(number) && !self.members.contains_key(number))
    }

    /// Keeps places for members that are to come: for all of them, or for none if somebody has come in between.
    pub(crate) fn invite(&mut self, invited: &[(MemberId, Member)]) -> bool {
        let is_free = |(number, member): &(MemberId, Member)| {
            let mut members = self.members.iter();
            !self.retired.contains(number)
                && members.all(|(taken, known)| taken != number && known.name != member.name)
        };
        let are_free = invited.iter().all(is_free);
        if are_free {
            self.members.extend(invited.iter().cloned());
        }
        are_free
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ClusterId;

    use super::*;
    use crate::fsm::command::{Changes, Outcome};

    const CLUSTER: ClusterId = ClusterId(7);

    fn peers(members: &[&str]) -> Peers {
        let members: Vec<String> = members.iter().map(|&member| member.into()).collect();
        Peers::parse(&members).unwrap()
    }

    fn texts(items: &[&str]) -> Vec<String> {
        items.iter().map(|&item| item.into()).collect()
    }

    fn apply(state: &mut State, command: &Command) -> Outcome {
        let outcome = state.apply(command, &mut Changes::default());
        state.validate().unwrap();
        outcome
    }

    /// What `name` says when it starts with a new directory and these names.
    fn newcomer(name: &str, members: &[&str]) -> Join {
        Join {
            name: name.into(),
            members: texts(members),
            known: None,
            // A letter: each has its own.
            directory: name.as_bytes()[0].into(),
            rpc_address: format!("{name}:1"),
            http_address: format!("{name}:2"),
        }
    }

    /// A cluster that `a` has founded alone.
    fn alone() -> State {
        let mut state = State::default();
        let founder = Member {
            name: "a".into(),
            directory: 1,
            rpc_address: "a:1".into(),
            http_address: "a:2".into(),
            is_running: true,
        };
        let found = Command::Found {
            cluster: CLUSTER,
            number: MemberId(1),
            founder,
        };
        apply(&mut state, &found);
        state
    }

    fn invite(state: &mut State, given: &Peers, wanted: &[&str]) {
        let invited = Places::of(given, state).invite(&texts(wanted), state).unwrap();
        assert_eq!(apply(state, &Command::Invite(invited)), Outcome::Found(true));
    }

    fn admitted(state: &mut State, join: Join) -> Result<u64, Error> {
        match apply(state, &Command::AdmitMember(join)) {
            Outcome::Joined(joined) => joined.map(|joined| joined.member.0),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn who_was_invited_comes_to_his_place_and_nobody_else_does() {
        let (mut state, given) = (alone(), peers(&["a=a:1"]));
        let all = ["a", "b", "c"];
        let early = Places::of(&given, &state).check(&newcomer("b", &all));
        assert!(early.unwrap_err().to_string().contains("placement add"));

        invite(&mut state, &given, &["b=b:1", "c=c:1"]);
        invite(&mut state, &given, &["c=c:1", "b=b:1"]);
        let places = Places::of(&given, &state);
        assert_eq!(places.named(), ["a=a:1", "b=b:1", "c=c:1"]);
        places.check(&newcomer("b", &all)).unwrap();
        places.check(&newcomer("c", &["a", "c", "b"])).unwrap_err();
        places
            .check(&newcomer("d", &["a", "b", "c", "d", "e"]))
            .unwrap_err();

        assert_eq!(admitted(&mut state, newcomer("c", &all)), Ok(3));
        assert_eq!(admitted(&mut state, newcomer("c", &all)), Ok(3), "again");
        let other = Join {
            directory: 71,
            ..newcomer("c", &all)
        };
        assert_eq!(
            admitted(&mut state, other),
            Err(Error::MemberReplaced { name: "c".into() })
        );
        assert_eq!(admitted(&mut state, newcomer("b", &all)), Ok(2));
    }

    #[test]
    fn there_are_one_three_or_five_each_at_one_address() {
        let (state, given) = (alone(), peers(&["a=a:1"]));
        let refused = |wanted: &[&str]| {
            let places = Places::of(&given, &state);
            places.invite(&texts(wanted), &state).unwrap_err().to_string()
        };
        assert!(refused(&["b=b:1"]).contains("1, 3 or 5"));
        assert!(refused(&["b=b:1", "c=b:1"]).contains("twice"));
        assert!(refused(&["b=b:1", "c"]).contains("NAME=RPC"));
        assert!(refused(&["a=elsewhere:1"]).contains("a:1"));
    }

    #[test]
    fn a_place_that_was_left_is_taken_by_whoever_comes_with_the_same_list() {
        let (mut state, given) = (alone(), peers(&["a=a:1"]));
        let all = ["a", "b", "c"];
        invite(&mut state, &given, &["b=b:1", "c=c:1"]);
        apply(&mut state, &Command::RemoveMember { name: "b".into() });
        let places = Places::of(&given, &state);
        assert_eq!(places.named(), ["a=a:1", "c=c:1"]);
        let more = places.invite(&texts(&["d=d:1", "e=e:1"]), &state);
        assert!(more.unwrap_err().to_string().contains("in its place"));
        places.check(&newcomer("b", &all)).unwrap();
        assert_eq!(admitted(&mut state, newcomer("b", &all)), Ok(102));
        invite(&mut state, &given, &["d=d:1", "e=e:1"]);
    }

    #[test]
    fn the_command_line_says_where_those_are_that_it_names() {
        let (mut state, given) = (alone(), peers(&["a=a:1"]));
        invite(&mut state, &given, &["b=b:1", "c=c:1"]);
        let moved = peers(&["a=a:1", "b=new:1", "c=c:1"]);
        let named = Places::of(&moved, &state).named();
        assert_eq!(named, ["a=a:1", "b=new:1", "c=c:1"]);
    }

    #[test]
    fn members_are_found_before_it_is_known_that_they_are_some() {
        let (mut state, told) = (alone(), Addresses::default());
        told.learn(&state.members);
        let invited = Command::Invite(vec![(MemberId(2), Member::awaited("b", "b:1"))]);
        told.hear(&invited);
        told.hear(&Command::AdmitMember(newcomer("c", &["a", "b", "c"])));
        let at = |number| told.address(MemberId(number)).map(|address| address.to_string());
        assert_eq!(
            (at(2), at(3), at(4)),
            (Some("b:1".into()), Some("c:1".into()), None)
        );
        assert_eq!(at(102), at(2), "a replacement is where its predecessor was");
        assert_eq!(told.behind(1).len(), 2);

        let moved = Member {
            rpc_address: "new:1".into(),
            ..Member::awaited("b", "")
        };
        state.members.insert(MemberId(2), moved);
        told.learn(&state.members);
        told.hear(&invited);
        assert_eq!(
            at(2),
            Some("new:1".into()),
            "the state knows better than an old entry"
        );
    }
}
