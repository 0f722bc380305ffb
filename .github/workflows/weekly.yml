name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  on-demand:
    strategy:
      fail-fast: false
      matrix:
        suite: [slow, deploy, ipvs, qemu, vagrant, side_by_side, torture, twin, long_run]
    uses: ./.github/workflows/job.yml
    with:
      command: bash .ci/run --on-demand ${{ matrix.suite }}
      minutes: 300
  coverage:
    uses: ./.github/workflows/job.yml
    with:
      command: CHECK_COVERAGE=1 bash .ci/run --first
  newest-dependencies:
    uses: ./.github/workflows/job.yml
    with:
      command: NEWEST=1 bash .ci/run
      minutes: 90
  # Users get the newest patch release of the router's image, with its security fixes. conda-forge lags behind.
  default-router:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq --no-install-recommends nginx
      - run: python3 -m venv .venv && .venv/bin/pip install -q -c requirements.lock -e '.[dev]'
      - run: |
          image=$(.venv/bin/python -c 'from swarmlet.rules.routes import router; print(router.DEFAULT_IMAGE)')
          docker cp "$(docker create "$image"):/usr/local/bin/traefik" .venv/bin
          PATH=$PWD/.venv/bin:$PATH
          traefik version && nginx -v
          tools/check.sh -m 'slow or not slow' tests/unit/https/agent/test_router_requests.py
