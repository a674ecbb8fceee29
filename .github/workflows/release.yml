# Publishes the files and the image of a tag. deploy/release.sh has the steps.
#
# The repository variable IMAGE_REPOSITORY is the image's destination, as HOST/OWNER/NAME. For a
# registry other than GitHub's, also set the secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - run: |
          : "${IMAGE_REPOSITORY:?set this repository variable to the destination of the image}"
          bash deploy/release.sh check-tag "$GITHUB_REF_NAME"

  ci:
    needs: tag
    uses: ./.github/workflows/checks.yml
    with:
      recipe: ci
      timeout-minutes: 90

  archive:
    needs: tag
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # A binary that is built on the runner itself would need a newer glibc.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - name: Build, test and package the binary
        shell: bash
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          HOLDFAST_COMMIT=${GITHUB_SHA:0:8} cargo build --profile dist --locked
          bash deploy/release.sh archive target/dist/holdfast target/archives
      - uses: actions/upload-artifact@v4
        with:
          name: archive-${{ matrix.runner }}
          path: target/archives
          if-no-files-found: error

  publish:
    needs: [ci, archive]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: archive-*
          merge-multiple: true
          path: archives
      # The runner's image has Helm.
      - run: bash deploy/release.sh chart archives
      - run: bash deploy/release.sh checksums archives
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq buildah qemu-user-static
      - name: Publish the image
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          buildah login --username "$REGISTRY_USER" --password-stdin "${IMAGE_REPOSITORY%%/*}" \
            <<<"$REGISTRY_PASSWORD"
          bash deploy/release.sh image archives "docker://$IMAGE_REPOSITORY"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          bash deploy/release.sh notes >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md \
            archives/*.tar.gz archives/*.deb archives/*.tgz archives/SHA256SUMS
