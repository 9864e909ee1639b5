// Finds the rank that arrived last in a subtree of the control tree.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "hora/wire/control_message.h"

namespace hora {

// Keeps the latest LastArrival of each contributor: this rank, which has index 0, and its children.
// A rank with nothing pending does not read its children's messages. Its own submission is
// therefore later than all messages that it handles in the same round. Not thread-safe.
class ArrivalOrder {
 public:
  ArrivalOrder(int rank, std::size_t contributors) : latest_(contributors) {
    latest_[0].arrival.rank = rank;
  }

  void AddOwn(std::uint32_t call_us) {
    latest_[0].arrival.call_us = call_us;
    latest_[0].order = kAfterThisRound;
  }
  void AddChild(int contributor, const LastArrival& arrival) {
    latest_[static_cast<std::size_t>(contributor)] = {arrival, ++count_};
  }
  void EndRound() {
    if (latest_[0].order == kAfterThisRound) latest_[0].order = ++count_;
  }

  // Returns the arrival with the shortest call, and the latest of several.
  LastArrival Last() const {
    const auto is_later = [](const Entry& a, const Entry& b) {
      if (a.arrival.call_us == b.arrival.call_us) return a.order > b.order;
      return a.arrival.call_us < b.arrival.call_us;
    };
    return std::ranges::min(latest_, is_later).arrival;
  }

 private:
  static constexpr std::uint64_t kAfterThisRound = UINT64_MAX;

  struct Entry {
    LastArrival arrival{.call_us = LastArrival::kUnfinished};
    std::uint64_t order = 0;
  };

  std::vector<Entry> latest_;
  std::uint64_t count_ = 0;
};

}  // namespace hora
