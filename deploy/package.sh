#!/usr/bin/env bash
# Packages a binary that runs on this machine as DIRECTORY/holdfast-VERSION-linux-ARCH.tar.gz, with
# a .sha256 file next to it. Then unpacks the archive and verifies it. Needs Git and Cargo.
set -euo pipefail
usage='usage: package.sh PATH-TO-HOLDFAST DIRECTORY'
holdfast=$(realpath "${1:?$usage}")
out=$(realpath --canonicalize-missing "${2:?$usage}")
repository=$(realpath "$(dirname "$0")/..")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

# Prints the file and the target of each relative Markdown link that leads to no file.
broken_links() {
    grep -roP --include='*.md' '\]\(\K[^):#][^):]*(?=\))' . | while IFS=: read -r file target; do
        [ -e "${file%/*}/${target%%#*}" ] || echo "$file $target"
    done
}

bash "$repository/deploy/notices/check.sh"

version=$("$holdfast" --version)
name=holdfast-${version#* }-linux-$(uname -m)
mkdir -p "$out" "$work/$name/completions" "$work/unpacked"

cd "$work/$name"
install -m 0755 "$holdfast" holdfast
# Only tracked files are packaged, because these directories may also hold certificates or data.
git -C "$repository" ls-files -z --error-unmatch ':(glob)*.md' LICENSE data deploy docs grafana \
    | tar --create --directory="$repository" --null --files-from=- | tar --extract --no-same-owner
# The archive has no source code, so replace each link to it with the path in the repository.
links=$(broken_links)
while read -r file target && [ -n "$file" ]; do
    path=$(realpath -e --relative-to="$repository" "$repository/${file%/*}/${target%%#*}")
    sed -zi -e "s|\[\(\`$path/\?\`\)\]($target)|\1|g" \
        -e "s|\[\([^][]*\)\]($target)|\1 (\`$path\`)|g" "$file"
done <<<"$links"
cp deploy/notices/THIRD-PARTY-NOTICES.txt .
./holdfast completions bash >completions/holdfast.bash
./holdfast completions fish >completions/holdfast.fish
./holdfast completions zsh >completions/_holdfast
find . -type f -printf '%P\0' | sort -z | xargs -0 sha256sum >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" .

cd "$out"
tar --create --gzip --file="$name.tar.gz" --sort=name --owner=0 --group=0 --numeric-owner \
    --mode=u+rw,go=rX --directory="$work" "$name"
sha256sum "$name.tar.gz" >"$name.tar.gz.sha256"

tar --extract --file="$name.tar.gz" --directory="$work/unpacked"
cd "$work/unpacked/$name"
sha256sum --check --quiet SHA256SUMS
links=$(broken_links)
if [ -n "$links" ]; then
    printf '%s\n' "the archive has broken links:" "$links" >&2
    exit 1
fi
[ "$(./holdfast --version)" = "$version" ]
bash -c 'source completions/holdfast.bash && complete -p holdfast' >/dev/null
echo "$out/$name.tar.gz"
