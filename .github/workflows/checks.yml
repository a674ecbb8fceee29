# Runs one recipe of the justfile on a new machine. The other workflows call this one.
name: Checks

on:
  workflow_call:
    inputs:
      recipe: { type: string, required: true }
      timeout-minutes: { type: number, required: true }

jobs:
  checks:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: rust:1-bookworm
      # The fault tests create network namespaces, and the disk tests mount file systems. The init
      # process reaps the servers that tests kill.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the previous release from the history.
          fetch-depth: 0
      - name: Install prerequisites
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends python3-venv
          rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Keeps the downloaded and the compiled dependencies, but not the workspace's own crates.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ inputs.recipe }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Run the checks
        run: .ci/run ${{ inputs.recipe }}
      - name: Keep the time of each test
        uses: actions/upload-artifact@v4
        with:
          name: test-times-${{ inputs.recipe }}
          path: target/test-times.txt
          if-no-files-found: ignore
      - name: Keep the logs of the compatibility tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: compat-logs-${{ inputs.recipe }}
          path: target/compat/logs
          if-no-files-found: ignore
