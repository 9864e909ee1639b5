// Measures the racks while a job with HORA_RACKS=measure starts.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <stop_token>
#include <thread>
#include <vector>

#include "hora/base/clock.h"
#include "hora/engine/rack_search.h"
#include "hora/net/transport/tcp_transport.h"
#include "hora/shm/doorbell.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// The first rank of each host has one. That of host 0 runs SearchRacks. The others answer on a
// thread of their own until they are destroyed, so only host 0 waits. Not thread-safe.
class RackProbe {
 public:
  static constexpr Duration kTimeout = std::chrono::milliseconds(900);

  // Up to three hosts exchange the same bytes in any grouping.
  static bool IsUseful(int hosts) { return hosts > 3 && hosts <= kMaxMeasuredHosts; }

  // Host 0 begins to connect to all hosts. The arguments must outlive this object.
  RackProbe(TcpTransport& transport, const HostLayout& layout, int host);

  // Call on host 0. Returns the result of SearchRacks. Blocks for at most kTimeout.
  std::optional<std::vector<int>> Measure();

 private:
  // The operation of a message's tag.
  enum class Message : std::uint8_t { kGreeting, kPayload, kReceipt, kRequest, kReply };

  static std::uint64_t IdOf(Message message, int host, bool is_send);
  void Send(Message message, int host, std::span<std::byte> bytes = {});
  void Receive(Message message, int host, std::span<std::byte> into = {});
  // Waits for the first of `ids` that completes, and returns its index. Returns nullopt if that
  // transfer has failed, at the deadline and on a stop request.
  std::optional<std::size_t> Await(const std::vector<std::uint64_t>& ids, TimePoint deadline);
  void Greet(std::uint64_t hosts);
  std::optional<NearHosts> MeasureFromHere(const NearHosts& candidates, TimePoint deadline);
  void Serve();

  TcpTransport& transport_;
  const HostLayout& layout_;
  const int host_;
  std::vector<std::byte> payload_;  // the same random bytes on all hosts
  NearHosts request_;
  NearHosts reply_;
  std::uint64_t greeted_ = 0;                // a bit per host
  std::map<std::uint64_t, bool> completed_;  // by id: whether the transfer has succeeded
  std::stop_token stop_;
  Doorbell bell_;
  const std::unique_ptr<Endpoint> endpoint_;  // uses the buffers and the doorbell
  std::jthread server_;                       // declared last: uses all fields above
};

}  // namespace hora
