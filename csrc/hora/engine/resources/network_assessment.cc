#include "hora/engine/resources/network_assessment.h"

#include <algorithm>
#include <optional>
#include <utility>

#include "hora/base/format.h"
#include "hora/net/socket/link_speed.h"
#include "hora/net/socket/network_interface.h"

namespace hora {
namespace {

int CoresForStaging(int mbit) {
  constexpr int kReferenceMbit = 10'000;
  return 1 + ((kStagingCoresPerRankAt10Gbit - 1) * mbit + kReferenceMbit - 1) / kReferenceMbit;
}

// Returns the interfaces that NCCL would use instead of hora's, or none. NCCL prefers the fastest
// cards, so slower cards and virtual interfaces do not count beside one of hora's.
std::vector<std::string> OtherInterfacesOfNccl(const HostNetwork& host, int own_mbit) {
  std::vector<std::string> others = NcclSocketInterfaces(host.nccl.variables, host.interfaces);
  const auto is_own = [&](const std::string& name) {
    return std::ranges::count(host.own_interfaces, name) != 0;
  };
  if (others.empty()) return {"no interface"};
  if (std::erase_if(others, is_own) == 0) return others;
  std::erase_if(others, [&](const std::string& name) {
    return PhysicalLinkSpeed(name, host.nccl.root).value_or(0) < own_mbit;
  });
  return others;
}

NetworkAssessment AssessTcpLinks(const HostNetwork& host) {
  const auto keep_nccl = [](std::string reason) {
    return NetworkAssessment{.nccl_uses_tcp = true, .reason = std::move(reason)};
  };
  if (host.own_interfaces.empty()) return keep_nccl("hora's interface is unknown");
  int total_mbit = 0, fastest_mbit = 0;
  for (const std::string& name : host.own_interfaces) {
    const std::optional<int> mbit = PhysicalLinkSpeed(name, host.nccl.root);
    if (!mbit) return keep_nccl(name + " is a virtual interface");
    if (*mbit == 0) return keep_nccl(name + " reports no speed");
    total_mbit += *mbit;
    fastest_mbit = std::max(fastest_mbit, *mbit);
  }
  const std::string own = StrJoin(host.own_interfaces, "+");
  if (const auto others = OtherInterfacesOfNccl(host, fastest_mbit); !others.empty()) {
    return keep_nccl(fmt::format("hora uses {}, but NCCL would use {}", own, StrJoin(others)));
  }
  const int mbit = (total_mbit + host.local_ranks - 1) / host.local_ranks;
  const std::string link = fmt::format("{} with {:.3g} Gbit/s per rank", own, mbit / 1e3);
  if (mbit > kMaxStagingMbitPerRank) {
    return keep_nccl(fmt::format("staging fills at most {:g} Gbit/s, not {}",
                                 kMaxStagingMbitPerRank / 1e3, link));
  }
  if (host.cores < CoresForStaging(mbit)) {
    return keep_nccl(fmt::format("staging needs {} cores per rank for {}, and has {}",
                                 CoresForStaging(mbit), link, host.cores));
  }
  return {.favors_staging = true, .nccl_uses_tcp = true, .reason = "NCCL would use TCP on " + link};
}

}  // namespace

void HostNetwork::FindInterfaces(const std::vector<SocketAddress>& own) {
  const auto add = [](std::vector<std::string>& names, const std::string& name) {
    if (std::ranges::count(names, name) == 0) names.push_back(name);
  };
  for (const auto& each : NetworkInterfaces().value_or(std::vector<NetworkInterface>())) {
    const std::string name = each.name.substr(0, each.name.find(':'));  // eth0:1 is an alias
    if (each.is_up) add(interfaces, name);
    if (std::ranges::count(own, each.address) != 0) add(own_interfaces, name);
  }
}

NetworkAssessment AssessNetwork(const HostNetwork& host) {
  const NcclNetwork nccl = PredictNcclNetwork(host.nccl);
  if (!nccl.selected_by.empty()) return {.nccl_uses_tcp = nccl.is_tcp, .reason = nccl.selected_by};
  if (host.backend == "tcp") return AssessTcpLinks(host);
  // With MPI, the advice that follows from nccl_uses_tcp would be an error.
  return {.nccl_uses_tcp = !host.backend.ends_with("mpi"),
          .reason = fmt::format("HORA_BACKEND={} is set", host.backend)};
}

}  // namespace hora
