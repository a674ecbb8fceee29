#!/usr/bin/env bash
# Restarts every process of a cluster, one at a time and without failing requests, to roll out a new
# configuration or binary. See docs/operations/upgrade.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: rolling-restart.sh --restart COMMAND [OPTION]...

Restarts placement members (the leader last), then stores, then routers, one at a time. Each store
is drained first. The next store is restarted only after every range is fully replicated and
leaders are balanced again, if any store has more than 64.

  --restart COMMAND     bash command that restarts one process. Its environment has ROLE (placement,
                        store or router), NAME, HTTP (host:port) and HOST. It should return once it
                        has requested the stop and the start.
  --placement URL       admin API of a placement member, or of several behind one name. Repeatable;
                        the first to respond is used.
                        (default: $HOLDFAST_PLACEMENT or http://127.0.0.1:7410)
  --router NAME=URL     router to restart. Repeatable; "holdfast router ls" lists the addresses.
  --only ROLE           restart only this role: placement, store or router. Repeatable.
  --no-drain            do not drain stores; they still transfer their leaders on shutdown
  --restarted COMMAND   command that succeeds once the process has restarted, for when its HTTP port
                        is unreachable from here (default: wait for a new process_start_time_seconds
                        in /metrics and for /ready to succeed)
  --timeout SECONDS     timeout for each wait (default: 300)
  --settle SECONDS      time to wait for leaders to move back to a store before logging a warning
                        and continuing (default: 90)
  --dry-run             print the restart order and check that the cluster is healthy

Examples for --restart:
  systemd               'ssh "$HOST" sudo systemctl restart "holdfast-$ROLE"'
  Kubernetes            'kubectl -n holdfast delete pod "$NAME"'
  holdfast up           'curl -fsS -X POST "$C/stop/$NAME" && curl -fsS -X POST "$C/start/$NAME"'
                        with C=http://127.0.0.1:7409/api/control

The script changes nothing unless the cluster is healthy, and aborts at the first timeout. A store
that was drained at that point stays drained until you run `holdfast store resume ID`.

Needs jq and curl. HOLDFAST names the binary (default: holdfast). If HOLDFAST_CA names a CA
certificate, the script uses HTTPS. Credentials come from HOLDFAST_TOKEN or the other environment
variables of `holdfast`.
TEXT
}

log() { printf '%s %s\n' "$(date +%H:%M:%S)" "$*"; }
die() { log "aborted: $*" >&2; exit 1; }

holdfast=${HOLDFAST:-holdfast}
restart=''
restarted=''
placements=()
routers=()
only=()
drain=yes
dry_run=no
timeout=300
settle=90
while [ $# -gt 0 ]; do
    case $1 in
        --restart) restart=${2:?}; shift ;;
        --restarted) restarted=${2:?}; shift ;;
        --placement) placements+=("${2:?}"); shift ;;
        --router) routers+=("${2:?}"); shift ;;
        --only) only+=("${2:?}"); shift ;;
        --timeout) timeout=${2:?}; shift ;;
        --settle) settle=${2:?}; shift ;;
        --no-drain) drain=no ;;
        --dry-run) dry_run=yes ;;
        -h | --help) usage; exit 0 ;;
        *) usage >&2; exit 2 ;;
    esac
    shift
done
[ -n "$restart" ] || [ "$dry_run" = yes ] || { usage >&2; exit 2; }
[ ${#placements[@]} -gt 0 ] || placements=("${HOLDFAST_PLACEMENT:-http://127.0.0.1:7410}")
for tool in jq curl "$holdfast"; do
    command -v "$tool" >/dev/null || die "$tool not found"
done

# Fetches an endpoint that needs no credentials.
http_get() {
    if [ -n "${HOLDFAST_CA:-}" ]; then
        curl -fsS --max-time 5 --cacert "$HOLDFAST_CA" "https://$1"
    else
        curl -fsS --max-time 5 "http://$1"
    fi
}

selected() { [ ${#only[@]} -eq 0 ] || [[ " ${only[*]} " == *" $1 "* ]]; }

# Runs an admin command on the first placement member that responds. Retries while a member is
# restarting, but fails if the command is rejected.
admin() {
    local url status out
    for _ in $(seq 20); do
        for url in "${placements[@]}"; do
            status=0
            out=$("$holdfast" "$@" --placement "$url" -o json 2>&1) || status=$?
            # Exit codes: 1 includes connection refused, 5 is unavailable, and 8 means that `status`
            # succeeded and reported a critical cluster.
            case $status in
                0 | 8) printf '%s' "$out"; return ;;
                1 | 5) ;;
                *) printf '%s\n' "$out" >&2; return "$status" ;;
            esac
        done
        sleep 0.5
    done
    printf '%s\n' "$out" >&2
    return 1
}

# Usage: wait_for SECONDS MESSAGE COMMAND...
# Polls until COMMAND succeeds, then logs MESSAGE.
wait_for() {
    local deadline=$((SECONDS + $1)) message=$2
    shift 2
    until "$@"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 0.5
    done
    log "  $message"
}

# Succeeds if every placement member is a reachable leader or follower, every store is up, and every
# range is fully replicated and has a leader.
healthy() {
    admin status | jq -e '
        .settled and .health == "ok" and .under_replicated_ranges == 0 and .unknown_spans == 0
        and (.ranges | keys - ["ok"] == []) and (.stores | keys - ["up", "removed"] == [])
        and all(.members[]; (.role == "leader" or .role == "follower")
            and .reachable != false)' >/dev/null
}

# Prints the start time of the process at host:port, or nothing if it is unreachable.
start_time() {
    http_get "$1/metrics" 2>/dev/null \
        | awk '$1 == "process_start_time_seconds" { print $2 }' || true
}

has_restarted() {
    if [ -n "$restarted" ]; then
        bash -c "$restarted" </dev/null
        return
    fi
    local now
    now=$(start_time "$HTTP")
    [ -n "$now" ] && [ "$now" != "$before" ] && http_get "$HTTP/ready" >/dev/null 2>&1
}

# Restarts one process and waits until the new process is ready.
restart_process() {
    export ROLE=$1 NAME=$2 HTTP=$3 HOST=${3%:*}
    before=$(start_time "$HTTP")
    [ -n "$before" ] || [ -n "$restarted" ] \
        || die "cannot read the metrics of $NAME at $HTTP: pass --restarted"
    # Start times are in whole seconds, so a restart within the same second would go undetected.
    [ "${before%.*}" != "$(date +%s)" ] || sleep 1
    bash -c "$restart" </dev/null >/dev/null || die "the restart command failed for $NAME"
    wait_for "$timeout" "$NAME restarted" has_restarted \
        || die "$NAME did not restart within $timeout s"
}

restart_member() {
    log "placement member $1"
    restart_process placement "$1" "$2"
    wait_for "$timeout" "the cluster is healthy" healthy || die "the cluster is not healthy"
}

restart_placement() {
    local members leader name http
    members=$(admin placement ls)
    leader=$(jq -r '.[] | select(.role == "leader") | .name' <<<"$members")
    while read -r name http; do
        restart_member "$name" "$http"
    done < <(jq -r '.[] | select(.role != "leader") | "\(.name) \(.http)"' <<<"$members")
    http=$(jq -r '.[] | select(.role == "leader") | .http' <<<"$members")
    restart_member "$leader" "$http"
}

# Succeeds if the store has about the mean number of leaders, or as many as before its restart.
# Leader counts are not balanced while no store has more than 64.
leaders_rebalanced() {
    admin store ls | jq -e --argjson id "$1" --argjson before "$2" '
        map(select(.state == "up")) | (map(.leaders) | add / length) as $mean
        | (map(.leaders) | max) as $max | .[] | select(.id == $id)
        | $max <= 64 or .leaders >= ([$before, ($mean * 0.95 | floor) - 1] | min)' >/dev/null
}

# Succeeds if each replica on the store is a leader or has nearly caught up, so that it is safe to
# restart the next store. A replica's lag is unknown until it has responded to its leader.
has_caught_up() {
    admin range ls --system | jq -e --argjson id "$1" '
        [.[] | .leader_store as $leader | .replicas[]
            | select(.store_id == $id and $leader != $id) | .lag_entries]
        | all(. != null and . < 100)' >/dev/null
}

is_up() { admin store show "$1" | jq -e '.[0].state == "up"' >/dev/null; }

restart_store() {
    local id=$1 name=$2 http=$3 leaders=$4
    log "store $id, $name, leads $leaders ranges"
    if [ "$drain" = yes ]; then
        admin store drain "$id" >/dev/null || die "failed to drain store $id"
        log "  drained"
    fi
    restart_process store "$name" "$http"
    if [ "$drain" = yes ]; then
        admin store resume "$id" >/dev/null || die "failed to resume store $id"
    fi
    wait_for "$timeout" "the store is up" is_up "$id" || die "store $id is not up"
    wait_for "$timeout" "every range is fully replicated" healthy \
        || die "the cluster is not healthy"
    wait_for "$timeout" "its replicas have caught up" has_caught_up "$id" \
        || die "store $id did not catch up"
    wait_for "$settle" "leaders have moved back" leaders_rebalanced "$id" "$leaders" \
        || log "  not all leaders have moved back after $settle s; continuing"
}

restart_stores() {
    local ids id name http leaders
    ids=$(admin store ls | jq -r '.[] | select(.state != "removed") | .id') \
        || die "failed to list stores"
    # Query each store just before its restart, because leaders move between stores.
    for id in $ids; do
        read -r name http leaders < <(admin store show "$id" \
            | jq -r '.[0] | "\(.name) \(.http) \(.leaders)"')
        restart_store "$id" "$name" "$http" "$leaders"
    done
}

restart_routers() {
    local router name http
    for router in ${routers[@]+"${routers[@]}"}; do
        name=${router%%=*}
        http=${router#*=}
        http=${http#*://}
        log "router $name"
        restart_process router "$name" "${http%/}"
    done
}

plan() {
    admin status | jq -r '"cluster \(.id): \(.health)"'
    if selected placement; then
        admin placement ls \
            | jq -r 'sort_by(.role == "leader")[] | "placement member \(.name) (\(.role))"'
    fi
    if selected store; then
        admin store ls | jq -r '.[] | select(.state != "removed")
            | "store \(.id), \(.name) (\(.state), leads \(.leaders))"'
    fi
    if selected router && [ ${#routers[@]} -gt 0 ]; then printf 'router %s\n' "${routers[@]}"; fi
}

if [ "$dry_run" = yes ]; then
    plan
    healthy || die "the cluster is not healthy: nothing would be restarted"
    exit 0
fi
healthy || die "the cluster is not healthy: see holdfast status"
started_at=$SECONDS
if selected placement; then restart_placement; fi
if selected store; then restart_stores; fi
if selected router; then restart_routers; fi
log "rolling restart finished in $((SECONDS - started_at)) s"
