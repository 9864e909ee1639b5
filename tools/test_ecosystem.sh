#!/usr/bin/env bash
# Runs the integration tests with the third-party frameworks of tools/pins_ecosystem.txt. The
# frameworks are installed in a separate environment that can import the packages of VENV.
#
# Usage: tools/test_ecosystem.sh VENV install|basic|all|manual|oldest
#   install no test; only installs the frameworks of basic
#   basic   one job of each integration; a skipped test is a failure
#   all     every test, and the unit and parallel tests that need a framework
#   manual  the tests of all that read the manual
#   oldest  the restart tests and one job each of Lightning and Keras, with tools/pins_ecosystem_oldest.txt
set -euo pipefail
cd "$(dirname "$0")/.."

python=$1/bin/python own=$1/ecosystem suite=$2
pins=$(cat tools/pins_ecosystem.txt)
if [[ $suite != all && $suite != manual ]]; then # omit the unused packages that are slow to install or import
  own=$1/ecosystem-small
  pins=$(grep -vE '^(datasets|deepspeed|dill|jax|kernels|kube|libclang|multiprocess|pandas|pyarrow|torchao|xxhash)' \
    <<<"$pins")
fi

# ARGUMENT...: installs only the named packages. uv's cache shares them between the environments.
install() { "$python" -m uv pip install --quiet --no-deps --python "$own/bin/python" "$@"; }

# The timeout allows for the first import of a framework, which compiles its modules.
run_tests() { "$own/bin/python" -m pytest -p no:cacheprovider -v --durations=0 --timeout 300 "$@"; }

# FILE...: runs the basic tests of these files, and prints the output in one piece.
run_basic_tests() {
  local output code=0
  output=$(run_tests --tier basic "$@" 2>&1) || code=$?
  echo "$output"
  if [[ $output == *SKIPPED* ]]; then
    echo "test_ecosystem: an integration was not tested; see the skipped tests above" >&2
    return 1
  fi
  return "$code"
}

if [ "$pins" != "$(cat "$own/pins.txt" 2>/dev/null)" ]; then
  echo "test_ecosystem: installing the frameworks into $own"
  "$python" -m venv --clear "$own"
  packages='import sysconfig; print(sysconfig.get_path("purelib"))'
  # addsitedir also reads the .pth file of `make develop`.
  echo "import site; site.addsitedir('$("$python" -c "$packages")')" \
    >"$("$own/bin/python" -c "$packages")/hora.pth"
  install --requirement - <<<"$pins"
  echo "$pins" >"$own/pins.txt"
fi

export OMP_NUM_THREADS=1
export TEST_DEFER_FULL_GC=1 # see tools/setup_python.sh
export TEST_INSTALLED="${TEST_INSTALLED:-} frameworks" # see tests/python/support/suite
tests=tests/python/ecosystem
case $suite in
  install) ;;
  basic) # two processes, each of which imports only its own frameworks
    run_basic_tests "$tests"/test_{trainer_restarts,unsupported_releases,lightning,ray}.py &
    code=0
    run_basic_tests "$tests"/test_{keras,tensorflow,spark,separate_training}.py || code=$?
    wait $!
    exit "$code"
    ;;
  all)
    run_tests -n 2 --dist loadfile "$tests" # the tests of a file share their reference runs
    run_tests tests/python/unit/package/test_{module_aliases,public_api}.py
    "$own/bin/python" -m hora.launch -np 2 "$own/bin/python" -m pytest -p no:cacheprovider \
      tests/python/parallel/operations/test_arrays.py
    ;;
  manual)
    mapfile -t files < <(tools/list_manual_tests.sh "$tests")
    run_tests "${files[@]}"
    ;;
  oldest)
    oldest=$(realpath "$own")/oldest/site-packages # hora recognizes libraries by this folder name
    rm -rf "$oldest"
    install --target "$oldest" --requirement tools/pins_ecosystem_oldest.txt
    # The pytest plugin of the newer huggingface-hub is not in the older one. The variable also
    # reaches the pytest on the ranks of a test. Without USE_TF=0, Transformers 4 imports TensorFlow.
    export PYTEST_ADDOPTS="${PYTEST_ADDOPTS:-} -p no:huggingface_hub"
    PYTHONPATH=$oldest USE_TF=0 run_tests "$tests/test_trainer_restarts.py" \
      "$tests/test_lightning.py::test_data_parallel_matches_a_single_process" \
      "$tests/test_keras.py::test_ranks_match_single_process[tensorflow]"
    ;;
  *)
    echo "usage: $0 VENV install|basic|all|manual|oldest" >&2
    exit 2
    ;;
esac
