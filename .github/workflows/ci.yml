# `quick-tier` and `suites` together run what `.ci/run` runs without arguments. The others cover a new user's first steps.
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
          - fuzz sim unit
          - ipvs
          - network
          - programs
          - twin
    uses: ./.github/workflows/job.yml
    with:
      command: bash .ci/run --rest ${{ matrix.suites }}
  # As the runner's own user, who is not root, and is in the group docker.
  demo:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Run the demo as README.md has it
        run: |
          demo=$(grep -m 1 '&& .venv/bin/swarmlet lab demo$' README.md)
          bash -c "$demo"
      - name: Run it as on a computer without Docker
        run: .venv/bin/swarmlet lab demo --runtime process
  macos-client:
    runs-on: macos-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python3 -m venv .venv && .venv/bin/pip install -q -e .
      - name: Start the client, and load the commands that a laptop needs
        run: |
          .venv/bin/swarmlet --version
          for command in 'swarm init' 'node add' 'service create' 'stack deploy' 'compose up' 'lab up'; do
            bash -c ".venv/bin/swarmlet $command --help"
          done
