name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          # The version counts the commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Build the wheel, and check its metadata
        run: |
          python3 -m venv "$RUNNER_TEMP/tools"
          "$RUNNER_TEMP/tools/bin/pip" install -q build twine
          "$RUNNER_TEMP/tools/bin/python" -m build --wheel
          "$RUNNER_TEMP/tools/bin/twine" check --strict dist/*
      - name: Install it, compare its version with the tag, and run the demo
        run: |
          python3 -m venv "$RUNNER_TEMP/user"
          "$RUNNER_TEMP/user/bin/pip" install -q dist/*.whl
          cd "$RUNNER_TEMP"
          user/bin/swarmlet --version | grep -F " ${GITHUB_REF_NAME#v}+"
          user/bin/swarmlet lab demo
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: dist/*.whl
