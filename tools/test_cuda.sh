#!/usr/bin/env bash
# Tests the installed hora with PyTorch's CUDA build on simulated GPUs. The first run installs that
# build into build/torch/newest. Prints one line per part; the full output is in build/cuda/logs.
#
# Usage: tools/test_cuda.sh [--ci | --rest | HOROVOD_CHECKOUT]
#   --ci               omits the full tier, the repeats of tests/gpu, and the parallel tests
#   --rest             runs only what --ci omits
#   HOROVOD_CHECKOUT   adds Horovod's PyTorch suite
set -euo pipefail
cd "$(dirname "$0")/.."

tools/install_torch.sh newest
logs=build/cuda/logs

unset PYTHONDONTWRITEBYTECODE # otherwise every rank compiles PyTorch's modules again
export TEST_DEFER_FULL_GC=1   # see tools/setup_python.sh
export TEST_INSTALLED="${TEST_INSTALLED:-} simulator" # see tests/python/support/suite
rm -rf "$logs"
mkdir -p "$logs"
pytest=("$PWD/build/torch/newest/bin/pytest" -p no:cacheprovider -q --maxfail 5
  --durations=0 --durations-min=1)

# NAME COMMAND...: runs the command on simulated GPUs.
part() {
  local name=$1 log=$logs/$1.log start=$SECONDS
  shift
  if ! timeout 1h tests/cuda_simulator/run "$@" >"$log" 2>&1; then
    echo "test_cuda: $name failed, log in $log" >&2
    tail -n 150 "$log" >&2
    return 1
  fi
  local summary
  summary=$(grep -oE -m 1 '[0-9]+ passed(, [0-9]+ skipped)?|did not run.*' "$log" || echo passed)
  echo "test_cuda: $name: $summary ($((SECONDS - start)) s)"
}

mode=${1:-} tiers=()
case $mode in
--ci) tiers=(--tier basic --tier extended) ;;
--rest) tiers=(--tier full) && shift ;;
esac
part simulator python "${pytest[@]}" "${tiers[@]}" tests/cuda_simulator
if [ "$mode" != --rest ]; then
  part np2 horarun -np 2 python "${pytest[@]}" tests/gpu
  HORA_BACKEND=flat-tcp HORA_GPU_BACKEND=staged HORA_FUSION_THRESHOLD_BYTES=0 \
    part np2-staged-tcp horarun -np 2 python "${pytest[@]}" tests/gpu/test_staging.py
fi
if [ "$mode" = --ci ]; then exit 0; fi
size_dependent=("${pytest[@]}" -m depends_on_size tests/gpu)
HORA_NCCL_SINGLE_RANK=1 part np1 horarun -np 1 python "${size_dependent[@]}"
part np4 horarun -np 4 python "${size_dependent[@]}"
backend_dependent=("${pytest[@]}" -m depends_on_backend tests/gpu)
HORA_GPU_BACKEND=staged CUDA_SIMULATOR_DEVICES=1 \
  part np2-shared-gpu horarun -np 2 python "${backend_dependent[@]}"
part np2-parallel horarun -np 2 python "${pytest[@]}" --device=cuda --tier basic \
  -k "not inductor" tests/python/parallel
cluster=(python -m benchmarks.cluster --optional) # needs root
HORA_DATA_PLANE=tls part two-hosts-tls "${cluster[@]}" 2x2 "${backend_dependent[@]}"
# NCCL between hosts differs from np2 only in the selection of the backend and in its rendezvous.
part two-hosts-nccl "${cluster[@]}" 2x1 "${pytest[@]}" tests/gpu \
  -k 'results_equal or not_through_the_host or process_sets or route or messages or bound_device'
if [ $# -gt 0 ]; then
  # With one GPU per rank, the suite skips the tests in which a rank uses two, which hora rejects.
  for ranks in 2 4; do
    CUDA_SIMULATOR_DEVICES=$ranks \
      part "horovod-np$ranks" python tools/horovod_suite.py "$1" -np "$ranks"
  done
fi
