#!/usr/bin/env bash
# Writes a CycloneDX software bill of materials for the binary to target/sbom/holdfast.cdx.json.
set -euo pipefail
cd "$(dirname "$0")/.."
tools="$PWD/target/ci-tools"
export PATH="$tools/bin:$PATH"
command -v cargo-cyclonedx >/dev/null \
    || cargo install --quiet --locked --root "$tools" cargo-cyclonedx
# cargo-cyclonedx writes a file for every workspace member. Keep only the one for the binary.
cargo cyclonedx --manifest-path cli/Cargo.toml --format json --spec-version 1.5 \
    --override-filename holdfast-sbom
mkdir -p target/sbom
mv cli/holdfast-sbom.json target/sbom/holdfast.cdx.json
find . -name holdfast-sbom.json -not -path './target/*' -delete
sbom=target/sbom/holdfast.cdx.json
echo "$sbom: $(grep -c '"bom-ref"' "$sbom") components"
