// Accounts for the time that a rank spends blocked in communication, and for whom it waits.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/observe/call_history.h"

namespace hora {

// Measures the time during which at least one thread is blocked. Thread-safe and lock-free.
class BlockedTime {
 public:
  void Begin(TimePoint now);
  void End(TimePoint now);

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

  // Counts calls for which all ranks have arrived, after their waits have been added.
  void AddCalls(std::uint64_t calls, TimePoint now);
  // Runs `sampler` if an interval has ended since it last ran. The caller must not hold the lock of
  // a transport.
  void SampleIfDue();

  CallHistory history;
  // Records figures that other components keep, once per interval of the history.
  std::atomic<void (*)()> sampler{nullptr};
  std::atomic<bool> is_sample_due{false};
  BlockedTime blocked;
  std::atomic<Duration::rep> waiting{0};
  std::atomic<Duration::rep> transferring{0};
};

// The waits of this rank, by the rank that ended them. One thread at a time may call Add, and any
// thread may read. Add takes a lock once per interval of the process's CallHistory.
class WaitTable {
 public:
  struct Row {
    int rank = 0;
    std::uint64_t count = 0;
    Duration total{};
    Duration longest{};
  };

  struct Recent {
    std::uint64_t count = 0;  // also covers the ranks that `rows` omits
    std::vector<Row> rows;
  };

  explicit WaitTable(int size);

  // Counts `operations` for which `rank` arrived last, after this rank had waited for `waited`.
  void Add(int rank, std::uint64_t operations, Duration waited);
  std::vector<Row> Rows() const;  // those with a count, the longest total first
  // Returns the waits from the start of an interval on. Each interval keeps only its longest rows.
  Recent Since(std::uint64_t interval) const;

 private:
  struct Cell {
    std::atomic<std::uint64_t> count{0};
    std::atomic<Duration> total{};
    std::atomic<Duration> longest{};
  };

  struct Past {
    std::uint64_t interval = 0;
    Recent waits;
  };

  void BeginInterval(std::uint64_t interval);
  void AddCellsTo(std::vector<Row>& by_rank) const;

  std::vector<Cell> cells_;  // the waits of interval_
  mutable Mutex mutex_;
  std::uint64_t interval_;  // written under mutex_; its only writer may read it without the lock
  // By rank, the sums before interval_; empty if there are none.
  std::vector<Row> earlier_ HORA_GUARDED_BY(mutex_);
  std::deque<Past> past_ HORA_GUARDED_BY(mutex_);
};

// The figures of one group on one rank. A blocked thread is *waiting* until the last rank has
// arrived, and *transferring* afterwards. Ranks are group ranks. Any thread may read.
class GroupAccount {
 public:
  static constexpr int kUnknownRank = -1;

  GroupAccount(int rank, int size) : rank_(rank), collectives_(size), messages_(size) {}

  // Counts agreed collectives. One thread at a time. `last` may be this rank or kUnknownRank.
  void AddCollectives(int last, std::uint64_t operations, Duration waited, TimePoint now);
  void AddMessage(int peer, Duration waited, TimePoint now);  // one thread at a time
  void AddTransfer(Duration duration);                        // thread-safe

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
