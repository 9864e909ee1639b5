// Exchanges the signature and the data of a small call between the ranks of a host, in one step.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/wait.h"
#include "hora/shm/board.h"

namespace hora {

// All ranks number their calls alike, from 1. A rank either *posts* a call, with a signature and a
// payload, or *skips* it. The call is *agreed* if all ranks post it with equal signatures.
// Otherwise every rank learns that it is not agreed, skips it, and must run it in another way.
//
// A rank that stops waiting *closes* the slot of a rank that has not posted. Posting and closing
// are compare-and-swaps on the same word, so all ranks see the same outcome.
//
// Not thread-safe. Only Post blocks.
class CallExchange {
 public:
  static constexpr std::size_t kMaxPayloadBytes = 16u << 10;

  CallExchange(std::shared_ptr<Board> board, int self, const WaitPolicy& wait);

  // Returns the buffer for this rank's payload, or null if the rank must skip the call because a
  // peer may still read that buffer. `call` must exceed all earlier calls of this rank.
  std::byte* Begin(std::uint64_t call, std::size_t payload_bytes);
  // Publishes the call from Begin, and returns whether it is agreed. Waits for the other ranks for
  // at most `timeout`, or until the board is aborted. Equal signatures must imply equal
  // `payload_bytes`. `arrival` is the time at which this rank made the call.
  bool Post(std::uint64_t signature, Duration timeout, TimePoint arrival = {});
  // Both methods describe the rank that arrived last for the agreed call.
  int last_rank() const { return last_rank_; }
  TimePoint last_arrival() const { return last_arrival_; }
  // Returns a rank's payload of the agreed call. Valid until this rank begins or skips a later one.
  const std::byte* PayloadOf(int rank) const;

  void Skip(std::uint64_t call);

 private:
  enum class Outcome : std::uint8_t { kOpen, kAgreed, kClosed };
  struct Slot;
  struct RankMemory;

  Slot& SlotOf(int rank, std::uint64_t call) const;
  std::byte* Payload(int rank, std::uint64_t call) const;
  bool IsSlotFree(std::uint64_t call) const;
  bool TrySet(int rank, std::uint64_t word) const;
  Outcome Poll();
  Outcome Await(Duration timeout);
  void WakeSleepers() const;

  const std::shared_ptr<Board> board_;
  const int self_;
  const WaitPolicy wait_;
  std::vector<RankMemory*> ranks_;
  std::uint64_t last_agreed_ = 0;

  // The current call.
  std::uint64_t call_ = 0;
  std::uint64_t signature_ = 0;
  std::size_t payload_bytes_ = 0;
  int next_ = 0;       // all ranks before this one have posted the call with this rank's signature
  int last_rank_ = 0;  // among those ranks
  TimePoint last_arrival_{};
};

}  // namespace hora
