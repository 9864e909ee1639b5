#include "hora/membership/bootstrap/processes.h"

#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstddef>
#include <optional>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/job_group.h"

namespace hora::bootstrap {
namespace {

constexpr std::size_t kMaxAncestors = 16;
// The numbers of fields of /proc/PID/stat, as in proc(5).
constexpr std::size_t kParentField = 4;
constexpr std::size_t kStartTimeField = 22;

// Returns a numeric field of /proc/PID/stat, or -1.
std::int64_t StatField(int pid, std::size_t number) {
  const std::string text = ReadProcFile(fmt::format("/proc/{}/stat", pid)).value_or("");
  const std::size_t name_end = text.rfind(')');  // ends field 2, which may contain spaces
  if (name_end == text.npos) return -1;
  const std::vector<std::string> fields = Split(text.substr(name_end), ' ');
  return number - 2 < fields.size() ? ParseDigits(fields[number - 2]).value_or(-1) : -1;
}

std::string WithoutNewline(std::string text) {
  if (text.ends_with('\n')) text.pop_back();
  return text;
}

std::optional<std::string> VariableOfProcess(int pid, const std::string& name) {
  const std::string all = ReadProcFile(fmt::format("/proc/{}/environ", pid)).value_or("");
  for (const std::string& setting : Split(all, '\0')) {
    if (setting.starts_with(name + "=")) return setting.substr(name.size() + 1);
  }
  return std::nullopt;
}

ino_t InodeOf(const char* path) {
  struct stat status {};
  return stat(path, &status) == 0 ? status.st_ino : 0;
}

}  // namespace

std::vector<Ancestor> Ancestors(int start) {
  std::vector<Ancestor> found;
  for (int pid = start; pid > 1 && found.size() < kMaxAncestors;) {
    const std::optional<std::string> line = ReadProcFile(fmt::format("/proc/{}/cmdline", pid));
    const std::optional<std::string> name = ReadProcFile(fmt::format("/proc/{}/comm", pid));
    if (!line || !name) break;
    found.push_back({.pid = pid, .name = WithoutNewline(*name), .argv = Split(*line, '\0')});
    pid = static_cast<int>(StatField(pid, kParentField));
  }
  return found;
}

std::vector<Ancestor> Ancestors() { return Ancestors(getppid()); }

std::vector<std::string> ValuesInSiblings(const std::string& name) {
  int launcher = getppid();
  while (VariableOfProcess(launcher, name)) {
    launcher = static_cast<int>(StatField(launcher, kParentField));
  }
  std::vector<std::string> values;
  for (const std::string& path : ListDirectory("/proc", "[0-9]*")) {
    const auto pid = static_cast<int>(ParseDigits(BaseName(path)).value_or(0));
    if (StatField(pid, kParentField) != launcher) continue;
    if (const auto value = VariableOfProcess(pid, name)) values.push_back(*value);
  }
  return values;
}

std::string MachineId() {
  const std::string boot = ReadProcFile("/proc/sys/kernel/random/boot_id").value_or(HostName());
  return fmt::format("{}/{}", WithoutNewline(boot), InodeOf("/proc/self/ns/pid"));
}

std::string HostIdentity() {
  return fmt::format("{}/{}", MachineId(), InodeOf("/proc/self/ns/net"));
}

std::int64_t StartTicks(int pid) { return StatField(pid, kStartTimeField); }

void RaiseDescriptorLimit(int ranks) {
  constexpr rlim_t kPerProcess = 64;  // shared memory, stores, and the stripes of the transport
  constexpr rlim_t kPerRank = 8;      // the connections to a peer
  // The hard limit may be a billion, and some programs loop over all numbers below the soft limit.
  constexpr rlim_t kRaisedLimit = 1 << 16;
  rlimit limit{};
  if (getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY) return;
  rlim_t in_use = ListDirectory("/proc/self/fd", "*").size();
  if (in_use == 0) in_use = limit.rlim_cur;  // the listing needs a descriptor too
  const rlim_t needed = 2 * (in_use + kPerProcess + kPerRank * static_cast<rlim_t>(ranks));
  if (limit.rlim_cur >= needed) return;
  limit.rlim_cur = std::min(std::max(needed, kRaisedLimit), limit.rlim_max);
  setrlimit(RLIMIT_NOFILE, &limit);  // a sandbox may forbid the call
}

}  // namespace hora::bootstrap
