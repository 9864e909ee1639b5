#!/usr/bin/env bash
# Runs the Python tests against the installed package. Prints the progress and result of each part.
# If a part fails, also prints the failures of every rank. The full output is in build/test-logs,
# and each log ends with its slowest tests.
#
# Usage: tools/run_python_tests.sh SUITE [RELEASE]
# SUITE is one of:
#   quick           the unit tests and the parallel tests of basic
#   basic           the basic tier
#   launcher        the launcher tests of basic that do not use PyTorch
#   package         the other tests of basic
#   extended        the extended tier, and the repeats on other numbers of ranks and backends
#   ci              the parts of basic and extended that `make ci` runs on the newest PyTorch
#   rest            the other parts of these two, and the integrations that are installed
#   manual          the files that read the manual: basic, and with RELEASE also extended
#   torch_version   the tests with this marker. Without RELEASE, only those that basic omits
#   torch_api       the tests with this marker
# RELEASE is a folder of tools/torch_releases. The default is the PyTorch of the python on PATH.
# With RELEASE, the tests marked torch_independent are omitted, because `make test` runs them.
set -euo pipefail
cd "$(dirname "$0")/.."

suite=${1:-} release=${2:-}
cores=$(nproc) # nproc honors OMP_NUM_THREADS, so call it first
# Test processes share few cores, and reductions must not depend on how many threads torch takes.
export OMP_NUM_THREADS=1
# Otherwise each of about forty processes compiles the tests again.
unset PYTHONDONTWRITEBYTECODE
export TEST_DEFER_FULL_GC=1 # see tools/setup_python.sh
pytest=(python -m pytest -p no:cacheprovider --durations=0 --durations-min=1
  -o verbosity_test_cases=1) # one line per test, for show_progress
logs=build/test-logs
release_filter=${release:+not torch_independent}
# Selections of the parallel tests: the two halves of all tests; the basic ones with and without the
# marker torch_version; those that depend on the number of ranks; those that depend on the backend;
# and a brief subset for the plugin backends, which the C++ tests cover in detail.
folder=tests/python/parallel
# shellcheck disable=SC2034  # used by name
{
  basic=(--tier basic "$folder") extended=(--tier extended "$folder")
  basic_marked=(-m torch_version "${basic[@]}") basic_unmarked=(-m "not torch_version" "${basic[@]}")
  size_dependent=(-m "depends_on_size and not once" "$folder")
  backend_dependent=(-m "depends_on_backend and not once" "$folder")
  brief=(-m "depends_on_backend and not once" "$folder"/operations/test_{operations,gather_scatter}.py)
}
# Integrations are tested only if their framework is installed.
jobs=(--dist loadfile tests/python/integration tests/python/ecosystem tests/chaos)
# The subjects of the README's steps. The suite ci omits the extended jobs of the others.
main_subjects=(tests/python/integration/{cli,data,horovod_api,optimizer,package})

# NAME LOG: prints the percentage in pytest's log at intervals, until the end of standard input.
show_progress() {
  local start=$SECONDS percent
  echo "run_python_tests: $1: started, log in $2"
  while read -r -t 20 || [ $? -gt 128 ]; do # a status above 128 is a timeout
    percent=$(grep -saoE '\[ *[0-9]+%\]' "$2" | tail -n 1 | tr -d '[] ' || true)
    echo "run_python_tests: $1: ${percent:-0%} after $((SECONDS - start)) s"
  done
}

# LOG COMMAND...: writes the command's output to LOG. Standard output stays open until it exits.
logged() { "${@:2}" >"$1" 2>&1 || return; }

# NAME ARGUMENT...: runs pytest without a launcher.
run_here() {
  local name=$1 output=$logs/$1.log code=0
  shift
  logged "$output" "${pytest[@]}" "$@" | show_progress "$name" "$output" || code=$?
  if [ "$code" = 0 ]; then
    report "$name" "$output"
    return
  fi
  echo "run_python_tests: $name exited with status $code, log in $output" >&2
  tools/print_failures.sh "$output" >&2
  return "$code"
}

# NAME LOG: prints pytest's summary line and the reasons for skipped tests.
report() {
  local ending reasons
  ending=$(grep -E '^=+ .* in [0-9.]+s' "$2" | tr -d =)
  reasons=$(sed -nE 's/^SKIPPED \[[0-9]+\] [^ ]+ /  skipped: /p' "$2" | sort -u)
  echo "run_python_tests: $1:$ending${reasons:+$'\n'$reasons}"
}

# NAME RANKS TESTS COMMAND...: runs the tests on the ranks that COMMAND starts. COMMAND must write
# the output of rank N to $logs/NAME/rank.N/stdout.
run_on_ranks() {
  local name=$1 ranks=$2 output=$logs/$1
  local -n tests=$3
  shift 3
  rm -rf "$output"
  mkdir -p "$output"
  local code=0
  # pytest limits each test. This timeout only ends a job that hangs outside the tests.
  logged "$output/starter.log" timeout 1h "$@" "${pytest[@]}" "${tests[@]}" |
    show_progress "$name" "$output/rank.0/stdout" || code=$?
  if [ "$code" = 0 ]; then
    report "$name" "$output/rank.0/stdout"
    return
  fi
  echo "run_python_tests: $name exited with status $code, logs in $output" >&2
  tail -n 20 "$output/starter.log" >&2
  for ((rank = 0; rank < ranks; rank++)); do
    echo "--- rank $rank" >&2
    tools/print_failures.sh "$output/rank.$rank/stdout" >&2 || true
  done
  return "$code"
}

# NAME RANKS TESTS: runs the tests over shared memory.
run_over_memory() { run_on_ranks "$@" horarun -np "$2" --output-dir "$logs/$1"; }

# BACKEND TESTS: runs the tests on two ranks over BACKEND.
run_over() {
  local name=np2-$1
  run_on_ranks "$name" 2 "$2" horarun -np 2 --backend "$1" --output-dir "$logs/$name"
}

# REASON: reports a part that lacks a dependency. That fails under .ci/run, which installs them all.
skip() {
  echo "run_python_tests: $1, skipped"
  [ -z "${TEST_INSTALLED:-}" ]
}

# FAMILY TESTS OPTION...: runs the tests over MPI, on ranks started by that family's mpirun.
run_over_mpi() {
  local family=$1 which=$2 name=np2-flat-mpi-$1
  shift 2
  if ! command -v "mpirun.$family" >/dev/null; then
    skip "no mpirun.$family (Debian: openmpi-bin, mpich)"
  elif ! has_plugin "$([ "$family" = mpich ] && echo hora_mpi_mpich || echo hora_mpi_ompi)"; then
    skip "the MPI plugin is not built (Debian: lib$family-dev)"
  else
    HORA_BACKEND=flat-mpi HORA_RENDEZVOUS_DIR=$PWD/$logs/$name/jobs \
      run_on_ranks "$name" 2 "$which" "mpirun.$family" "$@" -np 2 \
      bash -c "$keep_output" "$logs/$name"
  fi
}

# mpirun interleaves the output of the ranks, so redirect each rank to its own file.
# shellcheck disable=SC2016
keep_output='
mkdir -p "$0/rank.${OMPI_COMM_WORLD_RANK:-$PMI_RANK}"
exec "$@" >"$0/rank.${OMPI_COMM_WORLD_RANK:-$PMI_RANK}/stdout" 2>&1'

has_plugin() {
  python -c 'import hora, pathlib, sys
(pathlib.Path(hora.__file__).parent / sys.argv[1]).stat()' "$1.so" 2>/dev/null
}

run_quick() {
  run_here unit -n "$cores" --tier basic -m "$release_filter" tests/python/unit
  run_over_memory np2 2 basic
}

run_basic() {
  run_package
  run_launcher
}

run_package() {
  run_quick
  run_here launch_with_torch -n "$cores" --maxprocesses 4 --tier basic -m torch_version \
    tests/python/launch
  run_basic_jobs
}

# The launcher tests spend much of their time waiting.
run_launcher() {
  run_here launch -n "$((cores + 1))" --maxprocesses 12 --tier basic -m "not torch_version" \
    tests/python/launch
}

run_extended() {
  run_extended_without_jobs
  run_over_memory np4 4 size_dependent
  run_over_other_backends
  run_extended_jobs "${jobs[@]}"
}

run_ci() {
  run_here unit -n "$cores" --tier basic -m torch_version tests/python/{unit,launch}
  run_over_memory np2 2 basic_marked
  run_basic_jobs
  run_extended_without_jobs
  run_extended_jobs --dist loadfile "${main_subjects[@]}"
}

run_rest() {
  run_here unit -n "$cores" --tier basic -m "not torch_version and not torch_independent" \
    tests/python/unit
  run_over_memory np2 2 basic_unmarked
  run_over_memory np4 4 size_dependent
  run_over_other_backends
  run_extended_jobs "${jobs[@]}" "${main_subjects[@]/#/--ignore=}"
  run_here ecosystem -n 2 --timeout 330 --dist loadfile --tier full tests/python/ecosystem
}

run_basic_jobs() {
  run_here basic_jobs -n 3 --timeout 330 --tier basic -m "$release_filter" "${jobs[@]}"
}

run_extended_without_jobs() {
  # A single rank needs one core, so run the remaining tests of one process at the same time.
  set -m # start a process group, so that one kill stops all of its processes
  run_over_memory np1 1 size_dependent &
  set +m
  single=$!
  trap 'kill -- "-$single" 2>/dev/null || true' EXIT
  run_here unit_extended --tier extended tests/python/unit tests/python/launch
  run_here gpu tests/gpu # skipped without a GPU; make test-gpu runs them on ranks
  wait "$single"
  trap - EXIT
  run_over_memory np2_extended 2 extended
}

run_over_other_backends() {
  run_over flat-tcp backend_dependent
  if has_plugin hora_gloo; then
    run_over flat-gloo brief
  else
    skip "the Gloo plugin is not built (Debian: libgloo-dev)"
  fi
  run_over_mpi openmpi brief --oversubscribe --bind-to none
  run_over_mpi mpich brief
}

# ARGUMENT...: runs the extended jobs that these arguments of pytest select.
run_extended_jobs() {
  # The jobs with timing assertions mostly wait, so three run at a time.
  run_here jobs -n 3 --tier extended -m "not cpu_bound" "$@"
  run_here cpu_bound_jobs -n "$cores" --maxprocesses 4 --timeout 330 --tier extended -m cpu_bound "$@"
}

run_manual() {
  local -a tiers=(--tier basic ${release:+--tier extended}) unit on_ranks whole_jobs
  mapfile -t unit < <(tools/list_manual_tests.sh tests/python/{unit,launch})
  mapfile -t on_ranks < <(tools/list_manual_tests.sh "$folder")
  mapfile -t whole_jobs < <(tools/list_manual_tests.sh tests/python/integration)
  # shellcheck disable=SC2034  # used by name
  local on_two_ranks=("${tiers[@]}" "${on_ranks[@]}") \
    on_four_ranks=(-m "depends_on_size and not once" "${on_ranks[@]}")
  run_here manual-unit -n "$cores" --maxprocesses 4 "${tiers[@]}" -m "$release_filter" "${unit[@]}"
  run_over_memory manual-np2 2 on_two_ranks
  if [ -n "$release" ]; then run_over_memory manual-np4 4 on_four_ranks; fi
  run_here manual-jobs -n "$cores" --maxprocesses 4 --timeout 330 --dist loadfile "${tiers[@]}" \
    "${whole_jobs[@]}"
}

# MARKER: runs the tests that have this marker. It continues after a failed part, to show all that a
# release has broken.
run_marked() {
  local code=0 selected=(-m "$1")
  local -a unit on_ranks whole_jobs
  if [ -z "$release" ]; then selected+=(--tier extended --tier full); fi
  mapfile -t unit < <(files_with "$1" tests/python/{unit,launch})
  mapfile -t on_ranks < <(files_with "$1" "$folder")
  mapfile -t whole_jobs < <(files_with "$1" tests/python/{integration,ecosystem} tests/chaos)
  # shellcheck disable=SC2034  # used by name
  local on_two_ranks=("${selected[@]}" "${on_ranks[@]}") \
    on_four_ranks=(-m "$1 and depends_on_size and not once" "${on_ranks[@]}")
  run_over_memory "$1-np2" 2 on_two_ranks || code=$?
  run_over_memory "$1-np4" 4 on_four_ranks || code=$?
  if [ -n "$release" ]; then
    run_here "$1-unit" -n "$cores" --maxprocesses 4 -m "$1" "${unit[@]}" || code=$?
  fi
  if [ "${#whole_jobs[@]}" -gt 0 ]; then
    run_here "$1-jobs" -n "$cores" --maxprocesses 4 --timeout 330 --dist loadfile \
      "${selected[@]}" "${whole_jobs[@]}" || code=$?
  fi
  return "$code"
}

# MARKER FOLDER...: prints the files that use the marker. An old PyTorch cannot import all others.
files_with() { grep -rl --include='test_*.py' "pytest\.mark\.$1\b" "${@:2}" | sort || true; }

# RELEASE: installs that PyTorch, and selects its environment for all later commands.
use_release() {
  local expected found
  tools/install_torch.sh "$1"
  PATH=$PWD/build/torch/$1/bin:$PATH logs+=/$1
  expected=$(sed -n 's/^torch==//p' "tools/torch_releases/$1/requirements.txt")
  found=$(horarun -np 1 --no-prefix python -c 'import torch; print(torch.__version__)')
  if [ "${found%+*}" != "$expected" ]; then
    echo "run_python_tests: a rank imported PyTorch $found, not $expected. Check PYTHONPATH" >&2
    return 1
  fi
  echo "run_python_tests: testing PyTorch $found"
}

case $suite in
quick | basic | launcher | package | extended | ci | rest | manual) run_suite=("run_$suite") ;;
torch_version | torch_api) run_suite=(run_marked "$suite") ;;
*) echo "usage: $0 quick|basic|launcher|package|extended|ci|rest|manual|torch_version|torch_api [newest|oldest|oldest_api]" >&2 && exit 2 ;;
esac
export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
if [ "$suite" = ci ]; then logs+=/ci; fi
if [ -n "$release" ]; then use_release "$release"; fi
mkdir -p "$logs"
"${run_suite[@]}"
echo "run_python_tests: the $suite tests took $SECONDS s"
