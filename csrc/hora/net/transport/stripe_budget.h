// Divides a limited number of stripes among the peers of a rank.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

namespace hora {

// Counts the stripes and the recent bytes of each peer. Stripes are free until the limit is
// reached. After that, a peer gets one only from a *donor*, whose connections carry far fewer
// bytes. Does no I/O and uses no clock. Not thread-safe.
class StripeBudget {
 public:
  // The bytes of all peers are halved whenever the rank has moved `half_life_bytes`.
  StripeBudget(int limit, std::uint64_t half_life_bytes)
      : half_life_bytes_(half_life_bytes), free_(limit) {}

  void RaiseLimit(int stripes) { free_ += stripes; }
  void AddBytes(int peer, std::size_t bytes);  // on the wire, in either direction
  void AddStripe(int peer);
  void RemoveStripe(int peer);

  bool has_room() const { return free_ > 0; }
  // Returns the peer that should give up a stripe for `peer`, if there is one.
  std::optional<int> FindDonor(int peer) const;

 private:
  struct Usage {
    std::uint64_t bytes = 0;
    int stripes = 0;
  };

  Usage& UsageOf(int peer);

  const std::uint64_t half_life_bytes_;
  int free_;
  std::uint64_t bytes_since_halving_ = 0;
  std::vector<Usage> usage_;  // by peer
};

}  // namespace hora
