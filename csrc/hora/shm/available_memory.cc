#include "hora/shm/available_memory.h"

#include <algorithm>
#include <fstream>
#include <string>
#include <string_view>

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

// Includes the ancestors of `group`. A container may see only its own cgroup, mounted at `top`.
std::size_t HeadroomWithAncestors(const fs::path& top, std::string_view group,
                                  const CgroupFiles& files) {
  std::size_t headroom = Headroom(top, files);
  fs::path folder = top;
  for (const fs::path& part : fs::path(group).relative_path()) {
    folder /= part;
    headroom = std::min(headroom, Headroom(folder, files));
  }
  return headroom;
}

// /proc/self/cgroup has lines "id:controllers:path"; cgroup v2 has id 0 and no controllers.
std::size_t ProcessHeadroom(const fs::path& root) {
  const fs::path mounted = root / "sys/fs/cgroup";
  std::size_t headroom = kNoMemoryLimit;
  std::ifstream groups(root / "proc/self/cgroup");
  for (std::string line; std::getline(groups, line);) {
    const std::size_t first = line.find(':');
    const std::size_t second = line.find(':', first + 1);
    if (second == std::string::npos) continue;
    const std::string controllers = "," + line.substr(first + 1, second - first - 1) + ",";
    const std::string_view group = std::string_view(line).substr(second + 1);
    if (controllers == ",,")
      headroom = std::min(headroom, HeadroomWithAncestors(mounted, group, kCgroupV2));
    if (controllers.find(",memory,") != std::string::npos) {
      headroom = std::min(headroom, HeadroomWithAncestors(mounted / "memory", group, kCgroupV1));
    }
  }
  return headroom;
}

}  // namespace

std::size_t AvailableMemory(const fs::path& root) {
  const std::size_t free_kib = ReadField(root / "proc/meminfo", "MemAvailable:");
  return std::min(free_kib != 0 ? free_kib << 10 : kNoMemoryLimit, ProcessHeadroom(root));
}

}  // namespace hora
