// Tensor element types.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string_view>

namespace hora {

// The values are part of the wire format: append, never renumber.
enum class DType : std::uint8_t {
  kUInt8 = 0,
  kInt8,
  kUInt16,
  kInt16,
  kUInt32,
  kInt32,
  kUInt64,
  kInt64,
  kFloat16,
  kBFloat16,
  kFloat32,
  kFloat64,
  kBool,
  kComplex64,
  kComplex128,
  kFloat8E4M3FN,
  kFloat8E4M3FNUZ,
  kFloat8E5M2,
  kFloat8E5M2FNUZ,
  kFloat8E8M0FNU,
  kComplex32,
};
inline constexpr int kDTypeCount = 21;

std::size_t SizeOf(DType dtype);         // bytes per element
std::string_view ToString(DType dtype);  // PyTorch's spelling: "float32", "bfloat16", "int64"
bool IsInteger(DType dtype);             // signed or unsigned, but not bool
bool IsFloatingPoint(DType dtype);       // fp16, bf16, fp32, fp64
bool IsReducible(DType dtype);           // integers, fp16 to fp64, bool; see also reduce_op.h

// Returns the component type of complex64 or complex128, and any other dtype unchanged.
constexpr DType ComponentOf(DType dtype) {
  if (dtype == DType::kComplex64) return DType::kFloat32;
  return dtype == DType::kComplex128 ? DType::kFloat64 : dtype;
}

}  // namespace hora
