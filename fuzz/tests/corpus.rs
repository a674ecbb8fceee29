//! Runs every fuzz target on its corpus and on seeded mutations of it. This finds less than minutes
//! of libFuzzer, but needs no extra tooling and runs with all other tests.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use holdfast_fuzz::{TARGETS, Target, run, seeds};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// Number of mutated inputs per target. Override with `HOLDFAST_FUZZ_CHANGES`.
const MUTATIONS: u64 = 20_000;

/// Seed for the mutations. Override with `HOLDFAST_FUZZ_SEED`.
const SEED: u64 = 1;

/// Maximum number of mutations applied to one input.
const MAX_MUTATIONS_PER_INPUT: usize = 4;

/// Boundary values for lengths and counts.
const EDGE_VALUES: [u64; 8] = [
    0,
    1,
    0x7f,
    0x80,
    0xffff,
    0xffff_ffff,
    u64::MAX >> 1,
    u64::MAX,
];

/// Serializes the tests in this binary, because memory is measured for the whole process.
static SERIAL: Mutex<()> = Mutex::new(());

fn serial_guard() -> MutexGuard<'static, ()> {
    SERIAL.lock().unwrap_or_else(PoisonError::into_inner)
}

fn corpus_dir(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target)
}

fn inputs(target: &Target) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(corpus_dir(target.name)).expect("read corpus directory");
    let mut inputs: Vec<_> = files
        .map(|file| {
            let file = file.expect("read directory entry");
            let name = file.file_name().to_string_lossy().into_owned();
            (name, fs::read(file.path()).expect("read input"))
        })
        .collect();
    inputs.sort();
    inputs
}

#[test]
fn corpus_and_mutations_pass_all_targets() {
    let _guard = serial_guard();
    for target in &TARGETS {
        let inputs = inputs(target);
        assert!(!inputs.is_empty(), "{} has no corpus", target.name);
        for (name, input) in &inputs {
            check_input(target, input, &format!("corpus/{}/{name}", target.name));
        }
        let mut rng = StdRng::seed_from_u64(env_or("HOLDFAST_FUZZ_SEED", SEED));
        for number in 0..env_or("HOLDFAST_FUZZ_CHANGES", MUTATIONS) {
            let (name, input) = inputs.choose(&mut rng).expect("corpus is not empty");
            let mut mutated = input.clone();
            for _ in 0..rng.random_range(1..=MAX_MUTATIONS_PER_INPUT) {
                mutate(&mut mutated, &inputs, &mut rng);
            }
            check_input(
                target,
                &mutated,
                &format!("mutation {number} of corpus/{}/{name}", target.name),
            );
        }
    }
}

fn env_or(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).ok();
    value.map_or(default, |number| {
        number.parse().expect("variable is a number")
    })
}

/// Runs one input. Saves a failing input to a temporary file for debugging.
fn check_input(target: &Target, input: &[u8], description: &str) {
    if catch_unwind(AssertUnwindSafe(|| run(target, input))).is_err() {
        let saved_path = std::env::temp_dir().join(format!("holdfast-fuzz-{}", target.name));
        fs::write(&saved_path, input).expect("save failing input");
        panic!(
            "{description} failed; input saved to {}",
            saved_path.display()
        );
    }
}

fn mutate(input: &mut Vec<u8>, corpus: &[(String, Vec<u8>)], rng: &mut StdRng) {
    let position = rng.random_range(0..=input.len());
    match rng.random_range(0..7) {
        0 => input.truncate(position),
        1 => {
            if let Some(byte) = input.get_mut(position) {
                *byte ^= 1 << rng.random_range(0..8);
            }
        }
        2 => {
            if let Some(byte) = input.get_mut(position) {
                *byte = rng.random();
            }
        }
        3 => {
            // Overwrite with a boundary value of random width and byte order.
            let edge = EDGE_VALUES.choose(rng).expect("list is not empty");
            let bytes = if rng.random() {
                edge.to_le_bytes()
            } else {
                edge.to_be_bytes()
            };
            let width = [1, 2, 4, 8].choose(rng).expect("list is not empty");
            let end = input.len().min(position + width);
            let len = end - position;
            input[position..end].copy_from_slice(&bytes[..len]);
        }
        4 => {
            let added: Vec<u8> = (0..rng.random_range(1..20)).map(|_| rng.random()).collect();
            input.splice(position..position, added);
        }
        5 => {
            let end = rng.random_range(position..=input.len().min(position + 40));
            input.drain(position..end);
        }
        _ => {
            let (_, other) = corpus.choose(rng).expect("corpus is not empty");
            let from = rng.random_range(0..=other.len());
            input.truncate(position);
            input.extend(&other[from..]);
        }
    }
}

/// `HOLDFAST_BLESS=1` regenerates the seed files.
#[test]
fn committed_seeds_match_the_generator() {
    let _guard = serial_guard();
    let seeds = seeds::all();
    if std::env::var_os("HOLDFAST_BLESS").is_some() {
        for target in &TARGETS {
            fs::create_dir_all(corpus_dir(target.name)).expect("create corpus directory");
            for (name, _) in inputs(target)
                .iter()
                .filter(|(name, _)| name.starts_with("seed-"))
            {
                fs::remove_file(corpus_dir(target.name).join(name)).expect("remove old seed");
            }
        }
        for seed in &seeds {
            fs::write(corpus_dir(seed.target).join(&seed.name), &seed.input).expect("write seed");
        }
    }
    let mut committed: Vec<_> = TARGETS
        .iter()
        .flat_map(|target| {
            inputs(target)
                .into_iter()
                .map(|(name, input)| (target.name, name, input))
        })
        .filter(|(_, name, _)| name.starts_with("seed-"))
        .collect();
    let mut generated: Vec<_> = seeds
        .into_iter()
        .map(|seed| (seed.target, seed.name, seed.input))
        .collect();
    committed.sort();
    generated.sort();
    let names = |list: &[(&str, String, Vec<u8>)]| {
        list.iter()
            .map(|(_, name, _)| name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        names(&committed),
        names(&generated),
        "seed corpus is out of date: run with HOLDFAST_BLESS=1"
    );
    assert_eq!(
        committed, generated,
        "seed corpus is out of date: run with HOLDFAST_BLESS=1"
    );
}
