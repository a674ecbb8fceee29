//! Operation generator. The next operation is a pure function of the workload, the seed and the
//! inserts so far.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};

use super::zipf::{Zipfian, scramble};
use super::{Distribution, Workload, WorkloadKind, Ycsb};

/// Size of the random pool that values are sliced from. Large enough that a store gains little from
/// compression.
const VALUE_POOL_BYTES: usize = 64 << 10;

/// An operation. Keys are identified by their index in the key space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    Read(u64),
    Update(u64),
    Insert(u64),
    Scan { from: u64, limit: u32 },
    ReadModifyWrite(u64),
}

/// State shared by all clients of a run: operation mix, key distribution, value pool and current
/// key count.
#[derive(Debug)]
pub(crate) struct WorkloadPlan {
    mix: OperationMix,
    key_chooser: KeyChooser,
    keys: u64,
    /// Next unused key index: the number of loaded keys plus the inserts so far.
    next_index: AtomicU64,
    value_pool: Vec<u8>,
    value_bytes: usize,
    seed: u64,
}

/// Generates the operations and values of one client.
#[derive(Debug)]
pub(crate) struct OperationGenerator {
    plan: Arc<WorkloadPlan>,
    rng: SmallRng,
}

/// Percentage of each operation. The remainder up to 100 is updates.
#[derive(Clone, Copy, Debug)]
struct OperationMix {
    read: u8,
    insert: u8,
    scan: u8,
    read_modify_write: u8,
    scan_length: ScanLength,
}

#[derive(Clone, Copy, Debug)]
enum ScanLength {
    Exactly(u32),
    UpTo(u32),
}

#[derive(Debug)]
enum KeyChooser {
    Uniform,
    Zipfian(Zipfian),
    /// Favors recently inserted keys, as in YCSB workload D. A read may pick a key whose insert is
    /// still in flight; it is then counted as "not found".
    Latest(Zipfian),
}

impl WorkloadPlan {
    pub(crate) fn new(workload: &Workload) -> Self {
        let key_chooser = match (workload.kind, workload.distribution) {
            (WorkloadKind::Ycsb(Ycsb::D), None) => KeyChooser::Latest(Zipfian::new(workload.keys)),
            (WorkloadKind::Ycsb(_), None) | (_, Some(Distribution::Zipfian)) => {
                KeyChooser::Zipfian(Zipfian::new(workload.keys))
            }
            (_, None | Some(Distribution::Uniform)) => KeyChooser::Uniform,
        };
        let mut value_pool = vec![0; VALUE_POOL_BYTES.max(workload.value_bytes)];
        SmallRng::seed_from_u64(workload.seed).fill_bytes(&mut value_pool);
        Self {
            mix: OperationMix::for_kind(workload.kind),
            key_chooser,
            keys: workload.keys,
            next_index: AtomicU64::new(workload.keys),
            value_pool,
            value_bytes: workload.value_bytes,
            seed: workload.seed,
        }
    }

    fn next(&self, rng: &mut SmallRng) -> Operation {
        let mut draw = rng.random_range(0..100u8);
        let mut within = |share: u8| match draw.checked_sub(share) {
            Some(rest) => {
                draw = rest;
                false
            }
            None => true,
        };
        if within(self.mix.read) {
            Operation::Read(self.choose_key(rng))
        } else if within(self.mix.insert) {
            Operation::Insert(self.next_index.fetch_add(1, Ordering::Relaxed))
        } else if within(self.mix.scan) {
            Operation::Scan {
                from: self.choose_key(rng),
                limit: self.mix.scan_length.sample(rng),
            }
        } else if within(self.mix.read_modify_write) {
            Operation::ReadModifyWrite(self.choose_key(rng))
        } else {
            Operation::Update(self.choose_key(rng))
        }
    }

    fn choose_key(&self, rng: &mut SmallRng) -> u64 {
        match &self.key_chooser {
            KeyChooser::Uniform => rng.random_range(0..self.keys),
            KeyChooser::Zipfian(zipfian) => scramble(zipfian.rank(rng), self.keys),
            KeyChooser::Latest(zipfian) => {
                let latest = self.next_index.load(Ordering::Relaxed) - 1;
                latest - zipfian.rank(rng)
            }
        }
    }
}

impl OperationGenerator {
    /// Creates the generator for client number `client`. Its output depends on the seed, that
    /// number and the inserts of all clients.
    pub(crate) fn new(plan: Arc<WorkloadPlan>, client: usize) -> Self {
        let rng = SmallRng::seed_from_u64(
            plan.seed
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .wrapping_add(client as u64),
        );
        Self { plan, rng }
    }

    pub(crate) fn next_operation(&mut self) -> Operation {
        self.plan.next(&mut self.rng)
    }

    /// Returns a value to write: a random slice of the pool, which avoids a copy.
    pub(crate) fn next_value(&mut self) -> &[u8] {
        let start = self
            .rng
            .random_range(0..=self.plan.value_pool.len() - self.plan.value_bytes);
        &self.plan.value_pool[start..start + self.plan.value_bytes]
    }
}

impl OperationMix {
    fn for_kind(kind: WorkloadKind) -> Self {
        let none = Self {
            read: 0,
            insert: 0,
            scan: 0,
            read_modify_write: 0,
            scan_length: ScanLength::UpTo(100),
        };

        match kind {
            WorkloadKind::Put | WorkloadKind::Stream(..) => none,
            WorkloadKind::Get | WorkloadKind::Ycsb(Ycsb::C) => Self { read: 100, ..none },
            WorkloadKind::Mixed { read_percent } => Self {
                read: read_percent,
                ..none
            },
            WorkloadKind::Scan { limit } => Self {
                scan: 100,
                scan_length: ScanLength::Exactly(limit),
                ..none
            },
            WorkloadKind::Ycsb(Ycsb::A) => Self { read: 50, ..none },
            WorkloadKind::Ycsb(Ycsb::B) => Self { read: 95, ..none },
            WorkloadKind::Ycsb(Ycsb::D) => Self {
                read: 95,
                insert: 5,
                ..none
            },
            WorkloadKind::Ycsb(Ycsb::E) => Self {
                scan: 95,
                insert: 5,
                ..none
            },
            WorkloadKind::Ycsb(Ycsb::F) => Self {
                read: 50,
                read_modify_write: 50,
                ..none
            },
        }
    }
}

impl ScanLength {
    fn sample(self, rng: &mut SmallRng) -> u32 {
        match self {
            Self::Exactly(limit) => limit,
            Self::UpTo(limit) => rng.random_range(1..=limit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operations(kind: &str, count: usize) -> Vec<Operation> {
        let mut workload = Workload::new(kind.parse().expect("valid workload name"));
        workload.keys = 1000;
        let mut generator = OperationGenerator::new(Arc::new(WorkloadPlan::new(&workload)), 3);
        (0..count).map(|_| generator.next_operation()).collect()
    }

    fn fraction(operations: &[Operation], predicate: fn(&Operation) -> bool) -> f64 {
        operations
            .iter()
            .filter(|operation| predicate(operation))
            .count() as f64
            / operations.len() as f64
    }

    #[test]
    fn operation_mix_matches_percentages() {
        let is_close = |actual: f64, expected: f64| (actual - expected).abs() < 0.02;
        assert!(
            operations("put", 100)
                .iter()
                .all(|operation| matches!(operation, Operation::Update(_)))
        );
        assert!(is_close(
            fraction(&operations("mixed:80", 10_000), |operation| matches!(
                operation,
                Operation::Read(_)
            )),
            0.8
        ));
        assert!(is_close(
            fraction(&operations("ycsb-d", 10_000), |operation| matches!(
                operation,
                Operation::Insert(_)
            )),
            0.05
        ));
        assert!(is_close(
            fraction(&operations("ycsb-e", 10_000), |operation| matches!(
                operation,
                Operation::Scan { .. }
            )),
            0.95
        ));
        assert!(is_close(
            fraction(&operations("ycsb-f", 10_000), |op| matches!(
                op,
                Operation::ReadModifyWrite(_)
            )),
            0.5
        ));
    }

    #[test]
    fn same_seed_gives_same_operations() {
        assert_eq!(operations("ycsb-a", 500), operations("ycsb-a", 500));
    }

    #[test]
    fn ycsb_d_inserts_new_keys_and_reads_the_latest() {
        let operations = operations("ycsb-d", 20_000);
        let inserted: Vec<_> = operations
            .iter()
            .filter_map(|op| {
                if let Operation::Insert(i) = op {
                    Some(*i)
                } else {
                    None
                }
            })
            .collect();
        assert_eq!(
            inserted,
            (1000..1000 + inserted.len() as u64).collect::<Vec<_>>()
        );
        let inserted_read_fraction = fraction(
            &operations[10_000..],
            |operation| matches!(operation, Operation::Read(index) if *index >= 1000),
        );
        assert!(inserted_read_fraction > 0.5, "{inserted_read_fraction}");
    }

    #[test]
    fn values_have_requested_length_and_differ() {
        let mut workload = Workload::new(WorkloadKind::Put);
        for value_bytes in [0, 128, VALUE_POOL_BYTES + 1] {
            workload.value_bytes = value_bytes;
            let mut generator = OperationGenerator::new(Arc::new(WorkloadPlan::new(&workload)), 0);
            assert_eq!(generator.next_value().len(), value_bytes);
        }
        workload.value_bytes = 128;
        let mut generator = OperationGenerator::new(Arc::new(WorkloadPlan::new(&workload)), 0);
        assert_ne!(
            generator.next_value().to_vec(),
            generator.next_value().to_vec()
        );
    }
}
