// SlotHistory: resolves cache bits from children that have not yet received recent evictions.
#pragma once

#include <cstdint>
#include <deque>
#include <vector>

#include "hora/wire/response.h"

namespace hora {

// A child's cache bit refers to the cache as of the last agreement that the child has seen. If the
// slot has been reassigned since, this class keeps the evicted response, so the child need not
// resend its request. An entry is dropped once every child has seen the eviction, which bounds the
// size by the number of names that a child had pending. Not thread-safe.
class SlotHistory {
 public:
  enum class Meaning : std::uint8_t { kCurrent, kEvicted, kNone };
  struct Lookup {
    Meaning meaning = Meaning::kNone;
    const Response* evicted = nullptr;  // valid until the history changes
  };

  // Records that agreement `sequence` changed the contents of `slot`.
  void Changed(int slot, std::uint64_t sequence);
  // Records the response that the change evicted.
  void Evicted(int slot, std::uint64_t sequence, SharedResponse response);

  // Returns the last agreement that changed a slot. A child that has seen it needs no lookup.
  std::uint64_t last_change() const { return last_change_; }
  Lookup Find(int slot, std::uint64_t agreements_seen) const;

  // Drops the evictions up to agreement `sequence`, which every child must have seen.
  void Forget(std::uint64_t sequence);
  std::size_t size() const { return evictions_.size(); }

 private:
  struct Eviction {
    int slot = -1;
    std::uint64_t sequence = 0;
    SharedResponse response;
  };

  std::uint64_t last_change_ = 0;
  std::vector<std::uint64_t> changed_at_;  // by slot
  std::deque<Eviction> evictions_;         // by sequence
};

}  // namespace hora
