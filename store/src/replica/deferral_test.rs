use bytes::Bytes;
use holdfast_common::clock;
use holdfast_common::ids::ReplicaId;
use holdfast_common::raft::types::{self, Entry};
use holdfast_common::revision::Revision;

use super::*;
use crate::command::Command;

/// Has entry 101, and was told the commit of 100.
struct Follower {
    deferral: Deferral,
    term: u64,
    last: u64,
    now: Instant,
}

impl Follower {
    fn new() -> Self {
        let mut follower = Self {
            deferral: Deferral::default(),
            term: 1,
            last: 100,
            now: clock::now(),
        };
        assert_eq!(follower.write(), 100);
        follower
    }

    /// Gets an append, and returns the commit that its group is told.
    fn append(&mut self, command: Option<Bytes>, commit: u64) -> u64 {
        let prev_log_id = Some(id(self.last));
        self.last += u64::from(command.is_some());
        let entry = command.map(|command| Entry {
            log_id: id(self.last),
            payload: Payload::Normal(types::Command(command)),
        });
        let mut append = Append {
            vote: Vote::new_committed(self.term, ReplicaId(1)),
            prev_log_id,
            leader_commit: Some(id(commit)),
            entries: entry.into_iter().collect(),
        };
        self.deferral.defer(&mut append, self.now);
        index(append.leader_commit)
    }

    /// Gets a small write, with the commit of all before it.
    fn write(&mut self) -> u64 {
        self.append(Some(writes(100)), self.last)
    }
}

fn id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

fn writes(bytes: usize) -> Bytes {
    let mut command = command::encode_writes(Revision(1), [].iter()).to_vec();
    command.resize(bytes, 0);
    command.into()
}

#[test]
fn commits_gather_until_they_are_many() {
    let mut follower = Follower::new();
    let mut told: Vec<_> = (0..40).map(|_| follower.write()).collect();
    told.dedup();
    assert_eq!(told, [100, 116, 132]);
}

#[test]
fn or_until_they_are_old() {
    let mut follower = Follower::new();
    let told = [(); 4].map(|()| {
        follower.now += LONGEST / 2;
        follower.write()
    });
    assert_eq!(told, [100, 102, 102, 104]);
}

#[test]
fn or_until_they_are_large() {
    let mut follower = Follower::new();
    let told = [101, 102, 103].map(|commit| follower.append(Some(writes(ENOUGH_BYTES / 2)), commit));
    assert_eq!(told, [100, 102, 102]);
}

#[test]
fn what_may_be_a_leaders_last_word_is_told() {
    assert_eq!(Follower::new().append(None, 101), 101);
    assert_eq!(Follower::new().append(Some(writes(100)), 102), 102);
}

#[test]
fn nothing_waits_until_what_is_more_than_writes_is_committed() {
    let mut follower = Follower::new();
    follower.append(Some(Command::Freeze { bounds: 1 }.encode()), 100);
    let told = [101, 102, 103].map(|commit| follower.append(Some(writes(100)), commit));
    assert_eq!(told, [101, 102, 102]);
}

#[test]
fn nor_until_a_new_leader_has_committed_what_it_found() {
    let mut follower = Follower::new();
    assert_eq!(follower.write(), 100);
    follower.term += 1;
    let told = [101, 102, 103].map(|commit| follower.append(Some(writes(100)), commit));
    assert_eq!(told, [101, 102, 102]);
}

#[test]
fn nor_while_somebody_reads() {
    let mut follower = Follower::new();
    follower.deferral.note_read(follower.now);
    assert_eq!([follower.write(), follower.write()], [101, 102]);
    follower.now += READER_STAYS;
    assert_eq!([follower.write(), follower.write()], [103, 103]);
}

#[test]
fn a_group_is_staler_until_it_knows_what_was_withheld() {
    let mut follower = Follower::new();
    assert_eq!(follower.deferral.delay(Some(id(100))), Duration::ZERO);
    follower.write();
    // It may have answered before this reached it.
    follower.append(None, 102);
    assert_eq!(follower.deferral.delay(Some(id(100))), LONGEST);
    assert_eq!(follower.deferral.delay(Some(id(101))), Duration::ZERO);
}
