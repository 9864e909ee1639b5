// Agreement on one cached operation through a single shared word, without control messages.
#pragma once

#include <atomic>
#include <cstdint>

namespace hora {

// If every rank of a host waits for the same cached operation and has nothing else to negotiate,
// the ranks need only count themselves. They do so in rounds. A round is *agreed* once all ranks
// have joined it with the same cache slot. It is *closed* if a rank joins with another slot, or
// calls Close first; all ranks then negotiate through the control tree. Every transition is one
// compare-and-swap, so all ranks see the same outcome.
//
// The caller numbers the rounds. All ranks must join with the same number, which is at least 1, and
// no rank may use a higher number before the round is agreed or all ranks have seen it closed.
//
// Borrows the word, which is initially zero. Thread-safe. Never blocks.
class FastAgreement {
 public:
  enum class Outcome : std::uint8_t { kOpen, kAgreed, kClosed };

  // The ranks update the word one after another, so the tree is the better choice for many ranks.
  static constexpr int kMaxRanks = 16;
  static constexpr int kMaxSlots = 1 << 20;

  FastAgreement(std::atomic<std::uint64_t>& word, int ranks) : word_(word), ranks_(ranks) {}

  // Counts `rank`, at most once per round.
  Outcome Join(std::uint64_t round, int slot, int rank = 0);
  // Returns the outcome of a round that this rank has joined.
  Outcome Poll(std::uint64_t round) const;
  // Closes the round unless it is agreed. Returns the final outcome to a rank that has joined. Any
  // other rank may call it too, even for a past round, so that its peers do not wait for it.
  Outcome Close(std::uint64_t round);
  // Returns the rank that joined an agreed round last, or -1 if a later round has begun.
  int LastRankOf(std::uint64_t round) const;

 private:
  Outcome OutcomeIn(std::uint64_t word, std::uint64_t round) const;

  std::atomic<std::uint64_t>& word_;
  const int ranks_;
};

}  // namespace hora
