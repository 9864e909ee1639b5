// Element-wise reduction functions with the signature that Gloo expects.
#pragma once

#include <cstddef>

#include "hora/collectives/plugin/plugin_abi.h"

namespace hora::gloo_plugin {

// Computes to[i] = a[i] op b[i]. `to` may alias `a` or `b`.
using Reduction = void (*)(void* to, const void* a, const void* b, std::size_t count);

// Returns null if hora's kernels must do the reduction: for 16-bit floats (Gloo would round at each
// step), min and max of floats (some ranks would lose a NaN), and types that are not plain numbers.
Reduction ReductionFor(hora_plugin_element element);
std::size_t BytesOf(hora_plugin_element element);  // requires a non-null ReductionFor(element)

}  // namespace hora::gloo_plugin
