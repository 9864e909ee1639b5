#include "hora/shm/available_memory.h"

#include <algorithm>
#include <fstream>
#include <string>
#include <string_view>

#include "hora/base/cgroup.h"

namespace hora {
namespace {

namespace fs = std::filesystem;

// The file and field names of one cgroup version.
struct CgroupFiles {
  std::string_view limit;
  std::string_view used;
  std::string_view active_cache;
  std::string_view inactive_cache;
};
constexpr CgroupFiles kCgroupV1 = {"memory.limit_in_bytes", "memory.usage_in_bytes",
                                   "total_active_file", "total_inactive_file"};
constexpr CgroupFiles kCgroupV2 = {"memory.max", "memory.current", "active_file", "inactive_file"};

// cgroup v1 reports "unlimited" as a number above this one.
constexpr std::size_t kUnlimitedInCgroupV1 = std::size_t{1} << 60;

// Returns the number after `label` in a file of "label number ..." lines, or 0.
std::size_t ReadField(const fs::path& path, std::string_view label) {
  std::ifstream file(path);
  for (std::string key, rest; file >> key; std::getline(file, rest)) {
    std::size_t number = 0;
    if (key == label && file >> number) return number;
  }
  return 0;
}

// Returns the headroom of one cgroup. Page cache is reclaimable, so it counts as free.
std::size_t Headroom(const fs::path& group, const CgroupFiles& files) {
  std::size_t limit = 0;
  std::size_t used = 0;
  if (!(std::ifstream(group / files.limit) >> limit)) return kNoMemoryLimit;  // also for "max"
  if (!(std::ifstream(group / files.used) >> used)) return kNoMemoryLimit;
  const fs::path details = group / "memory.stat";
  used -= std::min(
      used, ReadField(details, files.active_cache) + ReadField(details, files.inactive_cache));
  return limit - std::min(limit, used);
}

}  // namespace

std::size_t AvailableMemory(const fs::path& root) {
  const std::size_t free_kib = ReadField(root / "proc/meminfo", "MemAvailable:");
  std::size_t available = free_kib != 0 ? free_kib << 10 : kNoMemoryLimit;
  for (const auto& [folder, is_v2] : CgroupsOf("memory", root)) {
    available = std::min(available, Headroom(folder, is_v2 ? kCgroupV2 : kCgroupV1));
  }
  return available;
}

std::optional<std::size_t> MemoryLimit(const fs::path& root) {
  std::optional<std::size_t> lowest;
  for (const auto& [folder, is_v2] : CgroupsOf("memory", root)) {
    std::size_t limit = 0;  // stays 0 for a missing file and for "max"
    std::ifstream(folder / (is_v2 ? kCgroupV2 : kCgroupV1).limit) >> limit;
    if (limit == 0 || limit >= kUnlimitedInCgroupV1) continue;
    lowest = std::min(lowest.value_or(limit), limit);
  }
  return lowest;
}

}  // namespace hora
