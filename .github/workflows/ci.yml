name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1-bookworm
      # The fault tests create network namespaces, and the disk tests mount file systems. The init
      # process reaps the servers that tests kill.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - name: Install prerequisites
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends python3-venv
          rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Run the checks
        run: .ci/run
      - name: Keep the logs of the compatibility tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: compat-logs
          path: target/compat/logs
          if-no-files-found: ignore
