// The arithmetic of the simulated NCCL.
#pragma once

#include <nccl.h>

#include <cstddef>
#include <vector>

namespace cuda_simulator {

std::size_t SizeOf(ncclDataType_t type);

// Reduces the elements [begin, end) of the inputs along a ring that ends at input `last`, rounding
// to `type` after each step. `op` is a built-in operator, and `type` is not an 8-bit float. As in
// NCCL, ncclAvg multiplies each float by the reciprocal of the number of inputs first.
void Reduce(const std::vector<const char*>& inputs, int last, void* output, std::size_t begin,
            std::size_t end, ncclDataType_t type, ncclRedOp_t op);

// Multiplies `count` elements by the element at `factor`.
void Scale(void* elements, std::size_t count, ncclDataType_t type, const void* factor);

}  // namespace cuda_simulator
