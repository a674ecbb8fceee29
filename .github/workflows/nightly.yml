name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        # The groups of `just nightly`, each on its own machine, and the advisory check.
        recipe: [nightly release, nightly simulation, nightly faults, nightly disks,
                 nightly upgrade, nightly mutants, nightly endurance, nightly fuzz,
                 nightly static, deny]
    uses: ./.github/workflows/checks.yml
    with:
      recipe: ${{ matrix.recipe }}
      # A hosted runner ends a job after 360 minutes.
      timeout-minutes: 350
