#include "hora/net/socket/link_speed.h"

#include <algorithm>
#include <fstream>
#include <string_view>
#include <system_error>
#include <vector>

namespace hora {
namespace {

// These drivers identify a virtual machine also on processors without the hypervisor flag.
constexpr std::string_view kVirtualCardDrivers[] = {
    "ena", "gve", "hv_netvsc", "iavf", "ixgbevf", "mana", "vif", "virtio_net", "vmxnet3"};

// Returns the rest of the first line that starts with `prefix`, or "".
std::string LineAfter(const std::filesystem::path& file, std::string_view prefix) {
  std::ifstream lines(file);
  for (std::string line; std::getline(lines, line);) {
    if (line.starts_with(prefix)) return line.substr(prefix.size());
  }
  return "";
}

bool IsVirtualMachine(const std::filesystem::path& root) {
  return (LineAfter(root / "proc/cpuinfo", "flags") + ' ').find(" hypervisor ") !=
         std::string::npos;
}

bool IsPhysicalCard(const std::filesystem::path& device) {
  std::error_code error;
  if (!std::filesystem::exists(device, error)) return false;
  if (std::filesystem::exists(device / "physfn", error)) return false;  // shares a card by SR-IOV
  return std::ranges::count(kVirtualCardDrivers, LineAfter(device / "uevent", "DRIVER=")) == 0;
}

int ReportedSpeed(const std::filesystem::path& interface) {
  int mbit = 0;
  std::ifstream(interface / "speed") >> mbit;
  return std::max(mbit, 0);
}

// The kernel allows no cycle of interfaces.
std::optional<int> SpeedOfInterface(const std::filesystem::path& interface) {
  const std::string type = LineAfter(interface / "uevent", "DEVTYPE=");
  if (type != "bond" && type != "bridge" && type != "vlan") {
    if (!IsPhysicalCard(interface / "device")) return std::nullopt;
    return ReportedSpeed(interface);
  }
  std::vector<std::optional<int>> lower;
  std::error_code error;
  for (const auto& entry : std::filesystem::directory_iterator(interface, error)) {
    const std::string name = entry.path().filename();
    if (name.starts_with("lower_")) lower.push_back(SpeedOfInterface(entry.path()));
  }
  if (lower.empty()) return std::nullopt;
  // A bridge's virtual ports lead to the guests of this host, and its own speed includes them.
  if (type != "bond") return std::ranges::max(lower);
  if (!std::ranges::min(lower)) return std::nullopt;
  return ReportedSpeed(interface);  // depends on the bond's mode
}

}  // namespace

std::optional<int> PhysicalLinkSpeed(const std::string& interface,
                                     const std::filesystem::path& root) {
  if (IsVirtualMachine(root)) return std::nullopt;
  return SpeedOfInterface(root / "sys/class/net" / interface);
}

}  // namespace hora
