#!/usr/bin/env bash
# Runs the suites that take too long for every change, each to its end, and sums them up. Needs root and
# what `.ci/run --all` installs: a suite that skips a test has failed.
#
#   tools/on_demand.sh [SUITE...]   of: slow deploy ipvs vm sidebyside torture (default: all)
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=${PYTHON:-.venv/bin/python}
unset PYTHONDONTWRITEBYTECODE
log=$(mktemp /tmp/swarmlet-suite.XXXXXX)
trap 'rm -f "$log"' EXIT

marked() {
  "$python" -m pytest -p no:cacheprovider --durations=10 -m "$@" | tee "$log" && ! tail -n 1 "$log" | grep -q skipped
}

run() {
  case $1 in
    # Their hosts mostly wait, so files run side by side.
    slow) marked slow -n "${CHECK_JOBS:-$(($(nproc) + 1))}" --dist loadfile ;;
    deploy | ipvs | vm) marked "$1" "tests/$1" ;;
    sidebyside) "$python" -m tests.sidebyside ;;
    torture) "$python" -m tests.torture --minutes 2 --seed 1 ;;
    *) echo "no such suite: $1" >&2 && false ;;
  esac
}

[ "$#" -gt 0 ] || set -- slow deploy ipvs vm sidebyside torture
summary=() status=0
for suite in "$@"; do
  printf '== %s\n' "$suite"
  began=$SECONDS result=passed
  run "$suite" || result=FAILED status=1
  summary+=("$suite: $result in $(((SECONDS - began + 30) / 60)) min")
done
printf '%s\n' "${summary[@]}"
exit "$status"
