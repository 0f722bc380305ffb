# The jobs together run what `.ci/run` runs without arguments.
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
  quick-tier:
    uses: ./.github/workflows/job.yml
    with:
      command: bash .ci/run --first
  suites:
    strategy:
      fail-fast: false
      matrix:
        # Directories of tests/. Short ones share a job, because each job sets up its machine.
        suites:
          - browser engine
          - deploy
          - e2e torture
          - examples
          - fuzz sim unit
          - ipvs
          - network
          - programs
          - twin
    uses: ./.github/workflows/job.yml
    with:
      command: bash .ci/run --rest ${{ matrix.suites }}
