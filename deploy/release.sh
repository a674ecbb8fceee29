#!/usr/bin/env bash
# The steps of .github/workflows/release.yml. Run them in the repository root.
set -euo pipefail
usage='usage: release.sh STEP ARGUMENT...
  check-tag TAG                checks that the repository is ready for a tag such as v1.2.3
  archive BINARY DIRECTORY     tests a binary, and writes its archive and its Debian package
  chart DIRECTORY              packages the Helm chart into the directory
  checksums DIRECTORY          verifies the files of a release, and writes SHA256SUMS
  image DIRECTORY REPOSITORY   builds an image from the archives, and pushes REPOSITORY:VERSION
  notes                        prints the changelog of this version'

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
# The README promises this version, which RHEL 9 has. Debian 12 and Ubuntu 22.04 have later ones.
oldest_glibc=2.34
declare -A platforms=([x86_64]=linux/amd64 [aarch64]=linux/arm64)

fail() {
    echo "$*" >&2
    exit 1
}

check_tag() {
    local chart=deploy/helm/holdfast/Chart.yaml
    local fixture=tests/fixtures/${version%.*}.0.tar.gz
    [ "$1" = "v$version" ] || fail "the tag is $1, but Cargo.toml needs the tag v$version"
    grep -qxF "version: $version" $chart || fail "set version to $version in $chart"
    grep -qxF "appVersion: \"$version\"" $chart || fail "set appVersion to $version in $chart"
    grep -qF "IMAGE:$version" docs/operations/helm.md \
        || fail "set the image's tag to $version in docs/operations/helm.md"
    grep -qF "release is $version." README.md || fail "name the release $version in README.md"
    grep -qxE "## $version - [0-9-]{10}" CHANGELOG.md \
        || fail "add the section '## $version - DATE' to CHANGELOG.md"
    [ -f "$fixture" ] || fail "$fixture is missing: run 'just compat format_fixture'"
}

archive() {
    local needed
    needed=$(objdump --private-headers "$1" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -1)
    printf '%s\n' "$needed" $oldest_glibc | sort -V --check=quiet \
        || fail "$1 needs glibc $needed instead of $oldest_glibc: build it on an older system"
    bash deploy/smoke.sh "$1"
    bash deploy/package.sh "$1" "$2"
    bash deploy/debian/build.sh "$1" "$2"
}

checksums() {
    cd "$1"
    for machine in "${!platforms[@]}"; do
        cat "holdfast-$version-linux-$machine.tar.gz.sha256"
        cat holdfast_*_"${platforms[$machine]#linux/}.deb.sha256"
    done >SHA256SUMS
    sha256sum "holdfast-$version.tgz" >>SHA256SUMS
    sha256sum --check SHA256SUMS
}

# Needs Buildah, and QEMU for the other architecture. The variable BASE replaces the base image.
image() {
    local list=localhost/holdfast-release-$$ name container
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT

    for machine in "${!platforms[@]}"; do
        name=holdfast-$version-linux-$machine
        tar --extract --file="$1/$name.tar.gz" --directory="$work"
        buildah build --platform="${platforms[$machine]}" --manifest=$list --iidfile="$work/id" \
            --build-arg=BINARY=prebuilt ${BASE:+"--build-arg=BASE=$BASE"} \
            --label="org.opencontainers.image.version=$version" \
            --file="$work/$name/deploy/Dockerfile" "$work/$name"

        container=$(buildah from --pull=never "$(cat "$work/id")")
        [ "$(buildah run "$container" -- holdfast --version)" = "holdfast $version" ] \
            || fail "the image for $machine does not run holdfast $version: check its archive"
        buildah rm "$container"
    done
    buildah manifest push --all --rm $list "$2:$version"
}

# Relative links do not work on a release page, so only their text is kept.
notes() {
    awk -v version="$version" '/^## / { found = $2 == version; next } found' CHANGELOG.md \
        | sed -E 's/\[([^]]*)\]\([^):]*\)/\1/g'
}

case "${1:-} $#" in
    "check-tag 2") check_tag "$2" ;;
    "archive 3") archive "$2" "$3" ;;
    "chart 2") helm package deploy/helm/holdfast --destination "$2" ;;
    "checksums 2") checksums "$2" ;;
    "image 3") image "$2" "$3" ;;
    "notes 1") notes ;;
    *) fail "$usage" ;;
esac
