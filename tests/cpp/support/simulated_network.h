// An in-process network with virtual time, racks, link rates, seeded delays and failures.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "hora/net/transport/transport.h"
#include "hora/tensor/host_layout.h"

namespace hora {

struct SimulatedNetworkOptions {
  std::uint64_t seed = 0;
  // A message between hosts takes 1,000 ticks, and one within a host 1 tick. Each departure and
  // each arrival is delayed by up to this many ticks more.
  std::uint64_t jitter_ticks = 0;
  // If set, a send completes, and reads its memory, only after its receive is posted.
  bool sends_await_receives = false;
  std::vector<int> racks{};  // by host; empty if all share one
  // The rate of each host's link and of each rack's uplink, in each direction; 0 is unlimited.
  std::uint64_t host_bytes_per_tick = 0;
  std::uint64_t uplink_bytes_per_tick = 0;
};

// The traffic between hosts since the last ResetTraffic.
struct SimulatedTraffic {
  // The longest chain of messages in which each was sent after the previous one was received.
  // Without jitter, it is the duration in one-way delays.
  int steps = 0;
  std::vector<std::uint64_t> sent_bytes;             // by host
  std::vector<std::uint64_t> received_bytes;         // by host
  std::vector<int> peers;                            // by rank: distinct peers on other hosts
  std::vector<std::uint64_t> uplink_sent_bytes;      // by rack
  std::vector<std::uint64_t> uplink_received_bytes;  // by rack
  std::uint64_t ticks = 0;                           // until the last receive
};

// Owns the transports of all ranks, and must outlive their endpoints. Messages overtake each other
// unless their tags are equal. Everything runs on one thread; callbacks run inside Step.
class SimulatedNetwork {
 public:
  SimulatedNetwork(const HostLayout& layout, const SimulatedNetworkOptions& options);
  ~SimulatedNetwork();

  Transport& transport(int rank);
  // Advances the time to the next events and runs them. Returns false if there are none.
  bool Step();
  // Fails all present and future transfers with `rank`, except receives of arrived messages.
  void Fail(int rank);

  SimulatedTraffic traffic() const;
  void ResetTraffic();
  // Returns the number of posted receives and unmatched messages on all ranks.
  std::size_t unmatched() const;

 private:
  class State;
  const std::unique_ptr<State> state_;
};

}  // namespace hora
