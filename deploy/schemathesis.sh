#!/usr/bin/env bash
# Starts a temporary cluster and runs Schemathesis against its router.
# Usage: schemathesis.sh PATH-TO-HOLDFAST
set -euo pipefail

holdfast=$1
port=${PORT:-8600}
url=http://127.0.0.1:$port
here=$(cd "$(dirname "$0")" && pwd)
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
schemathesis --config-file "$here/schemathesis.toml" run "$url/openapi.json" \
    --checks "$checks" --max-examples "${EXAMPLES:-30}"
