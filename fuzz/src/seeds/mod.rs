//! Seed corpus: valid values in their production encoding, from which mutations start.
//!
//! `HOLDFAST_BLESS=1 cargo test -p holdfast-fuzz` regenerates them in `corpus/`. Seed file names
//! start with `seed-`. Regression inputs have other names and are kept.

mod cluster;
mod data;
mod disk;
mod external;
mod files;
mod grpc;
mod txn;

/// One seed input for a fuzz target.
pub struct Seed {
    /// Name of the target.
    pub target: &'static str,
    /// File name in the target's corpus directory.
    pub name: String,
    /// The input bytes.
    pub input: Vec<u8>,
}

impl Seed {
    fn new(target: &'static str, name: &str, input: Vec<u8>) -> Self {
        let name = format!("seed-{name}");
        Self {
            target,
            name,
            input,
        }
    }
}

/// Returns all seeds. The result is deterministic.
pub fn all() -> Vec<Seed> {
    let mut seeds = external::seeds();
    seeds.extend(data::seeds());
    seeds.extend(cluster::seeds());
    seeds.extend(disk::seeds());
    seeds.extend(txn::seeds());
    seeds.extend(files::seeds());
    seeds.extend(grpc::seeds());
    seeds
}
