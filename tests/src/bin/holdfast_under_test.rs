//! The `holdfast` binary under test. It is defined in this crate so that cargo builds it before the
//! tests that run it.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Enables the failpoints listed in `FAILPOINTS`.
    let _failpoints = fail::FailScenario::setup();
    holdfast_cli::main()
}
