#include "hora/shm/call_exchange.h"

#include <algorithm>
#include <atomic>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/hash.h"
#include "hora/base/prefetch.h"

namespace hora {
namespace {

// With four slots, no peer reads a rank's next slot any longer, so the rank can prefetch it.
constexpr std::uint64_t kCallSlots = 4;

constexpr std::uint64_t PostedWord(std::uint64_t call) { return call << 1; }
constexpr std::uint64_t ClosedWord(std::uint64_t call) { return call << 1 | 1; }

}  // namespace

// CPUs fetch cache lines in pairs.
struct alignas(128) CallExchange::Slot {
  std::atomic<std::uint64_t> word;  // PostedWord or ClosedWord; only increases
  std::atomic<std::uint64_t> signature;
  std::atomic<Duration::rep> arrival;  // since the epoch of the host's clock
  std::byte short_payload[40];         // arrives with the word
  std::byte payload[kMaxPayloadBytes];
};

struct CallExchange::RankMemory {
  alignas(128) std::atomic<std::uint64_t> skipped;  // the last call that the rank has skipped
  // The number of ranks that sleep in Post. Only the counter of rank 0 is used.
  alignas(128) std::atomic<std::uint32_t> sleepers;
  Slot slots[kCallSlots];
};

CallExchange::CallExchange(std::shared_ptr<Board> board, int self, const WaitPolicy& wait)
    : board_(std::move(board)), self_(self), wait_(wait) {
  static_assert(sizeof(RankMemory) <= kCallMemoryBytes);
  for (int rank = 0; rank < board_->size(); ++rank) {
    ranks_.push_back(reinterpret_cast<RankMemory*>(board_->call_memory(rank)));
  }
}

CallExchange::Slot& CallExchange::SlotOf(int rank, std::uint64_t call) const {
  return ranks_[static_cast<std::size_t>(rank)]->slots[call % kCallSlots];
}

std::byte* CallExchange::Payload(int rank, std::uint64_t call) const {
  Slot& slot = SlotOf(rank, call);
  return payload_bytes_ <= sizeof(slot.short_payload) ? slot.short_payload : slot.payload;
}

const std::byte* CallExchange::PayloadOf(int rank) const { return Payload(rank, call_); }

// Peers read only agreed calls, and they finished all earlier ones before they posted the last.
bool CallExchange::IsSlotFree(std::uint64_t call) const {
  if (last_agreed_ == 0 || (call - last_agreed_) % kCallSlots != 0) return true;
  return std::ranges::all_of(
      ranks_, [this](const RankMemory* rank) { return rank->skipped.load() > last_agreed_; });
}

std::byte* CallExchange::Begin(std::uint64_t call, std::size_t payload_bytes) {
  Check(call > call_ && payload_bytes <= kMaxPayloadBytes, "the call is new and fits in a slot");
  if (!IsSlotFree(call)) return nullptr;
  call_ = call;
  payload_bytes_ = payload_bytes;
  return Payload(self_, call);
}

// Fails if the rank's slot already has an outcome for the current call.
bool CallExchange::TrySet(int rank, std::uint64_t word) const {
  std::atomic<std::uint64_t>& shared = SlotOf(rank, call_).word;
  for (std::uint64_t old = shared.load(); old < PostedWord(call_);) {
    if (shared.compare_exchange_weak(old, word)) return true;
  }
  return false;
}

bool CallExchange::Post(std::uint64_t signature, Duration timeout, TimePoint arrival) {
  // A slow peer may read the signature of a later call together with the word of an earlier one.
  signature_ = HashCombine(signature, call_);
  SlotOf(self_, call_).signature.store(signature_, std::memory_order_relaxed);
  SlotOf(self_, call_).arrival.store(arrival.time_since_epoch().count(), std::memory_order_relaxed);
  if (!TrySet(self_, PostedWord(call_))) return false;
  next_ = 0;
  last_arrival_ = TimePoint::min();
  Outcome outcome = Poll();
  if (outcome != Outcome::kOpen) WakeSleepers();  // this rank may have been the last to post
  // The next call is likely to have the same size.
  PrefetchForWriting({Payload(self_, call_ + 1), std::max<std::size_t>(payload_bytes_, 1)});
  if (outcome == Outcome::kOpen) outcome = Await(timeout);
  if (outcome == Outcome::kAgreed) last_agreed_ = call_;
  return outcome == Outcome::kAgreed;
}

CallExchange::Outcome CallExchange::Poll() {
  for (; next_ < board_->size(); ++next_) {
    // Read first: a rank may post this call and then skip the next.
    const bool has_passed = ranks_[static_cast<std::size_t>(next_)]->skipped.load() >= call_;
    const Slot& slot = SlotOf(next_, call_);
    const std::uint64_t word = slot.word.load();
    if (word < PostedWord(call_) && !has_passed) return Outcome::kOpen;
    if (word != PostedWord(call_) || slot.signature.load(std::memory_order_relaxed) != signature_) {
      return Outcome::kClosed;
    }
    const TimePoint arrival{Duration(slot.arrival.load(std::memory_order_relaxed))};
    if (arrival > last_arrival_) {
      last_arrival_ = arrival;
      last_rank_ = next_;
    }
  }
  return Outcome::kAgreed;
}

CallExchange::Outcome CallExchange::Await(Duration timeout) {
  Outcome outcome = Outcome::kOpen;
  const auto is_decided = [&] {
    if (outcome == Outcome::kOpen) outcome = Poll();
    return outcome != Outcome::kOpen;
  };
  if (SpinUntil(wait_, is_decided)) return outcome;
  ranks_[0]->sleepers.fetch_add(1);
  const WaitPolicy sleep_at_once{.spins = 0, .yield_for = Duration::zero()};
  const bool has_waited_enough =
      !board_->Await(self_, sleep_at_once, Now() + timeout, is_decided).ok();
  ranks_[0]->sleepers.fetch_sub(1);
  if (!has_waited_enough) return outcome;
  while (!is_decided()) TrySet(next_, ClosedWord(call_));
  WakeSleepers();
  return outcome;
}

void CallExchange::Skip(std::uint64_t call) {
  std::atomic<std::uint64_t>& skipped = ranks_[static_cast<std::size_t>(self_)]->skipped;
  if (skipped.load(std::memory_order_relaxed) >= call) return;
  skipped.store(call);
  WakeSleepers();
}

void CallExchange::WakeSleepers() const {
  if (ranks_[0]->sleepers.load() != 0) board_->RingAll(self_, /*urgent=*/false);
}

}  // namespace hora
