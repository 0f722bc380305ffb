#!/usr/bin/env bash
# Runs the suites that take too long for every change, each to its end, and sums them up. Needs root and
# what `.ci/run --on-demand` installs: a suite that skips a test has failed.
#
#   tools/on_demand.sh            all but longrun, some side by side
#   tools/on_demand.sh SUITE...   these, one after the other: slow deploy ipvs vm qemu vagrant sidebyside torture twin longrun
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=${PYTHON:-.venv/bin/python}
unset PYTHONDONTWRITEBYTECODE
logs=$(mktemp -d /tmp/swarmlet-suites.XXXXXX)
trap 'rm -rf "$logs"' EXIT

marked() {
  "$python" -m pytest -p no:cacheprovider --durations=10 -m "$@" && ! tail -n 1 "$logs/$1" | grep -q skipped
}

run() {
  case $1 in
    # Their hosts mostly wait, so files run side by side. Those of tests/deploy, the longest, come early.
    slow) marked slow -n "${CHECK_JOBS:-$(($(nproc) + 1))}" --dist loadfile --no-loadscope-reorder ;;
    deploy | ipvs | vm | vagrant) marked "$1" "tests/$1" ;;
    qemu) marked qemu tests/vms ;;
    # With Debian's client, which is no newer than its engine.
    sidebyside) PATH=/usr/bin:$PATH "$python" -m tests.sidebyside ;;
    torture) "$python" -m tests.torture --minutes 2 --seed 1 ;;
    twin) "$python" -m tests.twin --seeds 201-242 --jobs 6 ;;
    longrun) "$python" -m tests.longrun ;;
    *) echo "no such suite: $1" && false ;;
  esac
}

queue() {
  local suite began result
  for suite in "$@"; do
    echo "== $suite has begun; its output is in $logs/$suite"
    began=$SECONDS result=passed
    run "$suite" >"$logs/$suite" 2>&1 || result=FAILED
    cat "$logs/$suite"
    echo "$suite: $result in $(((SECONDS - began + 30) / 60)) min" | tee -a "$logs/summary"
  done
}

if [ "$#" -gt 0 ]; then
  queue "$@"
else
  # Load does no harm to QEMU, whose clock counts instructions. User-mode Linux would not boot beside labs.
  queue ipvs &
  queue vm
  queue deploy sidebyside torture twin &
  queue slow
  wait
  # Emulated machines on a real clock need the processors to themselves.
  queue qemu vagrant
fi
echo "== summary"
cat "$logs/summary"
! grep -q FAILED "$logs/summary"
