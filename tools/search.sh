#!/usr/bin/env bash
# Searches for faults with fresh random input, for a night: schedules of the simulation and its operator,
# faults on real daemons, power cuts (as root) and hostile input. What it finds is printed with the command
# that repeats it.
#
#   tools/search.sh [MINUTES]   in all (default: 480)
#
# Exit status 1 if anything was found.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=${PYTHON:-.venv/bin/python}
minutes=${1:-480}
[[ $minutes =~ ^[1-9][0-9]*$ ]] || { echo "not a number of minutes: $minutes" >&2; exit 2; }

found=0
search() {
  printf '== %s\n' "$*"
  "$python" -m "$@" || found=1
}

# Half of the time for the simulation, which finds most; a quarter each for real daemons and hostile input.
share() { awk "BEGIN { print $minutes * $1 }"; }
SWARMLET_SIM_NODES=300 search pytest -q tests/sim/stories/cluster/test_many_nodes.py
search tests.sim --kind all --minutes "$(share 0.25)" --jobs "$(nproc)"
search tests.sim --kind transactions --minutes "$(share 0.02)" --jobs "$(nproc)"
search tests.sim --kind history --minutes "$(share 0.15)" --jobs "$(nproc)"
search tests.sim --kind data --minutes "$(share 0.05)" --jobs "$(nproc)"
search tests.sim --kind spread --minutes "$(share 0.03)" --jobs "$(nproc)"
search tests.e2e.lifecycle "$RANDOM" "$((minutes / 10 + 1))" 2>/dev/null
search tests.torture --minutes "$(share 0.2)" --calm-seconds 60
[ "$(id -u)" != 0 ] || search tests.torture --power-cuts "$((minutes / 4 + 1))" --calm-seconds 60
mapfile -t targets < <("$python" -m tests.fuzz --list | cut -d ' ' -f 1)
each=$(share "0.25 / (${#targets[@]} + 1)")
for target in "${targets[@]}"; do
  search tests.fuzz "$target" --minutes "$each"
done
search tests.fuzz.docker_requests --minutes "$each"
exit "$found"
