#include "cuda_simulator/reductions.h"

#include <c10/util/BFloat16.h>
#include <c10/util/Float8_e4m3fn.h>
#include <c10/util/Float8_e5m2.h>
#include <c10/util/Half.h>

#include <algorithm>
#include <cstdint>
#include <type_traits>

namespace cuda_simulator {
namespace {

// Calls `function` with a value of the element type.
template <class Function>
void WithType(ncclDataType_t type, Function function) {
  switch (type) {
    case ncclInt8:
      return function(std::int8_t{});
    case ncclInt32:
      return function(std::int32_t{});
    case ncclUint32:
      return function(std::uint32_t{});
    case ncclInt64:
      return function(std::int64_t{});
    case ncclUint64:
      return function(std::uint64_t{});
    case ncclFloat16:
      return function(c10::Half{});
    case ncclBfloat16:
      return function(c10::BFloat16{});
    case ncclFloat8e4m3:
      return function(c10::Float8_e4m3fn{});
    case ncclFloat8e5m2:
      return function(c10::Float8_e5m2{});
    case ncclFloat32:
      return function(float{});
    case ncclFloat64:
      return function(double{});
    default:
      return function(std::uint8_t{});
  }
}

template <class T>
T Combine(T a, T b, ncclRedOp_t op) {
  if (op == ncclMax) return std::max(a, b);
  if (op == ncclMin) return std::min(a, b);
  return static_cast<T>(op == ncclProd ? a * b : a + b);
}

}  // namespace

std::size_t SizeOf(ncclDataType_t type) {
  std::size_t bytes = 0;
  WithType(type, [&](auto element) { bytes = sizeof(element); });
  return bytes;
}

void Reduce(const std::vector<const char*>& inputs, int last, void* output, std::size_t begin,
            std::size_t end, ncclDataType_t type, ncclRedOp_t op) {
  WithType(type, [&]<class T>(T) {
    T* const result = static_cast<T*>(output);
    const bool multiplies = op == ncclAvg && !std::is_integral_v<T>;
    const auto factor = static_cast<T>(1.0 / static_cast<double>(inputs.size()));
    for (std::size_t step = 1; step <= inputs.size(); ++step) {
      const T* const input = reinterpret_cast<const T*>(inputs[(last + step) % inputs.size()]);
      for (std::size_t i = begin; i < end; ++i) {
        const T value = multiplies ? Combine(input[i], factor, ncclProd) : input[i];
        result[i] = step == 1 ? value : Combine(result[i], value, op);
      }
    }
    if (op != ncclAvg || multiplies) return;
    const auto ranks = static_cast<T>(inputs.size());
    for (std::size_t i = begin; i < end; ++i) result[i] = static_cast<T>(result[i] / ranks);
  });
}

void Scale(void* elements, std::size_t count, ncclDataType_t type, const void* factor) {
  WithType(type, [&]<class T>(T) {
    T* const values = static_cast<T*>(elements);
    for (std::size_t i = 0; i < count; ++i) {
      values[i] = Combine(values[i], *static_cast<const T*>(factor), ncclProd);
    }
  });
}

}  // namespace cuda_simulator
