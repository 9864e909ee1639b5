#include "hora/observe/time_account.h"

#include <algorithm>
#include <functional>
#include <span>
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

constexpr std::size_t kMaxRowsPerInterval = 32;

void AddRow(const WaitTable::Row& row, std::vector<WaitTable::Row>& by_rank) {
  WaitTable::Row& sum = by_rank[static_cast<std::size_t>(row.rank)];
  sum = {row.rank, sum.count + row.count, sum.total + row.total,
         std::max(sum.longest, row.longest)};
}

WaitTable::Recent SortedRows(std::vector<WaitTable::Row> rows) {
  std::erase_if(rows, [](const WaitTable::Row& row) { return row.count == 0; });
  std::ranges::stable_sort(rows, std::greater<>(), &WaitTable::Row::total);
  std::uint64_t count = 0;
  for (const WaitTable::Row& row : rows) count += row.count;
  return {count, std::move(rows)};
}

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

void ProcessAccount::AddCalls(std::uint64_t calls, TimePoint now) {
  if (calls == 0 || !history.Add(calls, now)) return;
  history.EndInterval(now, blocked.Total(now), Duration(waiting.load()));
  is_sample_due.store(true);
}

void ProcessAccount::SampleIfDue() {
  if (!is_sample_due.load(kUnordered) || !is_sample_due.exchange(false)) return;
  if (const auto sample = sampler.load()) sample();
}

WaitTable::WaitTable(int size)
    : cells_(static_cast<std::size_t>(size)),
      interval_(ProcessAccount::Instance().history.interval()) {}

void WaitTable::Add(int rank, std::uint64_t operations, Duration waited) {
  const std::uint64_t interval = ProcessAccount::Instance().history.interval();
  if (interval != interval_) BeginInterval(interval);
  Cell& cell = cells_[static_cast<std::size_t>(rank)];
  cell.count.store(cell.count.load(kUnordered) + operations, kUnordered);
  if (waited <= Duration::zero()) return;
  cell.total.store(cell.total.load(kUnordered) + waited, kUnordered);
  if (waited > cell.longest.load(kUnordered)) cell.longest.store(waited, kUnordered);
  ProcessAccount::Instance().waiting.fetch_add(waited.count(), kUnordered);
}

void WaitTable::BeginInterval(std::uint64_t interval) {
  const MutexLock lock(mutex_);
  std::vector<Row> by_rank(cells_.size());
  AddCellsTo(by_rank);
  const auto [count, rows] = SortedRows(std::move(by_rank));
  earlier_.resize(cells_.size());
  for (const Row& row : rows) {
    AddRow(row, earlier_);
    Cell& cell = cells_[static_cast<std::size_t>(row.rank)];
    cell.count.store(0, kUnordered);
    cell.total.store(Duration::zero(), kUnordered);
    cell.longest.store(Duration::zero(), kUnordered);
  }
  const auto kept = std::span(rows).first(std::min(rows.size(), kMaxRowsPerInterval));
  past_.push_back({interval_, {count, std::vector<Row>(kept.begin(), kept.end())}});
  if (past_.size() > CallHistory::kIntervals) past_.pop_front();
  interval_ = interval;
}

void WaitTable::AddCellsTo(std::vector<Row>& by_rank) const {
  for (std::size_t rank = 0; rank < cells_.size(); ++rank) {
    const auto& [count, total, longest] = cells_[rank];
    AddRow({static_cast<int>(rank), count, total, longest}, by_rank);
  }
}

std::vector<WaitTable::Row> WaitTable::Rows() const {
  const MutexLock lock(mutex_);
  std::vector<Row> by_rank = earlier_;
  by_rank.resize(cells_.size());
  AddCellsTo(by_rank);
  return SortedRows(std::move(by_rank)).rows;
}

WaitTable::Recent WaitTable::Since(std::uint64_t interval) const {
  const MutexLock lock(mutex_);
  std::vector<Row> by_rank(cells_.size());
  if (interval_ >= interval) AddCellsTo(by_rank);
  std::uint64_t omitted = 0;
  for (const Past& past : past_) {
    if (past.interval < interval) continue;
    omitted += past.waits.count;
    for (const Row& row : past.waits.rows) {
      AddRow(row, by_rank);
      omitted -= row.count;
    }
  }
  Recent recent = SortedRows(std::move(by_rank));
  recent.count += omitted;
  return recent;
}

// The last rank waits only for control messages, which are a part of the transfer.
void GroupAccount::AddCollectives(int last, std::uint64_t operations, Duration waited,
                                  TimePoint now) {
  calls_.store(calls_.load(kUnordered) + operations, kUnordered);
  if (last == rank_ || last == kUnknownRank) AddTransfer(std::exchange(waited, Duration::zero()));
  if (last != kUnknownRank) collectives_.Add(last, operations, waited);
  ProcessAccount::Instance().AddCalls(operations, now);
}

void GroupAccount::AddMessage(int peer, Duration waited, TimePoint now) {
  messages_.Add(peer, 1, waited);
  ProcessAccount::Instance().AddCalls(1, now);
}

void GroupAccount::AddTransfer(Duration duration) {
  if (duration <= Duration::zero()) return;
  transferring_.fetch_add(duration.count(), kUnordered);
  ProcessAccount::Instance().transferring.fetch_add(duration.count(), kUnordered);
}

}  // namespace hora
