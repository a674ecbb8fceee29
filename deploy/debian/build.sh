#!/usr/bin/env bash
# Packages a binary that runs on this machine as DIRECTORY/holdfast_VERSION_ARCH.deb, with a .sha256
# file next to it, and prints the package's path. Needs dpkg-deb and objdump.
set -euo pipefail
usage='usage: build.sh PATH-TO-HOLDFAST DIRECTORY'
holdfast=$(realpath "${1:?$usage}")
out=$(realpath --canonicalize-missing "${2:?$usage}")
deploy=$(realpath "$(dirname "$0")/..")
command -v dpkg-deb >/dev/null || { echo "dpkg-deb is missing: install dpkg" >&2; exit 1; }
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
umask 022
chmod 0755 "$root"
cd "$root"

# Usage: add PATH <CONTENTS
add() { mkdir -p "${1%/*}" && cat >"$1"; }

install -D -m 0755 "$holdfast" usr/bin/holdfast
install -D -m 0644 -t usr/lib/systemd/system "$deploy"/systemd/*.{service,timer}
add usr/lib/sysusers.d/holdfast.conf <"$deploy/debian/sysusers.conf"
add etc/holdfast/server.toml <"$deploy/systemd/server.toml"
add etc/needrestart/conf.d/holdfast.conf <"$deploy/debian/needrestart.conf"

# The installer needs an unmodified example next to it.
install -D -m 0755 "$deploy/systemd/install" usr/share/holdfast/install
add usr/share/holdfast/server.toml <"$deploy/systemd/server.toml"
mkdir usr/sbin
ln -s ../share/holdfast/install usr/sbin/holdfast-setup

"$holdfast" completions bash | add usr/share/bash-completion/completions/holdfast
"$holdfast" completions fish | add usr/share/fish/vendor_completions.d/holdfast.fish
"$holdfast" completions zsh | add usr/share/zsh/vendor-completions/_holdfast

add usr/share/doc/holdfast/copyright <"$deploy/debian/copyright"
add usr/share/doc/holdfast/THIRD-PARTY-NOTICES.txt <"$deploy/notices/THIRD-PARTY-NOTICES.txt"
gzip -9 --no-name <"$deploy/../CHANGELOG.md" | add usr/share/doc/holdfast/changelog.gz

# For dpkg, a pre-release such as 1.0.0-rc.1 is older than 1.0.0 only if it has a tilde.
version=$("$holdfast" --version | cut -d' ' -f2 | tr - '~')
architecture=$(dpkg --print-architecture)
glibc=$(objdump --private-headers "$holdfast" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -1)
add DEBIAN/control <<TEXT
Package: holdfast
Version: $version
Architecture: $architecture
Maintainer: Holdfast maintainers
Installed-Size: $(du --summarize --apparent-size --block-size=1K . | cut -f1)
Depends: libc6 (>= $glibc), libgcc-s1, systemd | systemd-standalone-sysusers | systemd-sysusers
Recommends: ca-certificates
Section: database
Priority: optional
Description: sharded, strongly consistent key-value store
 Holdfast divides its key space into ranges and replicates each range with Raft.
 It has an HTTP API and serves the etcd v3 API.
 .
 This package contains the server, the CLI and systemd units. It starts nothing:
 run holdfast-setup to configure and start a server.
TEXT
find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles
find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums
install -m 0755 "$deploy"/debian/{postinst,prerm,postrm} DEBIAN/

name=holdfast_${version}_$architecture.deb
mkdir -p "$out"
cd "$out"
dpkg-deb --root-owner-group --build "$root" "$name" >/dev/null
sha256sum "$name" >"$name.sha256"
echo "$out/$name"
