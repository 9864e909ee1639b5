#!/usr/bin/env bash
# Measures the goals of benchmarks/goals/gpu_goals.py and gpu_step_goals.py. Without a GPU, prints a
# message and writes nothing. The parts links and host need root and the package transformers.
#
# Usage: tools/run_gpu_benchmarks.sh. Reads the variables of tools/gpu_build.sh and these:
#
#   PARTS    a subset of "pack submit step staged links host"; the other parts' results are kept
#   COMMIT   the commit to record, if the tree is not a git clone
#   RESULTS  the folder for gpu.json; default: benchmarks/results
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=tools/gpu_build.sh
. tools/gpu_build.sh

choose_python "${gpu_build_needs[@]}"
if ! has_gpu; then
  if has_nvidia_gpu; then fail "$python cannot use this machine's GPU; torch.cuda.init() shows the reason"; fi
  echo "bench-gpu: skipped: PyTorch found no usable GPU"
  exit 0
fi
if ! build_for_gpu; then
  echo "bench-gpu: nothing to measure: the CUDA plugin is not built (see cmake's output above)"
  exit 0
fi
read -ra goals < <(sed 's/pack/G1 G2/; s/submit/G3/; s/step/G4/; s/staged/G5/; s/links/G6/; s/host/G7/' \
  <<<"${PARTS:-pack submit step staged links host}")
exec "$python" -m benchmarks.goals "${goals[@]}" --output "${RESULTS:-benchmarks/results}/gpu.json"
