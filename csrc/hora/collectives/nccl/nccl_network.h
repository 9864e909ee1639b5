// Predicts the network that NCCL would use between hosts, without starting NCCL.
//
// The functions follow src/plugin/net.cc, src/transport/net_ib/init.cc, src/mnnvl.cc and
// src/misc/socket.cc of NCCL 2.32. Where a fact is uncertain, they assume the faster network.
#pragma once

#include <filesystem>
#include <functional>
#include <string>
#include <vector>

#include "hora/collectives/nccl/nccl_variables.h"

namespace hora {

// Returns whether the dynamic loader finds the library. Leaves it loaded, as NCCL would.
bool CanLoadLibrary(const char* name);

// The sources of NCCL's decision. Only tests override `root` and `can_load`.
struct NcclHost {
  NcclVariables variables{};
  std::filesystem::path root = "/";
  std::function<bool(const char* library)> can_load = CanLoadLibrary;
};

struct NcclNetwork {
  bool is_tcp = true;
  // The setting, plugin or hardware that selects the network. Empty if TCP is merely what remains.
  std::string selected_by;
};

NcclNetwork PredictNcclNetwork(const NcclHost& host);

// Returns the names among `interfaces` from which NCCL's TCP transport would choose.
std::vector<std::string> NcclSocketInterfaces(const NcclVariables& variables,
                                              const std::vector<std::string>& interfaces);

}  // namespace hora
