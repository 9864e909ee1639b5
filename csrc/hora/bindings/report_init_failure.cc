#include "hora/bindings/report_init_failure.h"

#include <cstdlib>
#include <string_view>

#include "hora/base/config.h"
#include "hora/engine/job_config.h"
#include "hora/membership/local/host_group.h"
#include "hora/membership/store/client.h"
#include "hora/net/socket/address.h"

namespace hora::bindings {
namespace {

constexpr Duration kReportTimeout = std::chrono::seconds(1);

// Reads only HORA_CONTROL_PLANE if the configuration is invalid, which may be the reported error.
SecurityMode ControlModeFromEnvironment() {
  if (const Result<Config> config = Config::FromEnvironment()) return ControlSecurityMode(*config);
  const char* const value = std::getenv("HORA_CONTROL_PLANE");
  return value != nullptr && std::string_view(value) == "mac" ? SecurityMode::kMac
                                                              : SecurityMode::kTls;
}

}  // namespace

void ReportInitFailure(const RendezvousEndpoint& endpoint, int rank, const Status& error) {
  const TimePoint deadline = SteadyClock::Instance().Now() + kReportTimeout;
  if (!endpoint.store.empty()) {
    const Result<SocketAddress> address = SocketAddress::Parse(endpoint.store);
    if (!address) return;
    // If the store is unreachable, no rank is waiting there.
    (void)PublishErrorToStore(*address, rank, endpoint.credentials, ControlModeFromEnvironment(),
                              error, deadline);
  } else if (!endpoint.rendezvous.empty()) {
    (void)PublishErrorToHostGroup(endpoint.rendezvous, endpoint.credentials.key, error, deadline);
  }
}

}  // namespace hora::bindings
