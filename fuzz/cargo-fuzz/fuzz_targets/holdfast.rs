//! libFuzzer entry point. Runs the fuzz target named by `HOLDFAST_FUZZ`.
#![no_main]
#![forbid(unsafe_code)]

use std::sync::OnceLock;

use holdfast_fuzz::{Target, run, target};
use libfuzzer_sys::fuzz_target;

static TARGET: OnceLock<&Target> = OnceLock::new();

fn selected_target() -> &'static Target {
    let name = std::env::var("HOLDFAST_FUZZ").unwrap_or_default();
    target(&name).unwrap_or_else(|| panic!("unknown fuzz target HOLDFAST_FUZZ={name:?}: see \
        holdfast_fuzz::TARGETS"))
}

fuzz_target!(|data: &[u8]| run(TARGET.get_or_init(selected_target), data));
