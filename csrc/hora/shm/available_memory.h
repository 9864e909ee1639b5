// The memory limit of this process, and the amount that it can still allocate.
#pragma once

#include <cstddef>
#include <filesystem>
#include <limits>
#include <optional>

namespace hora {

inline constexpr std::size_t kNoMemoryLimit = std::numeric_limits<std::size_t>::max();

// Returns the minimum of the host's available memory and the headroom of this process's cgroup and
// its ancestors (cgroup v1 and v2). Reserving more would trigger the OOM killer instead of an
// error. Only tests override `root`.
std::size_t AvailableMemory(const std::filesystem::path& root = "/");

// Returns the lowest memory limit of these cgroups, in bytes, or nullopt if none has a limit.
std::optional<std::size_t> MemoryLimit(const std::filesystem::path& root = "/");

}  // namespace hora
