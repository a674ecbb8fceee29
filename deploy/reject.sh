# shellcheck shell=bash
# Usage: reject FILE MESSAGE FILTER
# Fails if the jq FILTER finds anything in the JSON FILE.
reject() {
    local found
    found=$(jq --compact-output "$3" "$1")
    [ -z "$found" ] || { printf '%s: %s:\n%s\n' "${1##*/}" "$2" "$found"; exit 1; }
}
