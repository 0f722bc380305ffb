#!/usr/bin/env bash
# Everything that must hold before a change is accepted: generated code, style, types,
# layers, sizes, tests, coverage. Run it from anywhere, as any user; tests that need root
# or a Docker Engine skip and say so.
#
#   tools/check.sh --quick       style, types, layers and unit tests
#   tools/check.sh --all         also every on-demand suite: as root, on a machine that `.ci/run --all` has set up
#   tools/check.sh ARGUMENT...   pytest with these arguments, and nothing else
#
#   PYTHON=...       the interpreter of the environment to use (default: .venv/bin/python)
#   CHECK_JOBS=...   how many files of tests run side by side (default: processors + 2)
#   CHECK_SUITES=1   fail if a suite runs no test: for machines that have all that the tests need
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

python=${PYTHON:-.venv/bin/python}
if [ ! -x "$python" ]; then
  echo "no $python: make the environment first, see README.md" >&2
  exit 1
fi
bin=$(dirname "$python")
lint_imports=()
jobs=${CHECK_JOBS:-$(($(nproc) + 2))}
scratch=$(mktemp -d /tmp/swarmlet-check.XXXXXX)
trap 'rm -rf "$scratch"' EXIT

# Hundreds of daemons and commands are started here, and would be compiled each time.
unset PYTHONDONTWRITEBYTECODE
# A checkout that belongs to somebody else is only read.
if [ ! -w . ]; then
  export PYTHONDONTWRITEBYTECODE=1 RUFF_CACHE_DIR=$scratch/ruff MYPY_CACHE_DIR=$scratch/mypy
  export HYPOTHESIS_STORAGE_DIRECTORY=$scratch/hypothesis
  lint_imports=(--no-cache)
fi
export COVERAGE_FILE=$scratch/coverage

pytest=("$python" -m pytest -o cache_dir="$scratch/pytest")
case $* in
  '') scope=default ;;
  --quick | --all) scope=${1#--} ;;
  *)
    "${pytest[@]}" "$@"
    exit
    ;;
esac
if [ "$scope" = all ] && [ "$(id -u)" != 0 ]; then
  echo "--all needs root: its suites make hosts and virtual machines" >&2
  exit 1
fi

step() { printf '== %s\n' "$*"; }

step "generated code is current"
"$python" tools/generate_api.py --check

step "ruff"
"$bin/ruff" check
"$bin/ruff" format --check

# Each of the others keeps one processor busy, so they run side by side; what they say is shown in order.
names=() running=()
beside() {
  "${@:2}" >"$scratch/$1.log" 2>&1 &
  names+=("$1") running+=($!)
}

beside mypy "$bin/mypy"
beside layers "$bin/lint-imports" "${lint_imports[@]}"
if [ "$scope" = quick ]; then
  beside "unit tests" "${pytest[@]}" -q -n "$jobs" --dist loadfile tests/unit
else
  # Compiles the tests, which otherwise every one of the workers does.
  beside collection "${pytest[@]}" --collect-only -q
  # It looks for Ansible's other commands in PATH, and repeats the warnings of what Ansible imports.
  beside ansible env -C ansible PATH="$(cd "$bin" && pwd):$PATH" PYTHONWARNINGS=ignore \
    ansible-lint -q --offline --profile production
  if command -v vagrant >/dev/null 2>&1; then
    # Without a hypervisor: the settings of those that it is for are not looked at.
    beside vagrant env -C vagrant VAGRANT_HOME="$scratch/vagrant" VAGRANT_DOTFILE_PATH="$scratch/vagrant/local" \
      vagrant validate --ignore-provider
  else
    echo "not installed: vagrant; vagrant/ is not checked" >&2
  fi
fi

step "no file over 600 lines"
long=$(find swarmlet -name '*.py' -not -path 'swarmlet/api/v1/*' -exec awk 'END { if (NR > 600) print FILENAME ": " NR }' {} \;)
if [ -n "$long" ]; then
  printf 'split these files:\n%s\n' "$long" >&2
  exit 1
fi

failed=0
for number in "${!running[@]}"; do
  step "${names[number]}"
  if wait "${running[number]}"; then
    tail -n 1 "$scratch/${names[number]}.log"
  else
    cat "$scratch/${names[number]}.log"
    failed=1
  fi
done
[ "$failed" = 0 ] || exit 1
[ "$scope" != quick ] || exit 0

step "tests"
# Tests of real daemons mostly wait; by file, because those of one share what they start. In the
# order of their names: those that take longest come first, and small ones fill what is left.
# Coverage of what it is asked of below alone: the rest runs faster without.
"${pytest[@]}" -n "$jobs" --dist loadfile --no-loadscope-reorder \
  --junitxml="$scratch/report.xml" --durations=25 --cov-report= --cov=swarmlet.api --cov=swarmlet.rules --cov=swarmlet.util --cov=swarmlet.store --cov=swarmlet.manager \
  --cov=swarmlet.raft --cov=swarmlet.ca --cov=swarmlet.agent --cov=swarmlet.network |
  tee "$scratch/pytest.log"

if [ -n "${CHECK_SUITES:-}" ] || [ "$scope" = all ]; then
  step "every suite ran"
  "$python" -m tools.check_suites "$scratch/report.xml"
fi

# Mostly by unit tests. Much of the last three runs only in the simulation, in daemons and in the kernel's tests.
for gate in {api,rules,store,raft,manager/{orchestrator,scheduler,allocator}}:90 ca:75 agent:55 network:60; do
  package=${gate%:*}
  step "coverage of $package"
  "$bin/coverage" report --include="swarmlet/$package/*" --omit='swarmlet/api/v1/*' --fail-under="${gate#*:}" |
    tail -n 1
done
tail -n 1 "$scratch/pytest.log"
[ "$scope" != all ] || PYTHON=$python tools/on_demand.sh
