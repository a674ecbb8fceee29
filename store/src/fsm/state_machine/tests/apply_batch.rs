use super::super::apply_batch::ApplyBatch;
use super::*;

/// Returns an entry with one write.
fn single_write(index: u64, at_ms: u64, write: Write) -> Entry {
    let (header, writes) = (header(index, at_ms), vec![write]);
    command(index, &Command::Writes { header, writes })
}

fn value(index: u64, ttl_ms: u64) -> Mutation {
    let value = index.to_string().into();
    Mutation::Put {
        value,
        ttl_ms,
        lease: LeaseId::NONE,
    }
}

/// Returns entries whose outcomes depend on their predecessors: few keys, conditions, short TTLs
/// and duplicate writes.
fn interdependent_entries() -> Vec<Entry> {
    let at = |index: u64| {
        if index.is_multiple_of(47) {
            return membership(index, &[(11, 1), (index, 2)]);
        }
        let mutation = match index % 5 {
            0 => Mutation::Delete,
            1 if index % 2 == 1 => Mutation::Expire,
            ttl_ms => value(index, ttl_ms - 1),
        };
        let sequence = index - u64::from(index.is_multiple_of(7));
        let mut write = write(sequence, &format!("{}/{}", index / 20, index % 3), mutation);
        if index.is_multiple_of(2) {
            write.condition = Condition::Absent;
        }
        single_write(index, index / 2, write)
    };
    (INITIAL_LOG_INDEX + 1..200).map(at).collect()
}

#[tokio::test]
async fn state_is_independent_of_batch_boundaries() {
    let mut final_states = Vec::new();
    for batch_size in [1, 2, 7, 200] {
        let dir = TempDir::new().unwrap();
        let mut machine = bootstrap(&dir, Arc::default()).await;
        for entries in interdependent_entries().chunks(batch_size) {
            apply_all(&mut machine, entries.to_vec()).await;
            assert_eq!(
                machine.shared.read().applied,
                entries.last().map(|last| last.log_id)
            );
            // Force a commit, so that later deletes apply to rows that are already in the engine.
            drop(machine.engine.snapshot().await.unwrap());
        }
        final_states.push((rows(&machine.engine).await, machine.into_state()));
        assert_eq!(
            final_states.last(),
            final_states.first(),
            "batch size {batch_size}"
        );
    }
}

#[tokio::test]
async fn ttl_starts_at_the_timestamp_of_its_own_entry() {
    let dir = TempDir::new().unwrap();
    let mut machine = bootstrap(&dir, Arc::default()).await;
    machine.engine.take_earliest_expiry();
    let early = single_write(INITIAL_LOG_INDEX + 1, 1_000, write(1, "a", value(1, 500)));
    let late = single_write(INITIAL_LOG_INDEX + 2, 9_000, write(2, "b", value(2, 100)));
    apply_all(&mut machine, [early, late]).await;
    assert_eq!(machine.engine.take_earliest_expiry(), 1_500);
}

#[test]
fn batch_is_bounded_in_keys_and_bytes() {
    let entries_of = |writes: usize, bytes: usize| {
        let (header, writes) = (header(1, 1), vec![write(1, "k", Mutation::Delete); writes]);
        let (mut batch, command) = (ApplyBatch::default(), Command::Writes { header, writes });
        while batch.can_add(&command, bytes) {
            batch.push(initial_log_id(), command.clone(), bytes);
        }
        batch.entries().len()
    };
    assert_eq!(
        [0, 1, 10, 33].map(|writes| entries_of(writes, 100)),
        [32, 32, 3, 0]
    );
    assert_eq!(entries_of(1, 10_000), 3);
}

#[test]
fn lock_entry_ends_its_batch() {
    let decoded = |entry: Entry| match entry.payload {
        Payload::Normal(command) => Command::decode(&command.0).unwrap(),
        other => panic!("{other:?}"),
    };
    let (plain, locking) = (
        decoded(put(1, "a", "1")),
        decoded(snapshots::lock_and_commit_entry(2)),
    );
    let mut batch = ApplyBatch::default();
    batch.push(initial_log_id(), plain.clone(), 100);
    assert!(batch.can_add(&locking, 100));
    batch.push(initial_log_id(), locking, 100);
    assert!(!batch.can_add(&plain, 100));
}
