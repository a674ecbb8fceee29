# shellcheck shell=bash
# Temporary clusters for the test and benchmark scripts, which source this file. It creates the
# directory $work. On exit, it stops the clusters and removes that directory.

work=$(mktemp -d)
launchers=()
trap 'stop_clusters || true; rm -rf "$work"' EXIT

# Usage: start_cluster PATH-TO-HOLDFAST NAME [FLAG...]
# Runs `holdfast up` in $work/NAME on free ports, and waits until it accepts writes. Exports
# HOLDFAST_ROUTER and HOLDFAST_PLACEMENT, and with --tls also the admin's certificate.
start_cluster() {
    local log=$work/$2.log
    "$1" up --data-dir "$work/$2" --base-port 0 "${@:3}" >"$log" 2>&1 &
    launchers+=($!)

    # The launcher exits if the cluster is not ready in time.
    until grep -qs Ctrl-C "$log"; do
        kill -0 $! 2>/dev/null || { cat "$log"; exit 1; }
        sleep 0.1
    done
    eval "$(sed -n 's/^ *cli *//p' "$log")"
}

# Stops all clusters, and fails unless they shut down cleanly.
stop_clusters() {
    local launcher status=0
    for launcher in "${launchers[@]}"; do
        kill "$launcher" && wait "$launcher" || status=1
    done
    launchers=()
    return $status
}
