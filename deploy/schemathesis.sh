#!/usr/bin/env bash
# Starts a temporary cluster and runs Schemathesis against its data API and its admin API.
# Usage: schemathesis.sh PATH-TO-HOLDFAST
set -euo pipefail

holdfast=$1
here=$(cd "$(dirname "$0")" && pwd)

version=4.32.5
venv=${CARGO_TARGET_DIR:-$here/../target}/schemathesis-$version
if [[ ! -x $venv/bin/schemathesis ]]; then
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet "schemathesis==$version"
fi

# shellcheck source=deploy/local-cluster.sh
source "$here/local-cluster.sh"
start_cluster "$holdfast" cluster

checks=not_a_server_error,status_code_conformance
checks+=,content_type_conformance,response_schema_conformance
run() {
    "$venv/bin/schemathesis" --config-file "$here/schemathesis.toml" run "$@" \
        --checks "$checks" --max-examples "${EXAMPLES:-30}"
}

run "$HOLDFAST_ROUTER/openapi.json"

# The admin API comes last, because its requests drain stores and change settings. They also enable
# authentication, so they need a token from the start.
token=$(curl --silent --show-error --fail "$HOLDFAST_PLACEMENT/v1/tokens" \
    --data '{"name": "schemathesis", "role": "admin"}' |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["token"])')
run "$HOLDFAST_PLACEMENT/openapi.json" \
    --header "Authorization: Bearer $token" --header "x-holdfast-console: 1"
