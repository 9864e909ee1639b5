// A model of shared memory that detects data races and delays weakly ordered stores.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "scheduler/scheduler.h"

namespace hora::sim {

// Receives the memory accesses of the code that is compiled with -fsanitize=thread, through
// instrumentation.cc, and ignores those outside the shared regions.
//
// - Every atomic operation is a preemption point.
// - Vector clocks track the happens-before order that the memory orders of C++ guarantee. Two plain
//   accesses to a 4-byte word that this order does not separate fail the simulation, unless both
//   are reads. A fence does not add to the order.
// - An atomic store that is not seq_cst stays in the thread's store buffer for a random time, so a
//   later load can overtake it, as on x86.
//
// At most one instance exists. It must be created before the threads that it observes.
class MemoryModel {
 public:
  static constexpr int kMaxThreads = 8;  // besides the thread that creates the model

  explicit MemoryModel(Scheduler& scheduler);
  ~MemoryModel();

  // Returns the model if `address` is in a shared region and the caller is observed, or else null.
  static MemoryModel* For(const volatile void* address);
  static MemoryModel* Current();

  // Adds a region. Regions may nest; a report uses the name of the last one that has the address.
  void Share(std::span<const std::byte> bytes, std::string name);

  void Access(const void* address, std::size_t bytes, bool is_write);
  // `order` is a std::memory_order, and `bytes` at most 8.
  std::uint64_t Load(const void* address, std::size_t bytes, int order);
  void Store(void* address, std::size_t bytes, std::uint64_t value, int order);
  // A read-modify-write calls BeginUpdate, accesses the memory itself, and calls EndUpdate.
  void BeginUpdate();
  void EndUpdate(const void* address, int order, bool has_written);
  void DrainStores();  // of the calling thread

 private:
  using VectorClock = std::array<std::uint32_t, kMaxThreads>;
  struct Region {
    std::span<const std::byte> bytes;
    std::string name;
  };
  struct Word {
    VectorClock read_at{};
    std::uint32_t written_at = 0;
    std::uint32_t writer = 0;
  };
  struct BufferedStore {
    void* address = nullptr;
    std::size_t bytes = 0;
    std::uint64_t value = 0;
    VectorClock released{};
  };
  struct ThreadState {
    std::string name;
    VectorClock clock{};
    std::deque<BufferedStore> stores;
  };

  std::size_t self() const;
  ThreadState& Own();
  void Step();
  void Acquire(const void* address, int order);
  VectorClock Release(int order);
  void CommitOldestStore();
  [[noreturn]] void ReportRace(std::uintptr_t address, bool is_write, std::size_t other,
                               bool was_write) const;

  Scheduler& scheduler_;
  const int creator_;
  std::vector<Region> regions_;
  std::vector<std::span<const std::byte>> outer_regions_;
  std::array<ThreadState, kMaxThreads> threads_;
  std::unordered_map<std::uintptr_t, std::array<Word, 16>> lines_;  // by address / 64
  std::map<const void*, VectorClock> released_;                     // by atomic variable
};

}  // namespace hora::sim
