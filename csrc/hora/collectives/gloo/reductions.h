// Element-wise reduction functions with the signature that Gloo expects.
#pragma once

#include <cstddef>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora::gloo_plugin {

struct Reduction {
  // Computes to[i] = a[i] op b[i]. `to` may alias `a` or `b`.
  void (*apply)(void* to, const void* a, const void* b, std::size_t count) = nullptr;
  std::size_t element_bytes = 0;
};

// `apply` is null if hora's kernels must reduce: for 16-bit floats (Gloo would round at each step),
// min and max of floats (some ranks would lose a NaN), and types that are not plain numbers.
Reduction ReductionFor(hora_plugin_element element);

}  // namespace hora::gloo_plugin
