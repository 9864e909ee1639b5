// The store that ranks use for rendezvous and to exchange data before they are connected.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"

namespace hora {

inline constexpr std::size_t kMaxStoreKeyBytes = 256;
inline constexpr std::size_t kMaxStoreValueBytes = 64u << 10;
// Setting this key fails the rendezvous, with the value as the error message. If no rendezvous has
// succeeded yet, ranks that arrive soon afterwards fail too, until the rank that set the key
// arrives itself. Otherwise only the ranks that are currently waiting fail.
inline constexpr std::string_view kErrorKey = "hora/problem";
// Like kErrorKey, but reports that a rank exited (ErrorReason::kPeerExited), not that init failed.
inline constexpr std::string_view kPeerExitKey = "hora/peer_exit";
inline constexpr char kMeasuredRacksKey[] = "hora/racks";  // outlasts a restart of the ranks

struct RendezvousResult {
  std::uint64_t generation = 0;       // increases with every rendezvous
  std::vector<std::string> payloads;  // indexed by rank
  // Nonzero if the ranks must relay the payloads along a RelayTree with this fan-out. A rank with a
  // parent in that tree has then received only the payload of its parent.
  int relay_fan_out = 0;

  friend bool operator==(const RendezvousResult&, const RendezvousResult&) = default;
};

// Thread-safe. Calls block until the deadline at most, plus one second if the store does not reply.
// A kTimeout error names the missing ranks or the key.
class Store {
 public:
  virtual ~Store() = default;

  // Waits until all `size` ranks have arrived, and returns the same result to each. A rank that
  // times out or dies before that does not count and may arrive again. A duplicate rank or a
  // different size fails the rendezvous on all ranks with kMismatch.
  //
  // Equal payloads of consecutive ranks are transferred once. If the store would still send more
  // than a nonzero `send_limit` of bytes, it asks the ranks to relay the payloads.
  virtual Result<RendezvousResult> Rendezvous(int rank, int size, const std::string& payload,
                                              TimePoint deadline, std::uint64_t send_limit = 0) = 0;

  virtual Status Set(const std::string& key, const std::string& value) = 0;
  // Waits until the key is set.
  virtual Result<std::string> Get(const std::string& key, TimePoint deadline) = 0;
};

}  // namespace hora
