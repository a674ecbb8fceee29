#!/usr/bin/env bash
# Runs libFuzzer on every target, or only on TARGET, for SECONDS each.
#
# Usage: fuzz/run.sh [SECONDS] [TARGET]
#
# Exits with 1 if an input causes a failure. The input is saved in fuzz/cargo-fuzz/artifacts; add it
# to the corpus once the failure is understood.
set -euo pipefail
cd "$(dirname "$0")/.."

seconds="${1:-60}"
targets="${2:-$(ls fuzz/corpus)}"
tools="$PWD/target/ci-tools"
export PATH="$tools/bin:$PATH"
command -v cargo-fuzz >/dev/null || cargo install --quiet --locked --root "$tools" cargo-fuzz

# libFuzzer needs unstable compiler flags. Use nightly if it is installed, or else enable them with
# RUSTC_BOOTSTRAP.
if rustup run nightly rustc --version >/dev/null 2>&1; then
    export RUSTUP_TOOLCHAIN=nightly
    echo "building with the nightly toolchain"
else
    export RUSTC_BOOTSTRAP=1
    echo "building with the stable toolchain and RUSTC_BOOTSTRAP=1"
fi
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}/fuzz"
# AddressSanitizer is off: Holdfast has no unsafe code, and fuzzing is three times as fast without
# it.
build=(cargo fuzz build --fuzz-dir fuzz/cargo-fuzz --sanitizer none holdfast)
"${build[@]}"
program="$(find "$CARGO_TARGET_DIR" -path '*release/holdfast' -type f -perm -u+x | head -1)"

exit_code=0
for target in $targets; do
    new_inputs="$CARGO_TARGET_DIR/found/$target"
    artifacts="fuzz/cargo-fuzz/artifacts/$target/"
    mkdir -p "$new_inputs" "$artifacts"
    log="$(mktemp)"
    # New inputs go to the target directory, because the committed corpus is curated by hand.
    if HOLDFAST_FUZZ="$target" "$program" "$new_inputs" "fuzz/corpus/$target" \
        -max_total_time="$seconds" -timeout=10 -rss_limit_mb=2048 -max_len=16384 \
        -artifact_prefix="$artifacts" -print_final_stats=1 >"$log" 2>&1; then
        result="no failures"
    else
        result="FAILED: see $artifacts"
        exit_code=1
        grep -aE 'panicked at|ERROR|SUMMARY' -A 3 "$log" | head -20 || true
    fi
    executions="$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")"
    coverage="$(grep -aoE 'cov: [0-9]+' "$log" | tail -1 || true)"
    echo "$target: ${executions:-?} executions in $seconds s, ${coverage:-cov: ?}; $result"
    rm -f "$log"
done
exit "$exit_code"
