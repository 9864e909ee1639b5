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

constexpr Duration kTimeToTell = std::chrono::seconds(1);

// The problem may be a variable: then the one that matters here is read by itself.
SecurityMode ProtectionOfControl() {
  if (const Result<Config> config = Config::FromEnvironment()) return ControlProtection(*config);
  const char* const word = std::getenv("HORA_CONTROL_PLANE");
  return word != nullptr && std::string_view(word) == "mac" ? SecurityMode::kMac : SecurityMode::kTls;
}

}  // namespace

void ReportInitFailure(const RendezvousEndpoint& place, int rank, const Status& error) {
  const TimePoint deadline = SteadyClock::Instance().Now() + kTimeToTell;
  if (!place.store.empty()) {
    const Result<SocketAddress> address = SocketAddress::Parse(place.store);
    if (!address) return;
    // Who is not there cannot be told, and has nothing to wait for.
    (void)PublishErrorToStore(*address, rank, place.credentials, ProtectionOfControl(), error, deadline);
  } else if (!place.rendezvous.empty()) {
    (void)PublishErrorToHostGroup(place.rendezvous, place.credentials.key, error, deadline);
  }
}

}  // namespace hora::bindings
