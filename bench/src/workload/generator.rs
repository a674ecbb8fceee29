//! Operation generator. A client's operations depend only on the workload and the client's number.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};

use super::keys::{Key, KeySpace};
use super::{Workload, WorkloadKind};

/// Size of the random pool that values are sliced from. Large enough that a store gains little from
/// compression.
const VALUE_POOL_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    Read(Key),
    Update(Key),
    Scan { from: Key, limit: u32 },
}

/// Generates the operations and values of one client.
#[derive(Debug)]
pub(crate) struct OperationGenerator {
    workload: Workload,
    value_pool: Bytes,
    rng: SmallRng,
}

impl OperationGenerator {
    /// Returns a generator for each client. They share one pool of values.
    pub(crate) fn for_clients(workload: Workload) -> impl Iterator<Item = Self> {
        let mut rng = SmallRng::seed_from_u64(workload.seed);
        let mut value_pool = vec![0; VALUE_POOL_BYTES.max(workload.value_bytes)];
        rng.fill_bytes(&mut value_pool);
        let value_pool = Bytes::from(value_pool);
        (0..workload.clients).map(move |_| Self {
            workload,
            value_pool: value_pool.clone(),
            rng: SmallRng::from_rng(&mut rng),
        })
    }

    pub(crate) fn next_operation(&mut self) -> Operation {
        let Workload { kind, keys, .. } = self.workload;
        let key = KeySpace::new(keys).key(self.rng.random_range(0..keys));
        match kind {
            WorkloadKind::Get => Operation::Read(key),
            WorkloadKind::Mixed(reads) if self.rng.random_range(0..100) < reads => {
                Operation::Read(key)
            }
            WorkloadKind::Scan(limit) => Operation::Scan { from: key, limit },
            _ => Operation::Update(key),
        }
    }

    /// Returns a value to write: a random slice of the pool, which avoids a copy.
    pub(crate) fn next_value(&mut self) -> &[u8] {
        let length = self.workload.value_bytes;
        let start = self.rng.random_range(0..=self.value_pool.len() - length);
        &self.value_pool[start..start + length]
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn generator(argument: &str, client: usize) -> OperationGenerator {
        let workload = Workload::parse_from(["bench", argument]);
        OperationGenerator::for_clients(workload)
            .nth(client)
            .expect("the client exists")
    }

    fn operations(kind: &str, client: usize) -> Vec<Operation> {
        let mut generator = generator(kind, client);
        (0..10_000).map(|_| generator.next_operation()).collect()
    }

    #[test]
    fn operation_mix_matches_percentages() {
        let is_read = |operation: &Operation| matches!(operation, Operation::Read(_));
        let reads = |kind| operations(kind, 3).into_iter().filter(is_read).count();
        assert_eq!((reads("put"), reads("get")), (0, 10_000));
        assert!((7_800..8_200).contains(&reads("mixed:80")));
    }

    #[test]
    fn operations_depend_on_the_seed_and_the_client() {
        assert_eq!(operations("mixed", 3), operations("mixed", 3));
        assert_ne!(operations("mixed", 3), operations("mixed", 4));
        assert_ne!(operations("mixed", 3), operations("--seed=2", 3));
    }

    #[test]
    fn values_have_requested_length_and_differ() {
        for bytes in [0, 128, VALUE_POOL_BYTES + 1] {
            let mut generator = generator(&format!("--value-size={bytes}"), 0);
            assert_eq!(generator.next_value().len(), bytes);
        }
        let mut generator = generator("put", 0);
        assert_ne!(generator.next_value().to_vec(), generator.next_value());
    }
}
