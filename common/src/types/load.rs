//! The load metric: the cost of a range's requests as one number. Stores use it for sampling and
//! the placement driver uses it for balancing.
//!
//! Cost is counted in *units*. A read costs one and a write costs two, because it is appended,
//! replicated and applied. Every 4 KiB read or written adds one more. A range's *load* is its units
//! per second.

use serde::{Deserialize, Serialize};

/// Cost of a read, in units.
const READ_UNITS: u64 = 1;

/// Cost of a write, in units.
const WRITE_UNITS: u64 = 2;

/// Number of bytes that cost one unit.
pub const UNIT_BYTES: u64 = 4 << 10;

/// A range's leader samples the keys of its requests, to find a key at which to split the load. It
/// starts once its [leader load](Load::leader_units) exceeds this fraction of the mean per store. A
/// split by load requires twice as much.
pub const SAMPLING_RATIO: f64 = 0.2;

/// Returns the cost in units of `reads` reads totaling `bytes` bytes.
pub fn read_units(reads: u64, bytes: u64) -> u64 {
    reads * READ_UNITS + bytes / UNIT_BYTES
}

/// Returns the cost in units of `writes` writes totaling `bytes` bytes.
pub fn write_units(writes: u64, bytes: u64) -> u64 {
    writes * WRITE_UNITS + bytes / UNIT_BYTES
}

/// Request rates of a range or a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Reads per second. Each scan page counts as one read.
    pub reads: f64,
    /// Writes per second.
    pub writes: f64,
    /// Bytes of keys and values returned by reads, per second.
    pub read_bytes: f64,
    /// Bytes of keys and values written per second.
    pub written_bytes: f64,
}

impl Load {
    /// Returns the load with every rate multiplied by `factor`.
    pub fn scaled(&self, factor: f64) -> Self {
        Self {
            reads: self.reads * factor,
            writes: self.writes * factor,
            read_bytes: self.read_bytes * factor,
            written_bytes: self.written_bytes * factor,
        }
    }

    /// Returns the sum of both loads.
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            reads: self.reads + other.reads,
            writes: self.writes + other.writes,
            read_bytes: self.read_bytes + other.read_bytes,
            written_bytes: self.written_bytes + other.written_bytes,
        }
    }

    /// Returns the number of reads and writes per second.
    pub fn operations(&self) -> f64 {
        self.reads + self.writes
    }

    /// Returns the number of bytes read and written per second.
    pub fn bytes(&self) -> f64 {
        self.read_bytes + self.written_bytes
    }

    /// Returns the load in units per second.
    pub fn units(&self) -> f64 {
        self.reads * READ_UNITS as f64
            + self.writes * WRITE_UNITS as f64
            + self.bytes() / UNIT_BYTES as f64
    }

    /// Returns the part of the load that every replica has: about half the cost of the writes.
    pub fn replica_units(&self) -> f64 {
        (self.writes * WRITE_UNITS as f64 + self.written_bytes / UNIT_BYTES as f64) / 2.0
    }

    /// Returns the rest of the load, which moves with the leader.
    pub fn leader_units(&self) -> f64 {
        self.units() - self.replica_units()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_equals_the_sum_of_request_costs() {
        let load = Load {
            reads: 10.0,
            writes: 5.0,
            read_bytes: 40_960.0,
            written_bytes: 4_096.0,
        };
        let counted = read_units(10, 40_960) + write_units(5, 4_096);
        assert_eq!((load.units(), counted), (31.0, 31));
        assert_eq!((load.replica_units(), load.leader_units()), (5.5, 25.5));
        assert_eq!(load.operations(), 15.0);
    }
}
