#!/usr/bin/env bash
# Checks a change. Run it from anywhere, as any user; tests that need root or a Docker Engine skip and say so.
#
#   tools/check.sh               generated code, style, types, layers, unit tests, and one story with real daemons
#   tools/check.sh --first       the same
#   tools/check.sh --rest        all other default tests; with names after it, such as `network`, those suites
#   tools/check.sh --all         both, with coverage, and every on-demand suite: as root, after `.ci/run --all`
#   tools/check.sh ARGUMENT...   pytest with these arguments, and nothing else
#
#   PYTHON=...       the interpreter of the environment to use (default: .venv/bin/python)
#   CHECK_JOBS=...   how many files of tests run side by side (default: processors + 2)
#   CHECK_COVERAGE=1 fail if the unit tests cover too little of the core packages
#   CHECK_REPORT=... where --rest keeps its JUnit report
#   CHECK_SUITES=1   fail if a suite runs no test or a story on data is skipped: for fully equipped machines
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
suites=()
case $* in
  '' | --first) scope=first ;;
  --all) scope=all ;;
  --rest | '--rest '*) scope=rest suites=("${@:2}") ;;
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

# Each of these keeps one processor busy, so they run side by side; what they say is shown in order.
names=() running=()
beside() {
  "${@:2}" >"$scratch/$1.log" 2>&1 &
  names+=("$1") running+=($!)
}

finish() {
  local number failed=0
  for number in "${!running[@]}"; do
    step "${names[number]}"
    if wait "${running[number]}"; then
      tail -n 1 "$scratch/${names[number]}.log"
    else
      cat "$scratch/${names[number]}.log"
      failed=1
    fi
  done
  names=() running=()
  return "$failed"
}

# Tests of real daemons mostly wait; by file, because those of one share what they start. The long
# stories of tests/data_stories.py come first, and the others in the order of their names.
by_file=(--dist loadfile --no-loadscope-reorder)
story=tests/e2e/test_story.py

first() {
  step "generated code is current"
  "$python" tools/generate_api.py --check

  step "ruff"
  "$bin/ruff" check
  "$bin/ruff" format --check

  step "no file over 600 lines"
  long=$(find swarmlet -name '*.py' -not -path 'swarmlet/api/v1/*' -exec awk 'END { if (NR > 600) print FILENAME ": " NR }' {} \;)
  if [ -n "$long" ]; then
    printf 'split these files:\n%s\n' "$long" >&2
    exit 1
  fi

  step "no parallel assignment in code that decides over data"
  "$python" tools/check_statements.py

  local covered=()
  [ -z "${CHECK_COVERAGE:-}" ] ||
    covered=(tests/sim/stories/services/test_rollout_scenarios.py --cov-report= --cov=swarmlet.{api,rules,convergence,databases,restic,util,store,manager,raft,ca,agent,network})
  beside mypy "$bin/mypy"
  beside layers "$bin/lint-imports" "${lint_imports[@]}"
  beside tests "${pytest[@]}" -q -n "$((jobs > 3 ? jobs - 1 : jobs))" "${by_file[@]}" "$story" tests/unit "${covered[@]}"
  finish

  [ -n "${CHECK_COVERAGE:-}" ] || return 0
  # Much of the last three runs only in the simulation, in daemons and in the kernel's tests.
  for gate in {api,rules,convergence,databases,store,raft,manager/{orchestrator,scheduler,allocator}}:90 restic:85 ca:75 agent:55 network:60; do
    step "coverage of ${gate%:*}"
    "$bin/coverage" report --include="swarmlet/${gate%:*}/*" --omit='swarmlet/api/v1/*' --fail-under="${gate#*:}" |
      tail -n 1
  done
}

lint_deployment() {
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
}

rest() {
  case " ${suites[*]:-deploy} " in
    *' deploy '*) lint_deployment ;;
  esac

  step "other tests"
  local status=0
  "${pytest[@]}" -n "$jobs" "${by_file[@]}" --ignore tests/unit --ignore "$story" "${suites[@]/#/tests/}" \
    --junitxml="${CHECK_REPORT:-$scratch/report.xml}" --durations=25 || status=$?
  finish
  [ "$status" = 0 ] || exit "$status"

  if [ -n "${CHECK_SUITES:-}" ]; then
    step "every suite and every story on data ran"
    "$python" -m tools.check_suites "${CHECK_REPORT:-$scratch/report.xml}" "${suites[@]}"
  fi
}

case $scope in
  first) first ;;
  rest) rest ;;
  all)
    CHECK_COVERAGE=1 CHECK_SUITES=1
    first
    rest
    PYTHON=$python tools/on_demand.sh
    ;;
esac
