#!/usr/bin/env bash
# CPU profile of a local cluster under load. Samples the whole machine with perf and reports CPU
# usage by role, by function for the busiest roles, and by thread name. The recording is kept in
# target/profile for `perf report`.
#
# Usage: bench/profile.sh COMPARE ROW [OPTION...]
#
# COMPARE is the `compare` binary, which gets the options. `just profile` builds it first. Needs
# root and the Debian packages linux-perf and python3.
set -euo pipefail

seconds=6
command -v perf >/dev/null || { echo "perf not found: apt-get install linux-perf"; exit 1; }
here=$(dirname "$0")
out=${CARGO_TARGET_DIR:-$here/../target}/profile
mkdir -p "$out"

work=$(mktemp -d)
# Separate processes let the report attribute each sample to a role.
"$1" --alone --separate --rounds 1 --seconds $((seconds + 3)) --dir "$work" --rows "${@:2}" \
    >"$work/log" 2>&1 &
compare=$!
trap 'kill "$compare" 2>/dev/null || true; wait; echo; cat "$work/log"; rm -r "$work"' EXIT

until grep -qs measuring "$work/log"; do
    kill -0 "$compare" 2>/dev/null
    sleep 0.2
done
cp "$work"/*/holdfast/cluster.json "$out"
sleep 1
perf record --freq 1999 --all-cpus --output "$out/perf.data" -- sleep "$seconds" >/dev/null 2>&1
wait "$compare"

python3 -B "$here/cpu_breakdown.py" "$out/perf.data" "$out/cluster.json" "$compare"
