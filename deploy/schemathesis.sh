#!/usr/bin/env bash
# Starts a temporary cluster and runs Schemathesis against its data API and its admin API.
# Usage: schemathesis.sh PATH-TO-HOLDFAST
set -euo pipefail

holdfast=$1
port=${PORT:-8600}
url=http://127.0.0.1:$port
admin_url=http://127.0.0.1:$((port + 10))
here=$(cd "$(dirname "$0")" && pwd)

version=4.32.5
venv=${CARGO_TARGET_DIR:-$here/../target}/schemathesis-$version
if [[ ! -x $venv/bin/schemathesis ]]; then
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet "schemathesis==$version"
fi

log=$(mktemp)
"$holdfast" up --ephemeral --base-port "$port" >"$log" 2>&1 &
cluster=$!
trap 'kill "$cluster" 2>/dev/null; wait "$cluster" 2>/dev/null || true; rm -f "$log"' EXIT
for _ in $(seq 120); do
    curl --silent --fail --max-time 1 --output /dev/null "$url/ready" && break
    kill -0 "$cluster" 2>/dev/null || { cat "$log"; exit 1; }
    sleep 0.5
done

checks=not_a_server_error,status_code_conformance
checks+=,content_type_conformance,response_schema_conformance
run() {
    "$venv/bin/schemathesis" --config-file "$here/schemathesis.toml" run "$@" \
        --checks "$checks" --max-examples "${EXAMPLES:-30}"
}

run "$url/openapi.json"

# The admin API comes last, because its requests drain stores and change settings. They also enable
# authentication, so they need a token from the start.
token=$(curl --silent --show-error --fail "$admin_url/v1/tokens" \
    --data '{"name": "schemathesis", "role": "admin"}' |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["token"])')
run "$admin_url/openapi.json" \
    --header "Authorization: Bearer $token" --header "x-holdfast-console: 1"
