#!/usr/bin/env bash
# Smoke test of a new user's first steps: starts a temporary cluster with the given binary, writes,
# reads and stops it.
set -euo pipefail
holdfast=${1:?usage: smoke.sh PATH-TO-HOLDFAST}
source deploy/local-cluster.sh
start_cluster "$holdfast" smoke

"$holdfast" kv put greeting hello
[ "$("$holdfast" kv get greeting)" = hello ]
"$holdfast" kv import data/unicode.tsv.gz
"$holdfast" range split --at U+00A000
[ "$("$holdfast" kv export --format tsv --prefix U+ - | grep -c '^U+')" = 34924 ]
# The placement driver may not know the new range's leader yet. If that takes a few seconds, the
# cluster is reported as critical in the meantime.
until "$holdfast" status; do
    [ $SECONDS -lt 180 ]
    sleep 0.2
done
"$holdfast" range ls

# These workloads fail if they lose a watch event, or if a key outlives its lease.
for workload in watch register; do
    "$holdfast" bench "$workload" --etcd "$HOLDFAST_ROUTER" --keys 100 --clients 4 --rate 200 \
        --warm-up 0 --seconds 2 >/dev/null
done

stop_clusters
echo "smoke test passed"
