name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all-suites:
    uses: ./.github/workflows/ci.yml
    with:
      command: bash .ci/run --all
  newest-dependencies:
    uses: ./.github/workflows/ci.yml
    with:
      command: NEWEST=1 bash .ci/run
  long-run:
    uses: ./.github/workflows/ci.yml
    with:
      command: bash .ci/run tests/unit/test_longrun.py && tools/on_demand.sh longrun
