// The amount of memory that this process can still allocate.
#pragma once

#include <cstddef>
#include <filesystem>
#include <limits>

namespace hora {

inline constexpr std::size_t kNoMemoryLimit = std::numeric_limits<std::size_t>::max();

// Returns the minimum of the host's available memory and the headroom of this process's cgroup and
// its ancestors (cgroup v1 and v2). Reserving more would trigger the OOM killer instead of an
// error. Only tests override `root`.
std::size_t AvailableMemory(const std::filesystem::path& root = "/");

}  // namespace hora
