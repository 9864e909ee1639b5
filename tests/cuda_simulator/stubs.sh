#!/usr/bin/env bash
# Prints a C stub for every function of CUDA or NCCL that some libraries define or use, or that a
# header declares. A stub reports its call and returns ERROR_CODE. The stubs are weak symbols, so
# the simulator's own definitions replace them.
#
# Usage: stubs.sh ERROR_CODE NAME_PATTERN FILE...
set -euo pipefail
code=$1 pattern=$2
shift 2

echo 'void simulator_report_unimplemented(const char* function);'
for file; do
  if [[ $file = *.h ]]; then grep -F 'CUresult CUDAAPI' "$file"; else nm -D "$file"; fi
done | grep -oE "\b($pattern)[A-Z]\w*" | sort -u |
  sed "s/.*/__attribute__((weak)) int &() { simulator_report_unimplemented(\"&\"); return $code; }/"
