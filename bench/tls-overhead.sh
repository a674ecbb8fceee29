#!/usr/bin/env bash
# Measures the overhead of TLS and token authentication. Alternates the same load between a
# plaintext cluster and a secured one, and prints the ratio of the median throughputs.
#
# Usage: tls-overhead.sh PATH-TO-HOLDFAST [ROUNDS [SECONDS]]
#
# For representative results, pass a binary built with the `dist` Cargo profile (`just dist`).
set -euo pipefail
holdfast=$(realpath "${1:?usage: tls-overhead.sh PATH-TO-HOLDFAST [ROUNDS [SECONDS]]}")
rounds=${2:-5} seconds=${3:-5} clients=64 ranges=8
cd "$(dirname "$0")/.."
source deploy/local-cluster.sh

presplit() {
    for index in $(seq $((ranges - 1))); do
        # The workload's keys are spread evenly over this numeric range.
        "$holdfast" range split --at "$(printf 'k%015d' $((index * 10 ** 15 / ranges)))" >/dev/null
    done
}

start_cluster "$holdfast" plain
presplit
plain=(--router "$HOLDFAST_ROUTER")

start_cluster "$holdfast" secured --tls
presplit
# The first credential must be an admin, so that it can create others.
for role in admin read-write; do
    "$holdfast" token create --name "$role" --role "$role" >"$work/token"
done
secured=(--router "$HOLDFAST_ROUTER" --ca "$HOLDFAST_CA" --token-file "$work/token")
unset HOLDFAST_CA HOLDFAST_CERT HOLDFAST_CERT_KEY

# Prints operations per second. Usage: throughput WORKLOAD ARGUMENT...
throughput() {
    "$holdfast" bench "$1" "${@:2}" --clients "$clients" --seconds "$seconds" \
        --warm-up 1 --no-load -o json |
        sed -n 's/.*"operations_per_second": *\([0-9]*\).*/\1/p' | tail -1
}
median() { sort -n | sed -n "$(((rounds + 1) / 2))p"; }

"$holdfast" bench put "${plain[@]}" --seconds 1 >/dev/null
"$holdfast" bench put "${secured[@]}" --seconds 1 >/dev/null
for kind in put get; do
    for round in $(seq "$rounds"); do
        # Alternate which cluster runs first.
        if [ $((round % 2)) = 1 ]; then
            throughput "$kind" "${plain[@]}" >>"$work/$kind.plain"
            throughput "$kind" "${secured[@]}" >>"$work/$kind.secured"
        else
            throughput "$kind" "${secured[@]}" >>"$work/$kind.secured"
            throughput "$kind" "${plain[@]}" >>"$work/$kind.plain"
        fi
    done
    without=$(median <"$work/$kind.plain") with=$(median <"$work/$kind.secured")
    echo "$kind, $clients clients, $ranges ranges:" \
        "$without/s plaintext ($(paste -sd' ' "$work/$kind.plain"))," \
        "$with/s with TLS and a token ($(paste -sd' ' "$work/$kind.secured")):" \
        "$((100 * with / without)) %"
done
