#!/usr/bin/env bash
# Runs the suites that take too long for every change, in parts: see `tools/on_demand.sh --help`.
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."
unset PYTHONDONTWRITEBYTECODE
exec "${PYTHON:-.venv/bin/python}" -m tools.on_demand "$@"
