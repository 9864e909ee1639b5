// The tables of reduce kernels, one per instruction set. Internal to kernels/.
//
// Do not add inline functions. Files compiled for different CPUs include this header, and the
// linker could keep a copy that uses instructions the running CPU lacks.
#pragma once

#include <cstddef>
#include <cstdint>

#include "hora/tensor/dtype.h"

namespace hora {

struct ReduceCall {
  const std::byte* const* sources;
  std::size_t source_count;  // ≥ 1
  std::byte* const* destinations;
  std::size_t destination_count;
  std::size_t count;  // elements
  // For floats: the factors of each operand and of the result. postscale includes the divisor.
  double prescale;
  double postscale;
};

// Averages use kSum.
enum class Combine : std::uint8_t { kSum, kMin, kMax, kProduct };
inline constexpr int kCombineCount = 4;
inline constexpr int kReducibleCount = static_cast<int>(DType::kBool) + 1;

using ReduceKernel = void (*)(const ReduceCall& call);

struct ReduceRow {
  ReduceKernel by_combine[kCombineCount];
};
struct ReduceTable {
  ReduceRow by_dtype[kReducibleCount];
};

// Integer kernels ignore the scale factors. For bool, sum is "or" and product is "and". Only the
// tables of the target architecture are defined, and the CPU must support a table's level.
const ReduceTable& ScalarReduceTable();
const ReduceTable& NeonReduceTable();
const ReduceTable& Avx2ReduceTable();
const ReduceTable& Avx512ReduceTable();

// Portable code for scaled or averaged integers, which are rare and bound by fp64 conversions.
struct IntegerScale {
  double prescale;
  double postscale;
  int divisor;  // ≥ 1, before postscale
};
void ReduceScaledIntegers(DType dtype, Combine combine, const IntegerScale& scale,
                          const ReduceCall& call);

// Portable code for 8-bit floats, which are also rare.
void ReduceFloat8(DType dtype, Combine combine, const ReduceCall& call);

}  // namespace hora
