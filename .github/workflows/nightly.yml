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
        # The parts of `just nightly`, each on its own machine, and the advisory check.
        recipe: [nightly-release, nightly-faults, upgrade-test, mutants, endurance, fuzz,
                 nightly-static, deny]
    uses: ./.github/workflows/checks.yml
    with:
      recipe: ${{ matrix.recipe }}
      # A hosted runner ends a job after 360 minutes.
      timeout-minutes: 350
