// Simulated device and pinned memory, and the detection of races on it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "cuda_simulator/vector_clock.h"

namespace cuda_simulator {

inline constexpr int kPinned = -1;  // the "device" of pinned host memory

struct Access {
  const void* address;
  std::size_t bytes;
  bool is_write;
};

// A kernel, copy or NCCL call on a stream.
struct Operation {
  std::string description;
  Position position;
};

// Returns the address at which the simulator accesses the memory that the program knows as
// `address`. The program's own address is inaccessible for device memory, and is protected for
// pinned memory while a stream uses it. Other addresses are returned unchanged. Thread-safe.
std::byte* Backing(const void* address);

// Owns all allocations and the history of their accesses. Addresses are never reused. The caller
// holds the simulator's lock. Errors of the program are reported as violations.
class Memory {
 public:
  struct Allocation {
    std::size_t bytes;
    int device;
  };

  void* Allocate(std::size_t bytes, int device);
  bool Free(void* address);
  // Returns the allocation that contains the bytes, or null.
  const Allocation* Find(const void* address, std::size_t bytes = 1) const;

  // Reports the earlier conflicting accesses that `clock` does not include, and records this one.
  void Record(const Access& access, const std::shared_ptr<const Operation>& operation,
              const VectorClock& clock);
  // Gives the host access to the pinned pages of all operations that `host` includes.
  void Unprotect(const VectorClock& host);
  // Reports a page fault of the host. Returns true if the access can be repeated.
  bool ReportFault(const void* address);

 private:
  // The last write to a range of bytes, and each stream's last read since then.
  struct History {
    std::shared_ptr<const Operation> write;
    std::vector<std::shared_ptr<const Operation>> reads;
  };
  // Whole pinned pages that an operation uses, and for which the host has not yet waited.
  struct ProtectedPages {
    std::uintptr_t begin, end;
    bool is_write;
    std::shared_ptr<const Operation> operation;
  };

  std::map<std::uintptr_t, History>::iterator SplitAt(std::uintptr_t address);
  void ApplyProtection(std::uintptr_t begin, std::uintptr_t end);

  std::size_t used_bytes_ = 0;
  std::map<std::uintptr_t, Allocation> allocations_;
  std::map<std::uintptr_t, History> histories_{{0, {}}};  // each range ends at the next key
  std::vector<ProtectedPages> protected_;
};

// Returns true if work on so many bytes computes nothing.
inline bool IsSkipped(std::size_t bytes) {
  static const bool skips = std::getenv("CUDA_SIMULATOR_SKIP_LARGE") != nullptr;
  return skips && bytes > (64u << 10);
}

}  // namespace cuda_simulator
