#include "hora/membership/local/host_group.h"

#include <fcntl.h>

#include <algorithm>
#include <atomic>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/local/rendezvous_client.h"
#include "hora/membership/local/rendezvous_server.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr Duration kMaxTimeout = std::chrono::hours(24 * 365);  // avoids deadline overflow

// Numbers the groups that this process forms as rank 0.
std::uint64_t NextGeneration() {
  static std::atomic<std::uint64_t> last{0};
  return last.fetch_add(1) + 1;
}

Status CheckOptions(const HostGroupOptions& options) {
  if (options.size < 1 || options.rank < 0 || options.rank >= options.size) {
    return Error(StatusCode::kInvalidArgument, "invalid local rank {} of {} ranks on this host",
                 options.rank, options.size);
  }
  if (options.size > 1 && options.rank == 0 && !IsListening(options.listen_fd)) {
    return Error(StatusCode::kInvalidArgument,
                 "rank 0: descriptor {} is not the listening socket of the rendezvous",
                 options.listen_fd);
  }
  return Status::Ok();
}

}  // namespace

Result<HostGroup> FormHostGroup(const HostGroupOptions& options) {
  if (Status status = CheckOptions(options); !status.ok()) return Fail(std::move(status));
  const TimePoint deadline = Now() + std::clamp(options.timeout, Duration::zero(), kMaxTimeout);
  if (options.rank != 0) return JoinRendezvous(options, deadline);
  // accept must not block if a connection is closed between poll and accept.
  if (options.size > 1) {
    fcntl(options.listen_fd, F_SETFL, fcntl(options.listen_fd, F_GETFL) | O_NONBLOCK);
  }
  return ServeRendezvous(options, NextGeneration(), deadline);
}

}  // namespace hora
