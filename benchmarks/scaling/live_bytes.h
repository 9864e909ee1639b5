// Heap usage tracking. Replaces the global operators new and delete.
#pragma once

#include <cstddef>

namespace hora {

// Returns the bytes currently allocated, including the allocator's rounding.
std::size_t LiveBytes();

}  // namespace hora
