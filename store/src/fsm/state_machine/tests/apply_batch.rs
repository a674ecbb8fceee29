use super::super::apply_batch::Run;
use super::*;

/// An entry with one write.
fn one(index: u64, at_ms: u64, write: Write) -> Entry {
    let (stamp, writes) = (Revision::at_millis(at_ms), vec![write]);
    command(index, &Command::Writes { stamp, writes })
}

fn value(index: u64, ttl_ms: u64) -> Mutation {
    let value = index.to_string().into();
    Mutation::Put { value, ttl_ms }
}

/// Entries whose outcomes depend on those just before them: few keys, conditions, short lives, and writes that are sent again.
fn entangled() -> Vec<Entry> {
    let at = |index: u64| {
        if index.is_multiple_of(47) {
            return membership(index, &[(11, 1), (index, 2)]);
        }
        let mutation = match index % 5 {
            0 => Mutation::Delete,
            ttl_ms => value(index, ttl_ms - 1),
        };
        let sequence = index - u64::from(index.is_multiple_of(7));
        let mut write = write(sequence, &format!("{}/{}", index / 20, index % 3), mutation);
        if index.is_multiple_of(2) {
            write.condition = Condition::Absent;
        }
        one(index, index / 2, write)
    };
    (BIRTH_INDEX + 1..200).map(at).collect()
}

#[tokio::test]
async fn replicas_end_up_the_same_wherever_their_runs_begin_and_end() {
    let mut ends = Vec::new();
    for together in [1, 2, 7, 200] {
        let dir = TempDir::new().unwrap();
        let mut machine = first(&dir, Arc::default()).await;
        for entries in entangled().chunks(together) {
            apply_all(&mut machine, entries.to_vec()).await;
            assert_eq!(
                machine.shared.read().applied,
                entries.last().map(|last| last.log_id)
            );
            // Committed, so that removals meet rows that the database has.
            drop(machine.engine.view().await.unwrap());
        }
        ends.push((rows(&machine.engine).await, machine.into_state()));
        assert_eq!(ends.last(), ends.first(), "{together} at a time");
    }
}

#[tokio::test]
async fn a_record_expires_by_the_time_of_its_own_entry() {
    let dir = TempDir::new().unwrap();
    let mut machine = first(&dir, Arc::default()).await;
    machine.shared.first_expiry().forget();
    let early = one(BIRTH_INDEX + 1, 1_000, write(1, "a", value(1, 500)));
    let late = one(BIRTH_INDEX + 2, 9_000, write(2, "b", value(2, 100)));
    apply_all(&mut machine, [early, late]).await;
    assert_eq!(machine.shared.first_expiry().get(), 1_500);
}

#[tokio::test]
async fn a_follower_of_a_watched_range_remembers_every_change() {
    let dir = TempDir::new().unwrap();
    let mut machine = first(&dir, Arc::default()).await;
    let shared = machine.shared();
    let changes = shared.feed().count_changes();
    apply_all(&mut machine, (1..=5).map(|at| put(BIRTH_INDEX + at, "a", "1"))).await;
    assert_eq!(changes(), Some(5));
}

#[test]
fn a_run_is_bounded_in_keys_and_in_bytes() {
    let entries_of = |writes: usize, bytes: usize| {
        let (stamp, writes) = (Revision(1), vec![write(1, "k", Mutation::Delete); writes]);
        let (mut run, command) = (Run::default(), Command::Writes { stamp, writes });
        while run.has_room_for(&command, bytes) {
            run.push(birth_log_id(), command.clone(), bytes);
        }
        run.entries().len()
    };
    assert_eq!(
        [0, 1, 10, 33].map(|writes| entries_of(writes, 100)),
        [32, 32, 3, 0]
    );
    assert_eq!(entries_of(1, 10_000), 3);
}

#[test]
fn nothing_follows_locks_in_their_run() {
    let decoded = |entry: Entry| match entry.payload {
        Payload::Normal(command) => Command::decode(&command.0).unwrap(),
        other => panic!("{other:?}"),
    };
    let (plain, locking) = (decoded(put(1, "a", "1")), decoded(snapshots::transactions(2)));
    let mut run = Run::default();
    run.push(birth_log_id(), plain.clone(), 100);
    assert!(run.has_room_for(&locking, 100));
    run.push(birth_log_id(), locking, 100);
    assert!(!run.has_room_for(&plain, 100));
}
