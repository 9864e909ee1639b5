// Accounts for the time that a rank spends blocked in communication, and for whom it waits.
#pragma once

#include <atomic>
#include <cstdint>
#include <vector>

#include "hora/base/clock.h"

namespace hora {

// Measures the time during which at least one thread is blocked. Thread-safe and lock-free.
class BlockedTime {
 public:
  void Begin(TimePoint now);
  void End(TimePoint now);
  // Counts a short wait after its end, which is cheaper than Begin and End.
  void Add(Duration duration);

  Duration Total(TimePoint now) const;  // includes the present wait
  bool is_blocked() const;
  void Reset() { word_.store(0); }  // only while no thread is blocked, or in a forked child

 private:
  // The low bits count the blocked threads. The high bits hold the total, minus the start of the
  // present wait if there is one.
  std::atomic<std::uint64_t> word_{0};
};

// The totals over all groups that a process has had.
struct ProcessAccount {
  static ProcessAccount& Instance();

  BlockedTime blocked;
  std::atomic<Duration::rep> waiting{0};
  std::atomic<Duration::rep> transferring{0};
};

// The waits of this rank, by the rank that ended them. One thread at a time may call Add, and any
// thread may read.
class WaitTable {
 public:
  struct Row {
    int rank = 0;
    std::uint64_t count = 0;
    Duration total{};
    Duration longest{};
  };

  explicit WaitTable(int size) : cells_(static_cast<std::size_t>(size)) {}

  // Counts `operations` for which `rank` arrived last, after this rank had waited for `waited`.
  void Add(int rank, std::uint64_t operations, Duration waited);
  std::vector<Row> Rows() const;  // those with a count, the longest total first

 private:
  struct Cell {
    std::atomic<std::uint64_t> count{0};
    std::atomic<Duration> total{};
    std::atomic<Duration> longest{};
  };

  std::vector<Cell> cells_;
};

// The figures of one group on one rank. A blocked thread is *waiting* until the last rank has
// arrived, and *transferring* afterwards. Ranks are group ranks. Any thread may read.
class GroupAccount {
 public:
  static constexpr int kUnknownRank = -1;

  GroupAccount(int rank, int size) : rank_(rank), collectives_(size), messages_(size) {}

  // Counts agreed collectives. One thread at a time. `last` may be this rank or kUnknownRank.
  void AddCollectives(int last, std::uint64_t operations, Duration waited);
  void AddMessage(int peer, Duration waited);  // one thread at a time
  void AddTransfer(Duration duration);         // thread-safe

  std::uint64_t calls() const { return calls_.load(); }
  Duration transferring() const { return Duration(transferring_.load()); }
  const WaitTable& collectives() const { return collectives_; }
  const WaitTable& messages() const { return messages_; }

 private:
  const int rank_;
  std::atomic<std::uint64_t> calls_{0};
  std::atomic<Duration::rep> transferring_{0};
  WaitTable collectives_;
  WaitTable messages_;
};

}  // namespace hora
