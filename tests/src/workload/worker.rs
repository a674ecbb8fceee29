//! The seeded mix of operations that each client runs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::keys::{self, KeyKind};
use super::recorder::{Mutation, Recorder};
use super::{KEY_PREFIXES, Recording, WorkloadShared};
use crate::history::WriteCondition;

/// Runs one client until the workload stops.
pub(super) async fn run_client(
    shared: Arc<WorkloadShared>,
    client: usize,
    group: usize,
    seed: u64,
) -> Recording {
    let mut rng = StdRng::seed_from_u64(seed ^ (client as u64) << 32);
    let mut recorder = Recorder::new(shared.clone(), client);
    while !shared.stop.load(Ordering::Relaxed) {
        if rng.random_bool(0.005) {
            wide_scan(&mut recorder, &mut rng).await;
            continue;
        }
        let (kind, key) = shared.groups[group].choose(&mut rng);
        match kind {
            KeyKind::Register => register(&mut recorder, &mut rng, &key).await,
            KeyKind::CompareAndSet => {
                read_modify_write(&mut recorder, &mut rng, &key, |_, unique| unique).await
            }
            KeyKind::List => {
                let append = |list: &str, unique| format!("{list} {unique}").trim().to_owned();
                read_modify_write(&mut recorder, &mut rng, &key, append).await;
            }
            KeyKind::Counter => {
                let increment = |count: &str, unique| {
                    let count: u64 = count
                        .split(' ')
                        .next()
                        .and_then(|count| count.parse().ok())
                        .unwrap_or(0);
                    format!("{} {unique}", count + 1)
                };
                read_modify_write(&mut recorder, &mut rng, &key, increment).await;
            }
            KeyKind::Set => set(&mut recorder, &mut rng, &key).await,
            KeyKind::Ephemeral => ephemeral(&mut recorder, &mut rng, &key).await,
        }
    }
    recorder.take()
}

/// Reads or writes a register or its twin, or writes both in one transaction.
async fn register(recorder: &mut Recorder, rng: &mut StdRng, key: &str) {
    let twin = keys::twin_key(key);
    let target: &str = if rng.random_bool(0.2) { &twin } else { key };
    if rng.random_bool(0.5) {
        recorder.get(target).await;
        return;
    }
    let (value, idempotent) = (recorder.unique_value(), rng.random_bool(0.5));
    if rng.random_bool(0.3) {
        let both = Mutation::PutBoth(value);
        recorder
            .mutate(key, both, WriteCondition::None, idempotent)
            .await;
    } else {
        recorder
            .write(target, value, WriteCondition::None, idempotent)
            .await;
    }
}

/// Reads, writes with or without a TTL, and deletes. Some mutations are conditional on the
/// preceding read.
async fn ephemeral(recorder: &mut Recorder, rng: &mut StdRng, key: &str) {
    let current = match rng.random_bool(0.6) {
        true => recorder.get(key).await,
        false => None,
    };
    let condition = match &current {
        _ if rng.random_bool(0.5) => WriteCondition::None,
        None => WriteCondition::None,
        Some(None) => WriteCondition::Absent,
        Some(Some(version)) => WriteCondition::Revision(version.revision),
    };
    let mutation = match rng.random_range(0..10) {
        0..4 => return,
        // A delete cannot be conditional on absence.
        4..7 if condition != WriteCondition::Absent => Mutation::Delete,
        4..9 => {
            let ttl = recorder.time_to_live(rng.random_bool(0.7));
            Mutation::Put(recorder.unique_value(), Some(ttl))
        }
        _ => Mutation::Put(recorder.unique_value(), None),
    };
    recorder
        .mutate(key, mutation, condition, rng.random_bool(0.5))
        .await;
}

/// Reads a key and usually writes back an updated value with a compare-and-set.
async fn read_modify_write(
    recorder: &mut Recorder,
    rng: &mut StdRng,
    key: &str,
    update: impl Fn(&str, String) -> String,
) {
    let Some(current) = recorder.get(key).await else {
        return;
    };
    if rng.random_bool(0.2) {
        return;
    }
    let unique = recorder.unique_value();
    let (value, condition) = match &current {
        None => (update("", unique), WriteCondition::Absent),
        Some(version) => (
            update(&version.value, unique),
            WriteCondition::Revision(version.revision),
        ),
    };
    recorder
        .write(key, value, condition, rng.random_bool(0.5))
        .await;
}

/// Adds a member to a set, or scans the set.
async fn set(recorder: &mut Recorder, rng: &mut StdRng, key: &str) {
    if rng.random_bool(0.2) {
        let reverse = rng.random_bool(0.3);
        recorder
            .scan(&format!("{key}/"), &format!("{key}0"), reverse)
            .await;
        return;
    }
    // Half of the members come from a small pool, so that several clients race to add them and at
    // most one succeeds.
    let member = match rng.random_bool(0.5) {
        true => rng.random_range(0..150).to_string(),
        false => recorder.unique_value(),
    };
    let value = recorder.unique_value();
    recorder
        .write(
            &format!("{key}/{member}"),
            value,
            WriteCondition::Absent,
            rng.random_bool(0.5),
        )
        .await;
}

/// Scans one key prefix, several, or the whole key space.
async fn wide_scan(recorder: &mut Recorder, rng: &mut StdRng) {
    let first = rng.random_range(0..KEY_PREFIXES.len());
    let (from, to) = match rng.random_range(0..4) {
        0 => ("", ""),
        1 => (KEY_PREFIXES[first], "z"),
        _ => (
            KEY_PREFIXES[first],
            KEY_PREFIXES.get(first + 1).copied().unwrap_or("z"),
        ),
    };
    recorder.scan(from, to, rng.random_bool(0.3)).await;
}
