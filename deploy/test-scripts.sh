#!/usr/bin/env bash
# Tests `rolling-restart.sh` against a mock cluster: a stub `holdfast` returns canned responses, and
# restarts are only recorded. Needs jq and takes a few seconds. Run by `check.sh`.
set -euo pipefail
cd "$(dirname "$0")"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export RESPONSES=$work/responses PATH=$work/bin:$PATH
mkdir "$work/bin" "$RESPONSES"

# The stub prints the file named after its arguments up to the first option, such as `store-ls`. It
# fails if that file does not exist.
cat >"$work/bin/holdfast" <<'TEXT'
#!/usr/bin/env bash
args=()
for arg in "$@"; do
    case $arg in -*) break ;; *) args+=("$arg") ;; esac
done
response=$RESPONSES/$(IFS=-; echo "${args[*]}")
cat "$response" 2>/dev/null || { echo "no $response" >&2; exit 4; }
TEXT
chmod +x "$work/bin/holdfast"

stub() { printf '%s\n' "$2" >"$RESPONSES/$1"; }
fail() { printf '%s\n' "$1"; cat "$work/out"; exit 1; }

# Mocks two stores and one range. Store 1 is the leader, and store 2 lags by $1 entries.
mock_cluster() {
    rm -f "$RESPONSES"/* "$work/restarted"
    stub status '{"settled":true,"health":"ok","under_replicated_ranges":0,"unknown_spans":0,
        "ranges":{"ok":1},"stores":{"up":2},"members":[]}'
    local one='{"id":1,"name":"one","http":"127.0.0.1:1","state":"up","leaders":1}'
    local two='{"id":2,"name":"two","http":"127.0.0.1:1","state":"up","leaders":0}'
    stub store-ls "[$one,$two]"
    stub store-show-1 "[$one]"
    stub store-show-2 "[$two]"
    stub range-ls "[{\"leader_store\":1,\"replicas\":[{\"store_id\":1,\"lag_entries\":null},
        {\"store_id\":2,\"lag_entries\":$1}]}]"
}

restart() {
    # shellcheck disable=SC2016 # Expanded by the shell that runs the restart command.
    RESTARTED=$work/restarted bash rolling-restart.sh --only store --no-drain \
        --timeout 1 --settle 1 --restart 'echo "$NAME" >>"$RESTARTED"' --restarted true \
        >"$work/out" 2>&1
}

restarted() { tr '\n' ' ' <"$work/restarted"; }

mock_cluster 3
restart || fail "a healthy cluster was not restarted"
[ "$(restarted)" = "one two " ] || fail "not every store was restarted: $(restarted)"

mock_cluster null
! restart || fail "a store with unknown lag was treated as caught up"

mock_cluster 3
rm "$RESPONSES/store-ls"
! restart || fail "the restart succeeded although listing the stores failed"

echo "script tests passed"
