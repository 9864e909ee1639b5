#include "hora/collectives/gloo/reductions.h"

#include <algorithm>
#include <functional>
#include <type_traits>

#include "hora/tensor/dtype.h"
#include "hora/tensor/reduce_op.h"

namespace hora::gloo_plugin {
namespace {

using Min = decltype([](auto a, auto b) { return std::min(a, b); });
using Max = decltype([](auto a, auto b) { return std::max(a, b); });

template <class T, class Op>
void Apply(void* to, const void* a, const void* b, std::size_t count) {
  T* const out = static_cast<T*>(to);
  const T* const x = static_cast<const T*>(a);
  const T* const y = static_cast<const T*>(b);
  for (std::size_t i = 0; i < count; ++i) out[i] = static_cast<T>(Op()(x[i], y[i]));
}

// Integer sums and products wrap around, so they are computed in the unsigned type.
template <class T>
using Wrapping = typename std::conditional_t<std::is_integral_v<T>, std::make_unsigned<T>,
                                             std::type_identity<T>>::type;

template <class T>
Reduction ForOp(ReduceOp op) {
  switch (op) {
    case ReduceOp::kSum:
      return {Apply<Wrapping<T>, std::plus<>>, sizeof(T)};
    case ReduceOp::kProduct:
      return {Apply<Wrapping<T>, std::multiplies<>>, sizeof(T)};
    case ReduceOp::kMin:
      return {std::is_floating_point_v<T> ? nullptr : Apply<T, Min>, sizeof(T)};
    case ReduceOp::kMax:
      return {std::is_floating_point_v<T> ? nullptr : Apply<T, Max>, sizeof(T)};
    default:
      return {};
  }
}

}  // namespace

Reduction ReductionFor(hora_plugin_element element) {
  const auto op = static_cast<ReduceOp>(element.reduce_op);
  switch (static_cast<DType>(element.dtype)) {
    case DType::kUInt8:
      return ForOp<std::uint8_t>(op);
    case DType::kInt8:
      return ForOp<std::int8_t>(op);
    case DType::kInt32:
      return ForOp<std::int32_t>(op);
    case DType::kUInt32:
      return ForOp<std::uint32_t>(op);
    case DType::kInt64:
      return ForOp<std::int64_t>(op);
    case DType::kUInt64:
      return ForOp<std::uint64_t>(op);
    case DType::kFloat32:
      return ForOp<float>(op);
    case DType::kFloat64:
      return ForOp<double>(op);
    default:
      return {};
  }
}

}  // namespace hora::gloo_plugin
