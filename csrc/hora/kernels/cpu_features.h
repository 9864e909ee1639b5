// Runtime detection of the CPU's SIMD instruction set.
#pragma once

#include <cstdint>
#include <string_view>

namespace hora {

enum class CpuLevel : std::uint8_t { kScalar, kNeon, kAvx2, kAvx512 };

// Returns the highest level that both this CPU and this build support.
CpuLevel DetectedCpuLevel();

// The level in use, initially the detected one. Tests and benchmarks may lower it for the whole
// process, starting with the next kernel call. A higher level is clamped to the detected one.
CpuLevel ActiveCpuLevel();
void SetCpuLevel(CpuLevel level);

std::string_view ToString(CpuLevel level);  // "scalar", "neon", "avx2", "avx512"

}  // namespace hora
