// Counts heap allocations, for tests of code that must not allocate.
#pragma once

#include <cstdint>

namespace hora {

// Returns the number of calls to operator new in this process.
std::uint64_t AllocationCount();

}  // namespace hora
