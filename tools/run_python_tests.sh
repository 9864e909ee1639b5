#!/usr/bin/env bash
# Python tests against the installed package: in one process, on 1, 2 and 4 ranks, whole jobs.
#
# Each part says in a line how it ended; when one fails, the end of its output follows, of a
# multi-rank run every rank's. All output is in build/test-logs.
set -euo pipefail
cd "$(dirname "$0")/.."

cores=$(nproc) # before OMP_NUM_THREADS, which it heeds
# Test processes share few cores, and reductions must not depend on how many threads torch takes.
export OMP_NUM_THREADS=1
# Or each of some forty processes compiles the tests anew.
unset PYTHONDONTWRITEBYTECODE
pytest=(python -m pytest -p no:cacheprovider)
logs=build/test-logs
# Which tests: all; those where the number of ranks matters; those where it matters how bytes
# travel; the briefest part of these, where a library moves them, which C++ tests look at closely.
folder=tests/python/parallel
# shellcheck disable=SC2034  # used by name
everything=("$folder") counting=(-m "not any_size" "$folder")
# shellcheck disable=SC2034
travelling=(-m "not any_backend" "$folder")
# shellcheck disable=SC2034
brief=("$folder"/test_parallel_{operations,exchanges}.py)

# NAME WORD…: pytest with these words.
run_here() {
  local name=$1 output=$logs/$1.log code=0
  shift
  "${pytest[@]}" "$@" >"$output" 2>&1 || code=$?
  if [ "$code" = 0 ]; then
    report "$name" "$output"
    return
  fi
  echo "run_python_tests: $name ended with code $code, log in $output" >&2
  tail -n 200 "$output" >&2
  return "$code"
}

# NAME LOG: how many tests passed in how many seconds, and why others were left out.
report() {
  local ending reasons
  ending=$(grep -E '^=+ .* in [0-9.]+s' "$2" | tr -d =)
  reasons=$(sed -nE 's/^SKIPPED \[[0-9]+\] [^ ]+ /  skipped: /p' "$2" | sort -u)
  echo "run_python_tests: $1:$ending${reasons:+$'\n'$reasons}"
}

# NAME RANKS TESTS COMMAND…: tests on ranks that the command starts. It leaves rank N's output in
# $logs/NAME/rank.N/stdout.
run_on_ranks() {
  local name=$1 ranks=$2 output=$logs/$1
  local -n tests=$3
  shift 3
  rm -rf "$output"
  mkdir -p "$output"
  local code=0
  timeout 900 "$@" "${pytest[@]}" "${tests[@]}" >"$output/starter.log" 2>&1 || code=$?
  if [ "$code" = 0 ]; then
    report "$name" "$output/rank.0/stdout"
    return
  fi
  echo "run_python_tests: $name ended with code $code, logs in $output" >&2
  tail -n 20 "$output/starter.log" >&2
  for ((rank = 0; rank < ranks; rank++)); do
    echo "--- end of rank $rank's output" >&2
    tail -n 40 "$output/rank.$rank/stdout" >&2 || true
  done
  return "$code"
}

# RANKS TESTS: over shared memory.
run_over_memory() { run_on_ranks "np$1" "$1" "$2" horarun -np "$1" --output-dir "$logs/np$1"; }

# BACKEND TESTS: over this one, on two ranks.
run_over() {
  local name=np2-$1
  run_on_ranks "$name" 2 "$2" horarun -np 2 --backend "$1" --output-dir "$logs/$name"
}

# FAMILY TESTS OPTION…: over the MPI whose mpirun starts the ranks.
run_over_mpi() {
  local family=$1 which=$2 name=np2-flat-mpi-$1
  shift 2
  if ! command -v "mpirun.$family" >/dev/null; then
    echo "run_python_tests: no mpirun.$family (Debian: openmpi-bin, mpich), skipped"
  elif ! has_plugin "$([ "$family" = mpich ] && echo hora_mpi_mpich || echo hora_mpi_ompi)"; then
    echo "run_python_tests: the MPI plugin is not built (Debian: lib$family-dev), skipped"
  else
    HORA_BACKEND=flat-mpi HORA_RENDEZVOUS_DIR=$PWD/$logs/$name/jobs \
      run_on_ranks "$name" 2 "$which" "mpirun.$family" "$@" -np 2 \
      bash -c "$keep_output" "$logs/$name"
  fi
}

# mpirun mixes the ranks' output: each keeps its own.
# shellcheck disable=SC2016
keep_output='
mkdir -p "$0/rank.${OMPI_COMM_WORLD_RANK:-$PMI_RANK}"
exec "$@" >"$0/rank.${OMPI_COMM_WORLD_RANK:-$PMI_RANK}/stdout" 2>&1'

has_plugin() {
  python -c 'import hora, pathlib, sys
(pathlib.Path(hora.__file__).parent / sys.argv[1]).stat()' "$1.so" 2>/dev/null
}

export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
mkdir -p "$logs"
run_here unit -n "$cores" tests/python/unit
run_here gpu tests/gpu # skipped without a GPU; make test-gpu runs them on ranks
# A single rank needs one core, and tests of the launcher mostly wait.
set -m # a process group, which can be ended as one
run_over_memory 1 counting &
set +m
single=$!
trap 'kill -- "-$single" 2>/dev/null || true' EXIT
run_here launch -n "$cores" --maxprocesses 12 tests/python/launch
wait "$single"
trap - EXIT
run_over_memory 2 everything
run_over_memory 4 counting
run_over flat-tcp travelling
if has_plugin hora_gloo; then
  run_over flat-gloo brief
else
  echo "run_python_tests: the Gloo plugin is not built (Debian: libgloo-dev), skipped"
fi
run_over_mpi openmpi brief --oversubscribe --bind-to none
run_over_mpi mpich brief
# Whole jobs: those with time limits mostly wait, so there are three at once; then come those that
# compute, and have time. Of trainers, those that are installed.
jobs=(--dist loadfile tests/python/integration tests/python/ecosystem tests/chaos)
run_here jobs -n 3 -m "not unhurried" "${jobs[@]}"
run_here unhurried_jobs -n "$cores" --maxprocesses 4 --timeout 330 -m unhurried "${jobs[@]}"
