#!/usr/bin/env bash
# Checks a change. Run it from anywhere, as any user; tests that need root or a Docker Engine skip and say so.
#
#   tools/check.sh               the quick tier: generated code, style, types, layers, the unit tests without
#                                the marker `integration`, and one scenario with real daemons
#   tools/check.sh --first       the same
#   tools/check.sh --rest        all other default tests; with names after it, such as `network`, those suites
#   tools/check.sh --all         both, with coverage, and every on-demand suite: as root, after `.ci/run --all`
#   tools/check.sh ARGUMENT...   pytest with these arguments, and nothing else
#
#   PYTHON=...        the interpreter of the environment to use (default: .venv/bin/python)
#   CHECK_JOBS=...    how many files of tests run side by side (default: processors + 1)
#   CHECK_COVERAGE=1  run all unit tests, and fail if they cover too little of the core packages
#   CHECK_REPORTS=... a directory in which to keep the JUnit reports
#   CHECK_SUITES=1    fail if a suite runs no test, a story on data is skipped, or a release's commit is missing
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

python=${PYTHON:-.venv/bin/python}
if [ ! -x "$python" ]; then
  echo "no $python: make the environment first, see README.md" >&2
  exit 1
fi
bin=$(dirname "$python")
lint_imports=()
jobs=${CHECK_JOBS:-$(($(nproc) + 1))}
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

# These run side by side; what they say is shown in order.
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

# Makes $reports an empty directory for the JUnit reports of a tier.
begin_reports() {
  reports=${CHECK_REPORTS:-$scratch}/$1
  mkdir -p "$reports"
  rm -f "$reports"/*.xml
}

summarize() {
  step "the slowest files"
  "$python" -m tools.durations "$reports"/*.xml
}

# See tests/scheduling.py.
by_file=(--dist loadgroup --no-loadscope-reorder)
story=tests/e2e/test_story.py

# Each process gets files of its own. With xdist, every worker would compile and import all of them.
start_quick_tests() {
  local shard files
  for ((shard = 1; shard <= jobs; shard++)); do
    mapfile -t files < <(find tests/unit -name 'test_*.py' | LC_ALL=C sort | sed -n "$shard~${jobs}p")
    beside "unit tests $shard of $jobs" "${pytest[@]}" -q -m 'not integration' \
      --basetemp="$scratch/$shard" --junitxml="$reports/$shard.xml" "${files[@]}"
  done
}

start_covered_tests() {
  beside "unit tests" "${pytest[@]}" -q -n "$jobs" "${by_file[@]}" --junitxml="$reports/unit.xml" \
    tests/unit tests/sim/stories/services/test_rollout_scenarios.py --cov-report= \
    --cov=swarmlet.{api,rules,convergence,backups,util,store,manager,raft,ca,agent,network}
}

first() {
  step "generated code is current"
  "$python" tools/generate_api.py --check

  step "ruff"
  "$bin/ruff" check
  "$bin/ruff" format --check

  begin_reports first
  beside mypy "$bin/mypy"
  beside layers "$bin/lint-imports" "${lint_imports[@]}"
  if [ -n "${CHECK_COVERAGE:-}" ]; then start_covered_tests; else start_quick_tests; fi
  beside "an update and a failover with real daemons" "${pytest[@]}" -q --junitxml="$reports/story.xml" "$story"
  local status=0
  finish || status=$?
  summarize
  [ "$status" = 0 ] || exit "$status"

  [ -n "${CHECK_COVERAGE:-}" ] || return 0
  # Much of the last three runs only in the simulation, in daemons and in the kernel's tests.
  for gate in {api,rules,convergence,backups/databases,store,raft,manager/{orchestrator,scheduler,allocator}}:90 backups/restic:85 ca:75 agent:55 network:60; do
    step "coverage of ${gate%:*}"
    "$bin/coverage" report --include="swarmlet/${gate%:*}/*" --omit='swarmlet/api/v1/*' --fail-under="${gate#*:}" |
      tail -n 1
  done
}

lint_deployment() {
  if [ ! -x "$bin/ansible-lint" ]; then
    echo "not installed: ansible-lint; run \`$bin/pip install -c requirements.lock -e '.[dev,ci]'\`" >&2
    exit 1
  fi
  # It looks for Ansible's other commands in PATH, and repeats the warnings of what Ansible imports.
  beside ansible env -C ansible PATH="$(cd "$bin" && pwd):$PATH" PYTHONWARNINGS=ignore \
    ansible-lint -q --offline --profile production
  if command -v shellcheck >/dev/null 2>&1; then
    beside shellcheck shellcheck --shell=sh --severity=warning swarmlet/install/files/*.{sh,init} examples/*/*.sh
  else
    echo "not installed: shellcheck; the scripts for servers are not checked" >&2
  fi
  if command -v vagrant >/dev/null 2>&1; then
    # Without a hypervisor: the settings of those that it is for are not looked at.
    beside vagrant env -C vagrant VAGRANT_HOME="$scratch/vagrant" VAGRANT_DOTFILE_PATH="$scratch/vagrant/local" \
      vagrant validate --ignore-provider
  else
    echo "not installed: vagrant; vagrant/ is not checked" >&2
  fi
}

rest() {
  local all suite computing=() waiting=()
  read -ra all < <("$python" -c 'from tools.check_suites import expected_suites; print(*sorted(expected_suites()))')
  [ "${#suites[@]}" = 0 ] || all=("${suites[@]}")
  for suite in "${all[@]}"; do
    case $suite in
      fuzz | sim) computing+=("tests/$suite") ;;
      unit) mapfile -tO "${#waiting[@]}" waiting < <(grep -rl --include='test_*.py' mark.integration tests/unit) ;;
      *) waiting+=("tests/$suite") ;;
    esac
    [ "$suite" != deploy ] || lint_deployment
  done

  begin_reports rest
  # Tests on a virtual clock take the time that the labs leave. Labs are cheaper when they are not kept
  # waiting, because their idle daemons need processors too.
  [ "${#computing[@]}" = 0 ] ||
    beside "${computing[*]//tests\//}" nice -n 10 "${pytest[@]}" -q -n "$(nproc)" "${by_file[@]}" \
      --junitxml="$reports/computing.xml" "${computing[@]}"
  local status=0
  if [ "${#waiting[@]}" != 0 ]; then
    step "other tests"
    "${pytest[@]}" -n "$jobs" "${by_file[@]}" --without-quick-tier --junitxml="$reports/waiting.xml" \
      "${waiting[@]}" || status=$?
  fi
  finish || status=$?
  summarize
  [ "$status" = 0 ] || exit "$status"

  if [ -n "${CHECK_SUITES:-}" ]; then
    step "every suite and every story on data ran"
    "$python" -m tools.check_suites "$reports" "${suites[@]}"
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
