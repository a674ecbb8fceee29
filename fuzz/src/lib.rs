//! Fuzz targets for every decoder of data that comes from the network or from disk.
//!
//! A *target* decodes arbitrary bytes as one family of formats and checks properties that must hold
//! for any input: no panic, memory use bounded by a multiple of the input size ([`run`]), and a
//! lossless encode/decode round trip. The same targets run in two ways:
//!
//! - With `cargo test` (`tests/corpus.rs`): every input in `corpus/`, plus a fixed number of seeded
//!   mutations.
//! - With libFuzzer (`cargo-fuzz/`, `just fuzz`): coverage-guided, for any length of time.
//!
//! `corpus/` holds valid values in their production encoding ([`seeds`]) and every input that has
//! caused a failure.
//!
//! `tests/formats` checks that the formats of released versions do not change.
#![forbid(unsafe_code)]

mod backup;
mod frames;
mod grpc;
mod http;
mod import;
mod input;
mod log;
mod memory;
pub mod messages;
mod placement;
mod range;
pub mod schema;
pub mod seeds;
mod snapshots;
mod store;
mod wal;

/// A fuzz target and its memory budget.
pub struct Target {
    /// Name of the target and of its corpus directory.
    pub name: &'static str,
    /// Function that checks one input.
    pub run: fn(&[u8]),
    /// Peak allocation allowed for any input, in bytes. Covers file buffers and the target's own
    /// state.
    pub base_memory_bytes: usize,
    /// Additional peak allocation allowed per byte of input. Many small items take more space in
    /// memory than on the wire, but a length prefix alone must not cause an allocation.
    pub memory_per_input_byte: usize,
}

/// All fuzz targets.
pub const TARGETS: [Target; 15] = [
    Target {
        name: "frames",
        run: frames::target,
        base_memory_bytes: 512 << 10,
        memory_per_input_byte: 16,
    },
    Target {
        name: "messages",
        run: messages::target,
        base_memory_bytes: 256 << 10,
        memory_per_input_byte: 512,
    },
    Target {
        name: "http",
        run: http::target,
        base_memory_bytes: 1 << 20,
        memory_per_input_byte: 8,
    },
    Target {
        name: "grpc",
        run: grpc::target,
        base_memory_bytes: 1 << 20,
        memory_per_input_byte: 256,
    },
    Target {
        name: "gateway",
        run: grpc::gateway_target,
        base_memory_bytes: 1 << 20,
        memory_per_input_byte: 512,
    },
    Target {
        name: "admin",
        run: http::admin_target,
        base_memory_bytes: 128 << 10,
        memory_per_input_byte: 96,
    },
    Target {
        name: "log",
        run: log::target,
        base_memory_bytes: 128 << 10,
        memory_per_input_byte: 128,
    },
    Target {
        name: "journal",
        run: wal::target,
        base_memory_bytes: 512 << 10,
        memory_per_input_byte: 64,
    },
    Target {
        name: "store",
        run: store::target,
        base_memory_bytes: 128 << 10,
        memory_per_input_byte: 256,
    },
    Target {
        name: "range",
        run: range::target,
        base_memory_bytes: 256 << 10,
        memory_per_input_byte: 2048,
    },
    Target {
        name: "snapshots",
        run: snapshots::target,
        base_memory_bytes: 2048 << 10,
        memory_per_input_byte: 256,
    },
    Target {
        name: "driver",
        run: placement::target,
        base_memory_bytes: 256 << 10,
        memory_per_input_byte: 2048,
    },
    Target {
        name: "import",
        run: import::target,
        base_memory_bytes: 2 << 20,
        // gzip expands its input up to 1,032 times.
        memory_per_input_byte: 16 << 10,
    },
    Target {
        name: "backup",
        run: backup::target,
        base_memory_bytes: 256 << 10,
        memory_per_input_byte: 1024,
    },
    Target {
        name: "archive",
        run: backup::archive_target,
        base_memory_bytes: 256 << 10,
        memory_per_input_byte: 16,
    },
];

/// Returns the target with this name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Runs a target on one input and checks its peak memory use. Call from one thread at a time,
/// because memory is measured for the whole process.
///
/// # Panics
/// Panics if one of the target's checks fails or it exceeds its memory budget.
pub fn run(target: &Target, data: &[u8]) {
    let ((), used) = memory::measure(|| (target.run)(data));
    let limit = target.base_memory_bytes + target.memory_per_input_byte * data.len();
    assert!(
        used <= limit,
        "{}: {} bytes of input used {used} bytes of memory, limit is {limit}",
        target.name,
        data.len()
    );
}
