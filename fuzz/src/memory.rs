//! Measurement of peak memory use.

use peak_alloc::PeakAlloc;

/// Allocator that tracks peak memory use.
#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Returns the result of `work`, and the peak number of additional bytes that the process had
/// allocated meanwhile.
pub(crate) fn measure<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let result = work();
    (result, MEMORY.peak_usage().saturating_sub(before))
}
