#include "hora/observe/time_account.h"

#include <algorithm>
#include <functional>
#include <utility>

namespace hora {
namespace {

constexpr auto kUnordered = std::memory_order_relaxed;

// With units of 64 ns, the 52 high bits of BlockedTime wrap around after nine years.
constexpr int kThreadBits = 12;
constexpr int kUnitBits = 6;
constexpr std::uint64_t kThreadMask = (1u << kThreadBits) - 1;

std::uint64_t ToHighBits(Duration duration) {
  const auto rounded = static_cast<std::uint64_t>(duration.count()) + (1u << (kUnitBits - 1));
  return rounded >> kUnitBits << kThreadBits;
}

std::uint64_t ToHighBits(TimePoint time) { return ToHighBits(time.time_since_epoch()); }

}  // namespace

void BlockedTime::Begin(TimePoint now) {
  std::uint64_t word = word_.load(kUnordered);
  while (!word_.compare_exchange_weak(
      word, word + 1 - ((word & kThreadMask) == 0 ? ToHighBits(now) : 0), kUnordered)) {
  }
}

void BlockedTime::End(TimePoint now) {
  std::uint64_t word = word_.load(kUnordered);
  while (!word_.compare_exchange_weak(
      word, word - 1 + ((word & kThreadMask) == 1 ? ToHighBits(now) : 0), kUnordered)) {
  }
}

void BlockedTime::Add(Duration duration) {
  if (!is_blocked()) word_.fetch_add(ToHighBits(duration), kUnordered);
}

// The total is slightly negative if the first wait began after the caller read the clock.
Duration BlockedTime::Total(TimePoint now) const {
  std::uint64_t word = word_.load(kUnordered);
  if ((word & kThreadMask) != 0) word += ToHighBits(now);
  const std::int64_t units = static_cast<std::int64_t>(word) >> kThreadBits;
  return Duration(std::max<std::int64_t>(units, 0) << kUnitBits);
}

bool BlockedTime::is_blocked() const { return (word_.load(kUnordered) & kThreadMask) != 0; }

ProcessAccount& ProcessAccount::Instance() {
  static constinit ProcessAccount account;
  return account;
}

void WaitTable::Add(int rank, std::uint64_t operations, Duration waited) {
  Cell& cell = cells_[static_cast<std::size_t>(rank)];
  cell.count.store(cell.count.load(kUnordered) + operations, kUnordered);
  if (waited <= Duration::zero()) return;
  cell.total.store(cell.total.load(kUnordered) + waited, kUnordered);
  if (waited > cell.longest.load(kUnordered)) cell.longest.store(waited, kUnordered);
  ProcessAccount::Instance().waiting.fetch_add(waited.count(), kUnordered);
}

std::vector<WaitTable::Row> WaitTable::Rows() const {
  std::vector<Row> rows;
  for (std::size_t rank = 0; rank < cells_.size(); ++rank) {
    const auto& [count, total, longest] = cells_[rank];
    if (count.load() != 0) rows.push_back({static_cast<int>(rank), count, total, longest});
  }
  std::ranges::stable_sort(rows, std::greater<>(), &Row::total);
  return rows;
}

// The last rank waits only for control messages, which are a part of the transfer.
void GroupAccount::AddCollectives(int last, std::uint64_t operations, Duration waited) {
  calls_.store(calls_.load(kUnordered) + operations, kUnordered);
  if (last == rank_ || last == kUnknownRank) AddTransfer(std::exchange(waited, Duration::zero()));
  if (last != kUnknownRank) collectives_.Add(last, operations, waited);
}

void GroupAccount::AddMessage(int peer, Duration waited) { messages_.Add(peer, 1, waited); }

void GroupAccount::AddTransfer(Duration duration) {
  if (duration <= Duration::zero()) return;
  transferring_.fetch_add(duration.count(), kUnordered);
  ProcessAccount::Instance().transferring.fetch_add(duration.count(), kUnordered);
}

}  // namespace hora
