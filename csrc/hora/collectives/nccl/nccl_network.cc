#include "hora/collectives/nccl/nccl_network.h"

#include <dlfcn.h>
#include <strings.h>

#include <algorithm>
#include <cstdlib>
#include <fstream>
#include <iterator>
#include <sstream>
#include <string_view>
#include <system_error>

#include "hora/base/format.h"

namespace hora {
namespace {

// Returns the integer at the start of the variable, or `fallback` if there is none.
long long NcclInteger(const NcclVariables& variables, const char* name, long long fallback) {
  const std::string text = variables.Get(name).value_or("");
  char* end = nullptr;
  const long long value = std::strtoll(text.c_str(), &end, 0);
  return end == text.c_str() ? fallback : value;
}

// Applies a value of NCCL_SOCKET_IFNAME or NCCL_IB_HCA: a list of prefixes with optional ports, as
// in "mlx5_0:1,mlx5_1". A leading "^" inverts the list, and a following "=" asks for whole names.
bool PassesNcclFilter(std::string filter, const std::string& name, const std::string& port = "") {
  const bool is_inverted = filter.starts_with('^');
  if (is_inverted) filter.erase(0, 1);
  const bool is_exact = filter.starts_with('=');
  if (is_exact) filter.erase(0, 1);
  bool is_listed = filter.empty();
  std::istringstream entries(filter);
  for (std::string prefix, entry; !is_listed && std::getline(entries, entry, ',');) {
    std::string listed_port;
    std::istringstream fields(entry);
    if (!std::getline(fields, prefix, ':') || prefix.empty()) continue;
    std::getline(fields, listed_port, ':');
    is_listed = (is_exact ? name == prefix : name.starts_with(prefix)) &&
                (port.empty() || listed_port.empty() || port == listed_port);
  }
  return is_listed != is_inverted;
}

std::vector<std::filesystem::path> SortedEntriesOf(const std::filesystem::path& folder) {
  std::error_code error;
  std::vector<std::filesystem::path> entries(std::filesystem::directory_iterator(folder, error),
                                             {});
  std::ranges::sort(entries);
  return entries;
}

// Returns the plugin that NCCL would load, or "".
std::string NcclPlugin(const NcclHost& host, const char* variable, const char* default_library) {
  const std::string name = host.variables.Get(variable).value_or("");
  if (name.empty()) return host.can_load(default_library) ? default_library : "";
  return strcasecmp(name.c_str(), "none") == 0 ? "" : fmt::format("{}={}", variable, name);
}

// Returns a device for InfiniBand or RoCE that NCCL would use, or "".
std::string ActiveRdmaDevice(const NcclHost& host) {
  if (NcclInteger(host.variables, "NCCL_IB_DISABLE", 0) != 0) return "";
  if (SortedEntriesOf(host.root / "dev/infiniband").empty()) return "";  // as in most containers
  const std::string filter = host.variables.Get("NCCL_IB_HCA").value_or("");
  for (const auto& device : SortedEntriesOf(host.root / "sys/class/infiniband")) {
    for (const auto& port : SortedEntriesOf(device / "ports")) {
      std::string number, state;
      std::ifstream(port / "state") >> number >> state;  // "4: ACTIVE"
      if (state != "ACTIVE" || !PassesNcclFilter(filter, device.filename(), port.filename())) {
        continue;
      }
      const bool has_verbs = host.can_load("libibverbs.so.1") || host.can_load("libibverbs.so");
      return has_verbs ? device.filename().string() : "";
    }
  }
  return "";
}

// NVLink between hosts works only through an IMEX channel.
bool MayUseNvlinkBetweenHosts(const NcclHost& host) {
  return NcclInteger(host.variables, "NCCL_MNNVL_ENABLE", 1) != 0 &&
         !SortedEntriesOf(host.root / "dev/nvidia-caps-imex-channels").empty();
}

}  // namespace

bool CanLoadLibrary(const char* name) { return dlopen(name, RTLD_NOW | RTLD_LOCAL) != nullptr; }

NcclNetwork PredictNcclNetwork(const NcclHost& host) {
  if (MayUseNvlinkBetweenHosts(host)) return {false, "NCCL may use NVLink between the hosts"};
  if (const std::string name = host.variables.Get("NCCL_NET").value_or(""); !name.empty()) {
    return {strcasecmp(name.c_str(), "Socket") == 0, fmt::format("NCCL_NET={} is set", name)};
  }
  std::string plugin = NcclPlugin(host, "NCCL_NET_PLUGIN", "libnccl-net.so");
  // An environment plugin can override any variable.
  if (plugin.empty()) plugin = NcclPlugin(host, "NCCL_ENV_PLUGIN", "libnccl-env.so");
  if (!plugin.empty()) return {false, "NCCL has the plugin " + plugin};
  if (const std::string device = ActiveRdmaDevice(host); !device.empty()) {
    return {false, "NCCL has the RDMA device " + device};
  }
  return {};
}

std::vector<std::string> NcclSocketInterfaces(const NcclVariables& variables,
                                              const std::vector<std::string>& interfaces) {
  std::vector<std::string> filters = {"ib", "^docker,lo,virbr", "docker", "lo", "virbr"};
  const std::string requested = variables.Get("NCCL_SOCKET_IFNAME").value_or("");
  if (requested.size() > 1) filters = {requested};
  std::vector<std::string> selected;
  for (auto filter = filters.begin(); selected.empty() && filter != filters.end(); ++filter) {
    std::ranges::copy_if(interfaces, std::back_inserter(selected),
                         [&](const std::string& name) { return PassesNcclFilter(*filter, name); });
  }
  return selected;
}

}  // namespace hora
