#include "hora/net/socket/port_range.h"

#include <sys/socket.h>

#include <algorithm>
#include <string>

#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/base/parse_number.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr int kPortsPerRank = 2;  // the engine and torch.distributed
constexpr int kPortsPerHost = 8;  // the stores, MASTER_PORT and the agent

}  // namespace

Result<std::optional<PortRange>> PortRange::FromEnvironment() {
  const std::string value = EnvironmentVariable("HORA_PORT_RANGE").value_or("");
  std::string text = value;
  std::erase(text, ' ');
  if (text.empty()) return std::nullopt;
  const std::size_t dash = std::min(text.find('-'), text.size() - 1);
  const auto low = ParseNumber<std::uint16_t>(text.substr(0, dash));
  const auto high = ParseNumber<std::uint16_t>(text.substr(dash + 1));
  if (text[dash] == '-' && low && high && 0 < *low && *low <= *high) return PortRange{*low, *high};
  return Fail(Error(StatusCode::kInvalidArgument,
                    "HORA_PORT_RANGE='{}' is not a range of ports from 1 to 65535, as in "
                    "20000-20099",
                    value));
}

Status PortRange::ExhaustedError() const {
  return Error(StatusCode::kResource,
               "no port of HORA_PORT_RANGE={}-{} (--port-range) is free. Allow {} ports per rank "
               "of a host, 1 per parameter server, and {} more",
               low, high, kPortsPerRank, kPortsPerHost);
}

UniqueFd LockPort(std::uint16_t port) {
  return OpenAbstractSocket(fmt::format("hora-port-{}", port), bind);
}

}  // namespace hora
