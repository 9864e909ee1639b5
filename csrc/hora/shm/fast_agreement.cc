#include "hora/shm/fast_agreement.h"

namespace hora {
namespace {

// From its high bits to its low bits, the word holds the round, the slot, and the number of ranks
// that have joined. The last rank replaces that number with kAgreedCount plus its rank. Rounds
// wrap around.
constexpr int kCountBits = 8;
constexpr int kRoundShift = kCountBits + 20;
constexpr std::uint64_t kCountMask = (1u << kCountBits) - 1;
constexpr std::uint64_t kClosedCount = kCountMask;
constexpr std::uint64_t kAgreedCount = 1u << (kCountBits - 1);

static_assert(kAgreedCount + FastAgreement::kMaxRanks < kClosedCount);
static_assert(FastAgreement::kMaxSlots == 1 << (kRoundShift - kCountBits));

constexpr std::uint64_t RoundWord(std::uint64_t round, int slot, std::uint64_t count) {
  return round << kRoundShift | static_cast<std::uint64_t>(slot) << kCountBits | count;
}

// Returns a negative number if the word holds an earlier round, and a positive one for a later one.
constexpr std::int64_t CompareRound(std::uint64_t word, std::uint64_t round) {
  return static_cast<std::int64_t>(word - (round << kRoundShift)) >> kRoundShift;
}

}  // namespace

// A later round implies agreement: after a closed round, the other ranks wait for this one.
FastAgreement::Outcome FastAgreement::OutcomeIn(std::uint64_t word, std::uint64_t round) const {
  const std::int64_t order = CompareRound(word, round);
  if (order != 0) return order > 0 ? Outcome::kAgreed : Outcome::kOpen;
  const std::uint64_t count = word & kCountMask;
  if (count == kClosedCount) return Outcome::kClosed;
  return count >= kAgreedCount ? Outcome::kAgreed : Outcome::kOpen;
}

FastAgreement::Outcome FastAgreement::Join(std::uint64_t round, int slot, int rank) {
  const std::uint64_t empty = RoundWord(round, slot, 0);
  // Guessing the value saves a load, which would fetch the cache line a second time.
  std::uint64_t word = empty + 1;
  while (true) {
    std::uint64_t next = empty + 1;
    if (CompareRound(word, round) == 0) {
      if ((word & kCountMask) == kClosedCount) return Outcome::kClosed;
      next = (word & ~kCountMask) == empty ? word + 1 : RoundWord(round, 0, kClosedCount);
    }
    if (next == empty + static_cast<std::uint64_t>(ranks_)) {
      next = empty + kAgreedCount + static_cast<std::uint64_t>(rank);
    }
    if (word_.compare_exchange_weak(word, next)) return OutcomeIn(next, round);
  }
}

FastAgreement::Outcome FastAgreement::Poll(std::uint64_t round) const {
  return OutcomeIn(word_.load(), round);
}

int FastAgreement::LastRankOf(std::uint64_t round) const {
  const std::uint64_t word = word_.load();
  return CompareRound(word, round) == 0 ? static_cast<int>((word & kCountMask) - kAgreedCount) : -1;
}

FastAgreement::Outcome FastAgreement::Close(std::uint64_t round) {
  std::uint64_t word = word_.load();
  while (OutcomeIn(word, round) == Outcome::kOpen) {
    if (word_.compare_exchange_weak(word, RoundWord(round, 0, kClosedCount))) {
      return Outcome::kClosed;
    }
  }
  return OutcomeIn(word, round);
}

}  // namespace hora
