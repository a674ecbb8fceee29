#!/usr/bin/env bash
# CPU profile of a local cluster under load. Samples the whole machine with perf and reports CPU
# usage by role, by function for the busiest roles, and by thread name. The recording is kept in
# target/profile for `perf report`.
#
# Usage: bench/profile.sh HOLDFAST [WORKLOAD [CLIENTS [RANGES [THREADS]]]]
#
# THREADS is the number of worker threads of each store and router.
#
# `just profile` first builds HOLDFAST with the `dist` Cargo profile. Needs root and the Debian
# packages linux-perf and python3.
set -euo pipefail
cd "$(dirname "$0")/.."

holdfast=$(realpath "$1")
workload=${2:-put}
clients=${3:-64}
ranges=${4:-8}
[ -z "${5:-}" ] || export HOLDFAST_STORE_THREADS=$5 HOLDFAST_ROUTER_THREADS=$5
seconds=6
command -v perf >/dev/null || { echo "perf not found: apt-get install linux-perf"; exit 1; }

out=${CARGO_TARGET_DIR:-target}/profile
mkdir -p "$out"
source deploy/local-cluster.sh
start_cluster "$holdfast" data

# Disable the schedulers that would change the requested ranges.
"$holdfast" config set 'schedulers={"hot":false,"split_by_load":false,"merge":false}' >/dev/null
keys=()
for ((part = 1; part < ranges; part++)); do
    keys+=(--key "$(printf 'k%015d' $((part * 1000000000000000 / ranges)))")
done
[ ${#keys[@]} -eq 0 ] || "$holdfast" range split "${keys[@]}" --scatter >/dev/null

# Load the data before sampling starts. Clients share connections, as they do in `compare`.
load=("$holdfast" bench "$workload" --clients "$clients" --clients-per-connection 64)
"${load[@]}" --seconds 2 >/dev/null
"${load[@]}" --no-load --seconds $((seconds + 3)) >"$work/bench.log" &
bench=$!
sleep 2
perf record --freq 1999 --all-cpus --output "$out/perf.data" -- sleep "$seconds" >/dev/null 2>&1
wait "$bench"
grep '│' "$work/bench.log"

python3 -B bench/cpu_breakdown.py "$out/perf.data" "$work/data/cluster.json" "$bench"
