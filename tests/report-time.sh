#!/usr/bin/env bash
# A Cargo runner that makes a test executable print the time of each test; see `just test`.
#
# The option is unstable in libtest, and executables with their own harness lack it. Setting
# RUSTC_BOOTSTRAP for Cargo itself would rebuild the dependencies.
if grep -qaF report-time "$1"; then
    RUSTC_BOOTSTRAP=1 exec "$@" -Zunstable-options --report-time
fi
exec "$@"
