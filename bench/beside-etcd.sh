#!/usr/bin/env bash
# The tables and pictures of docs/benchmarks.md, measured anew: some ten minutes each, on a machine that does nothing else.
# `bench/beside-etcd.sh HOLDFAST COMPARE [DIRECTORY [TABLE…]]` leaves results in the directory, those of each table in one of its own. The tables:
# `router`, the cases that have goals, over HTTP; `stores`, the same by a router inside the load generator; and `more`, other workloads, larger values and an
# open loop, over HTTP. Without any, all. `just beside-etcd` builds both programs first.
# That recipe uses the `dist` Cargo profile. Each result file records the profile that was measured.
set -euo pipefail
cd "$(dirname "$0")/.."

holdfast=$(realpath "$1")
compare=$(realpath "$2")
dir=${3:-docs/benchmarks}
tables=("${@:4}")
[ ${#tables[@]} -gt 0 ] || tables=(router stores more)

# Before the results make the sources differ from their commit.
build=$(git describe --always --dirty --exclude='*' 2>/dev/null || echo unknown)

part() {
    local name=$1
    shift
    "$compare" --holdfast "$holdfast" --build "$build" --seconds 2 --warm-up 1 --rounds 5 --json "$out/$name.json" "$@"
}

with_goals() {
    part 1-eight-ranges --cases put,get --clients 64,256 --ranges 8 --settle 15 "$@"
    part 2-reads-and-writes --cases mixed,ycsb-b --clients 64 --ranges 8 --settle 15 "$@"
    part 3-one-range --cases put --clients 64,256 --ranges 1 --settle 10 "$@"
    part 4-sixty-four-ranges --cases put --clients 64,256 --ranges 64 --settle 15 "$@"
    part 5-one-client --cases put --clients 1 --ranges 1 "$@"
    part 6-scans --cases scan --clients 16 --ranges 8 "$@"
}

# Fewer keys where values are larger: 125 MiB of them.
more() {
    # First: after the large values the disk is busy for a while.
    part 6-open-loop --cases mixed --clients 64 --rate 2000
    part 1-ycsb --cases ycsb-a,ycsb-c,ycsb-d,ycsb-e,ycsb-f --clients 64
    part 2-few-clients --cases put,get --clients 1,16
    part 3-values-1-kib --cases put,get --clients 64 --value-size 1024
    part 4-values-64-kib --cases put,get --clients 16 --value-size 65536 --keys 2000
    part 5-values-1-mib --cases put,get --clients 16 --value-size 1048576 --keys 125
}

for table in "${tables[@]}"; do
    case $table in
    router) parts=(with_goals) ;;
    stores) parts=(with_goals --holdfast-direct) ;;
    more) parts=(more) ;;
    *) echo "$table: not a table of docs/benchmarks.md" >&2 && exit 2 ;;
    esac
    out=$dir/$table
    mkdir -p "$out"
    "${parts[@]}"
    "$compare" report "$out"/*.json --svg "docs/images/beside-etcd-$table.svg"
done
