#!/usr/bin/env bash
# Fails unless THIRD-PARTY-NOTICES.txt covers the binary's crates and the console's lock file.
set -euo pipefail
cd "$(dirname "$0")/../.."

required=$(
    sha256sum console/package-lock.json
    cargo tree --quiet --locked --package holdfast-cli --edges normal,no-proc-macro --prefix none \
        --target x86_64-unknown-linux-gnu --target aarch64-unknown-linux-gnu \
        | sed -nE '/^holdfast-/d; s/^(\S+) v(\S+).*/* \1 \2/p'
)
missing=$(comm -23 <(sort -u <<<"$required") <(sort -u deploy/notices/THIRD-PARTY-NOTICES.txt))
if [ -n "$missing" ]; then
    printf '%s\n' "the third-party notices lack these lines; run 'just notices':" "$missing" >&2
    exit 1
fi
